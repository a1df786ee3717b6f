//! Invariants of volume chains, shared volumes and the transactions that change them.

use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::locks::Resource;
use crate::tables::txn::Phase;
use sdm_proto::feature_level::LEVEL_10;
use std::collections::BTreeSet;

pub(crate) fn check(state: &State, violations: &mut Vec<String>) {
    chains_are_valid(state, violations);
    leaves_are_not_shared(state, violations);
    if state.meta.feature_level < LEVEL_10 {
        shared_volumes_are_in_one_domain(state, violations);
    }
    linked_placements_are_locked(state, violations);
    templates_are_never_written(state, violations);
    unwritten_leaves_have_no_writer(state, violations);
    running_merges_are_open(state, violations);
    projections_are_of_live_placements(state, violations);
    stages_commit_together(state, violations);
    fencing_holds_its_locks(state, violations);
}

fn chains_are_valid(state: &State, violations: &mut Vec<String>) {
    for disk in state.disks.values() {
        let mut parent: Option<&Volume> = None;
        for id in &disk.volumes {
            let Some(row) = state.volumes.get(id) else {
                violations.push(format!("disk {} is missing its volume {id}", disk.name));
                break;
            };
            if row.parent != parent.map(|parent| parent.id) {
                violations.push(format!("disk {} has a broken chain at {id}", disk.name));
            }
            if row.parent.is_some() && row.format != Format::Qcow2 {
                violations.push(format!(
                    "volume {id} of disk {} has a parent and is {}",
                    disk.name,
                    row.format.as_str()
                ));
            }
            if parent.is_some_and(|parent| parent.virtual_size > row.virtual_size) {
                violations.push(format!("volume {id} of disk {} is smaller than its parent", disk.name));
            }
            parent = Some(row);
        }
        let names: Vec<_> = state.snapshots_of(disk).filter_map(|row| Some(&row.snapshot.as_ref()?.name)).collect();
        let different: BTreeSet<_> = names.iter().collect();
        if different.len() < names.len() {
            violations.push(format!("disk {} has two snapshots with the same name", disk.name));
        }
        if state.snapshots_of(disk).map(Volume::snapshot_id).collect::<BTreeSet<_>>().len() < names.len() {
            violations.push(format!("disk {} has two snapshots with the same id", disk.name));
        }
    }
}

/// Guests write to leaves, so no other live or restorable placement may hold the same file.
fn leaves_are_not_shared(state: &State, violations: &mut Vec<String>) {
    let trashed = state.garbage.values().filter_map(|row| row.trash.as_ref()).map(|trash| &trash.disk);
    for disk in state.disks.values().chain(trashed).filter(|disk| !disk.template) {
        let users = disk.volumes.last().map_or(0, |leaf| state.volume_users(*leaf).count());
        if users != 1 {
            violations.push(format!("the leaf of disk {} has {users} users", disk.name));
        }
    }
}

/// A shared volume is a hard link, and hard links cannot cross domains. Only a relocation makes a second copy.
fn shared_volumes_are_in_one_domain(state: &State, violations: &mut Vec<String>) {
    let domain_of = |user: VolumeUser| match user {
        VolumeUser::Disk(disk) => state.domain_of_disk(disk),
        VolumeUser::Trash(garbage) => state.garbage.get(&garbage).map(|row| row.place.domain),
    };
    for volume in state.volumes.values() {
        let domains: BTreeSet<_> = state.volume_users(volume.id).filter_map(domain_of).collect();
        if domains.len() > 1 {
            violations.push(format!("volume {} is shared by disks of {} domains", volume.id, domains.len()));
        }
    }
}

/// The placements from which a relocation links volumes must not change before it ends.
fn linked_placements_are_locked(state: &State, violations: &mut Vec<String>) {
    for txn in state.open_txns_from(0) {
        let lock = txn.lock.and_then(|id| state.locks.get(&id));
        for placement in txn.marker.iter().flat_map(|marker| marker.links.values()) {
            let row = state.placements.get(placement).or_else(|| Some(&state.trash_at(*placement)?.placement));
            let disk = row.map(|row| Resource::Disk(row.disk));
            if !lock.zip(disk).is_some_and(|(lock, disk)| lock.resources.contains_key(&disk)) {
                violations.push(format!("transaction {} links from placement {placement} without a lock", txn.id));
            }
        }
    }
}

fn templates_are_never_written(state: &State, violations: &mut Vec<String>) {
    let is_template = |disk: Option<&Disk>| disk.is_some_and(|disk| disk.template);
    for attachment in state.attachments.values() {
        if attachment.access == Access::Write && is_template(state.disks.get(&attachment.disk)) {
            violations.push(format!("attachment {} writes a template", attachment.token));
        }
    }
}

fn unwritten_leaves_have_no_writer(state: &State, violations: &mut Vec<String>) {
    for attachment in state.attachments.values().filter(|attachment| attachment.access == Access::Write) {
        if state.chain(attachment.disk).any(|row| row.unwritten) {
            violations.push(format!("attachment {} writes a disk that counts as unwritten", attachment.token));
        }
    }
}

fn running_merges_are_open(state: &State, violations: &mut Vec<String>) {
    for (volume, txn) in &state.index.pending_merges.running {
        if !state.index.open_txns.contains(txn) {
            violations.push(format!("the merge of volume {volume} waits for transaction {txn}, which has ended"));
        }
    }
}

fn projections_are_of_live_placements(state: &State, violations: &mut Vec<String>) {
    for projection in state.projections.values() {
        if state.domain_of_placement(projection.placement).is_none() {
            violations
                .push(format!("the projection of {} refers to a placement that does not exist", projection.placement));
        }
    }
}

fn stages_commit_together(state: &State, violations: &mut Vec<String>) {
    for txn in state.txns.values() {
        let open = matches!(txn.phase, Phase::Running);
        // The first stage of a merge in place builds nothing.
        let builds = if txn.is_merge_in_place() { 0 } else { txn.stage() };
        let fine = if open {
            txn.live().is_some() || u32::try_from(txn.built.len()) == Ok(builds)
        } else {
            txn.built.is_empty()
        };
        if !fine {
            let id = txn.id;
            let word = txn.phase.as_str();
            let stage = txn.stage();
            violations.push(format!("transaction {id} is {word} at stage {stage} with {} built", txn.built.len()));
        }
        for built in &txn.built {
            if state.placements.contains(&built.placement) {
                violations
                    .push(format!("placement {} is in the catalog before its transaction ended", built.placement));
            }
        }
    }
}

fn fencing_holds_its_locks(state: &State, violations: &mut Vec<String>) {
    for txn in state.txns.values().filter(|txn| txn.fencing.is_some()) {
        let held = txn.lock.and_then(|id| state.locks.get(&id)).is_some_and(|lock| lock.granted.is_some());
        let attempt =
            state.work_of(State::work_owner(txn)).filter(|work| work.in_place).and_then(|work| work.attempt.as_ref());
        let same = attempt.map(|attempt| attempt.worker) == txn.fencing.as_ref().map(|fencing| fencing.worker);
        if !(held && same && matches!(txn.phase, Phase::Running)) {
            violations.push(format!("transaction {} waits for a fence without locks or without an attempt", txn.id));
        }
    }
}
