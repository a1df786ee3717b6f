//! Has QEMU merge a snapshot's volume with its child: a pull, a commit, or an active commit up to the switch.
//!
//! ```text
//!  block job ──► see the new chain ──► suspend and resume ──► report
//! ```
//! QEMU rewrites a backing name at the end of the job, before it flushes the merged data. Only the flush makes the new
//! chain durable. The old chain is right at every moment, so without QEMU the old backing name is restored.

use sdm_proto::reason::Reason;

use super::Live;
use super::cause;
use super::new_chain;
use super::step;
use super::view::Side;
use super::view::View;
use crate::domain::MetaTarget;
use crate::domain::VolumeChange;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::invalid;
use crate::execute::free_space::require_room;
use crate::execute::merge::backing_file;
use crate::execute::merge::restore_backing;
use crate::execute::volumes::open_to_change;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::JobKind;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOrder;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::Refusal;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::BackingFile;

/// The layers that a merge concerns, from the root's side.
pub(super) struct Merge {
    pub kind: JobKind,
    backing: Option<StableVolume>,
    /// The volume of the snapshot that is deleted.
    pub lower: StableVolume,
    pub upper: StableVolume,
    above: Option<StableVolume>,
}

/// A layer whose backing name QEMU rewrites.
struct Rebase {
    layer: StableVolume,
    old: StableVolume,
    new: Option<StableVolume>,
}

impl Merge {
    fn of(order: &LiveOrder, disk: &LiveDisk) -> Option<Self> {
        let layers = &disk.old.layers;
        let at = layers.iter().position(|layer| Some(layer.volume) == order.volume)?;
        let above = layers.get(at + 2).copied();
        let kind = match (order.action, above) {
            (LiveAction::Pull, None) => JobKind::Pull,
            (LiveAction::Commit, None) => JobKind::ActiveCommit,
            (LiveAction::Commit, Some(_)) => JobKind::Commit,
            _ => return None,
        };
        let backing = layers.get(..at)?.last().copied();
        Some(Self { kind, backing, lower: *layers.get(at)?, upper: *layers.get(at + 1)?, above })
    }

    /// The volume that leaves the chain, and the name of its backing file.
    pub fn source(&self) -> (StableVolume, Option<String>) {
        match self.kind {
            JobKind::Pull => (self.lower, self.lower_backing()),
            _ => (self.upper, Some(self.lower.volume.to_string())),
        }
    }

    pub fn lower_backing(&self) -> Option<String> {
        self.backing.map(|layer| layer.volume.to_string())
    }

    fn rebase(&self) -> Option<Rebase> {
        match self.kind {
            JobKind::Pull => Some(Rebase { layer: self.upper, old: self.lower, new: self.backing }),
            _ => Some(Rebase { layer: self.above?, old: self.upper, new: Some(self.lower) }),
        }
    }

    fn call(&self, device: String, bytes_per_second: u64) -> Call {
        match self.kind {
            JobKind::Pull => Call::Pull { device, base: self.backing, bytes_per_second },
            _ => {
                let active = self.kind == JobKind::ActiveCommit;
                Call::Commit { device, top: self.upper, base: self.lower, active, bytes_per_second }
            }
        }
    }

    /// Whether the view has a job of this kind. libvirt shows the target only for an active commit.
    fn matches(&self, view: &View, disk: &LiveDisk) -> bool {
        view.job.is_some_and(|job| job.kind == self.kind)
            && (self.kind != JobKind::ActiveCommit || view.mirrors_to_new(disk))
    }
}

fn backing(layer: StableVolume) -> BackingFile {
    backing_file(layer.volume, if layer.qcow2 { VolumeFormat::Qcow2 } else { VolumeFormat::Raw })
}

