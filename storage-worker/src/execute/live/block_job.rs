//! Follows a block job: reports its progress, holds it to the order's speed limit, and cancels it on an abort.
//!
//! The job belongs to QEMU. It goes on when the attempt is stopped, and the next attempt finds it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use sdm_proto::reason::Reason;
use tokio::time::Instant;

use super::Live;
use super::cause;
use super::view::View;
use crate::execute::classify_error::OrderError;
use crate::execute::free_space::FreeSpace;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::Progress;
use sdm_host_io::order::Refusal;

/// libvirt cannot pause a block job, so a paused job gets the lowest speed.
pub(super) const PAUSED_BYTES_PER_SECOND: u64 = 1;

/// Half the shortest interval between two reports of a domain's free space.
const GROWTH_INTERVAL: Duration = Duration::from_secs(5);

/// The interval between polls is this fraction of the job's age, so that noticing its end adds little to its time.
const POLLS_PER_AGE: u32 = 50;
pub(super) const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(200);

/// How long QEMU may take to end a job after a cancel or a pivot was refused because the job is ending already.
pub(super) const ENDING_MAX: Duration = Duration::from_secs(10);

impl Live<'_> {
    /// Waits until the order is not paused, and returns the speed for a new job.
    pub(super) async fn starting_speed(&self) -> Result<u64, OrderError> {
        while self.context.throttle.speed_limit().paused {
            self.wait(POLL_MAX).await?;
        }
        Ok(self.context.throttle.speed_limit().bytes_per_second)
    }

    /// Follows the disk's block job, which must be ours, and returns the first view in which it is ready or gone.
    /// Only the chain in that view tells whether a job that is gone has succeeded.
    pub(super) async fn follow_job(&self, disk: &LiveDisk, device: &str) -> Result<View, OrderError> {
        let begun = Instant::now();
        let mut first = None;
        loop {
            let view = self.view_again(disk, device).await?;
            let Some(job) = view.job else { return Ok(view) };
            let identity = (job.kind, view.mirror.map(|mirror| mirror.target));
            if *first.get_or_insert(identity) != identity {
                // Our job has ended since the last poll, and another program may have started one.
                return Ok(View { job: None, mirror: None, ..view });
            }
            if self.order.cancel {
                return if view.must_pivot() { Ok(view) } else { self.cancel_job(disk, view).await };
            }
            self.copied_bytes.store(job.done_bytes, Ordering::Relaxed);
            (self.context.progress)(Progress { done_bytes: job.done_bytes, total_bytes: job.total_bytes });
            let speed_limit = self.context.throttle.speed_limit();
            if view.is_ready() && !speed_limit.paused {
                // A view reads the progress first, so the job may have become ready since.
                let is_outdated = job.done_bytes == 0 || job.done_bytes < job.total_bytes;
                if is_outdated {
                    self.refresh_copied_bytes(device).await;
                }
                return Ok(view);
            }
            self.set_speed(
                &view,
                if speed_limit.paused { PAUSED_BYTES_PER_SECOND } else { speed_limit.bytes_per_second },
            )
            .await?;
            self.wait((begun.elapsed() / POLLS_PER_AGE).clamp(POLL_MIN, POLL_MAX)).await?;
        }
    }

    /// The count only informs, so an error must not hold up the job.
    async fn refresh_copied_bytes(&self, device: &str) {
        let Ok(hypervisor) = self.hypervisor() else { return };
        if let Ok(Some(job)) = hypervisor.block_job(self.order.vm, device.to_owned()).await {
            self.copied_bytes.store(job.done_bytes, Ordering::Relaxed);
        }
    }

    /// Reports how much the volume that QEMU fills has grown. The job's progress does not tell, because it counts holes.
    pub(super) async fn report_growth(&self, disk: &LiveDisk) -> ! {
        let Some(chain) = &disk.new else { std::future::pending::<!>().await };
        let committed = if self.order.action == LiveAction::Commit { self.order.volume } else { None };
        let volume = committed.unwrap_or(chain.leaf().volume);
        let mut first = None;
        loop {
            if let Some(size) = self.measure(chain).await.iter().find(|size| size.volume == volume) {
                let before = *first.get_or_insert(size.allocated_bytes);
                (self.context.allocated)(volume, size.allocated_bytes.saturating_sub(before));
            }
            tokio::time::sleep(GROWTH_INTERVAL).await;
        }
    }

    pub(super) async fn set_speed(&self, view: &View, bytes_per_second: u64) -> Result<(), OrderError> {
        if view.job.is_some_and(|job| job.bytes_per_second != bytes_per_second) {
            // It is refused if the job has just ended.
            self.try_call(Call::SetJobSpeed { device: view.device.clone(), bytes_per_second }).await?;
        }
        Ok(())
    }

    /// Ends the disk's block job, which must be ours, and returns the first view without it. It may have succeeded.
    pub(super) async fn cancel_job(&self, disk: &LiveDisk, mut view: View) -> Result<View, OrderError> {
        let begun = Instant::now();
        while view.job.is_some() {
            if view.is_ready() {
                // QEMU brings a ready mirror up to date before it ends it.
                self.set_speed(&view, 0).await?;
            }
            if let Some(refusal) = self.try_call(Call::CancelJob { device: view.device.clone() }).await? {
                if begun.elapsed() > ENDING_MAX {
                    return Err(OrderError::Refused(refusal));
                }
                tokio::time::sleep(POLL_MIN).await;
            }
            view = self.view_again(disk, &view.device).await?;
        }
        Ok(view)
    }

    /// Why a job of ours has ended with the old chain. libvirt does not tell, so this looks at the target.
    pub(super) async fn job_failure(&self, disk: &LiveDisk) -> Refusal {
        if self.order.cancel {
            return self.cancelled();
        }
        self.full_target(disk).await.unwrap_or_else(|| {
            let message = format!("the block job of VM {} ended before it was complete", self.order.vm_name);
            let hint = "the guest still uses the old chain; the job was cancelled in libvirt, or the target is full or \
                        has failed";
            cause(Reason::BlockJobFailed, message, hint)
        })
    }

    /// A refusal if the domain of the new chain has less free space than must stay free for its guests.
    pub(super) async fn full_target(&self, disk: &LiveDisk) -> Option<Refusal> {
        let root = &disk.new.as_ref()?.domain;
        let space = FreeSpace::of(&*self.domains.open(root).await.ok()?).await?;
        let message = format!("the target {} is full: {} bytes are free", root.path().display(), space.free_bytes);
        let hint = "the guest still uses the old chain; free some space on the target, or choose another domain";
        (space.free_bytes < space.floor_bytes).then(|| cause(Reason::NoSpace, message, hint))
    }
}
