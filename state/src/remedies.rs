//! What an operator can do about an illegal or damaged volume. The advice depends on why the volume is illegal: after a
//! restore or an attach, making it legal or deleting its disk can lose the newest data.

use crate::state::State;
use crate::state::damage::is_written;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;
use crate::tables::later_changes::LaterChange;
use crate::tables::replicas::CheckResult;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

/// Recorded as the author when an attach finds that a disk differs from its domain's catalog.
pub const MARKED_BY_ATTACH: &str = "sdm domain attach";

/// The remedies for an illegal volume of `disk`, in order, each as a purpose and a command.
#[must_use]
pub fn remedies(state: &State, disk: Option<&Disk>, volume: &Volume) -> Vec<(&'static str, String)> {
    let set_legal = format!("sdm volume set-legal {} --reason TEXT", volume.id);
    let illegal_mark = volume.illegal_mark.as_deref().map(|bar| (bar.by.as_str(), &bar.reason));
    let change = disk.and_then(|disk| Some((disk, disk.later_change.as_deref()?)));
    if let Some((disk, change)) = change.filter(|(_, change)| change.illegal_reason().is_some())
        && !matches!(illegal_mark, Some(("", IllegalReason::Superseded)))
    {
        return later_change_remedies(state, disk, change);
    }
    match illegal_mark {
        Some(("", IllegalReason::Superseded)) => vec![
            ("this copy may be stale, so list the disk's placements", "sdm backup reconcile --dry-run".to_owned()),
            ("choose one", "sdm backup reconcile --adopt PLACEMENT".to_owned()),
        ],
        Some((MARKED_BY_ATTACH, _)) => {
            let domain = disk.and_then(|disk| state.domain_of(disk)).map_or("DOMAIN", |domain| domain.name.as_str());
            let check = ("see what differs and how to fix it", format!("sdm domain check {domain} --hash"));
            match revert_past_leaf(state, volume) {
                Some(revert) => vec![
                    ("if oVirt marked it as illegal, the snapshot below has the current data", revert),
                    check,
                    ("only if oVirt did not mark it, and the check finds nothing for the disk", set_legal),
                ],
                None => vec![check, ("when the check finds nothing for the disk", set_legal)],
            }
        }
        _ => {
            let restored = matches!(illegal_mark, Some(("", _)) | None) && state.meta.restored.is_some();
            let on_lun = disk.filter(|disk| state.domain_of(disk).is_some_and(|domain| domain.block.is_some()));
            let reconcile = restored.then(|| match on_lun {
                Some(disk) => {
                    ("rewrite its damaged records, if that is possible", format!("sdm volume repair {}", disk.name))
                }
                None => ("when its files are back, or to find a newer placement", "sdm backup reconcile".to_owned()),
            });
            let delete = disk.map(|disk| ("delete the disk", format!("sdm disk delete {}", disk.name)));
            // Without an author, files may be missing, and a revert would fail.
            let is_deliberate = illegal_mark.is_some_and(|(by, _)| !by.is_empty());
            let mut others = state.chain(volume.disk).filter(|row| row.id != volume.id);
            let has_sound_base = others.all(|row| row.fault().is_none());
            let revert = if is_deliberate && has_sound_base { revert_to_parent(state, volume) } else { None };
            let revert = revert.map(|command| ("to discard the changes since the last snapshot", command));
            let intact = ("when the volume is intact", set_legal);
            reconcile.into_iter().chain([intact]).chain(revert).chain(delete).collect()
        }
    }
}

/// The ways to decide about a change since the backup, in order, each as a purpose and a command.
#[must_use]
pub fn later_change_remedies(state: &State, disk: &Disk, change: &LaterChange) -> Vec<(&'static str, String)> {
    let name = &disk.name;
    let leaf = disk.volumes.last().copied().unwrap_or_default();
    let set_legal = format!("sdm volume set-legal {leaf} --reason TEXT");
    let keep = ("to keep it as it is", format!("sdm volume repair {name}"));
    match change {
        LaterChange::Deleted => {
            vec![("to delete it again", format!("sdm disk delete {name}")), ("to use it", set_legal)]
        }
        LaterChange::Moved(domain) => {
            let is_known = state.domains.contains(domain);
            let reconcile = if is_known { "sdm backup reconcile" } else { "sdm backup reconcile --add-domain DIR" };
            vec![
                ("when that domain is reachable", reconcile.to_owned()),
                ("if that domain is lost, or lacks the disk", set_legal),
            ]
        }
        LaterChange::Renamed(found) => match found.parse::<Name>() {
            Ok(found) if state.disk_named(&found).is_none() => {
                vec![("to rename it again", format!("sdm disk rename {name} {found}")), keep]
            }
            Ok(_) | Err(_) => vec![keep],
        },
        LaterChange::Revived => {
            let id = state.index.trashed_disks.get(&disk.id).copied().unwrap_or_default();
            vec![
                ("to bring it back", format!("sdm gc trash restore {id} && sdm backup reconcile")),
                ("to delete it", format!("sdm gc unhold {id}")),
            ]
        }
        LaterChange::OfReplica { replica, .. } if state.replicas.contains(replica) => {
            vec![
                (
                    "to continue its points, once the replica has its source again",
                    format!("sdm replica sync {replica}"),
                ),
                keep,
            ]
        }
        LaterChange::OfReplica { replica, source } => {
            let mut sources = BTreeSet::from([source.as_str()]);
            for other in state.disks_with_later_change() {
                if let Some(LaterChange::OfReplica { replica: of, source }) = other.later_change.as_deref()
                    && of == replica
                {
                    sources.insert(source.as_str());
                }
            }
            let sources = Vec::from_iter(sources).join(",");
            let domain = state.domain_of(disk).map_or("DOMAIN", |domain| domain.name.as_str());
            let create = format!("sdm replica create {replica} --disks {sources} --to {domain}");
            vec![("to bring the replica back, with its former options", create), keep]
        }
    }
}

