//! `sdm gc audit`: lists a domain's storage and compares it with the catalog.

use crate::commands::common::Mutation;
use crate::commands::common::confirm::Confirmation;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::Table;
use crate::output::one_line;
use crate::output::or_dash;
use crate::output::plural;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::values::parse_reference;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::audit_domain_response::Message;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct AuditDomain {
    /// Domain name or id
    domain: String,
    /// Time between the two listings; must exceed the storage's cache lifetime [default: 65s]. An audit takes
    /// at least this long, even with --dry-run, because one listing cannot distinguish an orphan from a file being
    /// created
    #[arg(long, value_name = "DURATION")]
    grace: Option<String>,
    /// Mark the orphans as garbage; without this flag nothing is changed
    #[arg(long)]
    apply: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    mutation: Mutation,
}

#[derive(Serialize)]
struct Audited {
    #[serde(flatten)]
    summary: v1::AuditSummary,
    applied: bool,
    findings: Vec<v1::AuditFinding>,
}

impl Report for Audited {
    fn text(&self) -> String {
        let summary = &self.summary;
        if summary.recorded {
            let adopted = plural(summary.adopted, "orphan");
            return format!("{}: this request had already completed; it marked {adopted} as garbage\n", summary.domain);
        }
        let mut table = Table::new(&["FINDING", "NAME", "DISK", "!EVIDENCE", "!ACTION"]);
        for finding in &self.findings {
            table.row([
                finding.kind.clone(),
                one_line(&finding.name),
                or_dash(&finding.disk),
                one_line(&finding.evidence),
                or_dash(if self.applied && finding.kind == "orphan" { "" } else { &finding.hint }),
            ]);
        }
        let mut text = if self.findings.is_empty() { String::new() } else { table.render() };
        if summary.findings_left_out > 0 {
            text.push_str(&format!("and {} more\n", summary.findings_left_out));
        }
        text.push_str(&format!(
            "{}: {}, {} known, {} garbage, {}, {} unknown, {} for later, {} lost (worker {})\n",
            summary.domain,
            plural(summary.names, "name"),
            summary.known,
            summary.garbage,
            plural(summary.orphans, "orphan"),
            summary.unknown,
            summary.later,
            summary.lost,
            summary.worker
        ));
        match (self.applied, summary.orphans) {
            (true, 0) => {}
            (true, _) => {
                let adopted = plural(summary.adopted, "orphan");
                text.push_str(&format!("marked {adopted} as garbage; next: sdm gc run --domain {}\n", summary.domain));
            }
            (false, 0) => {}
            (false, _) => {
                text.push_str(&format!("nothing was changed; next: sdm gc audit {} --apply\n", summary.domain))
            }
        }
        text
    }
}

impl AuditDomain {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let grace = self.grace.as_deref().map(|grace| parse_duration("--grace", grace)).transpose()?;
        let header = self.mutation.header()?;
        let apply = self.apply && !header.dry_run;
        let request = v1::AuditDomainRequest {
            domain: parse_reference("DOMAIN", &self.domain)?,
            // On the wire 0 means the default.
            grace_ms: grace.map_or(0, |grace| milliseconds(grace).max(1)),
            apply,
            header: Some(header),
        };
        if apply {
            self.confirmed.ask(&format!("delete the orphans that the audit finds in {}", self.domain), &[]).await?;
            context.in_flight.set(Begun::Change(format!("sdm gc list --domain {}", self.domain)));
        }
        let ask = async |link| services::garbage(link).audit_domain(request.clone()).await;
        let mut stream = context.cluster.call(ask).await?;
        let mut progress = Progress::begin("audit", context.printer.format);
        let mut findings = Vec::new();
        loop {
            let message = stream.message().await.map_err(|status| Failure::from(from_status(&status)))?;
            match message.and_then(|answer| answer.message) {
                Some(Message::Progress(text)) => progress.state(&text),
                Some(Message::Finding(finding)) => findings.push(finding),
                Some(Message::Summary(summary)) => {
                    progress.end();
                    return context.printer.print(&Audited { summary, applied: apply, findings });
                }
                None => {
                    let message = "the member ended the audit early";
                    return Err(Refusal::new(Class::Unavailable, Reason::Interrupted, message)
                        .hint("retry the command")
                        .into());
                }
            }
        }
    }
}
