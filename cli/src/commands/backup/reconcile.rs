//! `sdm backup reconcile`: compares the storage of a restored cluster with its catalog, takes over the domains, adopts
//! disks that are newer than the backup, and ends the suspension on `--release`.

use super::recovery_view::covers;
use super::recovery_view::recovery_text;
use super::recovery_view::refusal_of;
use crate::commands::common::feature_level::require_level;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::Table;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_absolute_path;
use crate::values::parse_cluster_id;
use crate::values::split_domain_directory;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::reconcile_response::Message;
use serde::Serialize;

const RETRY_HINT: &str = "retry the command; it resumes where it stopped";

#[derive(Args, Debug)]
pub struct ReconcileCluster {
    /// Report the differences without changing anything
    #[arg(long, conflicts_with = "release")]
    dry_run: bool,
    /// End the suspension; every domain must have been adopted first
    #[arg(long)]
    release: bool,
    /// With --release, skip this domain; it stays unreachable until it is adopted
    #[arg(long, value_name = "DOMAIN", requires = "release", value_delimiter = ',')]
    without: Vec<String>,
    /// Also take over domains owned by this cluster, which must be permanently gone
    #[arg(long, value_name = "CLUSTER_ID", conflicts_with = "release", value_delimiter = ',')]
    take_from: Vec<String>,
    /// First add the file domain at this path, which was created or attached after the backup
    #[arg(long, value_name = "DIR", conflicts_with_all = ["release", "dry_run"])]
    add_domain: Option<String>,
    /// With --add-domain, allow a directory that is not on mounted storage
    #[arg(long, requires = "add_domain")]
    local: bool,
    /// Adopt this placement for a disk that has several; the others become held garbage
    #[arg(long, value_name = "PLACEMENT", conflicts_with = "release", value_delimiter = ',')]
    adopt: Vec<String>,
    /// Make this unknown placement held garbage instead of adopting it
    #[arg(long, value_name = "PLACEMENT", conflicts_with = "release", value_delimiter = ',')]
    discard: Vec<String>,
}

#[derive(Serialize)]
pub(crate) struct Reconciled {
    dry_run: bool,
    #[serde(flatten)]
    summary: v1::ReconcileSummary,
    pub(crate) domains: Vec<v1::DomainReading>,
    pub(crate) disks: Vec<v1::DiskRecovery>,
}

impl Report for Reconciled {
    fn text(&self) -> String {
        let mut table = Table::new(&[
            "DOMAIN",
            "STATE",
            ">KNOWN",
            ">MISSING",
            ">UNKNOWN",
            ">GARBAGE",
            ">DOT NAMES",
            ">OTHERS",
            "!FOUND OWNER",
            ">EPOCH",
        ]);
        for domain in &self.domains {
            let counts =
                [domain.known, domain.missing, domain.unknown, domain.garbage, domain.dot_names, domain.others];
            let mut cells = vec![domain.name.clone(), domain.state.clone()];
            cells.extend(counts.iter().map(u64::to_string));
            cells.extend([domain.found_cluster_id.clone(), domain.found_epoch.to_string()]);
            table.row(cells);
        }
        let mut text = table.render();
        for domain in &self.domains {
            for item in domain.items.iter().filter(|item| !self.disks.iter().any(|disk| covers(disk, item))) {
                let line = format!("{}: {} {}: {}", domain.name, item.kind, item.name, item.description);
                text.push_str(&(one_line(&line) + "\n"));
            }
            if domain.items_left_out > 0 {
                text.push_str(&format!("{}: and {} more\n", domain.name, domain.items_left_out));
            }
            if !domain.reason.is_empty() {
                text.push_str(&format!(
                    "{}: {}   [{}]\nhint: {}\n",
                    domain.name, domain.message, domain.reason, domain.hint
                ));
            }
        }
        text.extend(self.disks.iter().map(recovery_text));
        // The cluster was not restored, but a domain has accepted LUNs.
        if self.summary.backup_cluster_id.is_empty() {
            return text;
        }
        let suspended = if self.summary.suspended { "suspended" } else { "released" };
        text.push_str(&format!(
            "restored from cluster {}, epoch {}, {suspended}, {} illegal\n",
            self.summary.backup_cluster_id,
            self.summary.epoch,
            plural(self.summary.illegal_disks, "disk")
        ));
        if self.summary.suspended
            && !self.dry_run
            && self.domains.iter().all(|domain| domain.state == "adopted" || domain.state == "left out")
        {
            text.push_str("next: sdm backup reconcile --release\n");
        }
        text
    }
}

#[derive(Serialize)]
struct Released {
    suspended: bool,
    epoch: u64,
    revision: u64,
}

impl Report for Released {
    fn text(&self) -> String {
        let next = "the workers regain access to the domains within seconds; check with: sdm domain list";
        let lost =
            "repeat the changes from after the backup, above all those to VM definitions and each `sdm replica hold`";
        format!("released: the cluster is active in epoch {}; {next}\n{lost}\n", self.epoch)
    }
}

