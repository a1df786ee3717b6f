//! Describes what has happened to a disk since the backup from which the cluster was restored.

use sdm_proto::text::quoted;
use sdm_state::State;
use sdm_state::remedies::later_change_remedies;
use sdm_state::runs;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::later_changes::LaterChange;

/// The finding's kind in a reconcile's report.
pub(crate) fn kind(change: &LaterChange) -> &'static str {
    match change {
        LaterChange::Deleted => "deleted",
        LaterChange::Moved(_) => "moved",
        LaterChange::Renamed(_) => "renamed",
        LaterChange::Revived => "revived",
        LaterChange::OfReplica { .. } => "replica",
    }
}

/// The message and the hint.
pub(crate) fn describe(state: &State, disk: &Disk, change: &LaterChange) -> (String, String) {
    let mut hints = Vec::new();
    let what = match change {
        LaterChange::Deleted => "was deleted or made illegal after the backup".to_owned(),
        LaterChange::Moved(id) => {
            let domain = state.domains.get(id).map_or_else(|| id.to_string(), |domain| domain.name.to_string());
            format!("may have moved to domain {domain} after the backup, and that domain was not read")
        }
        LaterChange::Renamed(name) => match name.parse().ok().and_then(|name| state.disk_named(&name)) {
            Some(other) => {
                if let Some(vm) = runs::definitions_of(state, other.id).next() {
                    let word = runs::definition_word(state, vm);
                    hints.push(format!("to give it to the VM that has the other disk: sdm vm edit {word}"));
                }
                format!("was named {} after the backup, so it may have replaced that disk", other.name)
            }
            None => format!("was named {} after the backup", quoted(name)),
        },
        LaterChange::Revived => "is in the trash, but was restored from it after the backup".to_owned(),
        LaterChange::OfReplica { replica, .. } => {
            format!("has restore points that replica {replica} made after the backup")
        }
    };
    let user = runs::definitions_of(state, disk.id).next();
    let user = user.map(|vm| format!("; VM {} has it", runs::vm_label(&vm.name))).unwrap_or_default();
    let remedies = later_change_remedies(state, disk, change);
    hints.extend(remedies.into_iter().map(|(purpose, command)| format!("{purpose}: {command}")));
    (format!("disk {} {what}{user}", disk.name), hints.join("; "))
}
