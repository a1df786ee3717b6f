//! `sdm domain drain`: empties a LUN and removes it, or moves all disks of a domain to another one.
//!
//! - `report`: the command's output.

mod report;

use self::report::DrainReport;
use super::DomainResult;
use super::domain_of;
use crate::commands::common::JobMutation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::common::task;
use crate::commands::txn::remembered_transaction;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use clap::ArgGroup;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("drained").args(["device", "to"]).required(true)))]
#[command(after_help = "Example: sdm domain drain san1 --device /dev/disk/by-id/wwn-0x6001 --limit 200M")]
pub struct DrainDomain {
    /// Domain name or id
    domain: String,
    /// Move the data of the LUN with this path or WWID to the domain's other LUNs, and then remove the LUN
    #[arg(long, value_name = "PATH")]
    device: Option<String>,
    /// Move all disks, templates and replicas to this domain
    #[arg(long, value_name = "DOMAIN")]
    to: Option<String>,
    /// Convert the sparse raw disks of stopped VMs to qcow2 first, because a raw disk takes its full size on a LUN
    #[arg(long, requires = "to")]
    thin: bool,
    /// Only stop allocating on the LUN
    #[arg(long, conflicts_with_all = ["to", "cancel", "limit"])]
    mark_only: bool,
    /// Allocate on the LUN again; the disks that have moved stay where they are
    #[arg(long, conflicts_with_all = ["to", "limit"])]
    cancel: bool,
    #[command(flatten)]
    change: Change<JobMutation>,
}

impl DrainDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        let to = parse_optional_reference("--to", self.to.as_deref())?;
        require_level(context, "drains", LEVEL_10).await?;
        let domain = domain_of(context, &domain).await?;
        let device = self.device.as_deref().map(|device| path_of(&domain, device)).unwrap_or_default();
        if self.mark_only || self.cancel {
            let label = format!("mark {device}");
            let request = v1::DrainLunRequest {
                header: Some(header.clone()),
                domain: domain.id.clone(),
                device: self.device.clone().unwrap_or_default(),
                cancel: self.cancel,
            };
            let mark = async |link| services::domains(link).drain_lun(request.clone()).await;
            let txn = self.change.submit(context, &header, &label, mark).await?;
            return DomainResult::print(context, txn, &domain.id).await;
        }
        task::require_tasks(context, "drains").await?;
        let target = if to.is_empty() { domain.clone() } else { domain_of(context, &to).await? };
        let request = v1::DrainDomainRequest {
            header: Some(header.clone()),
            domain: domain.id.clone(),
            to_domain: if to.is_empty() { to } else { target.id },
            // A repetition finds no path for the WWID of a removed LUN, so the request has what was typed.
            device: self.device.clone().unwrap_or_default(),
            thin: self.thin,
        };
        let named_device = request.device.clone();
        let mut report =
            DrainReport { domain: domain.name, to: target.name, device, named_device, ..DrainReport::default() };
        if header.dry_run {
            report.add_preview(context.cluster.drain_domain(&request).await?.preview.unwrap_or_default());
        } else {
            let txn = task::start(context, &header, context.cluster.drain_domain(&request)).await?;
            let txn = self.outcome(context, txn).await?;
            if task::is_open(&txn) {
                return task::print_started(context, &txn);
            }
            let moves = task::steps_of(context, &txn, &["disk-move"]).await?;
            report.add_outcome(txn, &moves, &domain_of(context, &domain.id).await?);
        }
        context.printer.print(&report)?;
        Ok(if report.left.is_empty() { ExitCode::Done } else { ExitCode::Precondition })
    }

    /// A drain that has left something is aborted, but gets the usual report.
    async fn outcome(&self, context: &Context, txn: v1::Transaction) -> Result<v1::Transaction, Failure> {
        let id = txn.id.clone();
        let label = txn.summary.clone();
        let failure = match self.change.outcome(context, txn, &label).await {
            Err(failure) if failure.refusal.reason == Reason::DomainInUse => failure,
            result => return result,
        };
        let has_left = |txn: &v1::Transaction| txn.task.as_ref().is_some_and(|task| !task.left.is_empty());
        remembered_transaction(context, &id).await.filter(has_left).ok_or(failure)
    }
}

/// Replaces a WWID with the path of its LUN.
fn path_of(domain: &v1::Domain, device: &str) -> String {
    let mut luns = domain.block.iter().flat_map(|block| &block.luns);
    luns.find(|lun| lun.wwid == device).map_or(device, |lun| &lun.path).to_owned()
}
