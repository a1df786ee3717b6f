//! `sdm domain create`, for both kinds of domain.

use super::DomainResult;
use super::check::CheckResult;
use super::devices::parse_devices;
use super::domain_of;
use super::sanlock;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::is_verbose;
use crate::values::parse_absolute_path;
use crate::values::parse_disk_size;
use crate::values::parse_name;
use crate::views::fields_text;
use crate::views::new_domain_fields;
use crate::views::storage_warnings;
use clap::ArgGroup;
use clap::Args;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use serde::Serialize;

#[derive(Args, Debug)]
#[command(
    group(ArgGroup::new("storage").args(["path", "device"]).required(true)),
    after_help = "Example: sdm domain create nfs1 --path /mnt/nfs1\nExample: sdm domain create san1 --device \
        /dev/disk/by-id/dm-uuid-mpath-36001405a1b2c3d4"
)]
pub struct CreateDomain {
    /// Name of the new domain
    name: String,
    /// Directory on the worker hosts to create a file domain in; must be at or beneath a mount point unless --local is
    /// given
    #[arg(long, value_name = "PATH")]
    path: Option<String>,
    /// Owner and group of the domain's files, as numbers or as names on the worker's host, such as 36:36 or vdsm:kvm
    /// [default: those of PATH]
    #[arg(long, value_name = "USER[:GROUP]", conflicts_with = "device")]
    owner: Option<String>,
    /// Mode of the domain's files, in octal [default: 0660]
    #[arg(long, value_name = "MODE", conflicts_with = "device")]
    mode: Option<String>,
    /// Allow a path that is not at or beneath a mount point
    #[arg(long, conflicts_with = "device")]
    local: bool,
    /// Empty LUN to create a block domain on, by a path that is the same on every host; can be repeated
    #[arg(long, value_name = "PATH")]
    device: Vec<String>,
    /// Unit of allocation of a block domain: a power of two from 1MiB to 1GiB [default: 128MiB]
    #[arg(long, value_name = "SIZE", conflicts_with = "path", allow_hyphen_values = true)]
    extent_size: Option<String>,
    /// Most volumes (disks and snapshots) that the block domain can ever hold, up to 50000 [default: by the size of the
    /// first LUN]
    #[arg(long, value_name = "N", conflicts_with = "path")]
    volumes: Option<u32>,
    /// Hold sanlock leases during work in place, so that lost hosts are fenced automatically [default: for a block
    /// domain, if the host that creates it runs sanlock]
    #[arg(long, conflicts_with = "no_wait")]
    sanlock: bool,
    /// Leave SANLock off in a block domain
    #[arg(long, conflicts_with_all = ["path", "sanlock", "io_timeout"])]
    no_sanlock: bool,
    /// sanlock's I/O timeout; a silent host with a watchdog is dead after 8 times this plus 60 s [default: 10s]
    #[arg(long, value_name = "DURATION")]
    io_timeout: Option<String>,
    #[command(flatten)]
    change: Change,
}

/// A new domain, whose text also describes its storage.
#[derive(Serialize)]
struct Created(DomainResult);

impl Report for Created {
    fn text(&self) -> String {
        let mut fields = self.0.domain.as_ref().map(new_domain_fields).unwrap_or_default();
        if !is_verbose() {
            let storage = self.0.domain.as_ref().and_then(|domain| domain.storage.as_ref());
            fields = storage.map(storage_warnings).unwrap_or_default();
        }
        self.0.text() + &fields_text(&fields)
    }
}

