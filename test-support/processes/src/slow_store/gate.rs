//! Serves the calls of a slow store in rounds, so that their number does not depend on the host's speed.
//!
//! A round ends only when the programs have sent every call that they can send without an answer. A busy host then
//! makes the rounds longer, but does not add any.

use super::meter::HeldCalls;
use super::meter::Meter;
use super::meter::StoreCounts;
use sdm_test_support::TIMEOUT;
use std::path::Path;
use std::time::Duration;
use std::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Holds calls. Dropping it lets them pass again.
pub struct ClosedGate<'m>(&'m Meter);

impl<'m> ClosedGate<'m> {
    pub(super) fn new(meter: &'m Meter, calls: HeldCalls) -> Self {
        meter.restart_holding(calls);
        Self(meter)
    }

    /// Serves rounds as long as `is_running` holds, and counts each as one wait. A round takes at least `delay`, and ends
    /// when the processes `pids` and their descendants all wait.
    #[track_caller]
    pub fn serve(self, delay: Duration, pids: &[u32], mut is_running: impl FnMut() -> bool) -> StoreCounts {
        let mut last_round = Instant::now();
        while is_running() {
            assert!(last_round.elapsed() < TIMEOUT, "the programs neither wait for the store nor end");
            std::thread::sleep(POLL_INTERVAL);
            let held = self.0.held_calls();
            if held == 0 || !self.0.has_held_for(delay) {
                continue;
            }
            if pids.iter().any(|pid| has_runnable_thread(*pid)) {
                continue;
            }
            // The store's own threads may still be answering the last round, or receiving a call.
            if self.0.threads().iter().any(|thread| is_runnable(thread)) {
                continue;
            }
            if self.0.held_calls() == held {
                self.0.release();
                last_round = Instant::now();
            }
        }
        self.0.restart(Duration::ZERO, Duration::ZERO)
    }
}

impl Drop for ClosedGate<'_> {
    fn drop(&mut self) {
        self.0.restart(Duration::ZERO, Duration::ZERO);
    }
}

/// Whether a thread of this process or of a descendant runs, or waits for a CPU.
fn has_runnable_thread(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    for thread in threads.flatten() {
        let thread = thread.path();
        if is_runnable(&thread) {
            return true;
        }
        let children = std::fs::read_to_string(thread.join("children")).unwrap_or_default();
        if children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()).any(has_runnable_thread) {
            return true;
        }
    }
    false
}

/// `thread` is a thread's directory in /proc.
fn is_runnable(thread: &Path) -> bool {
    let stat = std::fs::read_to_string(thread.join("stat")).unwrap_or_default();
    // The state follows the name's closing parenthesis.
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('R'))
}
