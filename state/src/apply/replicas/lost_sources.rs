//! Continues a sync without a source that has lost its files or is illegal. The next sync tries that source again.

use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaTask;
use crate::tables::replicas::SourceStatus;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// Whether a worker has not found a file.
pub(super) fn is_loss(state: &State, refusal: &Refusal) -> bool {
    backs_up_vms(state) && refusal.is_any(&[Reason::VolumeMissing, Reason::PlacementMissing])
}

fn disks_of(txn: &Txn) -> Vec<DiskId> {
    if let Spec::CreateSnapshot { disk, .. } = txn.spec { vec![disk] } else { txn.spec.describe().disks.to_vec() }
}

fn is_known_lost(row: &Volume) -> bool {
    let is_absent = row.check.as_ref().is_some_and(|check| matches!(check.result, CheckResult::Absent(_)));
    is_absent || !row.legal
}

/// Leaves out the disks for whose loss the snapshot has failed. Returns whether the sync continues.
pub(super) fn leave_out(
    state: &State,
    replica: &mut Replica,
    task: &mut ReplicaTask,
    txn: &Txn,
    refusal: &Refusal,
) -> bool {
    let is_barred = backs_up_vms(state) && refusal.reason == Reason::DiskIllegal;
    if !is_barred && !is_loss(state, refusal) {
        return false;
    }
    let mut lost = disks_of(txn);
    if lost.len() > 1 || is_barred {
        lost.retain(|disk| state.chain(*disk).any(is_known_lost));
    }
    let Some(point) = &mut task.point else { return false };
    if lost.is_empty() || replica.sources().all(|disk| lost.contains(&disk.source)) {
        return false;
    }
    for disk in replica.current_disks_mut().filter(|disk| lost.contains(&disk.source)) {
        disk.source_status = SourceStatus::Missing;
        point.missing.push(disk.name.clone());
    }
    true
}

/// Names the disks in the refusal of a snapshot, because a worker knows only their files.
pub(super) fn with_names(state: &State, txn: &Txn, refusal: &Refusal) -> Refusal {
    if !is_loss(state, refusal) {
        return refusal.clone();
    }
    let names: Vec<String> = disks_of(txn).into_iter().map(|disk| state.disk_label(disk)).collect();
    let message = format!("disk {} has lost a file: {}", names.join(" or "), refusal.message);
    let hint = "run `sdm disk verify DISK`; later syncs then copy the other disks, if there are any";
    Refusal { message: message.into(), ..refusal.clone() }.hint(hint)
}