impl CreateDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let created = match &self.path {
            Some(path) => self.create_in(context, path).await?,
            None => self.create_on_luns(context).await?,
        };
        let Some(result) = created else { return Ok(ExitCode::Done) };
        context.printer.print(&Created(result))
    }

    /// Returns `None` after a dry run.
    async fn create_in(&self, context: &Context, path: &str) -> Result<Option<DomainResult>, Failure> {
        if self.io_timeout.is_some() && !self.sanlock {
            let message = "--io-timeout has no effect, because a file domain uses SANLock only with --sanlock";
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("add --sanlock").into());
        }
        let OwnershipRequest { user, group, mode } =
            OwnershipRequest::parse(self.owner.as_deref(), self.mode.as_deref())?;
        let header = self.change.mutation.header()?;
        let request = v1::CreateDomainRequest {
            owner: user,
            group,
            mode,
            header: Some(header.clone()),
            name: parse_name("NAME", &self.name)?.into(),
            path: parse_absolute_path("--path", path)?,
            local: self.local,
        };
        let io_timeout_s = sanlock::parse_io_timeout(self.io_timeout.as_deref())?;
        if self.sanlock {
            sanlock::require_sanlock_level(context).await?;
        }
        if self.owner.is_some() || self.mode.is_some() {
            require_level(context, "the options --owner and --mode", LEVEL_8).await?;
        }
        let create = async |link| DomainServiceClient::new(link).create_domain(request.clone()).await;
        let Some(txn) = self.change.submit(context, &header, &self.label(), create).await? else { return Ok(None) };
        if self.sanlock {
            sanlock::enable_for_new_domain(context, &self.change, &request.name, io_timeout_s).await?;
        }
        let domain = match created_id(&txn) {
            Some(id) => probed_domain(context, id, self.owner.is_none()).await,
            None => None,
        };
        Ok(Some(DomainResult { transaction: txn, domain }))
    }

    /// Returns `None` after a dry run.
    async fn create_on_luns(&self, context: &Context) -> Result<Option<DomainResult>, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::CreateBlockDomainRequest {
            header: Some(header.clone()),
            name: parse_name("NAME", &self.name)?.into(),
            extent_bytes: self
                .extent_size
                .as_deref()
                .map_or(Ok(0), |size| parse_disk_size(context.printer, "--extent-size", size))?,
            volumes: self.volumes,
            no_sanlock: self.no_sanlock,
            io_timeout_s: sanlock::parse_io_timeout(self.io_timeout.as_deref())?,
            devices: parse_devices(context.printer, &self.device)?,
        };
        require_level(context, "block domains", LEVEL_9).await?;
        let create = async |link| DomainServiceClient::new(link).create_block_domain(request.clone()).await;
        let Some(txn) = self.change.submit(context, &header, &self.label(), create).await? else { return Ok(None) };
        let Some(id) = created_id(&txn) else { return Ok(Some(DomainResult { transaction: txn, domain: None })) };
        // If the creating host runs no sanlock, another one may. Otherwise this fails with the daemon's error.
        if self.sanlock && !domain_of(context, id).await.is_ok_and(|domain| domain.sanlock.is_some()) {
            sanlock::enable_for_new_domain(context, &self.change, &request.name, request.io_timeout_s).await?;
        }
        let domain = probed_domain(context, id, false).await;
        if !self.no_sanlock && domain.as_ref().is_some_and(|domain| domain.sanlock.is_none()) {
            warn_that_sanlock_is_off(context, &request);
        }
        Ok(Some(DomainResult { transaction: txn, domain }))
    }

    fn label(&self) -> String {
        format!("create domain {}", self.name)
    }
}

fn warn_that_sanlock_is_off(context: &Context, request: &v1::CreateBlockDomainRequest) {
    let message = "SANLock is off, because no sanlock daemon answered on the host that created the domain; a \
                   lost host can block space until you confirm that it is down";
    let timeout =
        if request.io_timeout_s > 0 { format!(" --io-timeout {}s", request.io_timeout_s) } else { String::new() };
    let enable = format!("sdm domain sanlock enable {}", request.name);
    let hint = format!("on each host: sdm host prepare --sanlock; then: {enable}{timeout}");
    context.printer.warn(message, &hint);
}

/// `None` while the transaction is open.
fn created_id(txn: &v1::Transaction) -> Option<&str> {
    txn.outcome.as_ref().map(|outcome| outcome.domain_id.as_str()).filter(|id| !id.is_empty())
}

/// Probes the storage of a new domain. The domain exists even if that fails.
async fn probed_domain(context: &Context, id: &str, wants_owner_of_path: bool) -> Option<v1::Domain> {
    let request = v1::CheckDomainRequest { domain: id.to_owned(), hash: false, probe: true, skip_disks: true };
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
    let mut domain = domain_of(context, id).await.ok()?;
    if let Some(error) = error {
        let hint = format!("sdm domain check {}", domain.name);
        context.printer.warn(&format!("the storage was not probed: {error}"), &hint);
    }
    // Below feature level 8, the cluster does not store the result.
    domain.storage = storage.or(domain.storage.take());
    Some(domain)
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;
    use clap::Parser;
    use clap::error::ErrorKind;

    fn error(options: &str) -> Option<ErrorKind> {
        Cli::try_parse_from(format!("sdm domain create d {options}").split_whitespace()).err().map(|error| error.kind())
    }

    #[test]
    fn the_options_of_one_kind_of_domain_conflict_with_the_other() {
        assert_eq!(error("--device /a --device /b --extent-size 4M --volumes 9 --io-timeout 5s"), None);
        assert_eq!(error(""), Some(ErrorKind::MissingRequiredArgument));
        let block = ["--path /p", "--local", "--owner 36", "--mode 0600", "--no-sanlock --sanlock"];
        let file = ["--extent-size 4M", "--volumes 9", "--no-sanlock"];
        let block = block.map(|option| format!("--device /a {option}"));
        for options in block.into_iter().chain(file.map(|option| format!("--path /p {option}"))) {
            assert_eq!(error(&options), Some(ErrorKind::ArgumentConflict), "{options}");
        }
    }
}
