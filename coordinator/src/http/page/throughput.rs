//! Keeps recent samples of the jobs' total rate, and draws them as a graph.

use maud::Html;
use maud::html;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use std::collections::VecDeque;
use std::time::Duration;

const WINDOW_MS: u64 = 5 * 60_000;

/// The lowest top of the scale, so that a trickle does not look like a full load.
const SCALE_MIN: u64 = 1 << 20;

/// The graph's width and height in its own units. The style sheet stretches it.
const SIZE: u64 = 1000;

/// Times on the member's clock with bytes per second, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Samples(VecDeque<(u64, u64)>);

pub(super) fn total_rate(jobs: &[v1::Job]) -> u64 {
    jobs.iter().filter_map(|job| job.progress.as_ref()).map(|live| live.bytes_per_second).fold(0, u64::saturating_add)
}

impl Samples {
    /// Each sample costs one call to every worker that has a job.
    pub(super) const INTERVAL: Duration = Duration::from_secs(5);

    pub(super) fn push(&mut self, at_ms: u64, rate: u64) {
        self.0.push_back((at_ms, rate));
        // One sample before the window stays, so that the line reaches the left edge.
        while self.0.get(1).is_some_and(|(second_ms, _)| second_ms + WINDOW_MS <= at_ms) {
            self.0.pop_front();
        }
    }

    pub(super) fn current(&self) -> Rate {
        Rate(self.0.back().map_or(0, |(_, rate)| *rate))
    }

    pub(super) fn peak(&self) -> Rate {
        Rate(self.0.iter().map(|(_, rate)| *rate).max().unwrap_or(0))
    }

    fn points(&self, scale: u64) -> Vec<(u64, u64)> {
        let now_ms = self.0.back().map_or(0, |(at_ms, _)| *at_ms);
        let point = |(at_ms, rate): &(u64, u64)| {
            let x = SIZE.saturating_sub(now_ms.saturating_sub(*at_ms) * SIZE / WINDOW_MS);
            (x, SIZE.saturating_sub(rate.saturating_mul(SIZE) / scale))
        };
        self.0.iter().map(point).collect()
    }

    pub(super) fn graph(&self) -> Html {
        // A power of two gives round labels.
        let scale = self.peak().0.clamp(SCALE_MIN, 1 << 62).next_power_of_two();
        let points = self.points(scale);
        let line = points.iter().map(|(x, y)| format!("{x},{y}")).collect::<Vec<_>>().join(" ");
        let start = points.first().map_or(SIZE, |(x, _)| *x);
        let minutes = WINDOW_MS / 60_000;
        let label = format!("Throughput in the last {minutes} minutes: now {}, peak {}", self.current(), self.peak());
        html! {
            figure.graph role="img" aria-label=(label) {
                div.y-axis { span { (Rate(scale)) } span { (Rate(scale / 2)) } span { "0" } }
                svg viewBox={ "0 0 " (SIZE) " " (SIZE) } preserveAspectRatio="none" {
                    @for y in [0, SIZE / 2, SIZE] { line x2=(SIZE) y1=(y) y2=(y) {} }
                    polygon points={ (start) "," (SIZE) " " (line) " " (SIZE) "," (SIZE) } {}
                    polyline points=(line) {}
                }
                div.x-axis { @for ago in (1..=minutes).rev() { span { (ago) " min" } } span { "now" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_samples_are_dropped_and_the_rest_span_the_graph() {
        let mut samples = Samples::default();
        for step in 0..1000 {
            samples.push(step * 5_000, step);
        }
        let points = samples.points(1998);
        assert_eq!((points.len(), points[0].0, points[60]), (61, 0, (SIZE, SIZE / 2)));
    }
}
