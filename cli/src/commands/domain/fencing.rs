//! `sdm domain fencing enable` and `disable`.

use super::DomainResult;
use super::domain_of;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_reference;
use clap::Args;
use clap::Subcommand;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(200);
const POLLS_MAX: usize = 150;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum FencingCommand {
    /// Give each host a key, and reserve the domain's LUNs for those keys
    ///
    /// From then on, the storage rejects the writes of a fenced host. Each host needs sdm-mapper. Running VMs are not
    /// affected. Repeating the command makes all hosts register again.
    #[command(after_help = "Example: sdm domain fencing enable san1")]
    Enable(FencedDomain),
    /// Clear the reservations and the keys of the domain's LUNs
    #[command(after_help = "Example: sdm domain fencing disable san1")]
    Disable(FencedDomain),
}

#[derive(Args, Debug)]
pub struct FencedDomain {
    /// Domain name or id
    domain: String,
    #[command(flatten)]
    change: Change,
}

impl FencingCommand {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let (Self::Enable(FencedDomain { domain, change }) | Self::Disable(FencedDomain { domain, change })) = &self;
        let header = change.mutation.header()?;
        let domain = parse_reference("DOMAIN", domain)?;
        let enabled = matches!(self, Self::Enable(_));
        require_level(context, "SCSI reservations", LEVEL_9).await?;
        let request = v1::SetFencingRequest { header: Some(header.clone()), domain: domain.clone(), enabled };
        let set = async |link| DomainServiceClient::new(link).set_fencing(request.clone()).await;
        let txn = change.submit(context, &header, &format!("change the fencing of {domain}"), set).await?;
        if txn.as_ref().is_some_and(|txn| txn.outcome.is_some()) {
            await_hosts(context, &domain, enabled).await?;
        }
        DomainResult::print(context, txn, &domain).await
    }
}

/// Waits until the hosts have changed the LUNs, or one has failed.
async fn await_hosts(context: &Context, domain: &str, enabled: bool) -> Result<(), Failure> {
    let pending_state = if enabled { "starting" } else { "stopping" };
    let mut problem = "the hosts have not answered".to_owned();
    for _ in 0..POLLS_MAX {
        let fencing = domain_of(context, domain).await?.block.and_then(|block| block.fencing);
        let Some(fencing) = fencing.filter(|fencing| fencing.state == pending_state) else { return Ok(()) };
        if !fencing.problem.is_empty() {
            problem = fencing.problem;
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    let undo = if enabled { format!("; to give up: sdm domain fencing disable {domain}") } else { String::new() };
    let refusal = Refusal::new(
        Class::Precondition,
        Reason::ReservationFailed,
        format!("the fencing of {domain} is still {pending_state}: {problem}"),
    );
    Err(refusal.hint(format!("`sdm domain show {domain}` shows whether the hosts succeed later{undo}")).into())
}
