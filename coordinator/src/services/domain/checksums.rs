//! Interprets a worker's check of one disk's checksums: what it proves about each volume, and which digests it adds.

use crate::present::findings::is_damage;
use crate::present::findings::keeps_checksums;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::volume_check::Status;
use sdm_state::State;
use sdm_state::command::VerifiedVolume;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Volume;

fn volumes(state: &State, disk: DiskId) -> impl Iterator<Item = &Volume> {
    state.disks.get(&disk).into_iter().flat_map(|disk| &disk.volumes).filter_map(|id| state.volumes.get(id))
}

fn found_digest(answer: &wire::CheckPlacementsResponse, row: &Volume) -> Option<[u8; 32]> {
    answer.digests.get(&row.id.to_string()).and_then(|digest| digest[..].try_into().ok())
}

/// The digests of the verified volumes that have only a BLAKE3.
pub(super) fn new_digests(before: &State, disk: DiskId, answer: &wire::CheckPlacementsResponse) -> Vec<VerifiedVolume> {
    let verified =
        |row: &Volume| Some(VerifiedVolume { volume: row.id, blake3: row.blake3?, digest: found_digest(answer, row)? });
    volumes(before, disk).filter(|row| row.digest.is_none()).filter_map(verified).collect()
}

/// The result for each volume, base first. `findings` are those of `answer` that are not void.
pub(super) fn volume_checks(
    before: &State,
    after: &State,
    disk: DiskId,
    answer: &wire::CheckPlacementsResponse,
    findings: &[v1::DomainFinding],
) -> Vec<v1::VolumeCheck> {
    let Some(disk) = before.disks.get(&disk) else { return Vec::new() };
    let is_written = before.attachments_of(disk.id).any(|at| at.access == Access::Write);
    let check = |row: &Volume| {
        let id = row.id.to_string();
        let found = found_digest(answer, row);
        // A finding without a volume ends the check of the placement, so it applies to those that were not read yet.
        let damages =
            |volume: &str, reason: &String| (volume == id || volume.is_empty() && found.is_none()) && is_damage(reason);
        let damage = findings.iter().find(|finding| damages(&finding.volume_id, &finding.reason));
        let is_void = answer.findings.iter().any(|finding| damages(&finding.volume_id, &finding.reason));
        let (status, message) = if let Some(damage) = damage {
            let status = if damage.reason == Reason::Unreadable { Status::Skipped } else { Status::Damaged };
            (status, damage.message.as_str())
        } else if is_written && disk.volumes.last() == Some(&row.id) {
            (Status::NoChecksum, "a guest has it attached for writing")
        } else if !row.has_checksum() {
            (Status::NoChecksum, "a guest may have written it since sdm last read it, or it is new or resized")
        } else if is_void || !keeps_checksums(row, after) {
            (Status::Skipped, "the disk changed during the check; check it again")
        } else if found.is_some() || row.blake3.is_some() {
            // A worker of the first release verifies a BLAKE3, and reports only differences.
            (Status::Verified, "")
        } else if answer.findings.iter().any(|finding| finding.volume_id == id) {
            (Status::Skipped, "it was not read; fix its finding, and check it again")
        } else {
            (Status::Skipped, "the worker is too old to verify a digest; upgrade it")
        };
        v1::VolumeCheck {
            disk: disk.name.to_string(),
            volume_id: id.clone(),
            snapshot: row.snapshot.as_ref().map(|snapshot| snapshot.name.to_string()).unwrap_or_default(),
            status: status.into(),
            digest: crate::present::hex(row.digest.or(found)),
            message: message.to_owned(),
        }
    };
    volumes(before, disk.id).map(check).collect()
}
