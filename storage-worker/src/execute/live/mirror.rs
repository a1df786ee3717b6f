//! Has QEMU copy a disk's leaf into the new placement, until the mirror is ready for the switch.

use std::time::Duration;
use tokio::time::Instant;

use super::Live;
use super::new_chain;
use super::step;
use super::view::Side;
use super::view::View;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::Refusal;

/// How often the target's free space is checked. On NFS, each check takes several round trips.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Live<'_> {
    pub(super) async fn mirror(&self) -> Result<LiveOutcome, OrderError> {
        let disk = self.disk()?;
        let target = new_chain(disk)?;
        if self.order.run_ended {
            // Only a switch lets the guest leave the old chain.
            return Ok(LiveOutcome::Unchanged(self.vm_ended()));
        }
        let mut view = self.cancel_unproven(disk, self.view(disk).await?).await?;
        let mut refusal = None;
        if view.side == Side::Old && view.job.is_none() && !self.order.cancel {
            // If an earlier job has written to the target, this one overwrites all of that.
            let bytes_per_second = self.starting_speed().await?;
            let copy = Call::Copy { device: view.device.clone(), target: target.layers.clone(), bytes_per_second };
            refusal = self.start_mirror(disk, &view.device, copy).await?;
            step("live.mirror.started")?;
            view = self.view_again(disk, &view.device).await?;
        }
        if view.side == Side::Old && view.mirrors_to_new(disk) {
            let (followed, full) = self.follow_while_room(disk, &view.device, |view| view.mirrors_to_new(disk)).await?;
            view = followed;
            refusal = full.or(refusal);
        }
        // A switch cannot be aborted, so it does not begin while it would have to wait for the guest.
        let begun = Instant::now();
        while view.side == Side::Old && view.mirrors_to_new(disk) && self.is_paused_by_others(disk).await? {
            if self.order.refuses_paused {
                view = self.cancel_job(disk, view).await?;
                refusal = Some(self.paused_guest());
            } else {
                self.wait_for_guest(begun).await?;
                view = self.view_again(disk, &view.device).await?;
            }
        }
        Ok(match view.side {
            Side::Unknown if self.is_given_up(disk, &view).await? => LiveOutcome::Unchanged(self.given_up()),
            Side::Unknown => LiveOutcome::Unknown(self.unknown_chain(disk)),
            // Somebody has pivoted by hand. The switch finds that, and writes the mark.
            Side::New => LiveOutcome::Ready,
            Side::Old if view.mirrors_to_new(disk) => {
                step("live.mirror.ready")?;
                LiveOutcome::Ready
            }
            Side::Old if view.job.is_some() => LiveOutcome::Unchanged(self.foreign_job(&view)),
            Side::Old => LiveOutcome::Unchanged(match refusal {
                Some(refusal) => refusal,
                None => self.job_failure(disk).await,
            }),
        })
    }

    /// Work on another disk of the VM suspends the guest briefly, under the lock.
    async fn is_paused_by_others(&self, disk: &LiveDisk) -> Result<bool, OrderError> {
        if self.can_switch(disk).await? {
            return Ok(false);
        }
        let _lock = self.lock_guest().await?;
        Ok(!self.can_switch(disk).await?)
    }

    /// Like `follow_job`, but cancels the job if it is about to fill the target, and then also returns that refusal.
    pub(super) async fn follow_while_room(
        &self,
        disk: &LiveDisk,
        device: &str,
        is_ours: impl Fn(&View) -> bool,
    ) -> Result<(View, Option<Refusal>), OrderError> {
        let full = tokio::select! {
            biased;
            followed = self.follow_job(disk, device) => return Ok((followed?, None)),
            full = self.target_filled(disk) => full,
            never = self.report_growth(disk) => match never {},
        };
        let view = self.view_again(disk, device).await?;
        Ok((if is_ours(&view) { self.cancel_job(disk, view).await? } else { view }, Some(full)))
    }

    /// Completes when the copy is about to fill the target, which would pause the guests there.
    async fn target_filled(&self, disk: &LiveDisk) -> Refusal {
        if disk.preallocated {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
            if let Some(full) = self.full_target(disk).await {
                return full;
            }
        }
    }
}
