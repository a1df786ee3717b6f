//! Renders a transaction's details and history for `sdm txn show`.

use super::catalog::sanlock::lease_fields;
use super::list::fields_text;
use super::list::unless_empty;
use super::transaction::standing_text;
use super::transaction::subject;
use crate::output::Report;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::clock_text;
use crate::output::one_line;
use crate::output::or_dash;
use sdm_proto::human::known_utc_text;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fmt::Write as _;

#[derive(Serialize)]
pub struct TransactionDetail {
    #[serde(flatten)]
    pub transaction: v1::Transaction,
    /// The cluster's clock in milliseconds, for ages.
    pub clock_ms: u64,
}

type Field = (&'static str, String);

impl TransactionDetail {
    fn header(&self) -> Vec<Field> {
        let txn = &self.transaction;
        let mut fields = vec![
            ("txn", txn.id.clone()),
            ("summary", format!("{}   ({})", subject(txn), txn.kind)),
            ("phase", format!("{}   {}", txn.phase, txn.phase_reason)),
            ("initiator", or_dash(&txn.initiator)),
            ("started", self.began()),
        ];
        let mut put = |name, value: String| fields.extend(unless_empty(name, &value));
        put("reason", txn.reason.clone());
        if txn.finished_ms > 0 {
            let took = age_text(txn.finished_ms.saturating_sub(txn.began_ms));
            put("ended", format!("{}   after {took}", clock_text(txn.finished_ms, self.clock_ms)));
        } else {
            if let Some(status) = &txn.standing {
                put("status", standing_text(status));
                put("awaits", status.awaits.clone());
            }
            if txn.deadline_ms > 0 {
                put("deadline", clock_text(txn.deadline_ms, self.clock_ms));
            }
            if txn.retry_at_ms > 0 {
                put("next retry", clock_text(txn.retry_at_ms, self.clock_ms));
            }
        }
        put("step of", txn.task_id.clone());
        for (name, value) in txn.task.iter().flat_map(|task| task_fields(&txn.id, task)) {
            put(name, value);
        }
        put("objects", txn.objects.join("  "));
        put("locks", txn.locks.join("  "));
        for (name, value) in txn.lease.iter().flat_map(lease_fields) {
            put(name, value);
        }
        put("job", txn.job_id.clone());
        put("attempt", self.attempt());
        put("last error", txn.last_error.clone());
        if !txn.under_token.is_empty() {
            put("runs under", format!("client lock with token {}", txn.under_token));
        }
        put("next", txn.standing.as_ref().map(|status| status.next_commands.join("   ")).unwrap_or_default());
        put("result", self.outcome());
        fields
    }

    fn began(&self) -> String {
        let ago = clock_text(self.transaction.began_ms, self.clock_ms);
        match known_utc_text(self.transaction.began_unix_ms) {
            Some(at) => format!("{at}   {ago}"),
            None => ago,
        }
    }

    fn attempt(&self) -> String {
        let Some(attempt) = &self.transaction.attempt else { return String::new() };
        let source = if attempt.source_worker.is_empty() {
            String::new()
        } else {
            format!(", reading from {}", attempt.source_worker)
        };
        let durable = if attempt.total_bytes > 0 {
            format!(", {} of {} copied", bytes_text(attempt.checkpoint_bytes), bytes_text(attempt.total_bytes))
        } else {
            String::new()
        };
        format!("{} (token {}) on worker {}{source}{durable}", attempt.number, attempt.token, attempt.worker)
    }

    fn outcome(&self) -> String {
        let Some(outcome) = &self.transaction.outcome else { return String::new() };
        let parts = [
            ("domain", &outcome.domain_id),
            ("disk", &outcome.disk_id),
            ("placement", &outcome.placement_id),
            ("digest", &outcome.digest),
            ("BLAKE3", &outcome.blake3),
            ("attachment", &outcome.attachment.map(|token| token.to_string()).unwrap_or_default()),
            ("worker", &outcome.worker_id),
        ];
        let mut text: Vec<String> =
            parts.iter().filter(|(_, id)| !id.is_empty()).map(|(name, id)| format!("{name} {id}")).collect();
        if outcome.bytes > 0 {
            text.push(bytes_text(outcome.bytes));
        }
        text.join("  ")
    }
}

fn task_fields(id: &str, task: &v1::Task) -> Vec<Field> {
    let mut progress = format!("{} of {} done", task.steps_done, task.steps_total);
    if task.total_bytes > 0 {
        _ = write!(progress, ", {} of {}", bytes_text(task.done_bytes), bytes_text(task.total_bytes));
    }
    let mut fields = vec![
        ("steps", format!("{progress}   to list them: sdm txn log --object txn/{id}")),
        ("open step", task.step_id.clone()),
    ];
    fields.extend(task.notes.iter().map(|note| ("note", note.clone())));
    for v1::TaskLeftover { kind, name, cause } in &task.left {
        let v1::Refusal { message, hint, .. } = cause.clone().unwrap_or_default();
        fields.extend([("left", format!("{kind} {name}: {message}")), ("", hint)]);
    }
    let undecided = task.recovered.iter().filter(|disk| disk.state != "adopted" && disk.state != "discarded");
    fields.extend(
        undecided.map(|disk| ("left", format!("disk {} is {}: sdm backup reconcile --dry-run", disk.name, disk.state))),
    );
    fields
}

impl Report for TransactionDetail {
    fn text(&self) -> String {
        let txn = &self.transaction;
        let mut text = fields_text(&self.header());
        if let Some(refusal) = &txn.refusal {
            let message = one_line(&refusal.message);
            let reason = one_line(&refusal.reason);
            _ = writeln!(text, "{:<10}  {message}   [{reason}]", one_line(&txn.phase));
            for blocker in &refusal.blockers {
                let line = format!("{} {}: {}", blocker.kind, blocker.id, blocker.description);
                _ = writeln!(text, "  - {}", one_line(&line));
            }
            if !refusal.hint.is_empty() {
                _ = writeln!(text, "{:<10}  {}", "hint", one_line(&refusal.hint));
            }
        }
        if !txn.history.is_empty() {
            text.push_str("history\n");
        }
        for event in &txn.history {
            let since = format!("+{}", age_text(event.at_ms.saturating_sub(txn.began_ms)));
            _ = writeln!(text, "  {since:>8}  entry {:<6}  {}", event.index, one_line(&event.text));
        }
        text
    }
}
