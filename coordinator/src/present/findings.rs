//! Converts what a worker's check has found in a disk's files to API messages, with hints.

use sdm_proto::ids::PlacementId;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::reason::Reason;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::holding_replica;
use sdm_state::live::txn_of_disk;
use sdm_state::replicas::backups::with_restore_hint;
use sdm_state::replicas::is_archived;
use sdm_state::shared_storage::block;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::work::Work;

/// Findings that mean that a volume's data is wrong or could not be read.
const DAMAGE: [Reason; 7] = [
    Reason::PlacementMissing,
    Reason::VolumeMissing,
    Reason::Unreadable,
    Reason::FormatWrong,
    Reason::SizeWrong,
    Reason::HashWrong,
    Reason::RecordWrong,
];

pub(crate) fn is_damage(reason: &str) -> bool {
    reason.parse().is_ok_and(|reason| DAMAGE.contains(&reason))
}

/// Whether the checksums that a check began with still apply. A digest may have been added to a BLAKE3.
pub(crate) fn keeps_checksums(row: &Volume, after: &State) -> bool {
    let is_same = |now: &Volume| now.blake3 == row.blake3 && (row.digest.is_none() || now.digest == row.digest);
    after.volumes.get(&row.id).is_some_and(is_same)
}

/// A projection that only waits for a possible late writer counts as written.
pub(crate) fn pending_rewrite(state: &State, placement: PlacementId) -> Option<&Work> {
    state.projections.get(&placement).map(|row| &row.work).filter(|work| !state.rests(work))
}

