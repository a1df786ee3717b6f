//! What an operator can do about an illegal volume. The advice depends on why the volume is illegal: after a restore or
//! an attach, making it legal or deleting its disk can lose the newest data.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;

/// Recorded as the author when an attach finds that a disk differs from its domain's catalog.
pub const BARRED_BY_ATTACH: &str = "sdm domain attach";

/// The remedies for an illegal volume of `disk`, in order, each as a purpose and a command.
#[must_use]
pub fn remedies(state: &State, disk: Option<&Disk>, volume: &Volume) -> Vec<(&'static str, String)> {
    let set_legal = format!("sdm volume set-legal {} --reason TEXT", volume.id);
    let barred = volume.barred.as_deref().map(|bar| (bar.by.as_str(), &bar.reason));
    match barred {
        Some(("", IllegalReason::Superseded)) => vec![
            ("this copy may be stale, so list the disk's placements", "sdm backup reconcile --dry-run".to_owned()),
            ("choose one", "sdm backup reconcile --adopt PLACEMENT".to_owned()),
        ],
        Some((BARRED_BY_ATTACH, _)) => {
            let domain = disk.and_then(|disk| state.domain_of(disk)).map_or("DOMAIN", |domain| domain.name.as_str());
            vec![
                ("see what differs and how to fix it", format!("sdm domain check {domain} --hash")),
                ("when the check finds nothing for the disk", set_legal),
            ]
        }
        _ => {
            let restored = matches!(barred, Some(("", _)) | None) && state.meta.restored.is_some();
            let reconcile = restored.then(|| ("when its files are back", "sdm backup reconcile".to_owned()));
            let delete = disk.map(|disk| ("delete the disk", format!("sdm disk delete {}", disk.name)));
            reconcile.into_iter().chain([("when the volume is intact", set_legal)]).chain(delete).collect()
        }
    }
}
