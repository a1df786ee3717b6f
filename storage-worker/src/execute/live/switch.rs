//! Switches a guest to the target of a ready copy or active commit.
//!
//! ```text
//!  note ──► suspend ──► pivot ──► see the new chain ──► durable mark ──► resume
//! ```
//! A ready mirror is not durable, and the old chain is out of date once the guest writes to the new one. The guest does
//! not run between the two, so the old chain is complete until the mark exists, and the new chain from then on.
//!
//! A guest that an I/O error has paused can leave its domain in the same way. Its flushed writes are in the old chain,
//! the pivot flushes all others into the new one, and QEMU repeats the failed ones there when the guest resumes.

use sdm_host_io::hypervisor::JobKind;
use sdm_proto::text::shell_word;
use std::time::Duration;

use sdm_proto::failpoint;
use sdm_proto::reason::Reason;
use tokio::time::Instant;

use super::Live;
use super::block_job::POLL_MIN;
use super::cause;
use super::guest::Suspension;
use super::new_chain;
use super::step;
use super::view::Side;
use super::view::View;
use crate::domain::SwitchMark;
use crate::domain::Winner;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::order::Failure;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::Refusal;

/// How long the mirror may catch up before the guest is suspended. It never does under a guest that writes faster.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// A backlog that QEMU copies in a few milliseconds.
const BACKLOG_BYTES: u64 = 1 << 20;

/// Plants oVirt's rule, which believes that a ready mirror is complete.
const TRUST_READY_MIRROR: &str = "live.trust-ready-mirror";

