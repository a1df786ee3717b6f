//! `sdm disk verify`: has a worker read a disk's volumes and compare them with their recorded checksums.

use crate::commands::domain::check::CheckResult;
use crate::commands::domain::check::finding_text;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::Table;
use crate::output::detail;
use crate::output::or_dash;
use crate::output::plural;
use crate::values::parse_reference;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::volume_check;
use serde::Serialize;

#[derive(Args, Debug)]
#[command(
    after_help = "Exits with code 0 if every volume is verified, 8 if the storage differs from the catalog, and \
        otherwise 10 if a volume could not be verified, usually because a guest has written it.\n\nExample: sdm disk \
        verify web-01"
)]
pub struct VerifyDisk {
    /// Disk name or id
    pub disk: String,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Verified,
    Unverified,
    Differs,
}

#[derive(Serialize)]
pub struct VerifyResult {
    disk: String,
    domain: String,
    worker: String,
    status: Status,
    /// Base first.
    volumes: Vec<v1::VolumeCheck>,
    findings: Vec<v1::DomainFinding>,
    revision: u64,
}

/// A file that could not be read, or that only lacks a second name, is not known to differ.
fn differences(findings: &[v1::DomainFinding]) -> usize {
    findings
        .iter()
        .filter(|finding| finding.reason != Reason::Unreadable && finding.reason != Reason::StableNameMissing)
        .count()
}

impl Report for VerifyResult {
    fn text(&self) -> String {
        let mut table = Table::new(&["VOLUME", "SNAPSHOT", "STATUS", "!DETAIL"]);
        for volume in &self.volumes {
            let detail = match (volume.message.as_str(), volume.digest.as_str()) {
                ("", digest) if !digest.is_empty() => detail(format!("digest {digest}")),
                (message, _) => message.to_owned(),
            };
            table.row([
                &volume.volume_id,
                &or_dash(&volume.snapshot),
                &volume.status().name().replace('_', " "),
                &detail,
            ]);
        }
        let findings: String = self.findings.iter().map(finding_text).collect();
        let verified = self.volumes.iter().filter(|volume| volume.status() == volume_check::Status::Verified).count();
        let differences = match differences(&self.findings) {
            0 if verified == 0 => "no data was verified".to_owned(),
            0 if verified < self.volumes.len() => "no differences in the verified volumes".to_owned(),
            0 => "no differences".to_owned(),
            count => plural(count as u64, "difference"),
        };
        let hint = if self.volumes.iter().any(|volume| volume.status() == volume_check::Status::NoChecksum) {
            "to record a checksum while no guest writes the volume, run: sdm volume accept VOLUME --reason TEXT\n"
        } else {
            ""
        };
        let Self { disk, worker, .. } = self;
        let volumes = plural(self.volumes.len() as u64, "volume");
        format!(
            "{}{findings}disk {disk}: {verified} of {volumes} verified by worker {worker}: {differences}\n{hint}",
            table.render()
        )
    }
}

impl VerifyDisk {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let (result, exit_code) = self.verify(context, false).await?;
        context.printer.print(&result)?;
        Ok(exit_code)
    }

    /// `skips_leaf` is for the disk of a replica, whose empty leaf has no checksum.
    pub async fn verify(self, context: &Context, skips_leaf: bool) -> Result<(VerifyResult, ExitCode), Failure> {
        let request = v1::VerifyDiskRequest { disk: parse_reference("DISK", &self.disk)? };
        let stream =
            context.cluster.call(async |link| services::disks(link).verify_disk(request.clone()).await).await?;
        let mut progress = Progress::begin(&format!("verify {}", self.disk), context.printer.format);
        progress.state("a worker is reading the volumes");
        let mut check = CheckResult::receive(stream).await?;
        let leaf = check.summary.volumes.pop_if(|leaf| skips_leaf && leaf.status() == volume_check::Status::NoChecksum);
        check.summary.unverified = check.summary.unverified.saturating_sub(leaf.is_some().into());
        drop(progress);
        // A disk that is deleted or moved as the check starts has no results.
        let (status, exit_code) = if differences(&check.findings) > 0 {
            (Status::Differs, ExitCode::Aborted)
        } else if check.summary.unverified > 0 || !check.findings.is_empty() || check.summary.volumes.is_empty() {
            (Status::Unverified, ExitCode::HealthWarning)
        } else {
            (Status::Verified, ExitCode::Done)
        };
        let CheckResult { summary: v1::DomainCheckSummary { domain, worker, volumes, revision, .. }, findings } = check;
        let disk = volumes.first().map_or(self.disk, |volume| volume.disk.clone());
        Ok((VerifyResult { disk, domain, worker, status, volumes, findings, revision }, exit_code))
    }
}
