//! Makes a new leaf active on each of a VM's disks, all at one instant.
//!
//! An empty leaf over the old one reads correctly whichever of the two QEMU writes. So the new chain is always right
//! once the run has ended.

use std::time::Duration;

use sdm_proto::reason::Reason;
use tokio::time::Instant;

use super::Live;
use super::cause;
use super::guest::Freeze;
use super::new_chain;
use super::step;
use super::view::Side;
use super::view::View;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::invalid;
use crate::execute::repair::repair_if_dirty;
use crate::execute::volumes::open_to_change;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::LiveReport;
use sdm_host_io::order::Refusal;

/// The time from a freeze to its thaw that earns a warning. Windows thaws by itself after it.
const SLOW_FREEZE: Duration = Duration::from_secs(10);

const FREEZE_HINT: &str = "no snapshot was taken; check that qemu-guest-agent runs in the guest, or allow it more time \
                           with --freeze-timeout";

impl Live<'_> {
    pub(super) async fn snapshot(&self) -> Result<LiveReport, OrderError> {
        let disks = &self.order.disks;
        if self.order.run_ended {
            for disk in disks {
                self.clean_frozen_layer(&disk.old).await?;
            }
            return Ok(LiveOutcome::Applied.into());
        }
        let lock = self.lock_guest().await?;
        let mut views = self.views().await?;
        let mut report = LiveReport::from(LiveOutcome::Applied);
        let mut refusal = None;
        if views.iter().all(|view| view.side == Side::Old) {
            if self.order.repeated
                && let Some(cause) = self.unrecorded_snapshot().await?
            {
                return Ok(LiveOutcome::Unknown(cause).into());
            }
            refusal = self.take_snapshot(&views, &mut report).await?;
            views = self.views().await?;
        } else if self.order.freeze && views.iter().any(|view| view.vm.has_agent) {
            "an interrupted attempt took the snapshot, so it is not known to be frozen".clone_into(&mut report.note);
        }
        drop(lock);
        let first = views.first().map_or(Side::Unknown, |view| view.side);
        let odd = disks.iter().zip(&views).find(|(_, view)| view.side == Side::Unknown || view.side != first);
        if let Some((disk, _)) = odd {
            return Ok(LiveOutcome::Unknown(self.unknown_chain(disk)).into());
        }
        if first == Side::Old
            && let Some(cause) = self.unrecorded_snapshot().await?
        {
            return Ok(LiveOutcome::Unknown(cause).into());
        }
        self.settle_leases().await?;
        match (first, refusal) {
            // QEMU has flushed the old leaves, marked them clean and dropped its write locks, also for a paused guest.
            (Side::New, _) => Ok(report),
            (_, Some(refusal)) => Ok(LiveOutcome::Unchanged(refusal).into()),
            (_, None) => Err(invalid("libvirt accepted the snapshot, but shows the old chain")),
        }
    }

    /// Why the old chains that libvirt shows are wrong, if QEMU's locks prove that it has switched.
    async fn unrecorded_snapshot(&self) -> Result<Option<Refusal>, OrderError> {
        for disk in &self.order.disks {
            if self.writes_new_leaf(&disk.old, new_chain(disk)?).await? {
                return Ok(Some(self.outdated_chain(disk)));
            }
        }
        Ok(None)
    }

    /// Whether QEMU's locks prove that it has put the leaf of `new` on the chain `old`.
    pub(super) async fn writes_new_leaf(&self, old: &LiveChain, new: &LiveChain) -> Result<bool, OrderError> {
        // A device does not tell a reader from a writer, and the old leaf stays open below the new one.
        Ok(self.has_writer(new).await? && (old.leaf().block || !self.has_writer(old).await?))
    }

    async fn views(&self) -> Result<Vec<View>, OrderError> {
        let mut views = Vec::new();
        for disk in &self.order.disks {
            views.push(self.view(disk).await?);
        }
        Ok(views)
    }

    /// Returns why no snapshot was taken.
    async fn take_snapshot(&self, views: &[View], report: &mut LiveReport) -> Result<Option<Refusal>, OrderError> {
        if self.order.cancel {
            return Ok(Some(self.cancelled()));
        }
        if let Some(busy) = views.iter().find(|view| view.job.is_some()) {
            return Ok(Some(self.foreign_job(busy)));
        }
        if let Some(refusal) = self.hold_leases().await? {
            return Ok(Some(refusal));
        }
        let mut leaves = Vec::new();
        for (disk, view) in self.order.disks.iter().zip(views) {
            leaves.push((view.device.clone(), new_chain(disk)?.leaf()));
        }
        step("live.snapshot.checked")?;
        let has_agent = views.iter().any(|view| view.vm.has_agent);
        self.while_frozen(has_agent, report, self.try_call(Call::Snapshot { leaves })).await
    }

    /// Takes a snapshot with the guest's file systems frozen, as far as the order asks for that. Returns why it took none.
    pub(super) async fn while_frozen(
        &self,
        has_agent: bool,
        report: &mut LiveReport,
        snapshot: impl Future<Output = Result<Option<Refusal>, OrderError>>,
    ) -> Result<Option<Refusal>, OrderError> {
        let begun = Instant::now();
        let wants_freeze = self.order.require_freeze || (self.order.freeze && has_agent);
        let freeze = if wants_freeze { Some(self.freeze(has_agent).await?) } else { None };
        let (needs_thaw, failure) = match freeze {
            None => (false, None),
            Some(Freeze::Done) => (true, None),
            Some(Freeze::Skipped(why)) => (false, Some(why)),
            Some(Freeze::Failed(why)) => (true, Some(why)),
            Some(Freeze::TimedOut(limit)) => (false, Some(format!("the guest agent did not answer within {limit:?}"))),
        };
        report.frozen = wants_freeze && failure.is_none();
        let mut notes = Vec::from_iter(failure.map(|why| format!("the file systems were not frozen: {why}")));
        let taken = match notes.first() {
            Some(message) if self.order.require_freeze => {
                Ok(Some(cause(Reason::FreezeFailed, message.as_str(), FREEZE_HINT)))
            }
            Some(_) | None => snapshot.await,
        };
        step("live.snapshot.taken")?;
        if needs_thaw && let Err(error) = self.thaw().await {
            tracing::warn!(vm = self.order.vm_name, ?error, "cannot thaw the guest");
            notes.push("the thaw failed, and the worker repeats it until it succeeds".to_owned());
        } else if report.frozen && begun.elapsed() > SLOW_FREEZE {
            notes.push(format!("the freeze was slow: the guest's writes waited up to {} s", begun.elapsed().as_secs()));
        }
        report.note = notes.join("; ");
        step("live.snapshot.thawed")?;
        taken
    }

    /// QEMU may have died before it closed the old leaf, and no guest opens a frozen layer for writing again.
    pub(super) async fn clean_frozen_layer(&self, chain: &LiveChain) -> Result<(), OrderError> {
        let Some((leaf, backing)) = chain.layers.split_last().filter(|(leaf, _)| leaf.qcow2) else { return Ok(()) };
        let domain = self.domains.open(&chain.domain).await?;
        let repaired = match open_to_change(&*domain, chain.placement, leaf.volume).await {
            Ok(file) => repair_if_dirty(&*file, backing.last().map(|parent| parent.volume), self.context).map(drop),
            Err(error) => Err(error),
        };
        match repaired {
            // The layer can still be read, and the VM must be able to start.
            Err(OrderError::Refused(refusal)) => {
                tracing::warn!(volume = %leaf.volume, %refusal, "cannot repair the reference counts of a snapshot");
                Ok(())
            }
            repaired => repaired,
        }
    }
}
