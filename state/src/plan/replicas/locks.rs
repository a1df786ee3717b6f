//! Lets syncs and the readers of snapshots run beside each other.
//!
//! A reader needs only that the volumes up to its snapshot stay as they are, and a sync's snapshot and copy only add
//! volumes above them. So a reader locks the disk in the mode IS, and those steps in the mode IX. Both modes conflict
//! with X, which every other change of a chain takes.

use crate::plan::Plan;
use crate::plan::replicas::derived_name;
use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use crate::tables::txn::Spec;
use crate::tables::txn::description::LiveForm;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;

/// The disk whose snapshot the operation reads, if that disk has a replica or belongs to one.
pub(crate) fn read_disk(state: &State, spec: &Spec) -> Option<DiskId> {
    let (Spec::CopyDisk { disk, snapshot: Some(_), .. } | Spec::ExportChain { disk, snapshot: Some(_), .. }) = *spec
    else {
        return None;
    };
    let is_shared = state.meta.feature_level >= LEVEL_10 && replicas_of(state, disk).next().is_some();
    is_shared.then_some(disk)
}

/// The transactions that read a snapshot of the disk.
#[must_use]
pub fn readers(state: &State, disk: DiskId) -> Vec<Owner> {
    let resource = Resource::Disk(disk);
    let locks = state.locks_at(&resource).into_iter();
    locks.filter(|lock| lock.resources.get(&resource) == Some(&Mode::IntentShared)).map(|lock| lock.owner).collect()
}

/// A merge would have to wait for a reader.
pub(crate) fn has_reader(state: &State, disk: DiskId) -> bool {
    !readers(state, disk).is_empty()
}

/// Whether a running sync takes the snapshot of this name.
pub(in crate::plan) fn is_anchor(state: &State, disk: DiskId, name: &Name) -> bool {
    replicas_of(state, disk).any(|replica| {
        let anchor = replica.pending_point().and_then(|point| derived_name(&replica.name, &point.name));
        anchor.as_ref() == Some(name)
    })
}

/// The disks to whose chains a step of a sync only adds volumes.
fn extended_disks(state: &State, spec: &Spec) -> Vec<DiskId> {
    if let Spec::AddPoint { copies, .. } = spec {
        return copies.iter().filter(|copy| copy.sound_layers.is_none()).filter_map(|copy| copy.target).collect();
    }
    let Some(LiveForm::Snapshot { disks, name, .. }) = spec.describe().live else { return Vec::new() };
    disks.iter().copied().filter(|disk| is_anchor(state, *disk, name)).collect()
}

pub(in crate::plan) fn weaken(state: &State, spec: &Spec, plan: &mut Plan) {
    if state.meta.feature_level < LEVEL_10 || state.replicas.is_empty() {
        return;
    }
    if let Some(disk) = read_disk(state, spec) {
        plan.locks.insert(Resource::Disk(disk), Mode::IntentShared);
    }
    for disk in extended_disks(state, spec) {
        plan.locks.insert(Resource::Disk(disk), Mode::IntentExclusive);
        // IX does not conflict with itself, and two replicas can have the same source.
        plan.locks.insert(Resource::Name(format!("sync/{disk}")), Mode::Exclusive);
    }
}
