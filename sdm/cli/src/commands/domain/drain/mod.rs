//! `sdm domain drain`: empties a LUN and removes it, or moves all disks of a domain to another one.
//!
//! The cluster records only that a LUN is draining. Each run lists what is left, so the command can be repeated.
//!
//! - `moves`: moves the disks, one at a time.
//! - `lun`: marks the LUN, and removes it.
//! - `remains`: the garbage and the replicas that stay in a domain.
//! - `report`: the command's output.

mod lun;
mod moves;
mod remains;
mod report;

use self::moves::Moves;
use self::report::DrainReport;
use super::DomainResult;
use super::domain_of;
use crate::commands::common::JobMutation;
use crate::commands::common::feature_level::require_level;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_reference;
use clap::ArgGroup;
use clap::Args;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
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
    /// Only stop allocating on the LUN
    #[arg(long, conflicts_with_all = ["to", "cancel", "limit"])]
    mark_only: bool,
    /// Allocate on the LUN again; the disks that have moved stay where they are
    #[arg(long, conflicts_with_all = ["to", "limit"])]
    cancel: bool,
    #[command(flatten)]
    mutation: JobMutation,
}

impl DrainDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        let to = self.to.as_deref().map(|text| parse_reference("--to", text)).transpose()?;
        require_level(context, "drains", LEVEL_10).await?;
        let domain = domain_of(context, &domain).await?;
        context.in_flight.set_repeatable();
        let report = match self.device.map(|device| lun::path_of(&domain, device)) {
            Some(device) if self.mark_only || self.cancel => {
                let txn = lun::set_mark(context, &header, &domain, &device, self.cancel).await?;
                return DomainResult::print(context, txn, &domain.id).await;
            }
            Some(device) => drain_lun(context, &header, &domain, &device).await?,
            None => drain_domain(context, &header, &domain, &to.unwrap_or_default()).await?,
        };
        context.printer.print(&report)?;
        Ok(if report.left.is_empty() { ExitCode::Done } else { ExitCode::Precondition })
    }
}

async fn drain_lun(
    context: &Context,
    header: &v1::MutationHeader,
    domain: &v1::Domain,
    device: &str,
) -> Result<DrainReport, Failure> {
    lun::ensure_mark(context, header, domain, device).await?;
    let mut report = Moves { context, header, from: domain, to: domain, device }.run().await?;
    if header.dry_run {
        lun::plan_removal(context, header, domain, &mut report).await?;
    } else {
        lun::remove(context, header, domain, &mut report).await?;
    }
    Ok(report)
}

async fn drain_domain(
    context: &Context,
    header: &v1::MutationHeader,
    domain: &v1::Domain,
    to: &str,
) -> Result<DrainReport, Failure> {
    let to = domain_of(context, to).await?;
    if to.id == domain.id {
        let message = format!("the disks are already in {}", to.name);
        let hint = "name another domain with --to, or one LUN with --device";
        return Err(Refusal::new(Class::Precondition, Reason::AlreadyThere, message).hint(hint).into());
    }
    let mut report = Moves { context, header, from: domain, to: &to, device: "" }.run().await?;
    if header.dry_run && to.free_bytes < report.bytes {
        context
            .printer
            .warn(&format!("domain {} may lack the space", to.name), &format!("sdm domain show {}", to.name));
    }
    report.left.extend(remains::undecided(domain));
    report.left.extend(remains::empty_replicas(context, domain).await?);
    report.left.extend(remains::garbage(context, domain, header.dry_run).await?);
    Ok(report)
}
