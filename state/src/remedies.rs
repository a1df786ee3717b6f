//! What an operator can do about an illegal volume. The advice depends on why the volume is illegal: after a restore or
//! an attach, making it legal or deleting its disk can lose the newest data.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;
use sdm_proto::ids::VolumeId;

/// Recorded as the author when an attach finds that a disk differs from its domain's catalog.
pub const MARKED_BY_ATTACH: &str = "sdm domain attach";

/// The remedies for an illegal volume of `disk`, in order, each as a purpose and a command.
#[must_use]
pub fn remedies(state: &State, disk: Option<&Disk>, volume: &Volume) -> Vec<(&'static str, String)> {
    let set_legal = format!("sdm volume set-legal {} --reason TEXT", volume.id);
    let illegal_mark = volume.illegal_mark.as_deref().map(|bar| (bar.by.as_str(), &bar.reason));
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
                None => ("when its files are back", "sdm backup reconcile".to_owned()),
            });
            let delete = disk.map(|disk| ("delete the disk", format!("sdm disk delete {}", disk.name)));
            reconcile.into_iter().chain([("when the volume is intact", set_legal)]).chain(delete).collect()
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
    let disk = state.disks.get(&leaf.disk).filter(|disk| disk.volumes.last() == Some(&leaf.id))?;
    let parent = state.snapshots_of(disk).last().filter(|row| Some(row.id) == leaf.parent)?;
    let snapshot = &parent.snapshot.as_ref()?.name;
    let is_usable = state.chain(disk.id).all(|row| row.legal || row.id == leaf.id);
    let is_unshared = state.volume_users(parent.id).nth(1).is_none();
    (is_usable && is_unshared).then(|| format!("sdm snapshot revert {} {snapshot}", disk.name))
}
