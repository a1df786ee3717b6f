//! Table and JSON forms of a garbage item.

use super::list::Fields;
use super::list::Row;
use crate::output::bytes_text;
use crate::output::clock_text;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use sdm_state::tables::labels::Labels;
use sdm_state::tables::labels::labels_text;
use serde::Serialize;

/// Files that the catalog no longer references and that await deletion.
#[derive(Clone, Serialize)]
pub struct GarbageView {
    pub id: String,
    pub domain_id: String,
    pub domain: String,
    /// closed-attempt, superseded, deleted, orphan.
    pub kind: String,
    /// Names on the storage that it covers.
    pub names: Vec<String>,
    /// The transaction that produced the garbage.
    pub transaction_id: String,
    /// Why it is garbage.
    pub evidence: String,
    /// Cluster clock, milliseconds.
    pub due_ms: u64,
    /// trash, held, waiting, due or deleting.
    pub state: String,
    /// The worker that is deleting the item, if any.
    pub worker: Option<String>,
    pub attempts: u32,
    /// Cluster clock, milliseconds; 0 when no retry is due.
    pub retry_at_ms: u64,
    /// Why the last try failed; empty otherwise.
    pub last_error: String,
    pub bytes: u64,
    /// Token of the attempt that made the names.
    pub made_by: String,
    /// Cluster clock, milliseconds: since when it is garbage.
    pub since_ms: u64,
    /// The deleted disk, if the item is trash.
    pub disk_id: Option<String>,
    pub disk: Option<String>,
    pub labels: Labels,
    /// Whether the disk can still be restored.
    pub restorable: bool,
    /// A hold prevents deletion.
    pub hold: Option<HoldView>,
    /// Cluster clock, milliseconds, when its first deletion was assigned; 0 before. Known for disks.
    pub doomed_ms: u64,
    pub doomed_worker: Option<String>,
    /// What blocks the deletion; empty if nothing does.
    pub blocked_by: String,
    #[serde(skip)]
    clock_ms: u64,
}

#[derive(Clone, Serialize)]
pub struct HoldView {
    pub reason: String,
    pub by: String,
    pub transaction_id: String,
    /// Cluster clock, milliseconds.
    pub since_ms: u64,
}

impl From<v1::Garbage> for GarbageView {
    fn from(garbage: v1::Garbage) -> Self {
        Self {
            id: garbage.id,
            domain_id: garbage.domain_id,
            domain: garbage.domain,
            kind: garbage.kind,
            names: garbage.names,
            transaction_id: garbage.transaction_id,
            evidence: garbage.evidence,
            due_ms: garbage.due_ms,
            state: garbage.state,
            worker: Some(garbage.worker).filter(|worker| !worker.is_empty()),
            attempts: garbage.attempts,
            retry_at_ms: garbage.retry_at_ms,
            last_error: garbage.last_error,
            bytes: garbage.bytes,
            made_by: garbage.made_by,
            since_ms: garbage.since_ms,
            disk_id: Some(garbage.disk_id).filter(|id| !id.is_empty()),
            disk: Some(garbage.disk).filter(|name| !name.is_empty()),
            labels: garbage.labels.into_iter().collect(),
            restorable: garbage.restorable,
            hold: garbage.hold.map(|hold| HoldView {
                reason: hold.reason,
                by: hold.by,
                transaction_id: hold.transaction_id,
                since_ms: hold.since_ms,
            }),
            doomed_ms: garbage.doomed_ms,
            doomed_worker: Some(garbage.doomed_worker).filter(|worker| !worker.is_empty()),
            blocked_by: garbage.blocked_by,
            clock_ms: 0,
        }
    }
}

impl GarbageView {
    /// Shows times relative to `clock_ms`.
    #[must_use]
    pub fn at(self, clock_ms: u64) -> Self {
        Self { clock_ms, ..self }
    }
}

impl Fields for GarbageView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("garbage", self.id.clone()),
            ("kind", self.kind.clone()),
            ("state", self.state.clone()),
            ("evidence", self.evidence.clone()),
            ("domain", or_dash(&self.domain)),
            ("names", self.names.join(" ")),
            ("created by", format!("attempt {}", self.made_by)),
            ("transaction", self.transaction_id.clone()),
            ("bytes", bytes_text(self.bytes)),
            ("since", clock_text(self.since_ms, self.clock_ms)),
            ("due", clock_text(self.due_ms, self.clock_ms)),
        ];
        if let Some(disk) = &self.disk {
            let back = if self.restorable { format!("sdm gc trash restore {}", self.id) } else { "no".to_owned() };
            fields.extend([
                ("disk", disk.clone()),
                ("labels", or_dash(&labels_text(&self.labels))),
                ("restorable", back),
            ]);
        }
        if let Some(worker) = &self.doomed_worker {
            let when = clock_text(self.doomed_ms, self.clock_ms);
            fields.push(("deletion", format!("assigned to worker {worker} {when}")));
        }
        if let Some(hold) = &self.hold {
            let since = clock_text(hold.since_ms, self.clock_ms);
            fields.push(("held", format!("{since} by {}: {}   (txn {})", hold.by, hold.reason, hold.transaction_id)));
        }
        fields.extend([
            ("worker", or_dash(self.worker.as_deref().unwrap_or_default())),
            ("attempts", self.attempts.to_string()),
            ("blocked by", or_dash(&self.blocked_by)),
            ("last error", or_dash(&self.last_error)),
        ]);
        fields
    }
}

impl Row for GarbageView {
    const HEADINGS: &'static [&'static str] =
        &["GARBAGE", "KIND", "STATE", "DOMAIN", ">BYTES", "WORKER", ">ATTEMPTS", "EVIDENCE", "LAST ERROR"];
    const EMPTY_TEXT: &'static str = "No garbage found.";

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.kind.clone(),
            self.state.clone(),
            self.domain.clone(),
            bytes_text(self.bytes),
            or_dash(self.worker.as_deref().unwrap_or_default()),
            self.attempts.to_string(),
            self.evidence.clone(),
            or_dash(&self.last_error),
        ]
    }
}
