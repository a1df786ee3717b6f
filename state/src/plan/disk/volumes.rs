//! Finds the existing volume that a transaction's current work hashes, repairs or writes in place.

use crate::plan::disk::commits::commit_of;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::InPlace;
use sdm_proto::ids::DiskId;

/// The volume that the transaction's current stage writes in place, or makes writable.
pub(crate) fn in_place_volume<'s>(state: &'s State, txn: &Txn) -> Option<&'s Volume> {
    if let Some(merge) = commit_of(state, txn) {
        let rebased = if txn.merge_stage() == Some(MergeStage::Relink) { merge.rebased() } else { None };
        return rebased.or(Some(merge.lower));
    }
    match txn.spec.describe().in_place? {
        InPlace::Leaf(disk) => state.chain(disk).last(),
        InPlace::ChildOf(disk, volume) => state.child_in_chain(disk, volume),
        InPlace::DomainMarks => None,
    }
}

/// The volume that the transaction's current job hashes, and its disk.
pub(crate) fn hashed_volume<'s>(state: &'s State, txn: &Txn) -> Option<(DiskId, &'s Volume)> {
    let volume = if let Spec::AcceptVolume { volume, .. } | Spec::VerifyVolume { volume, .. } = txn.spec {
        state.volumes.get(&volume)?
    } else if txn.preparation() == Some(Preparation::VerifyHash) {
        in_place_volume(state, txn)?
    } else {
        return None;
    };
    Some((txn.spec.describe().disk?, volume))
}

/// The leaf that the transaction's current stage freezes.
pub(crate) fn frozen_leaf<'s>(state: &'s State, txn: &Txn) -> Option<&'s Volume> {
    let description = txn.spec.describe();
    let disk = state.disks.get(&description.disk?).filter(|disk| description.freezes_leaf && !disk.template)?;
    // QEMU keeps the refcounts of a leaf that it has open.
    if txn.live().is_some() || txn.stage() != 0 {
        return None;
    }
    state.chain(disk.id).last()
}

/// The leaf whose refcounts the transaction's current step rebuilds.
pub(crate) fn repaired_volume<'s>(state: &'s State, txn: &Txn) -> Option<&'s Volume> {
    if txn.preparation() == Some(Preparation::RepairRefcounts) { frozen_leaf(state, txn) } else { None }
}
