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

fn sums_text(sums: &[v1::GarbageSum]) -> String {
    let words: Vec<String> =
        sums.iter().map(|sum| format!("{} {} ({})", sum.count, sum.name, bytes_text(sum.bytes))).collect();
    or_dash(&words.join(", "))
}

impl Report for v1::GetGarbageStatusResponse {
    fn text(&self) -> String {
        let total = self.total.clone().unwrap_or_default();
        let oldest = clock_text(self.oldest_ms, self.clock_ms);
        let mut text = format!(
            "garbage  {}, {}; oldest: {oldest}\nkinds    {}\nstates   {}\n",
            plural(total.count, "item"),
            bytes_text(total.bytes),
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
            "!BLOCKED BY",
        ];
        let mut table = Table::new(headings);
        for row in &self.domains {
            let domain = if row.domain.is_empty() { "(none yet)" } else { &row.domain };
            let mut cells = vec![domain.to_owned(), row.count.to_string(), bytes_text(row.bytes)];
            cells.extend([row.due, row.deleting, row.trash, row.held].map(|count| count.to_string()));
            let next = clock_text(row.next_due_ms, self.clock_ms);
            let kept = if row.retention_ms == 0 { "-".to_owned() } else { age_text(row.retention_ms) };
            cells.extend([next, kept, or_dash(&one_line(&row.blocked_by.join("; ")))]);
            table.row(cells);
        }
        text + &table.render() + &audits_text(self)
    }
}

fn audits_text(status: &v1::GetGarbageStatusResponse) -> String {
    let is_audited = |row: &&v1::GarbageDomain| row.last_audit.is_some() || row.next_audit_ms > 0;
    if !status.domains.iter().any(|row| is_audited(&row)) {
        return String::new();
    }
    let mut table = Table::new(&["DOMAIN", "LAST AUDIT", ">ORPHANS", ">LOST", ">UNKNOWN", "NEXT AUDIT", "!ERROR"]);
    for row in status.domains.iter().filter(is_audited) {
        let last = row.last_audit.as_ref();
        let count = |of: fn(&v1::LastAudit) -> u64| last.map_or_else(|| "-".to_owned(), |last| of(last).to_string());
        let is_due = row.next_audit_ms > 0 && row.next_audit_ms <= status.clock_ms;
        let next = if is_due { "due".to_owned() } else { clock_text(row.next_audit_ms, status.clock_ms) };
        table.row(vec![
            row.domain.clone(),
            last.map_or_else(|| "never".to_owned(), |last| clock_text(last.at_ms, status.clock_ms)),
            count(|last| last.orphans),
            count(|last| last.lost),
            count(|last| last.unknown),
            next,
            or_dash(&one_line(last.map_or("", |last| &last.error))),
        ]);
    }
    format!("\n{}", table.render())
}

pub(super) async fn show(context: &Context) -> Result<ExitCode, Failure> {
    let ask = async |link| services::garbage(link).get_garbage_status(v1::GetGarbageStatusRequest {}).await;
    let status = context.cluster.call(ask).await?;
    context.printer.print(&status)
}
