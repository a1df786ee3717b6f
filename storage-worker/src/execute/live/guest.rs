//! Suspends a guest and freezes its file systems, each under a note, and undoes what an interrupted order left behind.
//!
//! A note is written before the call, and only if the guest was running or thawed. So the worker never resumes or thaws
//! what somebody else has paused or frozen. Only the holder of the VM's lock touches a note, so a note that the next
//! holder finds is that of an interrupted order.

use sdm_host_io::order::LiveOutcome;
use sdm_host_io::runs::last_chains;
use std::io;
use std::time::Duration;

use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use serde::Deserialize;
use serde::Serialize;
use tokio::time::Instant;

use super::Live;
use super::block_job::POLL_MIN;
use super::cause;
use super::step;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::failed;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::VmLock;

/// How long an attempt waits for a paused guest. It then fails, so that the transaction shows why it waits.
const PAUSED_GUEST_TIMEOUT: Duration = Duration::from_secs(3);

const PAUSED_GUEST_POLL: Duration = Duration::from_millis(100);

/// The content of a [`NoteKind::Pause`]: all that is needed to resume the guest without the cluster. A worker may be
/// upgraded while a note exists.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Suspension {
    /// A flush or a scan. The guest can resume at any point.
    Flush,
    Switch {
        disk: Box<LiveDisk>,
        attempt: String,
    },
    SwitchLeaves {
        disks: Vec<LiveDisk>,
        attempt: String,
    },
}

/// The result of a request to freeze the guest's file systems.
#[derive(Debug)]
pub(super) enum Freeze {
    Done,
    /// Nothing was frozen, because the guest could not be asked.
    Skipped(String),
    /// It may still have taken effect, so the caller must thaw.
    Failed(String),
    /// The agent is still busy, so a thaw would wait too. The note makes the supervisor thaw after the order.
    TimedOut(Duration),
}

pub(super) fn note_failed(error: io::Error) -> OrderError {
    failed(&error, "check that /run/sdm on the VM's host is writable and not full")
}

