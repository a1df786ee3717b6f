//! Script commands that record audits. Each prints the events that it caused, the stored result and the next due time.

use super::Script;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::audit_due_ms;
use sdm_state::tables::gc::audits::AuditCounts;
use sdm_state::tables::gc::audits::AuditOutcome;
use std::fmt::Write as _;

impl Script {
    /// Returns `None` for other commands.
    pub(super) fn audit(&mut self, words: &[&str]) -> Option<String> {
        let ["audit", domain, ref rest @ ..] = *words else { return None };
        let (domain, before) = (self.domain(domain), self.world.index);
        let found = |revision, orphans: &str| {
            let orphans = orphans.parse().expect("a count");
            Some(AuditOutcome::Completed(AuditCounts { revision, orphans, ..AuditCounts::default() }))
        };
        let outcome = match *rest {
            ["finds", orphans] => found(before, orphans),
            ["found", orphans, "earlier"] => found(1, orphans),
            ["fails"] => Some(AuditOutcome::Failed("no answer".into())),
            _ => None,
        };
        let mut out = String::new();
        if let Some(Reply::Refused(refusal)) =
            outcome.map(|outcome| self.world.apply(Command::RecordAudit { domain, outcome }))
        {
            return Some(format!("  refused {}\n", refusal.reason));
        }
        let state = &self.world.state;
        for event in state.events_after(before) {
            _ = writeln!(out, "  {} {}: {}", event.kind.as_str(), event.object, event.text);
        }
        let row = state.domains.get(&domain).expect("a domain");
        let orphans = row.last_audit.as_ref().map_or(0, |last| last.counts.orphans);
        let next = audit_due_ms(state, row).map(|at_ms| at_ms.saturating_sub(state.meta.clock_ms).div_ceil(60_000));
        let next = next.map_or_else(|| "none".to_owned(), |minutes| format!("in {minutes} min"));
        _ = writeln!(out, "  orphans: {orphans}, garbage: {}, next audit: {next}", state.garbage.len());
        Some(out)
    }
}
