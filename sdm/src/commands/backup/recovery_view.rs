//! How `sdm backup reconcile` shows a disk that was changed or created after the backup.

use super::reconcile::ItemView;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::plural;
use crate::output::utc_text;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
struct CandidateView {
    placement_id: String,
    domain: String,
    path: String,
    in_catalog: bool,
    volumes: u32,
    virtual_size: u64,
    modified_unix_s: u64,
    problem: String,
}

#[derive(Serialize)]
pub(super) struct RecoveryView {
    id: String,
    pub(super) name: String,
    /// adopted, adoptable, undecided or failed.
    state: String,
    placement_id: String,
    candidates: Vec<CandidateView>,
    message: String,
    hint: String,
}

impl From<v1::DiskRecovery> for RecoveryView {
    fn from(disk: v1::DiskRecovery) -> Self {
        let candidate = |found: v1::RecoveryCandidate| CandidateView {
            placement_id: found.placement_id,
            domain: found.domain,
            path: found.path,
            in_catalog: found.in_catalog,
            volumes: found.volumes,
            virtual_size: found.virtual_size,
            modified_unix_s: found.modified_unix_s,
            problem: found.problem,
        };
        Self {
            id: disk.disk_id,
            name: disk.name,
            state: disk.state,
            placement_id: disk.placement_id,
            candidates: disk.candidates.into_iter().map(candidate).collect(),
            message: disk.message,
            hint: disk.hint,
        }
    }
}

impl CandidateView {
    fn text(&self) -> String {
        let origin = if self.in_catalog { "in the catalog" } else { "not in the catalog" };
        let problem = if self.problem.is_empty() { String::new() } else { format!("; {}", one_line(&self.problem)) };
        format!(
            "  {} in {} ({origin}): {}, {}, last written {}{problem}\n    {}\n",
            self.placement_id,
            self.domain,
            plural(self.volumes.into(), "volume"),
            bytes_text(self.virtual_size),
            utc_text(self.modified_unix_s.saturating_mul(1000)),
            self.path
        )
    }
}

impl RecoveryView {
    /// Whether this disk's line makes a line about one of its placements redundant.
    pub(super) fn covers(&self, item: &ItemView) -> bool {
        let is_replaced = self.message.is_empty() && item.description.starts_with(&format!("disk {}:", self.name));
        is_replaced
            || self.candidates.iter().any(|candidate| candidate.placement_id == item.name && !candidate.in_catalog)
    }

    pub(super) fn is_adopted(&self) -> bool {
        self.state == "adopted"
    }

    /// Returns a refusal if the operator chose this placement and it was not adopted.
    pub(super) fn refusal_of(&self, chosen: &[String]) -> Option<Refusal> {
        let is_chosen = chosen.iter().any(|id| id.eq_ignore_ascii_case(&self.placement_id));
        (is_chosen && self.state == "failed")
            .then(|| Refusal::new(Class::Precondition, Reason::NotAdoptable, &self.message).hint(&self.hint))
    }

    pub(super) fn text(&self) -> String {
        let Self { name, state, placement_id, .. } = self;
        if self.message.is_empty() {
            return format!("disk {name}: {state} with placement {placement_id}\n");
        }
        let candidates: String = self.candidates.iter().map(CandidateView::text).collect();
        format!("disk {name}: {state}: {}\n{candidates}hint: {}\n", one_line(&self.message), self.hint)
    }
}
