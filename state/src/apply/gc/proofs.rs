//! Voids proofs when the cluster or its storage returns to an earlier state, and renews them when a reconcile has found
//! what they rest on. Garbage from before level 12 has no proof, and keeps the rules of its level.

use crate::apply::ApplyContext;
use crate::apply::retirement::hold;
use crate::runs::is_unreconciled;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::token::Token;
use std::collections::BTreeMap;

/// The disk whose present placement is the reason to delete the garbage.
fn successor(row: &Garbage) -> Option<DiskId> {
    match row.proof()? {
        Proof::Replaced { disk } => Some(*disk),
        Proof::NeverCommitted | Proof::Ordered | Proof::Expired | Proof::Gone | Proof::Missing(_) => None,
    }
}

/// The disks that an operator can restore from the trash, with their domains.
fn trashed_disks(state: &State) -> BTreeMap<DiskId, DomainId> {
    state.garbage.values().filter_map(|row| Some((row.trash.as_ref()?.disk.id, row.place.domain))).collect()
}

/// Call it on the state of a restored cluster.
pub(in crate::apply) fn void_all(state: &mut State) {
    let trashed = trashed_disks(state);
    for row in state.garbage.clone().values() {
        // A disk that was permanently deleted before the backup cannot return, so it needs no old placement.
        let is_of_deleted_disk =
            successor(row).is_some_and(|disk| !state.disks.contains(&disk) && !trashed.contains_key(&disk));
        if row.trash.is_some() {
            // The old cluster may have restored or held the disk after the backup.
            hold(state, row.id, &Doubt::TrashOfBackup);
        } else if row.proof().is_some() && !row.place.whole_domain && !is_of_deleted_disk {
            hold(state, row.id, &Doubt::ClusterRestored);
        }
    }
}

/// Holds the old placements, in other domains, of the disks that this domain may have lost.
pub(in crate::apply) fn void_moves_into(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    let trashed = trashed_disks(state);
    let domain_of = |disk| state.domain_of_disk(disk).or(trashed.get(&disk).copied());
    let has_moved_there =
        |row: &&Garbage| row.place.domain != domain && successor(row).and_then(domain_of) == Some(domain);
    let ids: Vec<Token> = state.garbage.values().filter(has_moved_there).map(|row| row.id).collect();
    for id in ids {
        context.workers_changed |= hold(state, id, &Doubt::SuccessorLost);
    }
}

/// Ends the holds of the void proofs that hold again.
pub(in crate::apply) fn renew(state: &mut State) {
    if state.is_suspended() {
        return;
    }
    let void = state.garbage_in_doubt().filter(|row| !row.awaits_operator());
    let is_proven = |row: &&Garbage| match successor(row) {
        Some(disk) => has_newer_placement(state, row, disk),
        // The reading of its domain has dropped the row if the storage contradicted it.
        None => state.is_adopted(row.place.domain),
    };
    for id in void.filter(is_proven).map(|row| row.id).collect::<Vec<_>>() {
        state.change_garbage(id, |row| row.held = None);
    }
}

fn has_newer_placement(state: &State, row: &Garbage, id: DiskId) -> bool {
    let Some(disk) = state.disks.get(&id) else { return false };
    let Some(placement) = state.placements.get(&disk.placement) else { return false };
    let is_read = !is_unreconciled(state, id)
        && !block::is_unmapped(state, placement.domain)
        && block::refuse_outdated(state, placement.domain).is_ok();
    is_read && state.is_legal(disk) && placement.token > row.creator
}