impl Live<'_> {
    /// Waits for the right to suspend or freeze the guest, and finishes what an earlier holder has left.
    pub(super) async fn lock_guest(&self) -> Result<VmLock, OrderError> {
        let lock = self.take_lock().await?;
        self.recover_suspension().await?;
        self.recover_leases().await?;
        // A guest whose agent has died must not hold up its disks.
        if let Err(error) = self.recover_freeze().await {
            tracing::warn!(vm = self.order.vm_name, ?error, "cannot thaw the guest");
        }
        Ok(lock)
    }

    /// Succeeds when the VM has no note left.
    pub(super) async fn recover(&self) -> Result<(), OrderError> {
        let _lock = self.take_lock().await?;
        self.recover_suspension().await?;
        self.recover_freeze().await
    }

    async fn take_lock(&self) -> Result<VmLock, OrderError> {
        loop {
            match self.run_dir()?.try_lock(self.order.vm).map_err(note_failed)? {
                Some(lock) => return Ok(lock),
                None => self.wait(POLL_MIN).await?,
            }
        }
    }

    async fn recover_suspension(&self) -> Result<(), OrderError> {
        let Some(note) = self.run_dir()?.note(NoteKind::Pause, self.order.vm).map_err(note_failed)? else {
            return Ok(());
        };
        let suspension = serde_json::from_slice(&note);
        // libvirt does not answer while the VM's next start waits for this recovery.
        let has_ended = last_chains::are_pending(self.run_dir()?, self.order.vm).map_err(note_failed)?;
        if has_ended || self.hypervisor()?.state(self.order.vm).await == Err(HypervisorError::NotRunning) {
            if let Ok(suspension) = &suspension {
                self.mark_last_chains(suspension).await?;
            }
            return self.forget_suspension();
        }
        tracing::info!(vm = %self.order.vm, "finishing an interrupted order that suspended the guest");
        match suspension.map_err(|error| failed(&error, "the worker's note is damaged"))? {
            Suspension::Switch { disk, attempt } => self.resume_switch(&disk, &attempt).await,
            Suspension::SwitchLeaves { disks, attempt } => self.resume_switch_of_leaves(&disks, &attempt).await,
            Suspension::Flush => {
                self.await_calls().await?;
                self.resume().await?;
                self.forget_suspension()
            }
        }
    }

    async fn recover_freeze(&self) -> Result<(), OrderError> {
        if self.run_dir()?.note(NoteKind::Freeze, self.order.vm).map_err(note_failed)?.is_none() {
            return Ok(());
        }
        tracing::info!(vm = %self.order.vm, "thawing a guest that an interrupted order froze");
        self.thaw().await
    }

    /// Waits for a call that an earlier attempt sent before it died.
    pub(super) async fn await_calls(&self) -> Result<(), OrderError> {
        let vm = self.hypervisor()?.describe(self.order.vm).await?;
        if let Some(disk) = vm.disks.into_iter().next() {
            self.hypervisor()?.block_job(self.order.vm, disk.device).await?;
        }
        Ok(())
    }

    pub(super) async fn state(&self) -> Result<VmState, OrderError> {
        Ok(self.hypervisor()?.state(self.order.vm).await?)
    }

    pub(super) async fn is_running(&self) -> Result<bool, OrderError> {
        Ok(self.state().await? == VmState::Running)
    }

    /// Sleeps briefly for a paused guest, which a suspend would not flush. The caller must not hold the VM's lock.
    pub(super) async fn wait_for_guest(&self, since: Instant) -> Result<(), OrderError> {
        if since.elapsed() < PAUSED_GUEST_TIMEOUT {
            return self.wait(PAUSED_GUEST_POLL).await;
        }
        let name = &self.order.vm_name;
        Err(OrderError::Refused(cause(
            Reason::GuestPaused,
            format!("VM {name} is paused, and its disks can be flushed only while it runs"),
            format!("the transaction continues when the VM runs or has stopped: virsh resume {}", shell_word(name)),
        )))
    }

    /// Makes QEMU's writes and cached tables durable, by suspending and resuming the guest.
    pub(super) async fn flush_guest(&self) -> Result<(), OrderError> {
        let begun = Instant::now();
        loop {
            let lock = self.lock_guest().await?;
            if self.is_running().await? {
                self.note_suspension(&Suspension::Flush)?;
                step("live.flush.noted")?;
                if self.suspend().await? {
                    step("live.flush.suspended")?;
                    self.resume().await?;
                    step("live.flush.resumed")?;
                    return self.forget_suspension();
                }
            }
            drop(lock);
            self.wait_for_guest(begun).await?;
        }
    }

    /// The caller holds the VM's lock, and has seen the guest run.
    pub(super) fn note_suspension(&self, note: &Suspension) -> Result<(), OrderError> {
        let content = serde_json::to_vec(note).map_err(|error| failed(&error, ""))?;
        // The hook may have written it just after the last suspension had ended.
        self.run_dir()?.remove_note(NoteKind::LastChains, self.order.vm).map_err(note_failed)?;
        self.run_dir()?.write_note(NoteKind::Pause, self.order.vm, &content).map_err(note_failed)
    }

    /// Ends a suspension, but keeps the supervisor from resuming the guest when its domain has space.
    pub(super) fn leave_paused(&self) -> Result<(), OrderError> {
        self.run_dir()?.write_note(NoteKind::Hold, self.order.vm, &[]).map_err(note_failed)?;
        self.forget_suspension()
    }

    pub(super) fn forget_suspension(&self) -> Result<(), OrderError> {
        self.run_dir()?.remove_note(NoteKind::Pause, self.order.vm).map_err(note_failed)?;
        self.run_dir()?.remove_note(NoteKind::LastChains, self.order.vm).map_err(note_failed)
    }

    /// Suspends the guest under a note. If something else has paused it first, removes the note and returns false.
    pub(super) async fn suspend(&self) -> Result<bool, OrderError> {
        let refusal = self.try_call(Call::Suspend).await?;
        if self.state().await? == VmState::Suspended {
            return Ok(true);
        }
        self.forget_suspension()?;
        refusal.map_or(Ok(false), |refusal| Err(OrderError::Refused(refusal)))
    }

    /// Resumes a guest that was suspended under a note, unless somebody has done that by hand.
    pub(super) async fn resume(&self) -> Result<(), OrderError> {
        if self.state().await? == VmState::Suspended {
            self.call(Call::Resume).await?;
        }
        Ok(())
    }

    /// Resumes a guest for an operator. The VM's lock keeps this out of a switch.
    pub(super) async fn resume_on_request(&self) -> Result<LiveOutcome, OrderError> {
        let _lock = self.lock_guest().await?;
        if self.is_running().await? {
            return Ok(LiveOutcome::Applied);
        }
        if self.run_dir()?.note(NoteKind::Hold, self.order.vm).map_err(note_failed)?.is_some() {
            let message =
                format!("VM {} stays paused, because its writes could go to the wrong chain", self.order.vm_name);
            return Ok(LiveOutcome::Unchanged(cause(Reason::ChainUnknown, message, "sdm txn list --open")));
        }
        Ok(self.try_call(Call::Resume).await?.map_or(LiveOutcome::Applied, LiveOutcome::Unchanged))
    }

    /// Why the guest cannot be frozen now.
    async fn freeze_obstacle(&self, has_agent: bool) -> Result<Option<String>, OrderError> {
        if !has_agent {
            return Ok(Some("the VM has no channel for the guest agent".to_owned()));
        }
        if !self.is_running().await? {
            return Ok(Some("the guest is paused".to_owned()));
        }
        let answer = self.hypervisor()?.call(self.order.vm, Call::ProbeAgent).await;
        Ok(answer.err().map(|error| format!("the guest agent is absent, or another program has frozen them ({error})")))
    }

    pub(super) async fn freeze(&self, has_agent: bool) -> Result<Freeze, OrderError> {
        if let Some(obstacle) = self.freeze_obstacle(has_agent).await? {
            return Ok(Freeze::Skipped(obstacle));
        }
        let limit = match self.order.freeze_timeout_ms {
            0 => limits::FREEZE_TIMEOUT,
            ms => Duration::from_millis(ms),
        };
        self.run_dir()?.write_note(NoteKind::Freeze, self.order.vm, &[]).map_err(note_failed)?;
        step("live.snapshot.noted")?;
        let frozen = tokio::time::timeout(limit, self.call(Call::Freeze)).await;
        step("live.snapshot.frozen")?;
        Ok(match frozen {
            Ok(Ok(())) => Freeze::Done,
            Ok(Err(error)) => Freeze::Failed(error.to_string()),
            Err(_) => Freeze::TimedOut(limit),
        })
    }

    /// The note stays until the guest is thawed or gone.
    pub(super) async fn thaw(&self) -> Result<(), OrderError> {
        if let Err(error) = self.call(Call::Thaw).await
            // libvirt also refuses to thaw a paused guest with "not running".
            && self.hypervisor()?.state(self.order.vm).await != Err(HypervisorError::NotRunning)
        {
            return Err(error.into());
        }
        self.run_dir()?.remove_note(NoteKind::Freeze, self.order.vm).map_err(note_failed)
    }
}
