//! Records what an earlier cluster has done after the backup, and ends those records when an operator decides.

use crate::apply::ApplyContext;
use crate::apply::retirement::Retired;
use crate::apply::retirement::hold;
use crate::apply::retirement::retire;
use crate::measurement::was_written_since_backup;
use crate::runs::is_from_backup;
use crate::state::State;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;
use crate::tables::cluster::restore::GrownVolume;
use crate::tables::cluster::restore::Unfinished;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::later_changes::LaterChange;
use crate::tables::runs::BeginKind;
use crate::tables::runs::BeginRun;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// A placement that has left the catalog since the reading is skipped.
pub(super) fn record(state: &mut State, placement: PlacementId, change: &LaterChange) {
    let later_change = Some(Box::new(change.clone()));
    if *change == LaterChange::Revived {
        let trash = state.trash_at(placement).and_then(|trash| state.index.trashed_disks.get(&trash.disk.id));
        if let Some(id) = trash.copied() {
            state.change_garbage(id, |row| {
                if let Some(trash) = &mut row.trash {
                    trash.disk.later_change = later_change;
                }
            });
            hold(state, id, &Doubt::Revived);
        }
    } else if let Some(disk) = state.placements.get(&placement).and_then(|row| state.disks.get(&row.disk)).cloned() {
        let id = disk.id;
        state.put_disk(Disk { later_change, ..disk });
        bar(state, id);
    }
}

/// Makes the disk illegal if its change requires that. An earlier reason stays.
pub(super) fn bar(state: &mut State, id: DiskId) {
    let reason = state.disks.get(&id).and_then(|disk| disk.later_change.as_ref()?.illegal_reason());
    let leaf = state.chain(id).last().filter(|leaf| leaf.legal).cloned();
    if let (Some(reason), Some(leaf)) = (reason, leaf) {
        state.put_legality(leaf, false, "", IllegalReason::Other(reason.into()));
    }
}

/// Call when an operator has made a volume of the disk legal.
pub(in crate::apply) fn made_legal(state: &mut State, id: DiskId) {
    if state.disks.get(&id).is_some_and(|disk| state.is_legal(disk)) {
        end_if(state, id, |change| change.illegal_reason().is_some());
    }
}

/// Call before the deletion of a disk. That confirms an earlier deletion, so its trash is ordinary trash.
pub(in crate::apply) fn deleted_again(state: &mut State, id: DiskId) {
    let change = state.disks.get(&id).and_then(|disk| disk.later_change.as_deref());
    let reason = change.filter(|change| **change == LaterChange::Deleted).and_then(LaterChange::illegal_reason);
    let Some(reason) = reason.map(|reason| IllegalReason::Other(reason.into())) else { return };
    let leaf =
        state.chain(id).last().filter(|leaf| leaf.illegal_mark.as_ref().is_some_and(|mark| mark.reason == reason));
    if let Some(leaf) = leaf.cloned() {
        state.put_legality(leaf, true, "", reason);
        made_legal(state, id);
    }
}

/// Call when an operator has decided what the disk's metadata says, or when its replica has it again.
pub(in crate::apply) fn metadata_decided(state: &mut State, id: DiskId) {
    end_if(state, id, |change| change.illegal_reason().is_none());
}

fn end_if(state: &mut State, id: DiskId, is_decided: impl Fn(&LaterChange) -> bool) {
    let decided = state.disks.get(&id).filter(|disk| disk.later_change.as_deref().is_some_and(&is_decided));
    if let Some(disk) = decided.cloned() {
        state.put_disk(Disk { later_change: None, ..disk });
    }
}

/// Whether the VM was started after the backup. A worker may register it several times.
pub(in crate::apply) fn is_later_run(state: &State, begin: &BeginRun) -> bool {
    state.meta.feature_level >= LEVEL_12
        && state.meta.restored.is_some()
        && begin.kind == BeginKind::Found
        && state.runs.get(&begin.vm).is_none_or(|run| run.is_newer_than_backup)
}

/// Whether the attachment's VM may have moved to another host since the backup.
pub(in crate::apply) fn may_run_elsewhere(state: &State, attachment: &Attachment) -> bool {
    state.meta.feature_level >= LEVEL_12 && attachment.vm().is_some() && is_from_backup(state, attachment.token)
}

/// Records that a host of a restored cluster was fenced while its guests may live on.
pub(in crate::apply) fn record_fenced_host(state: &mut State, worker: WorkerId) {
    if state.meta.feature_level >= LEVEL_12
        && let Some(restored) = &mut state.meta.restored
    {
        restored.fenced_hosts.insert(worker);
    }
}

/// Whether the catalog takes the length that a reconcile has found for a volume whose virtual size is the same.
pub(super) fn takes_length(state: &State, row: &Volume, found: &GrownVolume) -> bool {
    state.meta.feature_level >= LEVEL_12
        && row.virtual_size == found.virtual_size
        && was_written_since_backup(state, row, found.file_size, found.allocated_bytes)
}

pub(super) fn drop_garbage(state: &mut State, garbage: &[Token]) {
    for id in garbage {
        if state.garbage.get(id).is_some_and(|row| row.trash.is_none() && row.work.attempt.is_none()) {
            state.remove_garbage(*id);
        }
    }
}

pub(super) fn hold_unfinished(
    state: &mut State,
    context: &mut ApplyContext,
    domain: DomainId,
    directories: &[Unfinished],
) -> Result<(), Refusal> {
    let place = Place::within(state.known_domain(domain)?);
    for &Unfinished { cluster, token, bytes } in directories {
        if cluster == state.cluster_id() || state.has_garbage_of(token) {
            continue;
        }
        let files = Files {
            id: context.next_token(state),
            kind: Kind::Orphan,
            place: place.clone(),
            placement: None,
            creator: token,
            cluster: Some(cluster),
            txn: TxnId::default(),
            evidence: format!("unfinished work of cluster {cluster} (found after a restore)").into(),
            bytes,
        };
        retire(state, Retired::Files(files), Proof::Missing(Doubt::OldHost));
    }
    Ok(())
}
