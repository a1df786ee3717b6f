//! The text forms of a lock.

use super::list::Fields;
use super::list::Row;
use super::list::unless_empty;
use crate::output::age_text;
use crate::output::or_dash;
use sdm_proto::wire::v1;

impl Row for v1::Lock {
    const HEADINGS: &'static [&'static str] = &[
        "LOCK",
        "STATE",
        "~RESOURCES",
        "~HOLDER",
        "!REASON",
        ">AGE",
        "TOKEN",
        "+>POSITION",
        "+>WAITERS",
        "!WAITS FOR",
    ];
    const EMPTY_TEXT: &'static str =
        "No locks found. Run a command under a lock with: sdm lock acquire NAME -- COMMAND";

    fn cells(&self) -> Vec<String> {
        let resources = resource_labels(self);
        let blockers: Vec<_> = self.blockers.iter().map(|b| format!("{} {}", b.kind, b.id)).collect();
        vec![
            self.id.clone(),
            self.state.clone(),
            resources.join(" "),
            self.holder.clone(),
            self.why.clone(),
            age_text(self.age_ms),
            or_dash(&self.token),
            if self.wait_position > 0 { self.wait_position.to_string() } else { "-".to_owned() },
            self.waiters.to_string(),
            or_dash(&blockers.join(", ")),
        ]
    }
}

/// Each resource as `NAME:MODE`.
fn resource_labels(lock: &v1::Lock) -> Vec<String> {
    let name = |(at, locked): (usize, &v1::LockedResource)| {
        format!("{}:{}", lock.names.get(at).unwrap_or(&locked.resource), locked.mode)
    };
    lock.resources.iter().enumerate().map(name).collect()
}

impl Fields for v1::Lock {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("lock", self.id.clone()),
            ("state", format!("{} for {}", self.state, age_text(self.age_ms))),
            ("resources", resource_labels(self).join("  ")),
            ("holder", self.holder.clone()),
            ("reason", self.why.clone()),
            ("waiters", self.waiters.to_string()),
        ];
        fields.extend(unless_empty("token", &self.token));
        let v1::Lock { owner_id, session_epoch, under_transaction_id, wait_position, .. } = self;
        if *session_epoch > 0 {
            fields.push(("session", format!("{owner_id}/{session_epoch}")));
        }
        if !under_transaction_id.is_empty() {
            fields.push(("used by", format!("transaction {under_transaction_id}")));
        }
        if *wait_position > 0 {
            fields.push(("position", wait_position.to_string()));
        }
        let blockers: Vec<_> =
            self.blockers.iter().map(|b| format!("{} {}: {}", b.kind, b.id, b.description)).collect();
        fields.extend(unless_empty("waits for", &blockers.join("; ")));
        fields
    }
}
