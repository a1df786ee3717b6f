//! `sdm domain check`: probes a domain's storage, and verifies that it matches the catalog.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::StorageView;
use crate::views::fields_text;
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
    after_help = "Exits with code 8 if there are differences. To find files that are not in the catalog, run: sdm gc \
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
    pub domain: String,
    domain_id: String,
    pub worker: String,
    placements: u64,
    pub findings: Vec<FindingView>,
    left_out: u64,
    pub revision: u64,
    /// For a domain, only the volumes that are not verified.
    pub volumes: Vec<VolumeCheckView>,
    verified: u64,
    pub unverified: u64,
    /// Null for a disk, and if the member is too old.
    pub storage: Option<StorageView>,
    /// Why the storage could not be probed. `storage` then has the previous probe.
    pub probe_error: Option<String>,
    /// Only `domain create` shows it, because an owner can be chosen on purpose.
    #[serde(skip)]
    pub owner_mismatch: String,
}

#[derive(Serialize)]
pub struct FindingView {
    pub reason: String,
    disk: String,
    placement_id: String,
    volume_id: String,
    message: String,
    hint: String,
}

#[derive(Serialize)]
pub struct VolumeCheckView {
    pub disk: String,
    pub volume_id: String,
    pub snapshot: Option<String>,
    pub status: &'static str,
    pub digest: Option<String>,
    /// Why the volume is not verified.
    pub message: Option<String>,
}

impl From<v1::VolumeCheck> for VolumeCheckView {
    fn from(check: v1::VolumeCheck) -> Self {
        let status = match check.status() {
            Status::Verified => "verified",
            Status::Damaged => "damaged",
            Status::NoChecksum => "no_checksum",
            Status::Skipped | Status::Unspecified => "skipped",
        };
        let [snapshot, digest, message] =
            [check.snapshot, check.digest, check.message].map(|text| Some(text).filter(|text| !text.is_empty()));
        Self { disk: check.disk, volume_id: check.volume_id, snapshot, status, digest, message }
    }
}

impl FindingView {
    pub fn text(&self) -> String {
        let Self { reason, disk, placement_id, volume_id, message, hint } = self;
        if placement_id.is_empty() {
            return format!("{} [{reason}]\n  -> {}\n", one_line(message), one_line(hint));
        }
        let volume = if volume_id.is_empty() { String::new() } else { format!(" volume {volume_id}") };
        format!("disk {disk}{volume}: {} [{reason}]\n  placement {placement_id}\n  -> {hint}\n", one_line(message))
    }
}

impl Report for CheckResult {
    fn text(&self) -> String {
        let mut fields = self.storage.as_ref().map(|storage| storage.fields(&self.domain)).unwrap_or_default();
        fields.extend(self.probe_error.clone().map(|error| ("not probed", error)));
        let mut text = fields_text(&fields);
        text.extend(self.findings.iter().map(FindingView::text));
        if self.left_out > 0 {
            text.push_str(&format!("and {} more\n", self.left_out));
        }
        // Each damaged volume has a finding above.
        for volume in self.volumes.iter().filter(|volume| volume.status != "damaged") {
            let VolumeCheckView { disk, volume_id, status, message, .. } = volume;
            let (status, why) = (status.replace('_', " "), one_line(message.as_deref().unwrap_or_default()));
            text.push_str(&format!("disk {disk} volume {volume_id}: {status}: {why}\n"));
        }
        if self.verified + self.unverified > 0 {
            text.push_str(&format!(
                "{} of {} verified\n",
                self.verified,
                plural(self.verified + self.unverified, "volume")
            ));
        }
        let differences = self.findings.len() as u64 + self.left_out;
        let words = if differences == 0 { "no differences".to_owned() } else { plural(differences, "difference") };
        text + &format!(
            "domain {0}: {1} checked by worker {2}: {words}; nothing was changed\nto find files that are not \
                 in the catalog, run: sdm gc audit {0}\n",
            self.domain,
            plural(self.placements, "disk"),
            self.worker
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
                Some(Message::Finding(found)) => findings.push(FindingView {
                    reason: found.reason,
                    disk: found.disk,
                    placement_id: found.placement_id,
                    volume_id: found.volume_id,
                    message: found.message,
                    hint: found.hint,
                }),
                Some(Message::Summary(summary)) => return Ok(Self::of(findings, summary)),
                None => {
                    let message = "the check was interrupted before it finished";
                    return Err(Refusal::new(Class::Unavailable, Reason::CheckBrokeOff, message)
                        .hint("retry the command")
                        .into());
                }
            }
        }
    }

    fn of(findings: Vec<FindingView>, summary: v1::DomainCheckSummary) -> Self {
        Self {
            domain: summary.domain,
            domain_id: summary.domain_id,
            owner_mismatch: summary.owner_mismatch,
            worker: summary.worker,
            placements: summary.placements,
            findings,
            left_out: summary.left_out,
            revision: summary.revision,
            volumes: summary.volumes.into_iter().map(Into::into).collect(),
            verified: summary.verified,
            unverified: summary.unverified,
            storage: summary.storage.map(Into::into),
            probe_error: Some(summary.probe_error).filter(|error| !error.is_empty()),
        }
    }
}
