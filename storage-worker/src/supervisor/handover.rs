//! Fences an earlier attempt before this one takes over its files or extents. Only the exit of its processes on this
//! host proves that it no longer writes.

use super::attempt::Attempt;
use super::write_queue::WritePermit;
use super::write_queue::WriteTarget;
use crate::assignment::report;
use sdm_host_io::order::Order;
use sdm_host_io::order::ResumePoint;
use sdm_proto::reason::Reason;
use sdm_proto::report::Report;

/// How long to wait for the earlier attempt's processes. Only those stuck in the kernel take longer.
const EXIT_TIMEOUT_MS: u64 = 10_000;

impl Attempt {
    /// Keeps later attempts from this attempt's files. Hold the permit until the last process has been reaped.
    pub(super) async fn own_files(&self) -> Option<WritePermit> {
        let placement = self.assignment.order.resumable_placement()?;
        let target = WriteTarget::placement(placement.domain.domain, placement.placement);
        Some(self.context.write_queue.take(target, &[]).await)
    }

    /// Keeps the release of this attempt's extents waiting; `None` if it uses no block domain. It first waits for the
    /// predecessor's processes, which may run the same token, so that this attempt's result speaks for the whole host.
    pub(super) async fn own_extents(&self) -> Result<Option<WritePermit>, Report> {
        if !self.assignment.order.domains().iter().any(|root| root.location.is_block()) {
            return Ok(None);
        }
        let target = WriteTarget::Attempt(self.assignment.token);
        let paths = self.assignment.paths();
        let permit = tokio::select! {
            permit = self.context.write_queue.take(target, &paths) => permit,
            () = self.stop.cancelled() => return Err(Report::Stopped),
            () = self.start_timed_out() => {
                let message = "I/O processes of an earlier worker on these paths have not exited";
                return Err(super::stall::stalled(message, "the storage hangs; check its log and the kernel log"));
            }
        };
        // An attempt is stopped before its release starts, and that may have had the permit first.
        if self.stop.is_cancelled() { Err(Report::Stopped) } else { Ok(Some(permit)) }
    }

    /// Fails an order that would start over in the extents of a checkpoint. The cluster would keep that checkpoint, and
    /// a later attempt could resume from overwritten bytes. After this failure, the next attempt gets new extents.
    pub(super) fn check_resumption(&self, order: &Order) -> Result<(), Report> {
        let is_block = order.resumable_placement().is_some_and(|placement| placement.domain.location.is_block());
        if is_block && !self.assignment.resume_point.is_empty() && order.resume_point().is_none() {
            let message = "the copy cannot continue from the checkpoint of the earlier attempt";
            return Err(report::failed(Reason::ResumeFailed, message, "the next attempt starts from the beginning"));
        }
        Ok(())
    }

    /// The point from which this attempt may continue.
    pub(super) async fn resume_point(&self) -> Option<ResumePoint> {
        let point = ResumePoint::decode(&self.assignment.resume_point)?;
        let target = WriteTarget::placement(self.assignment.order.domain().domain, point.placement);
        let clock = &self.context.clock;
        let paths = self.assignment.paths();
        let token = &self.token;
        tokio::select! {
            _ = self.context.write_queue.take(target, &paths) => {
                tracing::info!(token, directory = point.temporary_name, "resuming the copy of an earlier attempt");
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
