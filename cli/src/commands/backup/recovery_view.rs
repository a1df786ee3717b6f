//! How `sdm backup reconcile` shows a disk that was changed or created after the backup.

use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::plural;
use sdm_proto::human::known_utc_text;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;

fn candidate_text(candidate: &v1::RecoveryCandidate) -> String {
    let origin = if candidate.in_catalog { "in the catalog" } else { "not in the catalog" };
    let problem =
        if candidate.problem.is_empty() { String::new() } else { format!("; {}", one_line(&candidate.problem)) };
    // A placement in a block domain has no path, and may have no time.
    let path = if candidate.path.is_empty() { String::new() } else { format!("    {}\n", candidate.path) };
    let written = known_utc_text(candidate.modified_unix_s.saturating_mul(1000));
    let written = written.map(|time| format!(", last written {time}")).unwrap_or_default();
    format!(
        "  {} in {} ({origin}): {}, {}{written}{problem}\n{path}",
        candidate.placement_id,
        candidate.domain,
        plural(candidate.volumes.into(), "volume"),
        bytes_text(candidate.virtual_size),
    )
}

/// Whether this disk's line makes a line about one of its placements redundant.
pub(super) fn covers(disk: &v1::DiskRecovery, item: &v1::ReadingItem) -> bool {
    let is_replaced = disk.message.is_empty() && item.description.starts_with(&format!("disk {}:", disk.name));
    let is_listed = disk.candidates.iter().any(|found| found.placement_id == item.name && !found.in_catalog);
    let is_discarded = disk.candidates.is_empty() && disk.placement_id == item.name;
    item.kind != "damaged" && (is_replaced || is_listed || is_discarded)
}

/// Returns a refusal if the operator chose this placement and it was not adopted.
pub(super) fn refusal_of(disk: &v1::DiskRecovery, chosen: &[String]) -> Option<Refusal> {
    let is_chosen = chosen.iter().any(|id| id.eq_ignore_ascii_case(&disk.placement_id));
    if is_chosen && disk.state == "failed" {
        Some(Refusal::new(Class::Precondition, Reason::NotAdoptable, &disk.message).hint(&disk.hint))
    } else {
        None
    }
}

pub(crate) fn recovery_text(disk: &v1::DiskRecovery) -> String {
    let v1::DiskRecovery { name, state, placement_id, .. } = disk;
    if disk.message.is_empty() {
        return format!("disk {name}: {state} with placement {placement_id}\n");
    }
    let candidates: String = disk.candidates.iter().map(candidate_text).collect();
    format!("disk {name}: {state}: {}\n{candidates}hint: {}\n", one_line(&disk.message), disk.hint)
}