/// Adds the disk name and a hint to a finding. Returns `None` if the catalog explains the difference or the disk has
/// changed.
pub(crate) fn present_finding(
    before: &State,
    after: &State,
    finding: wire::PlacementFinding,
) -> Option<v1::DomainFinding> {
    if finding.placement_id.is_empty() {
        let wire::PlacementFinding { reason, words: message, hint, .. } = finding;
        return Some(v1::DomainFinding { reason, message, hint, ..Default::default() });
    }
    let placement: PlacementId = finding.placement_id.parse().ok()?;
    let disk_at = |state: &State| -> Option<Disk> {
        let disk = state.disks.get(&state.placements.get(&placement)?.disk)?;
        (disk.placement == placement).then(|| disk.clone())
    };
    let disk = disk_at(after).filter(|disk| disk_at(before).as_ref() == Some(disk))?;
    // The worker may have read extents that belong to another volume by now.
    if !block::has_same_map(before, after, placement) {
        return None;
    }
    // A rewrite that began or ended during the comparison makes the finding void.
    let pending = pending_rewrite(after, placement).filter(|_| finding.projection_mends);
    if finding.projection_mends && pending_rewrite(before, placement).is_some() != pending.is_some() {
        return None;
    }
    let reason = finding.reason.parse::<Reason>().ok();
    let written = |state: &State| state.attachments_of(disk.id).any(|at| at.access == Access::Write);
    if matches!(reason, Some(Reason::SizeWrong | Reason::NotClosed)) && (written(before) || written(after)) {
        return None;
    }
    // QEMU writes frozen volumes and backing names in a merge, before the catalog follows.
    let merges = |state: &State| {
        txn_of_disk(state, disk.id)
            .and_then(|txn| txn.live())
            .is_some_and(|live| live.operation.merge_method().is_some())
    };
    if reason == Some(Reason::FormatWrong) && (merges(before) || merges(after)) {
        return None;
    }
    // A promoted disk keeps its manifest.
    let replica = holding_replica(after, disk.id);
    if reason == Some(Reason::StableNameMissing) && replica.is_none() {
        return None;
    }
    // libvirt changes the owner of the files of a running guest.
    if reason == Some(Reason::OwnershipWrong) && after.attachments_of(disk.id).next().is_some() {
        return None;
    }
    // A guest invalidates only the leaf's checksums, so those of the layers below it still count.
    let volume = finding.volume_id.parse().ok().and_then(|id| before.volumes.get(&id));
    if reason == Some(Reason::HashWrong) && !volume.is_some_and(|row| keeps_checksums(row, after)) {
        return None;
    }
    let name = disk.name.as_str();
    let is_block = after.domain_of(&disk).is_some_and(|domain| domain.block.is_some());
    let domain = after.domain_of(&disk).map_or("DOMAIN", |domain| domain.name.as_str());
    let damaged_replica = if is_damage(&finding.reason) { replica } else { None };
    let outdated = after.domain_of(&disk).and_then(|domain| block::refuse_outdated(after, domain.id).err());
    let outdated = outdated.map(|refusal| refusal.hint.to_string());
    let hint = match reason {
        _ if outdated.is_some() && (finding.projection_mends || is_damage(&finding.reason)) => {
            outdated.unwrap_or_default()
        }
        _ if finding.projection_mends => format!("sdm volume repair {name}"),
        Some(Reason::StableNameMissing) if replica.is_some_and(|replica| is_archived(after, replica)) => {
            format!("sdm volume repair {name}")
        }
        Some(Reason::StableNameMissing) => format!(
            "after `sdm replica verify {0}` has found this, the next sync restores the names: sdm replica sync {0}",
            replica.map_or("", |replica| replica.name.as_str())
        ),
        Some(Reason::Unreadable) if damaged_replica.is_some() => format!(
            "check the storage and the kernel log on the worker's host; if the file stays unreadable, the next sync \
             starts a new chain after: sdm volume set-illegal {} --reason TEXT",
            finding.volume_id
        ),
        _ if damaged_replica.is_some() && reason != Some(Reason::RecordWrong) => {
            let name = damaged_replica.map_or("", |replica| replica.name.as_str());
            format!("`sdm replica show {name}` names the newest sound point, and the ways to repair the others")
        }
        Some(Reason::Unreadable) if is_block => {
            "the data may be intact; check the paths to the LUN and the kernel log on the worker's host".to_owned()
        }
        Some(Reason::HashWrong) if is_block => format!(
            "{}; or, if the volume was changed on purpose: sdm volume accept {} --reason TEXT",
            damage_hint(name),
            finding.volume_id
        ),
        Some(Reason::RecordWrong | Reason::MarkWrong) if is_block => repair_hint(name),
        Some(Reason::PlacementMissing | Reason::VolumeMissing) if is_block => format!(
            "if the array has restored the LUN: sdm domain accept {domain} --dry-run; if another program has overwritten \
             its records: sdm domain repair {domain} --trust-catalog; otherwise {}",
            damage_hint(name)
        ),
        // An acceptance does not correct the sizes of a disk in the trash.
        Some(Reason::SizeWrong) if is_block => format!(
            "if the array has restored the LUN, or did so while the disk was in the trash: sdm domain accept {domain} \
             --dry-run; otherwise {}",
            damage_hint(name)
        ),
        _ if is_block && is_damage(&finding.reason) => damage_hint(name),
        Some(Reason::VolumeMissing) if disk.volumes.len() > 1 => format!(
            "restore the file from a backup of the storage; if another program, such as oVirt, merged it into another \
             volume, import the disk again before you delete it: {IMPORT_CHAIN_HINT}"
        ),
        Some(Reason::PlacementMissing | Reason::VolumeMissing) => {
            format!("restore the files from a backup of the storage, or delete the disk: sdm disk delete {name}")
        }
        Some(Reason::OwnershipWrong) => finding.hint,
        Some(Reason::Unreadable) => "the data may be intact; give the worker's user access to the file, or check the \
             storage and the kernel log on the worker's host"
            .to_owned(),
        Some(Reason::HashWrong) => format!(
            "check the storage and restore the file from a backup; or, if the file was changed on purpose: sdm volume \
             accept {} --reason TEXT",
            finding.volume_id
        ),
        Some(Reason::FormatWrong | Reason::SizeWrong) => {
            "check the storage and restore the file from a backup".to_owned()
        }
        Some(Reason::NotClosed) => {
            "the guest crashed, and no action is needed: QEMU rebuilds the refcounts when a guest starts, and \
             sdm rebuilds them before it freezes or changes the volume; do not repair the file by hand"
                .to_owned()
        }
        _ if finding.foreign_volume => {
            format!("another program, such as oVirt, may have extended the chain of disk {name}; {IMPORT_CHAIN_HINT}")
        }
        _ => format!("sdm disk show {name}"),
    };
    let hint = if is_damage(&finding.reason) { with_restore_hint(after, disk.id, hint) } else { hint };
    Some(v1::DomainFinding {
        disk: disk.name.to_string(),
        placement_id: finding.placement_id,
        volume_id: finding.volume_id,
        message: match pending.map(|work| &work.last_error) {
            Some(Some(error)) => format!("{}; the pending rewrite has failed: {error}", finding.words),
            Some(None) => format!("{}; a rewrite is pending", finding.words),
            None => finding.words,
        },
        reason: finding.reason,
        hint,
    })
}

/// The hint for a volume that cannot be read from its LUN as it was written.
fn damage_hint(disk: &str) -> String {
    format!("check the storage; import the disk again from a backup, and delete this one: sdm disk delete {disk}")
}

/// The hint for a volume whose mark or owner records are wrong.
pub(crate) fn repair_hint(disk: &str) -> String {
    format!("rewrite the records: sdm volume repair {disk}; if the finding remains, {}", damage_hint(disk))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn finding(sample: &Sample, reason: &str) -> wire::PlacementFinding {
        wire::PlacementFinding {
            placement_id: sample.disk("web-01").placement.to_string(),
            reason: reason.to_owned(),
            words: "not there".to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn finding_names_disk_and_hint() {
        let sample = Sample::with_disk();
        let presented = present_finding(&sample.state, &sample.state, finding(&sample, "PLACEMENT_MISSING")).unwrap();
        assert_eq!((presented.disk.as_str(), presented.reason.as_str()), ("web-01", "PLACEMENT_MISSING"));
        assert!(presented.hint.contains("sdm disk delete web-01"), "{}", presented.hint);
    }

    #[test]
    fn concurrent_change_is_not_a_finding() {
        let mut sample = Sample::with_disk();
        let (before, finding) = (sample.state.clone(), finding(&sample, "PLACEMENT_MISSING"));
        sample.delete("web-01");
        assert_eq!(present_finding(&before, &sample.state, finding), None);
    }
}
