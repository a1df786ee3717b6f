//! The cluster clock for display. The real clock advances only with log entries, which may be a minute apart, so this
//! one adds local elapsed time to keep ages and countdowns moving. No decision uses it.

use crate::consensus::core::Core;
use sdm_state::State;
use std::sync::Mutex;
use std::sync::PoisonError;

#[derive(Clone, Copy, Debug, Default)]
struct Anchor {
    /// The latest reading of the cluster clock, and the local time at which it was seen.
    clock_ms: u64,
    seen_at_ms: u64,
}

/// Extrapolates the cluster clock between log entries.
#[derive(Debug, Default)]
pub(crate) struct DisplayClock(Mutex<Anchor>);

impl DisplayClock {
    /// Returns the display time at `now_ms`. It runs ahead by at most `run_on_max_ms`, because cluster time stops
    /// without a quorum.
    pub fn at(&self, clock_ms: u64, run_on_max_ms: u64, now_ms: u64) -> u64 {
        let mut anchor = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if clock_ms > anchor.clock_ms {
            *anchor = Anchor { clock_ms, seen_at_ms: now_ms };
        }
        anchor.clock_ms.saturating_add(now_ms.saturating_sub(anchor.seen_at_ms).min(run_on_max_ms))
    }
}

impl Core {
    /// The cluster's clock, for display alone.
    pub(crate) fn display_clock_ms(&self, state: &State) -> u64 {
        let meta = &state.meta;
        self.inner.display_clock.at(meta.clock_ms, meta.settings.clock_step_max_ms, self.clock().now_ms())
    }

    /// A copy of the state at the display time, so that the ages and countdowns in its descriptions are current.
    pub(crate) fn display_state(&self, state: &State) -> State {
        let mut shown = state.clone();
        shown.meta.clock_ms = self.display_clock_ms(state);
        shown
    }
}

/// Updates the anchor as each entry is applied, so that it does not depend on when a request arrives.
pub(crate) async fn run(core: Core) {
    let mut applied = core.watch();
    let looking = async {
        loop {
            applied.borrow_and_update();
            core.display_clock_ms(&core.view().state);
            if applied.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = looking => {}
        () = core.closing().cancelled() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_advances_between_entries_bounded_and_monotonic() {
        let clock = DisplayClock::default();
        assert_eq!(clock.at(1_000, 120_000, 50), 1_000);
        assert_eq!(clock.at(1_000, 120_000, 30_050), 31_000);
        assert_eq!(clock.at(20_000, 120_000, 30_060), 20_000, "the cluster's own clock decides");
        assert_eq!(clock.at(1_000, 120_000, 30_070), 20_010, "an old view does not turn it back");
        assert_eq!(clock.at(20_000, 120_000, 9_000_000), 140_000);
    }
}
