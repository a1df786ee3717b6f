//! Chooses the member to try next, and the backoff before that.

use rand::RngExt;
use std::collections::BTreeSet;

/// First wait after all members were tried once.
const BACKOFF_FIRST_MS: u64 = 100;
/// The longest backoff, so that a worker reconnects within seconds after the cluster returns.
const BACKOFF_MAX_MS: u64 = 3_000;

/// The limit for learned addresses, which is above any cluster's size.
const LEARNED_MAX: usize = 64;

/// Rotates through the members' addresses.
#[derive(Debug)]
pub(super) struct Endpoints {
    /// The number of configured addresses. They come first and are never removed.
    given: usize,
    addresses: Vec<String>,
    next: usize,
    failures: u32,
    /// The addresses whose last answer came from another cluster.
    foreign: BTreeSet<String>,
    /// Whether a member has announced the learned addresses to this process.
    is_announced: bool,
}

impl Endpoints {
    /// Starts at a random address, so that workers spread over the members.
    pub(super) fn new(addresses: Vec<String>) -> Self {
        let next = if addresses.is_empty() { 0 } else { rand::rng().random_range(0..addresses.len()) };
        Self { given: addresses.len(), addresses, next, failures: 0, foreign: BTreeSet::new(), is_announced: false }
    }

    /// Adds the addresses that an earlier process has learned. A configured one is still tried first.
    pub(super) fn with_learned(mut self, members: Vec<String>) -> Self {
        let first = self.next;
        self.learn(members);
        Self { next: first, is_announced: false, ..self }
    }

    /// Adds the members that a member announced, so that a worker with one configured address can fail over.
    pub(super) fn learn(&mut self, members: Vec<String>) {
        let count = self.addresses.len().max(1);
        let drawn = self.addresses.get((self.next + count - 1) % count).cloned();
        self.addresses.truncate(self.given);
        self.is_announced = true;
        for member in members.into_iter().take(LEARNED_MAX) {
            if !self.addresses.contains(&member) {
                self.addresses.push(member);
            }
        }
        // Continue after the address that was tried last, even if it has moved.
        let at = self.addresses.iter().position(|address| Some(address) == drawn.as_ref());
        self.next = at.map_or(0, |at| at + 1) % self.addresses.len().max(1);
    }

    pub(super) fn draw(&mut self) -> String {
        let address = self.addresses.get(self.next).cloned().unwrap_or_default();
        self.next = (self.next + 1) % self.addresses.len().max(1);
        address
    }

    /// Records whether the address has answered for another cluster. Returns whether that is a change.
    pub(super) fn set_foreign(&mut self, address: &str, is_foreign: bool) -> bool {
        if is_foreign { self.foreign.insert(address.to_owned()) } else { self.foreign.remove(address) }
    }

    /// The addresses of an earlier process do not count, because their members may be gone after a restore.
    pub(super) fn are_all_foreign(&self) -> bool {
        let counted = if self.is_announced { &self.addresses[..] } else { &self.addresses[..self.given] };
        counted.iter().all(|address| self.foreign.contains(address))
    }

    pub(super) fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// Records a failure and returns the backoff in milliseconds. Each member is tried once without a backoff.
    pub(super) fn failed(&mut self) -> u64 {
        self.failures = self.failures.saturating_add(1);
        let rounds = usize::try_from(self.failures).unwrap_or(usize::MAX) / self.addresses.len().max(1);
        if rounds == 0 {
            return 0;
        }
        let doublings = u32::try_from(rounds - 1).unwrap_or(u32::MAX).min(16);
        let longest = (BACKOFF_FIRST_MS << doublings).min(BACKOFF_MAX_MS);
        rand::rng().random_range(longest / 2..=longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_tried_immediately_then_with_backoff() {
        let mut endpoints = Endpoints::new(vec!["a:1".into(), "b:1".into(), "c:1".into()]);
        let mut drawn: Vec<String> = (0..3).map(|_| endpoints.draw()).collect();
        drawn.sort();
        assert_eq!(drawn, ["a:1", "b:1", "c:1"]);
        assert_eq!((endpoints.failed(), endpoints.failed()), (0, 0));
        assert!((50..=100).contains(&endpoints.failed()));
        for _ in 0..1000 {
            assert!(endpoints.failed() <= BACKOFF_MAX_MS);
        }
        endpoints.succeeded();
        assert_eq!(endpoints.failed(), 0);
    }

    #[test]
    fn stored_members_are_tried_but_do_not_hide_a_wrong_cluster() {
        let mut endpoints = Endpoints::new(vec!["a:1".into()]).with_learned(vec!["b:1".into()]);
        assert_eq!([endpoints.draw(), endpoints.draw()], ["a:1", "b:1"]);
        endpoints.set_foreign("a:1", true);
        assert!(endpoints.are_all_foreign());
    }

    #[test]
    fn discovered_and_configured_members_are_tried() {
        let mut endpoints = Endpoints::new(vec!["a:1".into()]);
        assert_eq!(endpoints.draw(), "a:1");
        endpoints.learn(vec!["a:1".into(), "b:1".into(), "c:1".into()]);
        assert_eq!([endpoints.draw(), endpoints.draw(), endpoints.draw()], ["b:1", "c:1", "a:1"], "the others first");
        endpoints.learn(vec!["b:1".into()]);
        assert_eq!([endpoints.draw(), endpoints.draw(), endpoints.draw()], ["b:1", "a:1", "b:1"]);
    }
}
