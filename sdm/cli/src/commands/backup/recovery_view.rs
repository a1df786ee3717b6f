//! How `sdm backup reconcile` shows a disk that was changed or created after the backup.

use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::plural;
use crate::output::utc_text;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;

fn candidate_text(candidate: &v1::RecoveryCandidate) -> String {
    let origin = if candidate.in_catalog { "in the catalog" } else { "not in the catalog" };
    let problem =
        if candidate.problem.is_empty() { String::new() } else { format!("; {}", one_line(&candidate.problem)) };
    format!(
        "  {} in {} ({origin}): {}, {}, last written {}{problem}\n    {}\n",
        candidate.placement_id,
        candidate.domain,
        plural(candidate.volumes.into(), "volume"),
        bytes_text(candidate.virtual_size),
        utc_text(candidate.modified_unix_s.saturating_mul(1000)),
        candidate.path
    )
}

/// Whether this disk's line makes a line about one of its placements redundant.
pub(super) fn covers(disk: &v1::DiskRecovery, item: &v1::ReadingItem) -> bool {
    let is_replaced = disk.message.is_empty() && item.description.starts_with(&format!("disk {}:", disk.name));
    is_replaced || disk.candidates.iter().any(|candidate| candidate.placement_id == item.name && !candidate.in_catalog)
}

/// Returns a refusal if the operator chose this placement and it was not adopted.
pub(super) fn refusal_of(disk: &v1::DiskRecovery, chosen: &[String]) -> Option<Refusal> {
    let is_chosen = chosen.iter().any(|id| id.eq_ignore_ascii_case(&disk.placement_id));
    (is_chosen && disk.state == "failed")
        .then(|| Refusal::new(Class::Precondition, Reason::NotAdoptable, &disk.message).hint(&disk.hint))
}

pub(super) fn recovery_text(disk: &v1::DiskRecovery) -> String {
    let v1::DiskRecovery { name, state, placement_id, .. } = disk;
    if disk.message.is_empty() {
        return format!("disk {name}: {state} with placement {placement_id}\n");
    }
    let candidates: String = disk.candidates.iter().map(candidate_text).collect();
    format!("disk {name}: {state}: {}\n{candidates}hint: {}\n", one_line(&disk.message), disk.hint)
}
