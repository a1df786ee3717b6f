//! `sdm domain`: manages storage domains. This file has `create`, `set`, `limit`, `list` and `show`.
//!
//! - `lifecycle`: maintenance, renaming, attaching and removal.
//! - `check`: compares a domain's storage with the catalog.
//! - `sanlock`: turns SANLock on and off.

pub(crate) mod check;
pub(crate) mod lifecycle;
pub(crate) mod sanlock;

use super::common::submit::Change;
use super::common::submit::require_level;
use super::domain::check::CheckDomain;
use super::domain::check::CheckResult;
use super::domain::lifecycle::ActivateDomain;
use super::domain::lifecycle::AttachDomain;
use super::domain::lifecycle::ForgetDomain;
use super::domain::lifecycle::MaintainDomain;
use super::domain::lifecycle::RemoveDomain;
use super::domain::lifecycle::RenameDomain;
use super::domain::sanlock::SanlockCommand;
use super::domain::sanlock::SanlockOptions;
use crate::commands::common::list_all;
use crate::commands::job::RateArg;
use crate::commands::job::require_job_control;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::milliseconds;
use crate::values::parse_absolute_path;
use crate::values::parse_duration;
use crate::values::parse_name;
use crate::values::parse_reference;
use crate::views::Shown;
use crate::views::TransactionText;
use crate::views::fields_text;
use crate::views::storage_fields;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use sdm_proto::wire::v1::set_domain_request::Retention;
use sdm_state::feature_level::LEVEL_8;
use serde::Serialize;

#[derive(Subcommand, Debug)]
pub enum DomainCommand {
    /// Create an empty storage domain in a directory that a worker can access
    Create(CreateDomain),
    /// Set how long a domain retains deleted disks
    Set(SetDomain),
    /// Set or remove the rate limit for the sum of the jobs that read or write a domain
    Limit(LimitDomain),
    /// Turn SANLock leases and automatic fencing on or off for a domain
    #[command(subcommand)]
    Sanlock(SanlockCommand),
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
    /// Delete an empty domain in maintenance and its directory (oVirt: format)
    Delete(RemoveDomain),
    /// Remove a domain whose storage is permanently lost from the catalog (oVirt: destroy)
    ///
    /// Only the catalog changes; the storage is not touched. This cannot be undone. Use --dry-run to list the disks,
    /// garbage and attachments that would be removed.
    Forget(ForgetDomain),
    /// Probe a domain's storage, and verify that it matches the catalog
    Check(CheckDomain),
    /// List storage domains
    List,
    /// Show a storage domain
    Show {
        /// Domain name or id
        domain: String,
    },
}

#[derive(Args, Debug)]
#[command(mut_arg("sanlock", |arg| arg.conflicts_with("no_wait")))]
pub struct CreateDomain {
    /// Name of the new domain
    name: String,
    /// Directory on the worker hosts to create the domain in; must be at or beneath a mount point unless --local is given
    #[arg(long, value_name = "PATH")]
    path: String,
    /// Owner and group of the domain's files, as numbers or as names on the worker's host, such as 36:36 or vdsm:kvm
    /// [default: those of PATH]
    #[arg(long, value_name = "USER[:GROUP]")]
    owner: Option<String>,
    /// Mode of the domain's files, in octal [default: 0660]
    #[arg(long, value_name = "MODE")]
    mode: Option<String>,
    /// Allow a path that is not at or beneath a mount point
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    sanlock: SanlockOptions,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct SetDomain {
    /// Domain name or id
    domain: String,
    /// How long deleted disks can be restored, such as 7d or 12h; 0 for no retention, or "default"
    #[arg(long, value_name = "DURATION")]
    retention: String,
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
        format!("{done}domain {name} is {state}: {path}   id {id}\nnext: sdm domain show {name}\n")
    }
}

impl DomainResult {
    /// Prints the result with the new state of `domain`, unless the request was a dry run.
    async fn print(context: &Context, txn: Option<v1::Transaction>, domain: &str) -> Result<ExitCode, Failure> {
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        context.printer.print(&Self { transaction, domain: domain_of(context, domain).await.ok() })
    }
}

/// A new domain, whose text also describes its storage.
#[derive(Serialize)]
struct Created(DomainResult);

impl Report for Created {
    fn text(&self) -> String {
        let text = self.0.text();
        let storage =
            self.0.domain.as_ref().and_then(|domain| Some(storage_fields(domain.storage.as_ref()?, &domain.name)));
        match (storage, text.rsplit_once("next: ")) {
            (Some(fields), Some((done, next))) => format!("{done}{}next: {next}", fields_text(&fields)),
            _ => text,
        }
    }
}