impl Live<'_> {
    /// A restored cluster must learn from either placement that the volume no longer has its snapshot's data.
    async fn record_commit(&self, disk: &LiveDisk, merge: &Merge) -> Result<(), OrderError> {
        let domain = self.domains.open(&disk.old.domain).await?;
        // On a LUN, both placements have the same record.
        let new = disk.new.iter().filter(|_| !merge.lower.block);
        for chain in std::iter::once(&disk.old).chain(new) {
            let target = MetaTarget { placement: chain.placement, creator: "", attempt: &self.order.attempt };
            domain.record_change(target, merge.lower.volume, VolumeChange::CommitOf(merge.upper.volume)).await?;
        }
        Ok(())
    }

    pub(super) async fn merge(&self) -> Result<LiveOutcome, OrderError> {
        let disk = self.disk()?;
        new_chain(disk)?;
        let merge = Merge::of(self.order, disk).ok_or_else(|| invalid("the volume to merge does not fit the chain"))?;
        if self.order.run_ended {
            self.restore_old_chain(disk, &merge).await?;
            return Ok(LiveOutcome::Unchanged(self.vm_ended()));
        }
        let mut view = self.view(disk).await?;
        let mut may_be_ours = self.order.repeated;
        if may_be_ours && merge.kind == JobKind::ActiveCommit {
            view = self.cancel_unproven(disk, view).await?;
        }
        let mut refusal = None;
        if view.side == Side::Old && view.job.is_none() && !self.order.cancel {
            if self.order.refuses_paused && !self.is_running().await? {
                let message = format!("VM {} is paused, so the merge would not end", self.order.vm_name);
                return Ok(LiveOutcome::Unchanged(cause(Reason::GuestPaused, message, "")));
            }
            match self.prepare_merge(disk, &merge).await {
                Err(OrderError::Refused(refusal)) => return Ok(LiveOutcome::Unchanged(refusal)),
                prepared => prepared?,
            }
            if merge.kind != JobKind::Pull {
                self.record_commit(disk, &merge).await?;
            }
            let speed = self.starting_speed().await?;
            let call = merge.call(view.device.clone(), speed);
            refusal = if merge.kind == JobKind::ActiveCommit {
                self.start_mirror(disk, &view.device, call).await?
            } else {
                self.try_call(call).await?
            };
            may_be_ours = true;
            step(if merge.kind == JobKind::Pull { "live.pull.started" } else { "live.commit.started" })?;
            view = self.view_again(disk, &view.device).await?;
        }
        let is_ours = |view: &View| may_be_ours && view.side == Side::Old && merge.matches(view, disk);
        if is_ours(&view) {
            let (followed, full) = self.follow_while_room(disk, &view.device, is_ours).await?;
            view = followed;
            refusal = full.or(refusal);
        }
        if may_be_ours && view.side == Side::Old && view.job.is_none() {
            self.release_zeros(disk, &merge).await?;
        }
        Ok(match view.side {
            Side::Unknown => LiveOutcome::Unknown(self.unknown_chain(disk)),
            // libvirt takes a cancel that it has not recorded for a pivot.
            Side::New if merge.kind == JobKind::ActiveCommit && self.has_writer(&disk.old).await? => {
                LiveOutcome::Unknown(self.outdated_chain(disk))
            }
            // Somebody has pivoted by hand. The switch finds that, and writes the mark.
            Side::New if merge.kind == JobKind::ActiveCommit => LiveOutcome::Ready,
            Side::New => {
                step(if merge.kind == JobKind::Pull { "live.pull.finished" } else { "live.commit.finished" })?;
                self.flush_guest().await?;
                self.release_zeros(disk, &merge).await?;
                LiveOutcome::Applied
            }
            Side::Old if is_ours(&view) => {
                step("live.commit.ready")?;
                LiveOutcome::Ready
            }
            Side::Old if view.job.is_some() => LiveOutcome::Unchanged(self.foreign_job(&view)),
            Side::Old => LiveOutcome::Unchanged(match refusal {
                Some(refusal) => refusal,
                None => self.job_failure(disk).await,
            }),
        })
    }

    /// Refuses a merge that would lose something, could not be undone or does not fit. Reserves the blocks by which a
    /// preallocated volume grows.
    async fn prepare_merge(&self, disk: &LiveDisk, merge: &Merge) -> Result<(), OrderError> {
        let domain = self.domains.open(&disk.old.domain).await?;
        if let Some(Rebase { layer, old, new }) = merge.rebase() {
            let file = domain.open_volume(disk.old.placement, layer.volume).await?;
            let checked =
                qcow2::check_rebase(&*file, Backing::Named(&old.volume.to_string()), new.map(backing).as_ref());
            match checked.map_err(OrderError::from) {
                Err(OrderError::Refused(refusal)) if refusal.code == Reason::Qcow2Unsupported => {
                    let hint = "stop the VM, and then delete the snapshot".to_owned();
                    return Err(OrderError::Refused(Refusal { hint, ..refusal }));
                }
                // QEMU has the file open, so it can be dirty or change while it is read.
                _ => {}
            }
        }
        self.check_merge(disk, merge).await?;
        // A mirror of a promoted replica must not see a file change under its stable name.
        let committed = (merge.kind != JobKind::Pull).then_some(merge.lower);
        for layer in committed.into_iter().chain(merge.rebase().map(|rebase| rebase.layer)) {
            domain.withdraw_file(disk.old.placement, layer.volume).await?;
        }
        let sizes = self.measure(&disk.old).await;
        let size = |layer: StableVolume| sizes.iter().find(|row| row.volume == layer.volume);
        let (Some(lower), Some(upper)) = (size(merge.lower), size(merge.upper)) else { return Ok(()) };
        let (source, target) = if merge.kind == JobKind::Pull { (lower, upper) } else { (upper, lower) };
        if !super::grow::needs_reservation(disk, if merge.kind == JobKind::Pull { merge.upper } else { merge.lower }) {
            // The cluster's reservation can miss what the guest has written lately.
            let limit = upper.virtual_bytes.saturating_sub(target.allocated_bytes);
            require_room(&*domain, source.allocated_bytes.min(limit)).await?;
            let zeros = self.zero_bytes(disk, merge).await?;
            return match require_room(&*domain, source.allocated_bytes.saturating_add(zeros).min(limit)).await {
                Err(OrderError::Refused(refusal)) if zeros > 0 => {
                    let message = format!("{}, because QEMU may write {zeros} trimmed bytes as data", refusal.message);
                    let hint = "free some space for the time of the merge, or stop the VM first".to_owned();
                    Err(OrderError::Refused(Refusal { message, hint, ..refusal }))
                }
                checked => checked,
            };
        }
        if target.virtual_bytes < upper.virtual_bytes {
            self.reserve(&disk.old, merge.lower, upper.virtual_bytes).await?;
        }
        Ok(())
    }

    /// Undoes QEMU's change of a backing name. The supervisor holds the layer's lease, if the domain has leases.
    async fn restore_old_chain(&self, disk: &LiveDisk, merge: &Merge) -> Result<(), OrderError> {
        let Some(Rebase { layer, old, new }) = merge.rebase() else { return Ok(()) };
        let domain = self.domains.open_with(&disk.old.domain, disk.old.placement, "").await?;
        let file = open_to_change(&*domain, disk.old.placement, layer.volume).await?;
        restore_backing(&*file, new.map(|layer| layer.volume), &backing(old), self.context)
    }
}
