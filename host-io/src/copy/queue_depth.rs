//! Decides how many jobs of a pipeline run at once.
//!
//! Each request beyond what the storage can serve only delays the guests that share it. So the depth doubles only while
//! that raises the rate, which is the depth divided by the time of one job. That figure does not depend on the speed of
//! the pipeline's consumer, so two pipelines in a row do not hold each other back.

use std::time::Duration;

/// With two requests a local disk is busy, and four hide the hashing.
const DEPTH_MIN: usize = 4;

/// A deeper queue is kept if it raises the rate by this factor.
const GAIN_MIN: f64 = 1.15;

/// A measurement covers this many jobs for each place in the queue.
const JOBS_PER_PLACE: usize = 2;

/// After this many measurements the depth is halved and must prove itself again, because the storage's load changes.
const SETTLED_MEASUREMENTS: u32 = 16;

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Measures the rate that a deeper queue must exceed.
    Baseline,
    /// Compares with the previous depth and its rate.
    Trial { depth: usize, rate: f64 },
    /// Keeps the depth for this many measurements.
    Settled(u32),
}

#[derive(Debug)]
pub(crate) struct QueueDepth {
    least: usize,
    most: usize,
    current: usize,
    phase: Phase,
    /// The jobs of this measurement, and the sum of their times.
    jobs: usize,
    time: Duration,
    /// Whether all places were in use during this measurement. Otherwise more places cannot help.
    was_full: bool,
}

impl QueueDepth {
    /// A depth that can grow to `most`.
    pub fn growing(most: usize) -> Self {
        Self::between(DEPTH_MIN.min(most), most)
    }

    /// For requests so small that all of them together load the storage no more than the least depth of a copy.
    pub fn fixed(depth: usize) -> Self {
        Self::between(depth, depth)
    }

    fn between(least: usize, most: usize) -> Self {
        Self { least, most, current: least, phase: Phase::Baseline, jobs: 0, time: Duration::ZERO, was_full: false }
    }

    pub(super) fn current(&self) -> usize {
        self.current
    }

    /// Records a job that began at `depth`, as one of `running` jobs.
    pub(super) fn record(&mut self, depth: usize, running: usize, time: Duration) {
        if depth != self.current {
            return;
        }
        self.jobs += 1;
        self.time += time;
        self.was_full |= running >= depth;
        if self.jobs >= JOBS_PER_PLACE * depth {
            self.decide(depth as f64 * self.jobs as f64 / self.time.as_secs_f64());
            self.jobs = 0;
            self.time = Duration::ZERO;
            self.was_full = false;
        }
    }

    fn decide(&mut self, rate: f64) {
        match self.phase {
            Phase::Trial { depth, rate: earlier } if rate < earlier * GAIN_MIN => {
                self.current = depth;
                self.phase = Phase::Settled(SETTLED_MEASUREMENTS);
            }
            Phase::Baseline | Phase::Trial { .. } if self.current == self.most => {
                self.phase = Phase::Settled(SETTLED_MEASUREMENTS);
            }
            Phase::Baseline | Phase::Trial { .. } if self.was_full => {
                self.phase = Phase::Trial { depth: self.current, rate };
                self.current = (2 * self.current).min(self.most);
            }
            Phase::Baseline | Phase::Trial { .. } => self.phase = Phase::Baseline,
            Phase::Settled(0) => {
                self.current = (self.current / 2).max(self.least);
                self.phase = Phase::Baseline;
            }
            Phase::Settled(left) => self.phase = Phase::Settled(left - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The mean depth of 20,000 jobs, of which `wanted` at most are ready, on storage that serves `parallel` at once.
    fn mean_depth(depth: &mut QueueDepth, parallel: usize, wanted: usize) -> f64 {
        let mut sum = 0;
        for _ in 0..20_000 {
            let current = depth.current();
            let running = current.min(wanted);
            depth.record(current, running, Duration::from_millis(5) * running.max(parallel) as u32 / parallel as u32);
            sum += current;
        }
        sum as f64 / 20_000.0
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn the_depth_follows_what_the_storage_serves_at_once(steps in prop::collection::vec(0..7_u32, 1..4)) {
            let mut depth = QueueDepth::growing(16);
            for parallel in steps.into_iter().map(|power| 1_usize << power) {
                let best = parallel.clamp(DEPTH_MIN, 16) as f64;
                let mean = mean_depth(&mut depth, parallel, usize::MAX);
                prop_assert!((0.9 * best..1.2 * best).contains(&mean), "{mean} for {parallel}");
            }
        }
    }

    #[test]
    fn a_queue_that_is_never_full_does_not_grow() {
        assert_eq!(mean_depth(&mut QueueDepth::growing(16), 64, 3), 4.0);
    }
}
