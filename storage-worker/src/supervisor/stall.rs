//! Attempts whose bytes stand still. Probes of a domain do not see that one file, or the server of one file, hangs; so
//! an attempt that reads or writes nothing for long is given up, and the cluster tries again, elsewhere if it can.

use super::attempt::Attempt;
use super::write_queue::Place;
use crate::convert::report;
use crate::convert::task::Task;
use crate::convert::task::Way;
use crate::process::IoProcess;
use crate::process::OrderState;
use tokio::sync::watch;

/// How long nothing may move. What works tells of each piece, also of zeros that are written to reserve blocks and of each
/// run of data that is looked up before a copy. It is silent for minutes at worst: while a slow disk makes the last
/// gigabyte durable, or while the tables of a very large image are checked.
const SILENCE_MAX_MS: u64 = 10 * 60_000;

/// How long the end of a killed process is waited for before its attempt is reported all the same.
const REAP_PATIENCE_MS: u64 = 10_000;

impl Task {
    /// Whether silence means a hang, after which another attempt may begin even if this one's process does not end: it
    /// waits for no person, and makes new files alone.
    fn may_be_given_up(&self) -> bool {
        matches!(self.way, Way::Build(_) | Way::Pull { .. }) && Place::of(self.way.order()).is_none()
    }
}

impl Attempt {
    /// Waits until nothing has begun for as long as nothing may move.
    pub(super) async fn is_kept_waiting(&self) {
        if !self.task.may_be_given_up() {
            return std::future::pending().await;
        }
        let clock = &self.workshop.clock;
        clock.sleep_until(clock.now_ms().saturating_add(SILENCE_MAX_MS)).await;
    }

    /// Waits until nothing has moved for too long.
    pub(super) async fn stalled(&self, mut state: watch::Receiver<OrderState>) {
        if !self.task.may_be_given_up() {
            return std::future::pending().await;
        }
        let clock = &self.workshop.clock;
        loop {
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return std::future::pending().await },
                () = clock.sleep_until(clock.now_ms().saturating_add(SILENCE_MAX_MS)) => return,
            }
        }
    }

    /// Kills the process of a stalled attempt and reports the attempt, at the latest when the kernel has held the process
    /// for a while.
    pub(super) async fn give_up(&self, process: &IoProcess) {
        let minutes = SILENCE_MAX_MS / 60_000;
        tracing::warn!(
            token = self.task.token,
            pid = process.pid(),
            minutes,
            "an attempt stands still and is given up"
        );
        let clock = &self.workshop.clock;
        let mut ending = std::pin::pin!(self.end(process));
        let has_ended = tokio::select! {
            () = &mut ending => true,
            () = clock.sleep_until(clock.now_ms().saturating_add(REAP_PATIENCE_MS)) => false,
        };
        let message = format!("nothing was read or written for {minutes} min");
        let hint = "a file may hang, or the network on the way to it: see the storage's log and the kernel's";
        self.report(report::failed("STALLED", message, hint)).await;
        if !has_ended {
            ending.await;
        }
    }
}
