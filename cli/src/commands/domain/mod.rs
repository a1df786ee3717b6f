//! `sdm domain`: manages storage domains. This file has `set`, `limit`, `list` and `show`.
//!
//! - `create`, `extend`: a new domain; more space for a block domain. `devices` parses the paths of LUNs.
//! - `lifecycle`: maintenance, renaming, attaching and removal.
//! - `check`: compares a domain's storage with the catalog. `repair` rewrites a block domain's labels and metadata.
//! - `drain`: moves the disks off a LUN, or to another domain.
//! - `reduce`, `accept`: remove a LUN; continue with LUNs that have changed outside sdm.
//! - `discard`: returns a block domain's free space to a thin array.
//! - `sanlock`, `fencing`: turn SANLock and SCSI reservations on and off.

mod accept;
pub(crate) mod check;
mod create;
mod devices;
mod discard;
mod drain;
mod extend;
mod fencing;
pub(crate) mod lifecycle;
mod reduce;
mod repair;
pub(crate) mod sanlock;

use super::common::feature_level::require_level;
use super::common::submit::Change;
use super::disk::disk_of;
use super::domain::check::CheckDomain;
use super::domain::create::CreateDomain;
use super::domain::extend::ExtendDomain;
use super::domain::lifecycle::ActivateDomain;
use super::domain::lifecycle::AttachDomain;
use super::domain::lifecycle::ForgetDomain;
use super::domain::lifecycle::MaintainDomain;
use super::domain::lifecycle::RemoveDomain;
use super::domain::lifecycle::RenameDomain;
use super::domain::sanlock::SanlockCommand;
use crate::commands::common::list_all;
use crate::commands::job::RateArg;
use crate::commands::job::require_job_control;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::detail;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::values::parse_reference;
use crate::values::warn_of_minutes;
use crate::views::List;
use crate::views::Shown;
use crate::views::TransactionText;
use clap::ArgGroup;
use clap::Args;
use clap::Subcommand;
use clap::builder::BoolishValueParser;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use sdm_proto::wire::v1::set_domain_request::Retention;
use serde::Serialize;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum DomainCommand {
    /// Create an empty storage domain in a directory, or on LUNs, that a worker can access
    ///
    /// A LUN that is in use or holds any signature is refused, and nothing is written to it.
    Create(CreateDomain),
    /// Add LUNs to a block domain, and the space by which its LUNs have grown
    ///
    /// Work in the domain continues. Every host that uses the domain must already see the new LUNs and sizes.
    Extend(ExtendDomain),
    /// Remove an empty or lost LUN from a block domain
    ///
    /// VMs keep running. The first LUN cannot be removed. `sdm domain drain` empties a LUN, and then removes it.
    Reduce(reduce::ReduceDomain),
    /// Continue with LUNs that were copied, restored or renamed, or whose cluster is lost
    ///
    /// It relabels the LUNs, and makes the catalog agree with the disks on them. No data is copied. Stop the domain's VMs,
    /// and run it with --dry-run first.
    Accept(accept::AcceptLuns),
    /// Empty a LUN and remove it from its block domain, or move all disks to another domain
    ///
    /// VMs keep running, and clones keep sharing their volumes. The disks move one at a time, also after Ctrl-C.
    /// The command names what it leaves behind, and then exits with code 5.
    Drain(drain::DrainDomain),
    /// Set how long a domain retains deleted disks, and whether a block domain discards or erases their space
    Set(SetDomain),
    /// Set or remove the rate limit for the sum of the jobs that read or write a domain
    Limit(LimitDomain),
    /// Turn SANLock leases and automatic fencing on or off for a domain
    #[command(subcommand)]
    Sanlock(SanlockCommand),
    /// Turn fencing by SCSI reservations on or off for a block domain
    #[command(subcommand)]
    Fencing(fencing::FencingCommand),
    /// Put a domain into maintenance: refuse new operations and let running ones finish
    Maintenance(MaintainDomain),
    /// Take a domain out of maintenance
    Activate(ActivateDomain),
    /// Rename a domain
    Rename(RenameDomain),
    /// Detach a domain in maintenance, with its disks, so that any cluster can attach it
    Detach(RemoveDomain),
    /// Attach a detached domain with its disks
    Attach(AttachDomain),
    /// Delete an empty domain in maintenance and its directory or volume group (oVirt: format)
    Delete(RemoveDomain),
    /// Remove a domain whose storage is permanently lost from the catalog (oVirt: destroy)
    ///
    /// Only the catalog changes; the storage is not touched. This cannot be undone. Use --dry-run to list the disks,
    /// garbage and attachments that would be removed.
    Forget(ForgetDomain),
    /// Probe a domain's storage, and verify that it matches the catalog
    Check(CheckDomain),
    /// Rewrite the labels, the header and LVM's metadata on the LUNs of a block domain
    ///
    /// Use it when another program has overwritten the start of a LUN, for example with a partition table. It erases
    /// what that program wrote there. It changes no disk, and VMs keep running.
    Repair(repair::RepairDomain),
    /// Discard all free space of a block domain, so that a thin array gets it back
    ///
    /// It changes no disk, and VMs keep running. Disks in the trash keep their space.
    Discard(discard::DiscardDomain),
    /// List storage domains
    List,
    /// Show a storage domain
    Show {
        /// Domain name or id
        domain: String,
    },
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("settings").args(["retention", "discard", "erase"]).required(true).multiple(true)))]
pub struct SetDomain {
    /// Domain name or id
    domain: String,
    /// How long deleted disks can be restored, such as 7d or 12h; 0 for no retention, or "default"
    #[arg(long, value_name = "DURATION")]
    retention: Option<String>,
    /// Whether a block domain returns the space of deleted volumes to a thin array; a new domain does
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true, ignore_case = true)]
    discard: Option<bool>,
    /// Whether a block domain overwrites deleted volumes with zeros; a new domain does not
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true, ignore_case = true)]
    erase: Option<bool>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct LimitDomain {
    /// Domain name or id
    domain: String,
    #[command(flatten)]
    rate: RateArg,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
pub(super) struct DomainResult {
    pub(super) transaction: v1::Transaction,
    pub(super) domain: Option<v1::Domain>,
}

impl Report for DomainResult {
    fn text(&self) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let done = self.transaction.done();
        let Some(v1::Domain { name, state, path, id, .. }) = &self.domain else { return done };
        format!("{done}domain {name} is {state}: {path}{}\n", detail(format!("   id {id}")))
    }
}

