//! Abandons an attempt that makes no I/O progress, so that the cluster can retry it, if possible on another worker.
//! Domain probes do not detect a hang of a single file.

use super::attempt::Attempt;
use super::write_queue::WriteTarget;
use crate::assignment::report;
use crate::process::IoProcess;
use crate::process::OrderState;
use sdm_host_io::order::Assignment;
use sdm_host_io::order::Order;
use sdm_host_io::order::Stream;
use sdm_host_io::order::silence;
use sdm_proto::reason::Reason;
use sdm_proto::report::Report;
use std::time::Duration;
use tokio::sync::watch;

/// The longest time without progress. Healthy work reports every chunk, and is silent for a few minutes at worst: while
/// a slow disk syncs the last gigabyte, or while the tables of a very large image are checked.
const SILENCE_MAX_MS: u64 = 10 * 60_000;

/// How long to wait for a killed process to exit before its attempt is reported anyway.
const REAP_TIMEOUT_MS: u64 = 10_000;

pub(super) fn stalled(message: &str, hint: &str) -> Report {
    report::failed(Reason::Stalled, message, hint)
}

impl Attempt {
    /// Whether silence means a hang, and another attempt may start while this one's process still exists. That holds if
    /// it waits for no client and writes only new volumes.
    fn may_be_abandoned(&self) -> bool {
        let Assignment { order, stream, lease, .. } = &self.assignment;
        matches!(stream, None | Some(Stream::Pull(_)))
            && !order.is_short()
            && !matches!(order, Order::Live(_))
            && lease.is_none()
            && WriteTarget::of(order).is_none()
    }

    /// Completes when an attempt has waited too long to start.
    pub(super) async fn start_timed_out(&self) {
        if !self.may_be_abandoned() {
            return std::future::pending().await;
        }
        let clock = &self.context.clock;
        clock.sleep_until(clock.now_ms().saturating_add(SILENCE_MAX_MS)).await;
    }

    /// Completes when the order has made no progress for too long, and its speed limit does not explain that.
    pub(super) async fn stalled(&self, mut state: watch::Receiver<OrderState>) {
        if !self.may_be_abandoned() {
            return std::future::pending().await;
        }
        let clock = &self.context.clock;
        let sleep = |time: Duration| clock.sleep_until(clock.now_ms().saturating_add(time.as_secs() * 1000));
        loop {
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return std::future::pending().await },
                () = silence(self.speed_limit.clone(), Duration::from_millis(SILENCE_MAX_MS), sleep) => return,
            }
        }
    }

    /// Kills a stalled attempt's process and reports the failure, at the latest after `REAP_TIMEOUT_MS`.
    pub(super) async fn give_up(&self, process: &IoProcess) {
        let minutes = SILENCE_MAX_MS / 60_000;
        tracing::warn!(token = self.token, pid = process.pid(), minutes, "abandoning a stalled attempt");
        let clock = &self.context.clock;
        let mut ending = std::pin::pin!(self.end(process));
        let has_ended = tokio::select! {
            () = &mut ending => true,
            () = clock.sleep_until(clock.now_ms().saturating_add(REAP_TIMEOUT_MS)) => false,
        };
        let message = format!("nothing was read or written for {minutes} min");
        let hint = "a file, a LUN or the network path to it may hang; check the storage's log and the kernel log";
        self.report(stalled(&message, hint)).await;
        if !has_ended {
            ending.await;
        }
    }
}