impl DomainCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Create(create) => create.run(context).await,
            Self::Set(set) => set.run(context).await,
            Self::Limit(limit) => limit.run(context).await,
            Self::Sanlock(command) => command.run(context).await,
            Self::Maintenance(maintain) => maintain.run(context).await,
            Self::Activate(activate) => activate.run(context).await,
            Self::Rename(rename) => rename.run(context).await,
            Self::Detach(end) => end.detach(context).await,
            Self::Attach(attach) => attach.run(context).await,
            Self::Delete(end) => end.delete(context).await,
            Self::Forget(forget) => forget.run(context).await,
            Self::Check(check) => check.run(context).await,
            Self::List => list(context).await,
            Self::Show { domain } => {
                let domain = domain_of(context, &parse_reference("DOMAIN", &domain)?).await?;
                context.printer.print(&Shown(domain))
            }
        }
    }
}

impl CreateDomain {
    fn resolve(&self) -> Result<v1::CreateDomainRequest, Failure> {
        let OwnershipRequest { user, group, mode } =
            OwnershipRequest::parse(self.owner.as_deref(), self.mode.as_deref())?;
        Ok(v1::CreateDomainRequest {
            owner: user,
            group,
            mode,
            header: Some(self.change.mutation.header()?),
            name: parse_name("NAME", &self.name)?.into(),
            path: parse_absolute_path("--path", &self.path)?,
            local: self.local,
        })
    }

    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let request = self.resolve()?;
        let io_timeout_s = self.sanlock.resolve()?;
        if io_timeout_s.is_some() {
            sanlock::require_sanlock_level(context).await?;
        }
        if self.owner.is_some() || self.mode.is_some() {
            require_level(context, "the options --owner and --mode", LEVEL_8).await?;
        }
        let header = request.header.clone().unwrap_or_default();
        let create = async |link| DomainServiceClient::new(link).create_domain(request.clone()).await;
        let label = format!("create domain {}", self.name);
        let ask = context.cluster.call(create);
        let Some(txn) = self.change.carry_out(context, &header, &label, ask).await? else { return Ok(ExitCode::Done) };
        if let Some(io_timeout_s) = io_timeout_s {
            sanlock::enable_for_new_domain(context, &self.change, &request.name, io_timeout_s).await?;
        }
        let made = txn.outcome.as_ref().map(|outcome| outcome.domain_id.clone()).filter(|id| !id.is_empty());
        let domain = match made {
            Some(id) => probed_domain(context, id, self.owner.is_none()).await,
            None => None,
        };
        context.printer.print(&Created(DomainResult { transaction: txn, domain }))
    }
}

/// Probes the storage of a new domain. The domain exists even if that fails.
async fn probed_domain(context: &Context, id: String, wants_owner_of_path: bool) -> Option<v1::Domain> {
    let request = v1::CheckDomainRequest { domain: id.clone(), hash: false, probe: true, skip_disks: true };
    let (storage, error) = match CheckResult::request(context, request).await {
        Ok(CheckResult { summary, .. }) => {
            if wants_owner_of_path && !summary.owner_mismatch.is_empty() {
                let message =
                    format!("{}, because the worker could not give files to that owner", summary.owner_mismatch);
                let hint = "make sure that QEMU can open the files; or delete the domain, add the worker's user to the \
                            path's group, restart the worker, and create the domain again";
                context.printer.warn(&message, hint);
            }
            (summary.storage, Some(summary.probe_error).filter(|error| !error.is_empty()))
        }
        Err(failure) => (None, Some(failure.refusal.message.into())),
    };
    let mut domain = domain_of(context, &id).await.ok()?;
    if let Some(error) = error {
        let hint = format!("sdm domain check {}", domain.name);
        context.printer.warn(&format!("the storage was not probed: {error}"), &hint);
    }
    // Below feature level 8, the cluster does not store the result.
    domain.storage = storage.or(domain.storage.take());
    Some(domain)
}

impl SetDomain {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let retention = match self.retention.as_str() {
            text if text.eq_ignore_ascii_case("default") => Retention::RetentionDefault(true),
            text => Retention::RetentionMs(milliseconds(parse_duration("--retention", text)?)),
        };
        let request = v1::SetDomainRequest {
            header: Some(header.clone()),
            domain: parse_reference("DOMAIN", &self.domain)?,
            retention: Some(retention),
        };
        let set = async |link| DomainServiceClient::new(link).set_domain(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("set domain {}", self.domain), set).await?;
        DomainResult::print(context, txn, &request.domain).await
    }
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

async fn list(context: &Context) -> Result<ExitCode, Failure> {
    let list = list_all(context, async |link, page| {
        services::domains(link).list_domains(v1::ListDomainsRequest { page }).await
    });
    context.printer.print(&list.await?.sorted_by(|domain| &domain.name))
}

pub async fn domain_of(context: &Context, reference: &str) -> Result<v1::Domain, Failure> {
    let request = v1::GetDomainRequest { domain: reference.to_owned() };
    let get = async |link| DomainServiceClient::new(link).get_domain(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing = || Failure::new(Class::NotFound, Reason::DomainNotFound, format!("there is no domain {reference}"));
    answer.domain.ok_or_else(missing)
}
