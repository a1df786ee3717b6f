//! `sdm domain sanlock enable` and `disable`, and the SANLock parts of `create` and `attach`.

use super::DomainResult;
use super::domain_of;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_duration;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use clap::Subcommand;
use sdm_client::new_request_id;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::limits::IO_TIMEOUT_MAX_S;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::text::quoted;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use serde::Serialize;

/// The API does not list the hosts of a lockspace that is turned off, so a command cannot wait for them to leave.
pub(super) const LEAVING_PENDING: &str = "the hosts leave the lockspace in the background; before you stop sanlock or \
    remove the storage, check each host with: sanlock client status\n";

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum SanlockCommand {
    /// Initialize a domain's leases, and wait until a worker has joined its lockspace
    ///
    /// From then on, work in place holds a sanlock lease, and a lost host that held one is fenced automatically. Each
    /// worker's host must run sanlock and wdmd.
    Enable {
        /// Domain name or id
        domain: String,
        /// sanlock's I/O timeout; a silent host with a watchdog is dead after 8 times this plus 60 s [default: 10s]
        #[arg(long, value_name = "DURATION")]
        io_timeout: Option<String>,
        #[command(flatten)]
        change: Change,
    },
    /// Stop using sanlock leases in a domain; their files or volumes stay
    Disable {
        /// Domain name or id
        domain: String,
        #[command(flatten)]
        change: Change,
    },
}

#[derive(Args, Debug)]
pub struct SanlockOptions {
    /// Hold sanlock leases during work in place, so that lost hosts are fenced automatically
    #[arg(long)]
    sanlock: bool,
    /// sanlock's I/O timeout; a silent host with a watchdog is dead after 8 times this plus 60 s [default: 10s]
    #[arg(long, value_name = "DURATION", requires = "sanlock")]
    io_timeout: Option<String>,
}

impl SanlockOptions {
    /// The I/O timeout in seconds, 0 for the default; `None` without `--sanlock`.
    pub(super) fn resolve(&self) -> Result<Option<u32>, Failure> {
        self.sanlock.then(|| parse_io_timeout(self.io_timeout.as_deref())).transpose()
    }
}

/// The I/O timeout in seconds, 0 for the default.
pub(super) fn parse_io_timeout(text: Option<&str>) -> Result<u32, Failure> {
    let Some(text) = text else { return Ok(0) };
    let timeout = parse_duration("--io-timeout", text)?;
    let is_whole = timeout.subsec_nanos() == 0;
    let seconds = if is_whole { u32::try_from(timeout.as_secs()).ok() } else { None };
    seconds.filter(|seconds| (1..=IO_TIMEOUT_MAX_S).contains(seconds)).ok_or_else(|| {
        let message =
            format!("--io-timeout: {} is not a whole number of seconds from 1s to {IO_TIMEOUT_MAX_S}s", quoted(text));
        Failure::new(Class::Invalid, Reason::BadIoTimeout, message)
    })
}

/// An older member would ignore the SANLock fields of a request.
pub(super) async fn require_sanlock_level(context: &Context) -> Result<(), Failure> {
    require_level(context, "sanlock leases", LEVEL_8).await
}

async fn enable(
    context: &Context,
    change: &Change,
    request: v1::EnableSanlockRequest,
) -> Result<Option<v1::Transaction>, Failure> {
    let header = request.header.clone().unwrap_or_default();
    let enable = async |link| DomainServiceClient::new(link).enable_sanlock(request.clone()).await;
    let label = format!("enable SANLock for {}", request.domain);
    change.submit_call(context, &header, &label, context.cluster.call(enable)).await
}

/// Runs the second transaction of `domain create --sanlock`. Enabling is idempotent, so it needs no stable request id.
pub(super) async fn enable_for_new_domain(
    context: &Context,
    change: &Change,
    domain: &str,
    io_timeout_s: u32,
) -> Result<(), Failure> {
    let header = Some(v1::MutationHeader { request_id: new_request_id(), ..change.mutation.header()? });
    let request = v1::EnableSanlockRequest { header, domain: domain.to_owned(), io_timeout_s };
    enable(context, change, request).await.map(drop).map_err(|mut failure| {
        let message = format!("domain {domain} was created, but SANLock is not on: {}", failure.refusal.message);
        failure.refusal.message = message.into();
        failure
    })
}

#[derive(Serialize)]
#[serde(transparent)]
struct SanlockResult(DomainResult);

impl Report for SanlockResult {
    fn text(&self) -> String {
        let DomainResult { transaction, domain } = &self.0;
        if let Some(unfinished) = transaction.unfinished() {
            return unfinished;
        }
        let Some(domain) = domain else { return transaction.done() };
        // Enabling commits when the first worker has joined.
        let hosts = match &domain.sanlock {
            Some(lockspace) => format!("{}\n", lockspace.description),
            None => LEAVING_PENDING.to_owned(),
        };
        format!("{}{hosts}next: sdm domain show {}\n", transaction.done(), domain.name)
    }
}

impl SanlockCommand {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let (Self::Enable { domain, change, .. } | Self::Disable { domain, change }) = &self;
        let header = change.mutation.header()?;
        let domain = parse_reference("DOMAIN", domain)?;
        let txn = match &self {
            Self::Enable { io_timeout, .. } => {
                let io_timeout_s = parse_io_timeout(io_timeout.as_deref())?;
                require_sanlock_level(context).await?;
                let request = v1::EnableSanlockRequest { header: Some(header), domain: domain.clone(), io_timeout_s };
                enable(context, change, request).await?
            }
            Self::Disable { .. } => {
                require_sanlock_level(context).await?;
                let request = v1::DisableSanlockRequest { header: Some(header.clone()), domain: domain.clone() };
                let disable = async |link| DomainServiceClient::new(link).disable_sanlock(request.clone()).await;
                let label = format!("disable SANLock for {domain}");
                change.submit_call(context, &header, &label, context.cluster.call(disable)).await?
            }
        };
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        let domain = domain_of(context, &domain).await.ok();
        context.printer.print(&SanlockResult(DomainResult { transaction, domain }))
    }
}
