//! Records what a check has found in the files of replicas, so that damage stays reported after the command has ended.

use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::holding_replica;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::replicas::CheckResult;
use std::collections::BTreeSet;

use crate::consensus::core::Core;
use crate::present::findings::is_damage;
use crate::request::call::Call;

/// The volumes that the check has found damaged or sound. An unreadable file is not damaged, because it may be intact.
fn results(disk: &Disk, findings: &[v1::DomainFinding], checks: &[v1::VolumeCheck]) -> Vec<(VolumeId, CheckResult)> {
    let mut results = Vec::new();
    for volume in &disk.volumes {
        let id = volume.to_string();
        let is_about_volume = |found: &&v1::DomainFinding| {
            found.volume_id == id || (found.reason == Reason::PlacementMissing && found.disk == disk.name.as_str())
        };
        let mut own = findings.iter().filter(is_about_volume);
        let damage = own.find(|found| is_damage(&found.reason) && found.reason != Reason::Unreadable);
        let is_verified =
            |check: &v1::VolumeCheck| check.volume_id == id && check.status() == v1::volume_check::Status::Verified;
        if let Some(found) = damage {
            results.push((*volume, CheckResult::Damaged(found.message.as_str().into())));
        } else if checks.iter().any(is_verified) {
            results.push((*volume, CheckResult::Sound));
        }
    }
    results
}

/// `before` is the state with which the worker has compared the storage. After a failure, the next check records again.
pub(crate) async fn record(core: &Core, before: &State, findings: &[v1::DomainFinding], checks: &[v1::VolumeCheck]) {
    if before.meta.feature_level < LEVEL_10 || before.replicas.is_empty() {
        return;
    }
    let names: BTreeSet<_> =
        findings.iter().map(|found| &found.disk).chain(checks.iter().map(|check| &check.disk)).collect();
    for name in names {
        let Some(disk) = name.parse().ok().and_then(|name| before.disk_named(&name)) else { continue };
        let files = results(disk, findings, checks);
        if files.is_empty() || holding_replica(before, disk.id).is_none() {
            continue;
        }
        let command = Command::RecordChecks { placement: disk.placement, unix_ms: unix_ms(), files };
        if let Err(refusal) = Call::begin(core).propose(command).await {
            tracing::warn!(disk = %disk.name, %refusal, "could not record the check of a replica's files");
        }
    }
}
