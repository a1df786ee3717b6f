//! How often a history takes each of its steps.

use super::Rng;

/// Weights are scaled by this, so that the choices of a group can divide its weight.
const SCALE: u64 = 1_000_000;

pub struct Weights<T>(Vec<(u64, T)>);

impl<T: Copy> Weights<T> {
    pub fn of(choices: &[(u64, T)]) -> Self {
        Self(choices.iter().map(|(weight, choice)| (weight * SCALE, *choice)).collect())
    }

    /// Adds a group whose choices together have this weight.
    pub fn with(mut self, weight: u64, group: Self) -> Self {
        let total: u64 = group.0.iter().map(|(share, _)| share).sum();
        for (share, choice) in group.0 {
            self.0.push((weight * SCALE * share / total, choice));
        }
        self
    }

    pub fn map<U>(self, convert: impl Fn(T) -> U) -> Weights<U> {
        Weights(self.0.into_iter().map(|(weight, choice)| (weight, convert(choice))).collect())
    }

    pub fn draw(&self, rng: &mut Rng) -> T {
        rng.weighted(&self.0)
    }
}
