//! `sdm member`: lists the cluster's members and changes its membership.

use crate::commands::common::list_all;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_member_address;
use crate::values::parse_name;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::summary::Votes;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::cluster_service_client::ClusterServiceClient;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum MemberCommand {
    /// List members, including unreachable and expected ones
    List,
    /// Announce a new member and print the command that starts it
    ///
    /// This step is optional. It reserves the name for the member that joins from --address, and --learner keeps the
    /// member a learner regardless of its own flags. Repeating the command changes nothing.
    Add(AddMember),
    /// Promote a learner that has caught up to a voter
    Promote(NamedMember),
    /// Permanently remove a running or dead member
    ///
    /// The command is refused if the remaining reachable voters would not form a majority. A leader transfers
    /// leadership first. The removed process stops itself, and stops again if it is restarted. Its name can be reused.
    Remove(NamedMember),
    /// Replace a member with a learner that has caught up, in one step
    Replace(ReplaceMember),
    /// Transfer leadership to another voter
    TransferLeader(TransferLeader),
}

#[derive(Args, Debug)]
pub struct NamedMember {
    /// Member name or id
    member: String,
}

#[derive(Args, Debug)]
pub struct AddMember {
    /// Name of the new member
    name: String,
    /// HOST:PORT of the new member; a join under this name from another address is refused
    #[arg(long, value_name = "ADDR")]
    address: Option<String>,
    /// Add the member as a learner, which does not vote until it is promoted
    #[arg(long)]
    learner: bool,
}

#[derive(Args, Debug)]
pub struct ReplaceMember {
    /// Name or id of the member to remove
    old: String,
    /// Name or id of the learner that replaces it
    #[arg(long, value_name = "NEW")]
    with: String,
}

#[derive(Args, Debug)]
pub struct TransferLeader {
    /// Name or id of the new leader [default: the voter with the most complete log]
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
}

impl Report for v1::ChangeMembershipResponse {
    fn text(&self) -> String {
        let already = if self.changed { "" } else { " (nothing was changed)" };
        let hint = if self.hint.is_empty() { String::new() } else { format!("  {}\n", self.hint) };
        format!("{}{already}\n{hint}voters: {}\n", self.message, self.voters.join(", "))
    }
}

/// Sends a membership change with failover, which is safe because every change is idempotent.
macro_rules! change {
    ($context:expr, $method:ident, $request:expr) => {{
        let request = $request;
        let ask = async |link| ClusterServiceClient::new(link).$method(request.clone()).await;
        $context.in_flight.set(Begun::Change("sdm member list".to_owned()));
        let mut answer = $context.cluster.call(ask).await?;
        answer.voters.sort_unstable();
        $context.printer.print(&answer)
    }};
}

impl MemberCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::List => list(context).await,
            Self::Add(AddMember { name, address, learner }) => {
                let name = parse_name("NAME", &name)?.to_string();
                let address = address.map(|address| parse_member_address("--address", &address)).transpose()?;
                let address = address.unwrap_or_default();
                change!(context, add_member, v1::AddMemberRequest { name, address, learner })
            }
            Self::Promote(NamedMember { member }) => {
                change!(context, promote_member, v1::PromoteMemberRequest { member })
            }
            Self::Remove(NamedMember { member }) => {
                change!(context, remove_member, v1::RemoveMemberRequest { member })
            }
            Self::Replace(ReplaceMember { old, with: new }) => {
                let status = async |link| ClusterServiceClient::new(link).get_status(v1::GetStatusRequest {}).await;
                let members = context.cluster.call(status).await?.members;
                // Decided once and kept for retries, because the cluster has two voters midway through the change.
                let only_voter = is_only_voter(&members, &old);
                change!(context, replace_member, v1::ReplaceMemberRequest { old, new, only_voter })
            }
            Self::TransferLeader(TransferLeader { to }) => {
                let status = async |link| ClusterServiceClient::new(link).get_status(v1::GetStatusRequest {}).await;
                // Name the current leader, so that a retry at another endpoint does not transfer leadership twice.
                let from = context.cluster.call(status).await?.leader;
                let to = to.unwrap_or_default();
                change!(context, transfer_leader, v1::TransferLeaderRequest { to, from: from.clone() })
            }
        }
    }
}

fn is_only_voter(members: &[v1::Member], who: &str) -> bool {
    let mut voters = members.iter().filter(|member| member.is_voter());
    let Some(voter) = voters.next() else { return false };
    let is_alone = voters.next().is_none();
    is_alone && (voter.name == who || who.parse() == Ok(voter.id))
}

async fn list(context: &Context) -> Result<ExitCode, Failure> {
    let list = list_all(context, async |link, page| {
        services::cluster(link).list_members(v1::ListMembersRequest { page }).await
    });
    let list = list.await?.sorted_by(|member| &member.name);
    let votes = Votes::of(&list.items);
    if votes.spare().is_none() {
        let message = format!("the responding member reaches only {votes}, which is no majority");
        context.printer.warn(&message, "`sdm status` shows whether the quorum is lost, and why");
    }
    context.printer.print(&list)
}
