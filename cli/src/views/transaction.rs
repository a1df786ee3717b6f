//! The text forms of a transaction.

use super::cells::time_text;
use super::list::Row;
use crate::output::detail;
use crate::output::one_line;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use serde::Serialize;

/// The state, owner and attempt in one line.
pub(super) fn standing_text(status: &v1::Standing) -> String {
    let who = match (status.owner_kind.as_str(), status.owner.as_str()) {
        ("nobody", _) | (_, "") => status.owner_kind.clone(),
        (kind, owner) => format!("{kind} {owner}"),
    };
    let attempt = match status.attempt {
        0 => String::new(),
        // A stage that needs a result is retried beyond the limit.
        attempt if attempt > status.attempts_max => format!(", attempt {attempt}"),
        attempt => format!(", attempt {attempt} of {}", status.attempts_max),
    };
    format!("{}   owner: {who}{attempt}", status.state)
}

/// The summary, or the objects if the request was refused before it got a summary.
pub(super) fn subject(txn: &v1::Transaction) -> String {
    if txn.summary.is_empty() { or_dash(&txn.objects.join(" ")) } else { txn.summary.clone() }
}

/// The lines in which commands report their transaction.
pub trait TransactionText {
    /// The suffix that names the transaction in a result line, with `--verbose`.
    fn mark(&self) -> String;
    /// The message of a command that did not wait; `None` if the transaction has committed.
    fn unfinished(&self) -> Option<String>;
    /// The line that says what was done.
    fn done(&self) -> String;
}

impl TransactionText for v1::Transaction {
    fn mark(&self) -> String {
        detail(format!("   txn {}", self.id))
    }

    fn unfinished(&self) -> Option<String> {
        let is_open = self.phase != "committed";
        is_open.then(|| format!("transaction {} is {}; check it with: sdm txn show {0}\n", self.id, self.phase))
    }

    fn done(&self) -> String {
        format!("done: {}{}\n", one_line(&self.summary), self.mark())
    }
}

impl Row for v1::Transaction {
    const HEADINGS: &'static [&'static str] =
        &["+TXN", "+KIND", "STARTED", "PHASE", "~SUMMARY", "+BY", "!REASON", "!DETAILS"];
    const EMPTY_TEXT: &'static str = "No transactions found.";

    fn cells(&self) -> Vec<String> {
        let why = match &self.refusal {
            Some(refusal) => format!("[{}] {}", refusal.reason, refusal.message),
            None if self.phase == "committed" => detail(&self.phase_reason),
            None if self.last_error.is_empty() => self.phase_reason.clone(),
            None => format!("{}; last error: {}", self.phase_reason, self.last_error),
        };
        vec![
            self.id.clone(),
            self.kind.clone(),
            time_text(self.began_unix_ms),
            self.phase.clone(),
            subject(self),
            or_dash(&self.initiator),
            or_dash(&self.reason),
            why,
        ]
    }
}

/// The row of an open transaction has its id, which the commands that abort or watch it need.
#[derive(Serialize)]
#[serde(transparent)]
pub struct OpenTransaction(pub v1::Transaction);

impl Row for OpenTransaction {
    const HEADINGS: &'static [&'static str] =
        &["TXN", "KIND", "STARTED", "PHASE", "!SUMMARY", "+BY", "!REASON", "!DETAILS"];
    const EMPTY_TEXT: &'static str = v1::Transaction::EMPTY_TEXT;

    fn cells(&self) -> Vec<String> {
        self.0.cells()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_beyond_the_limit_is_shown_without_it() {
        let shown = |attempt| standing_text(&v1::Standing { attempt, attempts_max: 6, ..Default::default() });
        assert!(shown(6).ends_with(", attempt 6 of 6"));
        assert!(shown(9).ends_with(", attempt 9"));
    }
}
