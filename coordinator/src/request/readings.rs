//! Records what a check has found in a disk's files, so that damage stays reported after the command has ended. That
//! also confirms volumes on accepted LUNs.

use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::volume_check::Status;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::holding_replica;
use sdm_state::records_all_readings;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::confirmation::is_unconfirmed;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::replicas::CheckResult;
use std::collections::BTreeSet;

use crate::consensus::core::Core;
use crate::present::findings::is_damage;
use crate::request::call::Call;

/// Each disk takes a log entry, and an audit of an empty mount point misses all of them.
const LOST_RECORDED_MAX: usize = 256;

/// What the check has found in one volume. An unreadable file is not damaged, because it may be intact.
fn result(
    state: &State,
    disk: &Disk,
    volume: &Volume,
    findings: &[v1::DomainFinding],
    checks: &[v1::VolumeCheck],
) -> Option<CheckResult> {
    let id = volume.id.to_string();
    let is_leaf = disk.volumes.last() == Some(&volume.id);
    let of_disk =
        |reason: Reason| findings.iter().find(|found| found.reason == reason && found.disk == disk.name.as_str());
    if let Some(found) = of_disk(Reason::PlacementMissing) {
        let is_concerned = if holding_replica(state, disk.id).is_some() {
            // No sync verifies the empty leaf, so nothing would end its mark when the directory returns.
            !is_leaf
        } else {
            // The other users of a shared volume have it in their own directories.
            is_leaf || state.users_count(volume.id) == 1
        };
        return is_concerned.then(|| CheckResult::Absent(found.message.as_str().into()));
    }
    let mut own = findings.iter().filter(|found| found.volume_id == id && is_damage(&found.reason)).peekable();
    let has_finding = own.peek().is_some();
    if let Some(found) = own.find(|found| found.reason != Reason::Unreadable) {
        let message = found.message.as_str().into();
        let is_absent = found.reason == Reason::VolumeMissing;
        return Some(if is_absent { CheckResult::Absent(message) } else { CheckResult::Damaged(message) });
    }
    let status = checks.iter().find(|check| check.volume_id == id)?.status();
    if status != Status::Verified {
        // Without a checksum, the check that has found a fault also shows its end.
        let was_absent = volume.check.as_ref().is_some_and(|check| matches!(check.result, CheckResult::Absent(_)));
        let can_end = was_absent || (volume.fault().is_some() && holding_replica(state, disk.id).is_none());
        return (status == Status::NoChecksum && can_end && !has_finding).then_some(CheckResult::Sound);
    }
    // One file is enough to make a sync restore the names, and the newest one is usually small.
    let is_top = disk.volumes.iter().rev().nth(1) == Some(&volume.id);
    Some(if is_top && of_disk(Reason::StableNameMissing).is_some() { CheckResult::Unnamed } else { CheckResult::Sound })
}

/// The result that the cluster's feature level can record.
fn at_level(state: &State, result: CheckResult) -> CheckResult {
    match result {
        _ if result.level() <= state.meta.feature_level => result,
        CheckResult::Absent(message) => CheckResult::Damaged(message),
        CheckResult::Unnamed => CheckResult::Sound,
        CheckResult::Sound | CheckResult::Suspect(_) | CheckResult::Damaged(_) => result,
    }
}

/// `before` is the state with which the worker has compared the storage. After a failure, the next check records again.
pub(crate) async fn record(core: &Core, before: &State, findings: &[v1::DomainFinding], checks: &[v1::VolumeCheck]) {
    if before.meta.feature_level < LEVEL_10 {
        return;
    }
    let names: BTreeSet<_> =
        findings.iter().map(|found| &found.disk).chain(checks.iter().map(|check| &check.disk)).collect();
    for name in names {
        let Some(disk) = name.parse().ok().and_then(|name| before.disk_named(&name)) else { continue };
        let found =
            |volume: &Volume| Some((volume.id, at_level(before, result(before, disk, volume, findings, checks)?)));
        let files: Vec<_> = before.chain(disk.id).filter_map(found).collect();
        let has_unconfirmed = before.chain(disk.id).any(|volume| is_unconfirmed(before, disk, volume));
        let is_recorded = records_all_readings(before) || holding_replica(before, disk.id).is_some() || has_unconfirmed;
        if files.is_empty() || !is_recorded {
            continue;
        }
        // The worker may have read the LUNs that the domain had before.
        let acceptance = |state| block::acceptance(state, before.domain_of(disk)?.id).map(|known| known.token);
        let view = core.view();
        if acceptance(before) != acceptance(&view.state) {
            continue;
        }
        let command = Command::RecordChecks { placement: disk.placement, unix_ms: unix_ms(), files };
        if let Err(refusal) = Call::begin(core).propose(command).await {
            tracing::warn!(disk = %disk.name, %refusal, "could not record the check of a disk's files");
        }
    }
}

/// Records the files that an audit has missed, so that their disks are bad too.
pub(crate) async fn record_lost(core: &Core, state: &State, findings: &[v1::AuditFinding]) {
    if !records_all_readings(state) {
        return;
    }
    let mut missing = Vec::new();
    for lost in findings.iter().filter(|found| found.kind == "lost").take(LOST_RECORDED_MAX) {
        // A disk in the trash can have the name of another one.
        let Some(disk) = lost.disk_id.parse().ok().and_then(|id| state.disks.get(&id)) else { continue };
        let volume = lost.name.split_once('/').map(|(_, volume)| volume);
        let reason = if volume.is_some() { Reason::VolumeMissing } else { Reason::PlacementMissing };
        missing.push(v1::DomainFinding {
            reason: reason.to_string(),
            disk: disk.name.to_string(),
            volume_id: volume.unwrap_or_default().to_owned(),
            message: lost.evidence.clone(),
            ..Default::default()
        });
    }
    record(core, state, &missing, &[]).await;
}
