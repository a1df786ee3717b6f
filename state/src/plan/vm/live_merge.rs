//! Plans the deletion of a snapshot under a running VM, where QEMU merges the snapshot's volume S with its child U.
//!
//! ```text
//!  pull            P ◄─ S ◄─ U        becomes  P ◄─ U        U is the leaf; S is only read
//!  commit          P ◄─ S ◄─ U ◄─ V   becomes  P ◄─ S ◄─ V   S gets the data and the snapshot of U
//!  active commit   P ◄─ S ◄─ U        becomes  P ◄─ S        S gets the data of the leaf, and replaces it
//! ```
//! The commit of a stopped disk changes the chain in the same way.

use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::QCOW2_FIXED_BYTES;
use crate::plan::chain_plan::QCOW2_SHARE;
use crate::plan::chain_plan::linked;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::plan::work_kind::JobPlan;
use crate::runs::qemu::avoids_active_commit;
use crate::shared_storage::block;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::state::State;
use crate::tables::catalog::CHANGE_BYTES_MIN;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::RAW_BLOCK_BYTES;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::gc::garbage::Garbage;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Operation;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// A live merge or a commit, derived from the locked chain.
pub(crate) struct Merge<'s> {
    pub disk: &'s Disk,
    /// S, the volume of the snapshot that is deleted.
    pub lower: &'s Volume,
    /// U, its child.
    pub upper: &'s Volume,
    /// V, unless U is the leaf.
    above: Option<&'s Volume>,
    pub method: MergeMethod,
}

impl<'s> Merge<'s> {
    /// The merge that a deletion would do now. `None` if the volume is not frozen.
    pub fn choose(state: &'s State, disk: &'s Disk, volume: VolumeId, in_place: bool) -> Option<Self> {
        let merge = Self::new(state, disk, volume, MergeMethod::LiveCommit)?;
        let Self { lower, upper, .. } = merge;
        // The leaf can be larger than its row says. A base keeps its file unless a pull is certain to be cheaper.
        let unrecorded = if lower.parent.is_some() { CHANGE_BYTES_MIN } else { 0 };
        let is_small = lower.allocated_bytes < upper.allocated_bytes.saturating_add(unrecorded);
        let keeps_format = lower.format == Format::Qcow2 && !lower.preallocated;
        let prefers_pull = keeps_format && (is_small || pulls_to_avoid_fault(state, &merge));
        let pulls = in_place || state.is_used_beside(disk, volume) || !merge.keeps_size() || prefers_pull;
        // libvirt pulls only into the leaf.
        if pulls && merge.above.is_none() {
            return Some(Self { method: MergeMethod::LivePull, ..merge });
        }
        Some(merge)
    }

    /// The merge that the transaction does, if it is a live deletion or a commit.
    pub fn of(state: &'s State, txn: &Txn) -> Option<Self> {
        let Spec::DeleteSnapshot { disk, volume, .. } = &txn.spec else { return None };
        let method = txn.merge_method()?;
        match method {
            MergeMethod::CommitDown | MergeMethod::LivePull | MergeMethod::LiveCommit => {
                Self::new(state, state.disks.get(disk)?, *volume, method)
            }
            MergeMethod::Copy | MergeMethod::CopyUp | MergeMethod::LiveCommitLeaves => None,
        }
    }

    /// The active commit of the disk's leaf into its parent.
    pub fn of_leaf(state: &'s State, disk: DiskId) -> Option<Self> {
        let parent = state.chain(disk).last()?.parent?;
        Self::new(state, state.disks.get(&disk)?, parent, MergeMethod::LiveCommitLeaves)
    }

    /// The merge that QEMU does on one of the transaction's disks.
    pub fn on_disk(state: &'s State, txn: &Txn, disk: DiskId) -> Option<Self> {
        match txn.merge_method()? {
            MergeMethod::LiveCommitLeaves => Self::of_leaf(state, disk),
            MergeMethod::LivePull | MergeMethod::LiveCommit => Self::of(state, txn),
            MergeMethod::Copy | MergeMethod::CopyUp | MergeMethod::CommitDown => None,
        }
    }

    /// The merges on all of the transaction's disks.
    pub fn all(state: &'s State, txn: &Txn) -> Vec<Self> {
        let disks = txn.live().into_iter().flat_map(|live| &live.disks);
        disks.filter_map(|disk| Self::on_disk(state, txn, *disk)).collect()
    }

    pub fn new(state: &'s State, disk: &'s Disk, volume: VolumeId, method: MergeMethod) -> Option<Self> {
        let mut rows = state.chain(disk.id).skip_while(|row| row.id != volume);
        Some(Self { disk, lower: rows.next()?, upper: rows.next()?, above: rows.next(), method })
    }

    /// Whether a commit leaves the guest its size. A raw file is padded to whole blocks.
    pub fn keeps_size(&self) -> bool {
        self.lower.format == Format::Qcow2 || self.upper.virtual_size.is_multiple_of(RAW_BLOCK_BYTES)
    }

    pub fn operation(&self) -> Operation {
        if self.method.is_commit() { Operation::MergeByCommit } else { Operation::MergeByPull }
    }

