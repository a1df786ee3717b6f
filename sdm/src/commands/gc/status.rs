//! `sdm gc status`: garbage totals, what blocks deletion in each domain, and the results of audits.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::Table;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::clock_text;
use crate::output::one_line;
use crate::output::or_dash;
use crate::output::plural;
use sdm_client::services;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
struct SumView {
    name: String,
    count: u64,
    bytes: u64,
}

impl From<v1::GarbageSum> for SumView {
    fn from(sum: v1::GarbageSum) -> Self {
        Self { name: sum.name, count: sum.count, bytes: sum.bytes }
    }
}

#[derive(Serialize)]
struct DomainView {
    domain_id: String,
    domain: String,
    count: u64,
    bytes: u64,
    due: u64,
    deleting: u64,
    trash: u64,
    held: u64,
    next_due_ms: u64,
    retention_ms: u64,
    blocked_by: Vec<String>,
    last_audit: Option<AuditView>,
    /// Null if no audit is scheduled.
    next_audit_ms: Option<u64>,
}

#[derive(Serialize)]
struct AuditView {
    at_ms: u64,
    orphans: u64,
    lost: u64,
    unknown: u64,
    /// If set, the counts are from the last audit that completed.
    error: Option<String>,
}

impl From<v1::LastAudit> for AuditView {
    fn from(audit: v1::LastAudit) -> Self {
        let v1::LastAudit { at_ms, orphans, lost, unknown, error } = audit;
        Self { at_ms, orphans, lost, unknown, error: Some(error).filter(|error| !error.is_empty()) }
    }
}

#[derive(Serialize)]
struct StatusView {
    count: u64,
    bytes: u64,
    kinds: Vec<SumView>,
    states: Vec<SumView>,
    domains: Vec<DomainView>,
    suspended: bool,
    oldest_ms: u64,
    clock_ms: u64,
    revision: u64,
}

impl From<v1::GetGarbageStatusResponse> for StatusView {
    fn from(status: v1::GetGarbageStatusResponse) -> Self {
        let total = status.total.unwrap_or_default();
        let domain = |domain: v1::GarbageDomain| DomainView {
            domain_id: domain.domain_id,
            domain: domain.domain,
            count: domain.count,
            bytes: domain.bytes,
            due: domain.due,
            deleting: domain.deleting,
            trash: domain.trash,
            held: domain.held,
            next_due_ms: domain.next_due_ms,
            retention_ms: domain.retention_ms,
            blocked_by: domain.blocked_by,
            last_audit: domain.last_audit.map(AuditView::from),
            next_audit_ms: Some(domain.next_audit_ms).filter(|at_ms| *at_ms > 0),
        };
        Self {
            count: total.count,
            bytes: total.bytes,
            kinds: status.kinds.into_iter().map(SumView::from).collect(),
            states: status.states.into_iter().map(SumView::from).collect(),
            domains: status.domains.into_iter().map(domain).collect(),
            suspended: status.suspended,
            oldest_ms: status.oldest_ms,
            clock_ms: status.clock_ms,
            revision: status.revision,
        }
    }
}

fn sums_text(sums: &[SumView]) -> String {
    let words: Vec<String> =
        sums.iter().map(|sum| format!("{} {} ({})", sum.count, sum.name, bytes_text(sum.bytes))).collect();
    or_dash(&words.join(", "))
}

impl Report for StatusView {
    fn text(&self) -> String {
        let oldest = if self.oldest_ms == 0 { "-".to_owned() } else { clock_text(self.oldest_ms, self.clock_ms) };
        let mut text = format!(
            "garbage  {}, {}; oldest: {oldest}\nkinds    {}\nstates   {}\n",
            plural(self.count, "item"),
            bytes_text(self.bytes),
            sums_text(&self.kinds),
            sums_text(&self.states)
        );
        if self.suspended {
            text.push_str("suspended: the cluster was restored from a backup; run: sdm backup reconcile\n");
        }
        let headings = &[
            "DOMAIN",
            ">ITEMS",
            ">BYTES",
            ">DUE",
            ">DELETING",
            ">TRASH",
            ">HELD",
            "NEXT DUE",
            "RETENTION",
            "BLOCKED BY",
        ];
        let mut table = Table::new(headings);
        for row in &self.domains {
            let domain = if row.domain.is_empty() { "(none yet)" } else { &row.domain };
            let mut cells = vec![domain.to_owned(), row.count.to_string(), bytes_text(row.bytes)];
            cells.extend([row.due, row.deleting, row.trash, row.held].map(|count| count.to_string()));
            let next = if row.next_due_ms == 0 { "-".to_owned() } else { clock_text(row.next_due_ms, self.clock_ms) };
            let kept = if row.retention_ms == 0 { "-".to_owned() } else { age_text(row.retention_ms) };
            cells.extend([next, kept, or_dash(&one_line(&row.blocked_by.join("; ")))]);
            table.row(cells);
        }
        text + &table.render() + &self.audits_text()
    }
}

impl StatusView {
    fn audits_text(&self) -> String {
        let is_audited = |row: &&DomainView| row.last_audit.is_some() || row.next_audit_ms.is_some();
        if !self.domains.iter().any(|row| is_audited(&row)) {
            return String::new();
        }
        let mut table = Table::new(&["DOMAIN", "LAST AUDIT", ">ORPHANS", ">LOST", ">UNKNOWN", "NEXT AUDIT", "ERROR"]);
        for row in self.domains.iter().filter(is_audited) {
            let last = row.last_audit.as_ref();
            let count = |of: fn(&AuditView) -> u64| last.map_or_else(|| "-".to_owned(), |last| of(last).to_string());
            let next = match row.next_audit_ms {
                Some(at_ms) if at_ms <= self.clock_ms => "due".to_owned(),
                at_ms => clock_text(at_ms.unwrap_or_default(), self.clock_ms),
            };
            table.row(vec![
                row.domain.clone(),
                last.map_or_else(|| "never".to_owned(), |last| clock_text(last.at_ms, self.clock_ms)),
                count(|last| last.orphans),
                count(|last| last.lost),
                count(|last| last.unknown),
                next,
                or_dash(&one_line(last.and_then(|last| last.error.as_deref()).unwrap_or_default())),
            ]);
        }
        format!("\n{}", table.render())
    }
}

pub(super) async fn show(context: &Context) -> Result<ExitCode, Failure> {
    let ask = async |link| services::garbage(link).get_garbage_status(v1::GetGarbageStatusRequest {}).await;
    let status = context.cluster.call(ask).await?;
    context.printer.print(&StatusView::from(status))
}
