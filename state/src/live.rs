//! Where a host's links must lead during a transaction on a running VM.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Operation;
use crate::tables::txn::live::Stage;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use std::collections::BTreeMap;

/// The running live transaction that changes the disk.
#[must_use]
pub fn txn_of_disk(state: &State, disk: DiskId) -> Option<&Txn> {
    let (_, id) = state.index.live_txns.range((disk, TxnId::default())..).next().filter(|(of, _)| *of == disk)?;
    state.txns.get(id)
}

/// The placements to which the disk's stable paths must lead: one, or one in each domain during a move. A link moves
/// before QEMU needs a new file, and after it has closed an old one.
#[must_use]
pub fn linked_placements(state: &State, disk: &Disk) -> Vec<(DomainId, PlacementId)> {
    let old = state.domain_of(disk).map(|domain| (domain.id, disk.placement));
    let txn = txn_of_disk(state, disk.id);
    let built = txn.and_then(|txn| txn.built.iter().find(|built| built.marker.disk == Some(disk.id)));
    let new = built.map(|built| (built.domain, built.placement));
    match txn.and_then(Txn::live_stage) {
        Some(Stage::Snapshot | Stage::Relink) => new.into_iter().collect(),
        Some(Stage::Rollback) if txn.and_then(Txn::live).is_some_and(|live| live.has_switched(disk.id)) => {
            new.into_iter().collect()
        }
        Some(Stage::Mirror | Stage::Switch) if old.map(|old| old.0) != new.map(|new| new.0) => {
            old.into_iter().chain(new).collect()
        }
        _ => old.into_iter().collect(),
    }
}

/// The placement of each volume, while QEMU has an old leaf open and opens a new one. No placement has both, so the
/// stable path must combine two. Empty at any other time.
#[must_use]
pub fn volume_placements(state: &State, disk: &Disk) -> BTreeMap<VolumeId, PlacementId> {
    let mut placements = BTreeMap::new();
    let Some(txn) = txn_of_disk(state, disk.id) else { return placements };
    if txn.live().is_some_and(|live| live.operation == Operation::SnapshotByCommit && live.stage == Stage::Switch) {
        for built in txn.built.iter().filter(|built| built.marker.disk == Some(disk.id)) {
            placements.extend(built.marker.volumes.iter().map(|volume| (*volume, built.placement)));
        }
        placements.extend(disk.volumes.iter().map(|volume| (*volume, disk.placement)));
    }
    placements
}