impl DomainResult {
    /// Prints the result with the new state of `domain`, unless the request was a dry run.
    async fn print(context: &Context, txn: Option<v1::Transaction>, domain: &str) -> Result<ExitCode, Failure> {
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        context.printer.print(&Self { transaction, domain: domain_of(context, domain).await.ok() })
    }
}

impl DomainCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Create(create) => create.run(context).await,
            Self::Extend(extend) => extend.run(context).await,
            Self::Drain(drain) => drain.run(context).await,
            Self::Set(set) => set.run(context).await,
            Self::Limit(limit) => limit.run(context).await,
            Self::Sanlock(command) => command.run(context).await,
            Self::Fencing(command) => command.run(context).await,
            Self::Maintenance(maintain) => maintain.run(context).await,
            Self::Activate(activate) => activate.run(context).await,
            Self::Rename(rename) => rename.run(context).await,
            Self::Detach(end) => end.detach(context).await,
            Self::Attach(attach) => attach.run(context).await,
            Self::Delete(end) => end.delete(context).await,
            Self::Forget(forget) => forget.run(context).await,
            Self::Check(check) => check.run(context).await,
            Self::Repair(repair) => repair.run(context).await,
            Self::Reduce(reduce) => reduce.run(context).await,
            Self::Accept(accept) => accept.run(context).await,
            Self::Discard(discard) => discard.run(context).await,
            Self::List => list(context).await,
            Self::Show { domain } => {
                let domain = domain_of(context, &parse_reference("DOMAIN", &domain)?).await?;
                context.printer.print(&Shown(domain))
            }
        }
    }
}

impl SetDomain {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let retention = self.retention.as_deref().map(parse_retention).transpose()?;
        warn_of_minutes(context.printer, "--retention", self.retention.as_deref().unwrap_or_default());
        if self.discard.is_some() || self.erase.is_some() {
            require_level(context, "the options --discard and --erase", LEVEL_10).await?;
        }
        let request = v1::SetDomainRequest {
            header: Some(header.clone()),
            domain: parse_reference("DOMAIN", &self.domain)?,
            retention,
            discard: self.discard,
            erase: self.erase,
        };
        let set = async |link| DomainServiceClient::new(link).set_domain(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("set domain {}", self.domain), set).await?;
        DomainResult::print(context, txn, &request.domain).await
    }
}

fn parse_retention(text: &str) -> Result<Retention, Failure> {
    if text.eq_ignore_ascii_case("default") {
        return Ok(Retention::RetentionDefault(true));
    }
    Ok(Retention::RetentionMs(milliseconds(parse_duration("--retention", text)?)))
}

impl LimitDomain {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::LimitDomainRequest {
            header: Some(header.clone()),
            domain: parse_reference("DOMAIN", &self.domain)?,
            limit_bytes_per_second: self.rate.bytes_per_second()?,
        };
        require_job_control(context).await?;
        let limit = async |link| DomainServiceClient::new(link).limit_domain(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("limit domain {}", self.domain), limit).await?;
        DomainResult::print(context, txn, &request.domain).await
    }
}

pub async fn all_domains(context: &Context) -> Result<List<v1::Domain>, Failure> {
    list_all(context, async |link, page| services::domains(link).list_domains(v1::ListDomainsRequest { page }).await)
        .await
}

async fn list(context: &Context) -> Result<ExitCode, Failure> {
    context.printer.print(&all_domains(context).await?.sorted_by(|domain| &domain.name))
}

pub async fn domain_of_disk(context: &Context, disk: &str) -> Result<v1::Domain, Failure> {
    domain_of(context, &disk_of(context, disk).await?.domain_id).await
}

pub async fn domain_of(context: &Context, reference: &str) -> Result<v1::Domain, Failure> {
    let request = v1::GetDomainRequest { domain: reference.to_owned() };
    let get = async |link| DomainServiceClient::new(link).get_domain(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing = || Failure::new(Class::NotFound, Reason::DomainNotFound, format!("there is no domain {reference}"));
    answer.domain.ok_or_else(missing)
}
