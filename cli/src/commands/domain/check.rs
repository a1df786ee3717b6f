//! `sdm domain check`: probes a domain's storage, and verifies that it matches the catalog.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::fields_text;
use crate::views::storage_fields;
use crate::views::unless_empty;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::check_domain_response::Message;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use sdm_proto::wire::v1::volume_check::Status;
use serde::Serialize;
use tonic::Streaming;

#[derive(Args, Debug)]
#[command(
    after_help = "Exits with code 8 if there are differences. To find data that is not in the catalog, run: sdm gc \
         audit DOMAIN"
)]
pub struct CheckDomain {
    /// Domain name or id
    domain: String,
    /// Also read and verify each volume that has a checksum, and list those that have none
    #[arg(long)]
    hash: bool,
}

/// The result of checking a domain or one disk.
#[derive(Serialize)]
pub struct CheckResult {
    #[serde(flatten)]
    pub summary: v1::DomainCheckSummary,
    pub findings: Vec<v1::DomainFinding>,
}

pub fn finding_text(finding: &v1::DomainFinding) -> String {
    let v1::DomainFinding { reason, disk, placement_id, volume_id, message, hint } = finding;
    if placement_id.is_empty() {
        return format!("{} [{reason}]\n  -> {}\n", one_line(message), one_line(hint));
    }
    let volume = if volume_id.is_empty() { String::new() } else { format!(" volume {volume_id}") };
    format!("disk {disk}{volume}: {} [{reason}]\n  placement {placement_id}\n  -> {hint}\n", one_line(message))
}

impl Report for CheckResult {
    fn text(&self) -> String {
        let summary = &self.summary;
        let mut fields =
            summary.storage.as_ref().map(|storage| storage_fields(storage, &summary.domain)).unwrap_or_default();
        fields.extend(unless_empty("not probed", &summary.probe_error));
        let mut text = fields_text(&fields);
        text.extend(self.findings.iter().map(finding_text));
        if summary.left_out > 0 {
            text.push_str(&format!("and {} more\n", summary.left_out));
        }
        // Each damaged volume has a finding above.
        for volume in summary.volumes.iter().filter(|volume| volume.status() != Status::Damaged) {
            let v1::VolumeCheck { disk, volume_id, message, .. } = volume;
            let status = volume.status().name().replace('_', " ");
            let why = one_line(message);
            text.push_str(&format!("disk {disk} volume {volume_id}: {status}: {why}\n"));
        }
        if summary.verified + summary.unverified > 0 {
            text.push_str(&format!(
                "{} of {} verified\n",
                summary.verified,
                plural(summary.verified + summary.unverified, "volume")
            ));
        }
        let differences = self.findings.len() as u64 + summary.left_out;
        let words = match differences {
            0 if summary.unverified > 0 => "no differences in the structure and the verified volumes".to_owned(),
            0 => "no differences".to_owned(),
            _ => plural(differences, "difference"),
        };
        text + &format!(
            "domain {0}: {1} checked by worker {2}: {words}; nothing was changed\nto find data that is not \
                 in the catalog, run: sdm gc audit {0}\n",
            summary.domain,
            plural(summary.placements, "disk"),
            summary.worker
        )
    }
}

impl CheckDomain {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let domain = parse_reference("DOMAIN", &self.domain)?;
        let request = v1::CheckDomainRequest { domain, hash: self.hash, probe: true, skip_disks: false };
        let result = CheckResult::request(context, request).await?;
        context.printer.print(&result)?;
        Ok(if result.findings.is_empty() { ExitCode::Done } else { ExitCode::Aborted })
    }
}

impl CheckResult {
    pub(super) async fn request(context: &Context, request: v1::CheckDomainRequest) -> Result<Self, Failure> {
        let check = async |link| DomainServiceClient::new(link).check_domain(request.clone()).await;
        Self::receive(context.cluster.call(check).await?).await
    }

    pub async fn receive(mut stream: Streaming<v1::CheckDomainResponse>) -> Result<Self, Failure> {
        let mut findings = Vec::new();
        loop {
            let message = stream.message().await.map_err(|status| Failure::from(from_status(&status)))?;
            match message.and_then(|message| message.message) {
                Some(Message::Finding(finding)) => findings.push(finding),
                Some(Message::Summary(summary)) => return Ok(Self { summary, findings }),
                None => {
                    let message = "the check was interrupted before it finished";
                    return Err(Refusal::new(Class::Unavailable, Reason::CheckBrokeOff, message)
                        .hint("retry the command")
                        .into());
                }
            }
        }
    }
}
