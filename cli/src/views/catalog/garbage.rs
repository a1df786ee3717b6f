//! Table and JSON forms of a garbage item.

use crate::output::bytes_text;
use crate::output::clock_text;
use crate::output::or_dash;
use crate::views::cells::health_fields;
use crate::views::cells::labels_text;
use crate::views::list::Fields;
use crate::views::list::Row;
use sdm_proto::wire::v1;
use serde::Serialize;

/// Follows the result of a deletion, which commits before a worker touches the storage.
pub const COLLECTION_PENDING: &str =
    "the data stays on the storage and takes space until it is collected; to see what is left: sdm gc list\n";

/// An item with its times, for `sdm gc show`.
#[derive(Serialize)]
#[serde(transparent)]
pub struct GarbageDetail {
    pub garbage: v1::Garbage,
    /// Times are shown relative to this.
    #[serde(skip)]
    pub clock_ms: u64,
}

impl Fields for GarbageDetail {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let garbage = &self.garbage;
        let mut fields = vec![
            ("garbage", garbage.id.clone()),
            ("kind", garbage.kind.clone()),
            ("state", garbage.state.clone()),
            ("evidence", garbage.evidence.clone()),
            ("domain", or_dash(&garbage.domain)),
            ("names", garbage.names.join(" ")),
            ("created by", format!("attempt {}", garbage.made_by)),
            ("transaction", garbage.transaction_id.clone()),
            ("bytes", bytes_text(garbage.bytes)),
            ("since", clock_text(garbage.since_ms, self.clock_ms)),
            ("due", clock_text(garbage.due_ms, self.clock_ms)),
        ];
        if !garbage.disk.is_empty() {
            let back =
                if garbage.restorable { format!("sdm gc trash restore {}", garbage.id) } else { "no".to_owned() };
            fields.extend([
                ("disk", garbage.disk.clone()),
                ("labels", labels_text(&garbage.labels)),
                ("restorable", back),
            ]);
            fields.extend(health_fields(garbage.health.as_ref()));
        }
        if !garbage.doomed_worker.is_empty() {
            let when = clock_text(garbage.doomed_ms, self.clock_ms);
            fields.push(("deletion", format!("assigned to worker {} {when}", garbage.doomed_worker)));
        }
        if let Some(hold) = &garbage.hold {
            let since = clock_text(hold.since_ms, self.clock_ms);
            fields.push(("held", format!("{since} by {}: {}   (txn {})", hold.by, hold.reason, hold.transaction_id)));
        }
        fields.extend([
            ("worker", or_dash(&garbage.worker)),
            ("attempts", garbage.attempts.to_string()),
            ("blocked by", or_dash(&garbage.blocked_by)),
            ("last error", or_dash(&garbage.last_error)),
        ]);
        fields
    }
}

impl Row for v1::Garbage {
    const HEADINGS: &'static [&'static str] =
        &["GARBAGE", "KIND", "STATE", "DOMAIN", ">BYTES", "+WORKER", "+>ATTEMPTS", "~EVIDENCE", "!LAST ERROR"];
    const EMPTY_TEXT: &'static str = "No garbage found.";

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.kind.clone(),
            self.state.clone(),
            self.domain.clone(),
            bytes_text(self.bytes),
            or_dash(&self.worker),
            self.attempts.to_string(),
            self.evidence.clone(),
            or_dash(if self.state == "blocked" { &self.blocked_by } else { &self.last_error }),
        ]
    }
}
