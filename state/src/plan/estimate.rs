//! Estimates what the current stage of a transaction takes of a domain: bytes, and on LUNs also extents and slots. The
//! admission, the dry run and the tasks all use it.

use super::chain_plan::LayerSource;
use super::domain::block_space;
use super::tasks::space;
use super::work_kind::JobPlan;
use super::work_kind::WorkKind;
use crate::index::extents::Room;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;

/// For each volume, the bytes of the qcow2 clusters that its data would take. Only a worker can count them.
pub type ClusterCounts = BTreeMap<VolumeId, u64>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Estimate {
    pub domain: DomainId,
    pub bytes: u64,
    /// Empty in a file domain.
    pub room: Room,
}

impl Estimate {
    /// `None` if the stage writes no domain.
    pub fn of(state: &State, txn: &Txn) -> Option<Self> {
        Self::on_luns(state, txn).or_else(|| Self::in_files(state, &state.work_kind(txn)))
    }

    pub fn on_luns(state: &State, txn: &Txn) -> Option<Self> {
        let (domain, room) = block_space::demand(state, txn)?;
        Some(Self { domain, bytes: block::layout(state, domain)?.bytes_of(room.extents), room })
    }

    pub fn in_files(state: &State, work: &WorkKind) -> Option<Self> {
        let (domain, bytes) = match *work {
            WorkKind::Job(JobPlan { target, reserved_bytes, .. }) => (target?, reserved_bytes),
            WorkKind::InPlace { domain, more_bytes, .. } => (domain, more_bytes),
            WorkKind::Instant | WorkKind::Anywhere | WorkKind::AtPath { .. } | WorkKind::Step { .. } => return None,
        };
        block::layout(state, domain).is_none().then_some(Self { domain, bytes, room: Room::default() })
    }

    /// The part of a move's estimate that these volumes take. An earlier step of a task may copy the others.
    pub fn of_copies(state: &State, txn: &Txn, domain: DomainId, volumes: &[VolumeId]) -> Self {
        let (Some(layout), Some((_, mut needs))) = (block::layout(state, domain), block_space::needs(state, txn))
        else {
            let rows = volumes.iter().filter_map(|id| state.volumes.get(id));
            let bytes = rows.map(|row| row.allocated_bytes).fold(0, u64::saturating_add);
            return Self { domain, bytes, room: Room::default() };
        };
        needs.retain(|need| matches!(need, block_space::Need::New { volume, .. } if volumes.contains(volume)));
        let room = block_space::room_for(&needs);
        Self { domain, bytes: layout.bytes_of(room.extents), room }
    }

    /// # Errors
    /// NO_SPACE.
    pub fn check(self, state: &State, txn: &Txn) -> Result<(), Refusal> {
        if block::layout(state, self.domain).is_none() {
            return match state.check_space(self.domain, self.bytes) {
                // The blockers are the reservations of other jobs, which a worker cannot see.
                Err(refusal) if refusal.blockers.is_empty() && is_measured_by_worker(state, txn) => Ok(()),
                checked => checked,
            };
        }
        // A revert must not fail after its power-off.
        if txn.task_id.is_some() && !matches!(txn.spec, Spec::RevertVm { .. }) {
            space::check_room(state, self.domain, self.room)
        } else {
            block::check_room(state, self.domain, self.room)
        }
    }
}

/// Checks the sum of an operation's stages, which all keep their space until it commits.
pub(crate) fn check_stages(state: &State, drafts: &[Txn]) -> Result<(), Refusal> {
    let mut sums = BTreeMap::<DomainId, Estimate>::new();
    for draft in drafts {
        let Some(mut sum) = Estimate::of(state, draft) else { continue };
        if let Some(earlier) = sums.get(&sum.domain) {
            sum = Estimate { bytes: sum.bytes.saturating_add(earlier.bytes), room: sum.room.plus(earlier.room), ..sum };
            sum.check(state, draft)?;
        }
        sums.insert(sum.domain, sum);
    }
    Ok(())
}

/// Whether the transaction repeats a step for which its task has made room. The last report of free space can be older
/// than that, and the worker of a job measures before it writes.
fn is_measured_by_worker(state: &State, txn: &Txn) -> bool {
    let task = txn.task_id.and_then(|id| state.txns.get(&id)?.task());
    task.is_some_and(|task| task.lacks_space.is_some()) && matches!(state.work_kind(txn), WorkKind::Job(_))
}

/// The volumes whose data the stage writes into new qcow2 clusters. Scattered or compressed data takes more there than
/// the catalog's sizes say.
pub(crate) fn reclustered_volumes(state: &State, txn: &Txn) -> Vec<VolumeId> {
    let mut volumes = Vec::new();
    for layer in state.chain_plan(txn).into_iter().flat_map(|plan| plan.layers) {
        let is_thin_qcow2 = layer.volume.format == Format::Qcow2 && !layer.volume.preallocated;
        if is_thin_qcow2 && let LayerSource::Flatten(sources) = layer.from {
            volumes.extend(sources);
        }
    }
    volumes.retain(|id| state.volumes.get(id).is_some_and(|row| row.allocated_bytes < row.virtual_size));
    volumes
}

/// A copy of the state in which the disk's volumes have their counted sizes. A count never lowers a size, because the
/// admission has no counts. `None` if nothing changes.
pub(crate) fn with_counts(state: &State, disk: DiskId, counts: &ClusterCounts) -> Option<State> {
    let mut counted = None;
    for row in state.chain(disk) {
        if let Some(&bytes) = counts.get(&row.id).filter(|bytes| **bytes > row.allocated_bytes) {
            let row = Volume { allocated_bytes: bytes, file_size: row.file_size.max(bytes), ..row.clone() };
            counted.get_or_insert_with(|| state.clone()).put_volume(row);
        }
    }
    counted
}