/// Returns a refusal that lists the failed domains, if there are any.
pub(crate) fn domain_failure(domains: &[v1::DomainReading], dry_run: bool) -> Option<Refusal> {
    let failed: Vec<&v1::DomainReading> = domains.iter().filter(|domain| domain.state == "failed").collect();
    let first = failed.first()?;
    let could = if dry_run { "read" } else { "taken over" };
    let message = format!("{} of {} could not be {could}", failed.len(), plural(domains.len() as u64, "domain"));
    let refusal = Refusal::new(Class::Precondition, Reason::Aborted, message).hint(first.hint.clone());
    // The member's code is passed on unchanged, even if this release does not know it.
    let refusal = Refusal { reason: first.reason.clone(), ..refusal };
    let blocked =
        |refusal: Refusal, domain: &&v1::DomainReading| refusal.blocker("domain", &domain.name, &domain.message);
    Some(failed.iter().fold(refusal, blocked))
}

/// The error of a broken connection has no hint.
fn with_retry_hint(refusal: Refusal) -> Refusal {
    if refusal.class == Class::Unavailable && refusal.hint.is_empty() { refusal.hint(RETRY_HINT) } else { refusal }
}

pub(crate) async fn reconcile(context: &Context, request: &v1::ReconcileRequest) -> Result<Reconciled, Failure> {
    let ask = async |link| services::backups(link).reconcile(request.clone()).await;
    let mut stream = context.cluster.call(ask).await?;
    let mut domains: Vec<v1::DomainReading> = Vec::new();
    let mut disks: Vec<v1::DiskRecovery> = Vec::new();
    let summary = loop {
        match stream.message().await.map_err(|status| with_retry_hint(from_status(&status)))? {
            Some(v1::ReconcileResponse { message: Some(Message::Domain(domain)) }) => domains.push(domain),
            Some(v1::ReconcileResponse { message: Some(Message::Summary(summary)) }) => break summary,
            Some(v1::ReconcileResponse { message: Some(Message::Disk(disk)) }) => disks.push(disk),
            Some(v1::ReconcileResponse { message: None }) => {}
            None => {
                let message = "the member ended the reconciliation early";
                return Err(Refusal::new(Class::Unavailable, Reason::ReconciliationCut, message)
                    .hint(RETRY_HINT)
                    .into());
            }
        }
    };
    domains.sort_by(|a, b| a.name.cmp(&b.name));
    disks.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Reconciled { dry_run: request.dry_run, summary, domains, disks })
}

impl ReconcileCluster {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        if self.release {
            return self.release(context).await;
        }
        let take_from = self.take_from.iter().map(|text| parse_cluster_id("--take-from", text));
        let take_from = take_from.map(|id| id.map(|id| id.to_string())).collect::<Result<Vec<String>, Failure>>()?;
        let request = v1::ReconcileRequest {
            dry_run: self.dry_run,
            take_from_cluster_ids: take_from,
            adopt_placement_ids: self.adopt.clone(),
            discard_placement_ids: self.discard.clone(),
            domain: String::new(),
            add_domain: self.later_domain(context).await?,
        };
        if !self.dry_run {
            context.in_flight.set(Begun::Change("sdm backup reconcile --dry-run".to_owned()));
        }
        let Reconciled { summary, domains, disks, .. } = reconcile(context, &request).await?;
        let failure = domain_failure(&domains, self.dry_run)
            .or_else(|| disks.iter().find_map(|disk| refusal_of(disk, &self.adopt)));
        // A dry run that read at least one domain prints its report with a warning. Any other failure is an error.
        let has_report = self.dry_run && domains.iter().any(|domain| domain.state != "failed");
        let exit = match failure {
            Some(refusal) if !has_report => {
                // A later run does not list these again.
                for disk in disks.iter().filter(|disk| disk.state == "adopted") {
                    context
                        .printer
                        .warn(recovery_text(disk).trim_end(), "this stays in effect despite the error below");
                }
                // The error's remedy may be to forget a domain, which would drop these disks.
                for disk in disks.iter().filter(|disk| disk.state == "undecided" && disk.hint != refusal.hint.as_str())
                {
                    context.printer.warn(&format!("disk {} is undecided: {}", disk.name, disk.message), &disk.hint);
                }
                return Err(refusal.into());
            }
            Some(refusal) => {
                context.printer.warn(refusal.message.as_str(), refusal.hint.as_str());
                ExitCode::from(refusal.class)
            }
            None => ExitCode::Done,
        };
        context.printer.print(&Reconciled { dry_run: self.dry_run, summary, domains, disks }).map(|_| exit)
    }

    async fn later_domain(&self, context: &Context) -> Result<Option<v1::LaterDomain>, Failure> {
        let Some(directory) = &self.add_domain else { return Ok(None) };
        let (path, domain_id) = split_domain_directory(&parse_absolute_path("--add-domain", directory)?);
        require_level(context, "added domains", LEVEL_11).await?;
        Ok(Some(v1::LaterDomain { path, domain_id, local: self.local }))
    }

    async fn release(&self, context: &Context) -> Result<ExitCode, Failure> {
        let request = v1::ReleaseSuspensionRequest { without: self.without.clone() };
        let ask = async |link| services::backups(link).release_suspension(request.clone()).await;
        context.in_flight.set(Begun::Change("sdm status".to_owned()));
        let released = context.cluster.call(ask).await?;
        if !self.without.is_empty() {
            let message = format!(
                "a disk that has moved to {} since the backup is illegal, unless release 0.5 or older has moved it",
                one_line(&self.without.join(" or "))
            );
            context.printer.warn(&message, "do not use such a disk until you have reconciled its new domain");
        }
        context.printer.print(&Released { suspended: false, epoch: released.epoch, revision: released.revision })
    }
}