impl Live<'_> {
    /// An abort has no effect here, because an earlier attempt may have pivoted.
    pub(super) async fn switch(&self) -> Result<LiveOutcome, OrderError> {
        let disk = self.disk()?;
        if self.order.run_ended {
            return Ok(match self.decide(disk, Winner::Old).await? {
                Winner::New => LiveOutcome::Applied,
                Winner::Old => LiveOutcome::Unchanged(self.ended_in_switch()),
            });
        }
        let begun = Instant::now();
        let mut refusal = None;
        let view = loop {
            let lock = self.lock_guest().await?;
            let view = self.view(disk).await?;
            if view.side != Side::Old || !view.mirrors_to_new(disk) {
                break view;
            }
            if view.is_ready() && self.can_switch(disk).await? {
                refusal = self.switch_running(disk, view).await?;
                continue;
            }
            let is_copy = view.job.is_some_and(|job| job.kind == JobKind::Copy);
            if view.is_ready() && is_copy && self.order.refuses_paused {
                self.cancel_job(disk, view).await?;
                refusal = Some(self.paused_guest());
                continue;
            }
            drop(lock);
            self.wait_for_guest(begun).await?;
        };
        match view.side {
            Side::Unknown if self.is_given_up(disk, &view).await? => Ok(match self.decide(disk, Winner::Old).await? {
                Winner::New => LiveOutcome::Applied,
                Winner::Old => LiveOutcome::Unchanged(self.given_up()),
            }),
            Side::Unknown => Ok(LiveOutcome::Unknown(self.unknown_chain(disk))),
            Side::New if self.decide(disk, Winner::New).await? == Winner::Old => {
                Ok(LiveOutcome::Unknown(self.settled_without_guest()))
            }
            Side::New => {
                self.settle_leases().await?;
                self.reserve_again(disk).await;
                Ok(LiveOutcome::Applied)
            }
            Side::Old if self.has_unrecorded_pivot(disk).await => Ok(LiveOutcome::Unknown(self.outdated_chain(disk))),
            Side::Old => {
                self.settle_leases().await?;
                Ok(LiveOutcome::Unchanged(match refusal {
                    Some(refusal) => refusal,
                    None if view.job.is_some() => self.foreign_job(&view),
                    None => self.job_failure(disk).await,
                }))
            }
        }
    }

    pub(super) async fn can_switch(&self, disk: &LiveDisk) -> Result<bool, OrderError> {
        Ok(self.is_running().await? || self.leaves_failed_domain(disk).await?)
    }

    pub(super) fn paused_guest(&self) -> Refusal {
        let name = &self.order.vm_name;
        let message = format!("VM {name} is paused, and its disk can be switched only while it runs");
        cause(
            Reason::GuestPaused,
            message,
            format!("resume or stop it, and repeat the command: sdm vm resume {}", shell_word(name)),
        )
    }

    /// Whether the disk moves to another domain while an I/O error keeps the guest paused. A guest that somebody has
    /// suspended does not count, because it may be resumed between the pivot and the mark.
    async fn leaves_failed_domain(&self, disk: &LiveDisk) -> Result<bool, OrderError> {
        Ok(new_chain(disk)?.domain.domain != disk.old.domain.domain && self.state().await? == VmState::IoError)
    }

    /// Whether QEMU still writes the target of a copy that has ended. libvirt takes a pivot that it has not recorded
    /// for a cancel. A target that cannot be read counts as unused, because its failure is what ends most copies.
    async fn has_unrecorded_pivot(&self, disk: &LiveDisk) -> bool {
        // The target of a commit may stay open for writing after a cancel.
        let Some(copy) = disk.new.as_ref().filter(|new| !disk.old.layers.contains(&new.leaf())) else { return false };
        match self.has_writer(copy).await {
            Ok(is_written) => is_written,
            // Only the mapper knows whether a device is open, and its absence says nothing about the target.
            Err(OrderError::Refused(refusal)) => refusal.code == Reason::MapperUnavailable,
            Err(_) => false,
        }
    }

    /// Claims the mark, and returns what it says.
    pub(super) async fn decide(&self, disk: &LiveDisk, wanted: Winner) -> Result<Winner, OrderError> {
        if failpoint::skips(TRUST_READY_MIRROR) {
            return Ok(Winner::New);
        }
        let mark = self.stage_mark(disk, wanted, &self.order.attempt).await?;
        let winner = mark.claim().await?;
        mark.remove_staged().await;
        Ok(winner)
    }

    pub(super) async fn stage_mark(
        &self,
        disk: &LiveDisk,
        wanted: Winner,
        attempt: &str,
    ) -> Result<Box<dyn SwitchMark>, OrderError> {
        let new = new_chain(disk)?;
        Ok(self.domains.open(&new.domain).await?.stage_switch(new.placement, wanted, attempt).await?)
    }

    /// Waits until a ready job has little left to copy, but only for a short time after `begun`.
    pub(super) async fn catch_up(&self, disk: &LiveDisk, mut view: View, begun: Instant) -> Result<View, OrderError> {
        // A rate limit would also apply to what the pivot has left to copy.
        self.set_speed(&view, 0).await?;
        while view.job.is_some_and(|job| job.total_bytes.saturating_sub(job.done_bytes) > BACKLOG_BYTES)
            && begun.elapsed() < CATCH_UP_MAX
        {
            tokio::time::sleep(POLL_MIN).await;
            view = self.view_again(disk, &view.device).await?;
        }
        Ok(view)
    }

    /// The cause of the outcome when a worker has decided for the old chain without QEMU, which then switched.
    pub(super) fn settled_without_guest(&self) -> Refusal {
        let message = format!("VM {} still runs, although its end was confirmed", self.order.vm_name);
        let hint = "its disk has been settled without it; do not resume it, and end it with `virsh destroy`";
        cause(Reason::ChainUnknown, message, hint)
    }

    /// The cause of the outcome when the VM has ended and its switch has no mark.
    pub(super) fn ended_in_switch(&self) -> Refusal {
        let hint = "the disk has its old chain; if somebody resumed the guest by hand while its worker was down, and the \
                    host then restarted, restore the disk from a backup; otherwise repeat the command";
        Refusal { hint: hint.to_owned(), ..self.vm_ended() }
    }

    /// Does the slow work while the guest still runs, and then switches. Returns why the job was ended instead.
    async fn switch_running(&self, disk: &LiveDisk, view: View) -> Result<Option<Refusal>, OrderError> {
        let new = new_chain(disk)?;
        // A paused guest's leases cannot change. It resumes under the old leaf's lease, which fencing also waits for.
        if self.leaves_failed_domain(disk).await? {
            self.create_lease_files().await?;
        } else if let Some(refusal) = self.hold_leases().await? {
            return self.cancel_job(disk, view).await.map(|_| Some(refusal));
        }
        let view = self.catch_up(disk, view, Instant::now()).await?;
        // The pivot flushes the target, and the suspend flushes the source. Both then have little left to do.
        let staged = async {
            self.sync_leaf(new).await?;
            self.require_intact_copy(disk).await?;
            self.stage_mark(disk, Winner::New, &self.order.attempt).await
        };
        let mark = match staged.await {
            Ok(mark) => mark,
            Err(OrderError::Refused(refusal)) => return self.cancel_job(disk, view).await.map(|_| Some(refusal)),
            // An operator cannot abort this stage, so a target that keeps failing must end it.
            Err(OrderError::Failed(Failure { message, hint })) if self.order.repeated => {
                return self.cancel_job(disk, view).await.map(|_| Some(cause(Reason::BlockJobFailed, message, hint)));
            }
            Err(error) => return Err(error),
        };
        _ = self.sync_leaf(&disk.old).await;
        if !self.can_switch(disk).await? {
            // Somebody has paused the guest meanwhile.
            return Ok(None);
        }
        if failpoint::skips(TRUST_READY_MIRROR) {
            return self.pivot(disk, &view.device).await;
        }
        self.note_suspension(&Suspension::Switch {
            disk: Box::new(disk.clone()),
            attempt: self.order.attempt.clone(),
        })?;
        step("live.switch.noted")?;
        self.switch_noted(disk, Ok(mark)).await
    }

    /// Finishes the switch that an interrupted attempt has noted.
    pub(super) async fn resume_switch(&self, disk: &LiveDisk, attempt: &str) -> Result<(), OrderError> {
        let mark = self.stage_mark(disk, Winner::New, attempt).await;
        self.switch_noted(disk, mark).await.map(drop)
    }

    /// The steps after the note, from wherever an earlier attempt was cut. The note stays unless this succeeds.
    ///
    /// The guest resumes on the old chain only when the job is gone, because a pivot may arrive late until then.
    async fn switch_noted(
        &self,
        disk: &LiveDisk,
        mark: Result<Box<dyn SwitchMark>, OrderError>,
    ) -> Result<Option<Refusal>, OrderError> {
        let mut view = self.view(disk).await?;
        let mut refusal = None;
        if view.side == Side::Old && view.mirrors_to_new(disk) && view.is_ready() && mark.is_ok() {
            if !self.leaves_failed_domain(disk).await? && !self.suspend().await? {
                return Ok(None);
            }
            step("live.switch.suspended")?;
            refusal = self.pivot(disk, &view.device).await?;
            step("live.switch.pivoted")?;
            view = self.view_again(disk, &view.device).await?;
        }
        if view.side == Side::Old && view.mirrors_to_new(disk) {
            view = self.cancel_job(disk, view).await?;
        }
        let may_run = match view.side {
            Side::Old => !self.has_unrecorded_pivot(disk).await,
            Side::New => mark?.claim().await? == Winner::New,
            Side::Unknown => false,
        };
        if !may_run {
            tracing::error!(vm = self.order.vm_name, disk = %disk.disk, "the guest stays paused, because its writes could be lost");
            return self.leave_paused().map(|()| refusal);
        }
        step("live.switch.marked")?;
        self.resume().await?;
        step("live.switch.resumed")?;
        self.forget_suspension().map(|()| refusal)
    }

    /// A mirror punches holes into its target if the guest may discard.
    pub(super) async fn reserve_again(&self, disk: &LiveDisk) {
        if let Err(error) = self.fill_holes(disk).await {
            tracing::warn!(disk = %disk.disk, ?error, "cannot reserve the blocks of a preallocated disk");
        }
    }

    async fn fill_holes(&self, disk: &LiveDisk) -> Result<(), OrderError> {
        let new = new_chain(disk)?;
        if disk.preallocated && !new.leaf().block {
            let domain = self.domains.open(&new.domain).await?;
            let file = domain.change_volume(new.placement, new.leaf().volume).await?;
            file.grow(0..file.stat()?.bytes)?;
        }
        Ok(())
    }
}