/// The warning for making a volume legal, if that can show old data over newer data.
#[must_use]
pub fn set_legal_warning(state: &State, volume: VolumeId) -> Option<String> {
    let revert = revert_past_leaf(state, state.volumes.get(&volume)?)?;
    Some(format!(
        "if oVirt marked volume {volume} as illegal, a live merge may have switched the guest to the snapshot below, and \
         the disk is then a mix of old and new data; in that case run `{revert}` before you use the disk"
    ))
}

/// The command that discards a leaf which an attach made illegal, if a guest can have written to its parent. oVirt marks
/// the leaf as illegal just before a live merge switches the guest to the parent.
fn revert_past_leaf(state: &State, leaf: &Volume) -> Option<String> {
    leaf.illegal_mark.as_ref().filter(|mark| mark.by == MARKED_BY_ATTACH)?;
    let is_unshared = state.volume_users(leaf.parent?).nth(1).is_none();
    if is_unshared { revert_to_parent(state, leaf) } else { None }
}

/// The command that discards an illegal leaf, if the snapshot below it can be used.
fn revert_to_parent(state: &State, leaf: &Volume) -> Option<String> {
    let disk = state.disks.get(&leaf.disk).filter(|disk| disk.volumes.last() == Some(&leaf.id))?;
    let parent = state.snapshots_of(disk).last().filter(|row| Some(row.id) == leaf.parent)?;
    let snapshot = &parent.snapshot.as_ref()?.name;
    let is_usable = state.chain(disk.id).all(|row| row.legal || row.id == leaf.id);
    let is_writable = !disk.template && holding_replica(state, disk.id).is_none();
    (is_usable && is_writable).then(|| format!("sdm snapshot revert {} {snapshot}", disk.name))
}

/// Says what a reading has found in a volume of the disk, and what ends the finding.
#[must_use]
pub fn damage_refusal(state: &State, disk: &Disk, volume: &Volume) -> Option<Refusal> {
    let check = volume.fault()?;
    // Only a reading of the same file ends the finding.
    let mut unread =
        check.unread.iter().filter_map(|id| state.disks.get(id)).filter(|row| row.volumes.contains(&volume.id));
    let disk = if check.unread.contains(&disk.id) { disk } else { unread.next().unwrap_or(disk) };
    let name = &disk.name;
    let part = match &volume.snapshot {
        Some(snapshot) => format!("snapshot {} of disk {name}", snapshot.name),
        None => format!("volume {} of disk {name}", volume.id),
    };
    let (file, verify) = match state.domain_of(disk).filter(|_| check.unread.len() > 1) {
        Some(domain) => ("the shared file in place", format!("sdm domain check {} --hash", domain.name)),
        None => ("the file", format!("sdm disk verify {name}")),
    };
    let accept = format!("sdm volume accept {} --reason TEXT", volume.id);
    let (message, hint) = match &check.result {
        CheckResult::Sound | CheckResult::Unnamed => return None,
        CheckResult::Absent(_) => {
            (format!("the file of {part} is missing"), format!("put the file back, then: {verify}"))
        }
        CheckResult::Suspect(_) | CheckResult::Damaged(_) if check.is_unverifiable => {
            let has = if check.result.is_damage() { "has" } else { "may have" };
            let message = format!("{part} {has} damaged data, and has changed since that was found");
            (message, format!("check the data in the guest, then: {accept}"))
        }
        CheckResult::Suspect(_) => (format!("{part} may be damaged, because a read has failed"), verify),
        CheckResult::Damaged(_) => (
            format!("{part} is damaged"),
            format!("restore {file}, then: {verify}; or keep its contents as they are: {accept}"),
        ),
    };
    let needs_detach = is_written(state, disk.id, volume.id) && !matches!(check.result, CheckResult::Absent(_));
    let hint = if needs_detach { format!("stop its VM or detach the disk first; {hint}") } else { hint };
    Some(Refusal::new(Class::Precondition, Reason::VolumeDamaged, message).hint(hint))
}