    /// Refuses to merge unconfirmed volumes, and to commit into a volume that anything else needs.
    pub fn check(&self, state: &State, what: &str) -> Result<(), Refusal> {
        refuse_unconfirmed(state, self.disk, [self.lower, self.upper])?;
        if !self.method.is_commit() {
            return Ok(());
        }
        let Some(domain) = state.domain_of(self.disk) else { return Ok(()) };
        state.refuse_shared(self.disk, self.lower.id, &format!("{what} while its VM runs")).map_err(|refusal| {
            let hint = format!("{}; or stop the VM first", refusal.hint);
            refusal.hint(hint)
        })?;
        let is_kept =
            |row: &&Garbage| row.volumes.contains(&self.lower.id) && is_needed(state, row, Threat::LiveCommit);
        let Some(held) = state.garbage_in(domain.id).find(is_kept) else { return Ok(()) };
        let message = format!("cannot {what} while its VM runs: garbage on hold contains volume {}", self.lower.id);
        Err(Refusal::new(Class::Precondition, Reason::SharedVolume, message)
            .hint(format!("sdm gc unhold {}; or stop the VM first", held.id))
            .blocker("garbage", held.id.to_string(), format!("held; {}", held.evidence)))
    }

    /// The other way to merge with the leaf, if it can keep the bitmaps or internal snapshots that this one would lose.
    /// The format decides, so the other way has no alternative in turn.
    pub fn alternative(self, state: &State, in_place: bool) -> Option<Self> {
        let method = match self.lower.format {
            Format::Qcow2 => MergeMethod::LiveCommit,
            Format::Raw => MergeMethod::LivePull,
        };
        let other = Self { method, ..self };
        let may_commit = || !in_place && !state.is_used_beside(other.disk, other.lower.id);
        let is_possible =
            other.above.is_none() && (!other.method.is_commit() || may_commit()) && other.check(state, "").is_ok();
        (is_possible && other.method != self.method).then_some(other)
    }

    /// The layer whose backing name QEMU rewrites before it flushes. An active commit has none.
    pub fn rebased(&self) -> Option<&'s Volume> {
        if self.method.is_commit() { self.above } else { Some(self.upper) }
    }

    /// The volume that leaves the chain, and the one that receives its data.
    pub fn source_and_target(&self) -> (&'s Volume, &'s Volume) {
        if self.method.is_commit() { (self.upper, self.lower) } else { (self.lower, self.upper) }
    }

    /// The new chain. All of its volumes are links.
    pub fn layers(&self, state: &State) -> Vec<Layer> {
        let (source, target) = self.source_and_target();
        let mut layers: Vec<Layer> = Vec::new();
        for row in state.chain(self.disk.id).filter(|row| row.id != source.id) {
            let mut row = Volume { parent: layers.last().map(|layer| layer.volume.id), ..row.clone() };
            if self.method.is_commit() && row.id == target.id {
                row.virtual_size = source.virtual_size;
                row.pending_merge.clone_from(&source.pending_merge);
                row.snapshot =
                    source.snapshot.clone().map(|snapshot| Snapshot { id: source.snapshot_id(), ..snapshot });
            }
            layers.push(linked(&row));
        }
        layers
    }

    /// An upper bound for the growth of the target, as far as the catalog knows the leaf.
    pub fn reserved_bytes(&self) -> u64 {
        let (source, target) = self.source_and_target();
        let data = if target.preallocated {
            self.upper.virtual_size.saturating_sub(target.virtual_size)
        } else {
            source.allocated_bytes.min(self.upper.virtual_size.saturating_sub(target.allocated_bytes))
        };
        match target.format {
            Format::Qcow2 if data > 0 => data.saturating_add(data / QCOW2_SHARE).saturating_add(QCOW2_FIXED_BYTES),
            Format::Raw | Format::Qcow2 => data,
        }
    }

    /// What a dry run warns of.
    pub fn warning(&self) -> Option<&'static str> {
        if self.method.is_commit() {
            return Some(
                "the snapshot is destroyed when the writing starts; an abort leaves its volume without a name",
            );
        }
        (self.lower.format == Format::Raw || self.lower.preallocated)
            .then_some("the disk stays thin qcow2, and does not get its original format back")
    }
}

/// Whether a pull has the space to replace an active commit that would pause the guest.
fn pulls_to_avoid_fault(state: &State, merge: &Merge<'_>) -> bool {
    // The leaf above such a volume is new and small, so a pull would copy the whole disk for nothing.
    let is_below_added_leaf = merge.lower.pending_merge.as_ref().is_some_and(|pending| pending.under_guest);
    if is_below_added_leaf || !avoids_active_commit(state, merge.disk.id) {
        return false;
    }
    let Some(domain) = state.domain_of(merge.disk) else { return false };
    let bytes = Merge { method: MergeMethod::LivePull, ..*merge }.reserved_bytes();
    match block::capacity(state, domain.id) {
        Some(capacity) => bytes <= capacity.free_bytes,
        None => state.check_space(domain.id, bytes).is_ok(),
    }
}

/// The job of a transaction's merges. It reserves space in one domain, and the worker checks that of the others.
pub(in crate::plan) fn job_plan(state: &State, txn: &Txn, domain: DomainId) -> JobPlan {
    let mut plan = JobPlan { source: Some(domain), target: Some(domain), ..JobPlan::default() };
    for merge in Merge::all(state, txn) {
        plan.total_bytes = plan.total_bytes.saturating_add(merge.source_and_target().0.allocated_bytes);
        if state.domain_of_disk(merge.disk.id) == Some(domain) {
            plan.reserved_bytes = plan.reserved_bytes.saturating_add(merge.reserved_bytes());
        }
    }
    plan
}
