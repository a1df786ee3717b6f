//! Fences an earlier attempt before this one takes over its files. Only the exit of its processes on this host proves
//! that it no longer writes.

use super::attempt::Attempt;
use super::write_queue::WritePermit;
use super::write_queue::WriteTarget;
use crate::order::ResumePoint;

/// How long to wait for the earlier attempt's processes. Only those stuck in the kernel take longer.
const EXIT_TIMEOUT_MS: u64 = 10_000;

impl Attempt {
    /// Keeps later attempts from this attempt's files. Hold the permit until the last process has been reaped.
    pub(super) async fn own_files(&self) -> Option<WritePermit> {
        let placement = self.assignment.order.resumable_placement()?;
        let target = WriteTarget::placement(placement.domain.domain, placement.placement);
        Some(self.context.write_queue.take(target, &[]).await)
    }

    /// The point from which this attempt may continue.
    pub(super) async fn resume_point(&self) -> Option<ResumePoint> {
        let point = ResumePoint::decode(&self.assignment.resume_point)?;
        let target = WriteTarget::placement(self.assignment.order.domain().domain, point.placement);
        let (clock, paths, token) = (&self.context.clock, self.assignment.paths(), &self.token);
        tokio::select! {
            _ = self.context.write_queue.take(target, &paths) => {
                tracing::info!(token, directory = point.dot_name, "resuming the copy of an earlier attempt");
                Some(point)
            }
            () = clock.sleep_until(clock.now_ms().saturating_add(EXIT_TIMEOUT_MS)) => {
                tracing::warn!(token, "the copy starts over, because an earlier I/O process has not exited");
                None
            }
            () = self.stop.cancelled() => None,
        }
    }
}
