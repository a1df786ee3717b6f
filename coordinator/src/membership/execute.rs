//! Validates and executes a membership change on the leader. Changes run one at a time, and Raft refuses one that was
//! validated against an older membership.

use super::current::CurrentMembership;
use super::quorum::Reach;
use super::quorum::keep_majority;
use super::transfer_leader;
use crate::consensus::core::Core;
use crate::consensus::health::survey::Condition;
use crate::consensus::health::survey::Survey;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::propose::write_here;
use crate::consensus::reachability::Detail;
use crate::consensus::reachability::PING_TIME;
use crate::membership::admission;
use openraft::ChangeMembers;
use sdm_proto::failpoint;
use sdm_proto::limits;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::internal::v1::ChangeMembershipResponse;
use sdm_proto::wire::internal::v1::change_membership_request::Change;
use sdm_proto::wire::internal::v1::change_membership_request::Replace;
use sdm_proto::wire::internal::v1::change_membership_request::TransferLeader;
use sdm_raft_store::LeaderId;
use sdm_raft_store::NodeId;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::tables::cluster::members::AnnouncedMember;
use sdm_state::tables::cluster::members::Member;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a learner or a successor may take to catch up before the change is refused.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);

/// How long a new voter may take to qualify as a successor.
const SUCCESSOR_TIME: Duration = Duration::from_secs(2);

/// Executes a change as the leader `own`. An `Unavailable` refusal can be retried.
pub(crate) async fn change_here(
    core: &Core,
    own: LeaderId,
    change: &Change,
) -> Result<ChangeMembershipResponse, Refusal> {
    let _alone = core.inner.membership.lock().await;
    // Read linearizably, because some replies are given without a log entry.
    let view = core.read(Instant::now() + limits::LEADER_WAIT / 2).await?;
    let membership = CurrentMembership::now(core);
    if membership.settle(core).await? {
        return Err(Refusal::new(
            Class::Unavailable,
            Reason::MembershipChanging,
            "an earlier membership change had to be finished first",
        ));
    }
    let leader = ChangeContext { core, own, view, membership };
    match change {
        Change::Add(add) => leader.announce(&add.name, &add.address, add.learner).await,
        Change::Promote(who) => leader.promote(who).await,
        Change::Remove(who) => leader.remove(who).await,
        Change::Replace(replace) => leader.replace(replace).await,
        Change::TransferLeader(transfer) => leader.transfer(transfer).await,
    }
}

/// The state against which the leader validates one change.
struct ChangeContext<'a> {
    core: &'a Core,
    own: LeaderId,
    view: Arc<StateView>,
    membership: CurrentMembership,
}

fn not_found(who: &str) -> Refusal {
    Refusal::new(Class::NotFound, Reason::MemberNotFound, format!("there is no member {who}"))
        .hint("`sdm member list` shows all members")
}

impl ChangeContext<'_> {
    fn member(&self, who: &str) -> Result<&Member, Refusal> {
        let find = |is: &dyn Fn(&Member) -> bool| self.view.state.members.values().find(|member| is(member));
        // Match names first, because a name may look like another member's id.
        let named = find(&|member| member.name.as_str() == who);
        named.or_else(|| find(&|member| who.parse() == Ok(member.id))).ok_or_else(|| not_found(who))
    }

    /// Finds a member that is in the Raft membership.
    fn admitted(&self, who: &str) -> Result<&Member, Refusal> {
        let announced = |known: &AnnouncedMember| known.name.as_str() == who;
        if self.view.state.meta.announced_members.iter().any(announced) {
            let message = format!("{who} was announced but has not joined yet");
            return Err(Refusal::new(Class::Precondition, Reason::NotJoined, message).hint(format!(
                "start it: sdm coordinator --name {who} --listen HOST:PORT --data-dir DIR --join MEMBER"
            )));
        }
        let member = self.member(who)?;
        if self.membership.nodes.contains_key(&member.id) {
            return Ok(member);
        }
        let message = format!("{} has an id ({}) but has not been admitted yet", member.name, member.id);
        Err(Refusal::new(Class::Precondition, Reason::NotJoined, message).hint(format!(
            "check that its process is running and can reach the members; its last address was {}",
            member.address
        )))
    }

    /// The note of a member that was removed and has no successor under its name.
    fn removed(&self, who: &str) -> Option<String> {
        let removed = &self.view.state.meta.removed_members;
        let named = removed.iter().rev().find(|known| known.name.as_str() == who);
        let known = named.or_else(|| removed.iter().find(|known| who.parse() == Ok(known.id)))?;
        Some(format!("member {} (id {}) was removed as entry {}", known.name, known.id, known.index))
    }

    fn answer(&self, changed: bool, message: String) -> ChangeMembershipResponse {
        let index = self.core.view().applied_index().unwrap_or_default();
        let now = CurrentMembership::now(self.core);
        let voters = now.voters.iter().map(|id| now.name(*id)).collect();
        let leader = self.core.leadership().borrow().leader_name().unwrap_or_default().to_owned();
        ChangeMembershipResponse { changed, message, hint: String::new(), index, voters, leader }
    }

    async fn write(&self, command: Command) -> Result<(), Refusal> {
        match write_here(self.core, self.own, command.into(), rand::random()).await?.reply {
            Reply::Refused(refusal) => Err(refusal),
            _ => Ok(()),
        }
    }

    async fn reach(&self) -> Reach {
        let mut reach = Reach::default();
        for member in Survey::take(self.core, Detail::Brief, PING_TIME).await.members {
            let id = member.ping.id;
            let is_voter = self.membership.voters.contains(&id);
            match member.condition() {
                Condition::Unreachable => _ = reach.silent.insert(id, member.problem()),
                Condition::Stalled | Condition::Behind if is_voter => {
                    reach.not_replicating.insert(id, member.problem());
                }
                // A learner's lag is checked before its promotion.
                Condition::Stalled | Condition::Behind | Condition::Unknown | Condition::Ok => {}
            }
        }
        reach.names = self.membership.nodes.iter().map(|(id, node)| (*id, node.name.clone())).collect();
        reach
    }

    async fn announce(&self, name: &str, address: &str, learner: bool) -> Result<ChangeMembershipResponse, Refusal> {
        let name: Name = name
            .parse()
            .map_err(|error| Refusal::new(Class::Invalid, Reason::BadName, format!("{name:?}: {error}")))?;
        let announced = AnnouncedMember { name, address: address.to_owned(), learner };
        if let Ok(known) = self.member(announced.name.as_str()) {
            // The member has joined. A repeated announcement matches it, even while it catches up or after a promotion.
            let as_announced = (announced.address.is_empty() || announced.address == known.address)
                && (learner == known.learner || learner != self.membership.voters.contains(&known.id));
            if as_announced {
                let message = format!("{} (id {}) is already a member", known.name, known.id);
                return Ok(self.answer(false, message));
            }
        }
        let known = self.view.state.meta.announced_members.contains(&announced);
        if !known {
            self.write(Command::AnnounceMember(announced.clone())).await?;
        }
        let role = if learner { "learner" } else { "voter" };
        let place = if address.is_empty() { String::new() } else { format!(" from {address}") };
        let name = &announced.name;
        let own = self.membership.nodes.get(&self.core.node_id());
        let via = own.map_or("ANY_MEMBER", |node| node.address.as_str());
        let listen = if address.is_empty() { "HOST:PORT" } else { address };
        let secret = if self.core.secret().is_set() { " --secret-file FILE" } else { "" };
        let identity = if self.core.transport().tls().is_some() { " --tls-dir IDENTITY" } else { "" };
        let listen = shell_word(listen);
        let via = shell_word(via);
        let issues_tokens = secret.is_empty() && self.core.transport().tls().is_some_and(|tls| tls.authority().is_ok());
        let start = if issues_tokens {
            let at = |(host, port): (&str, &str)| format!(" --advertise {} --port {port}", shell_word(host));
            let at = address.rsplit_once(':').map(at).unwrap_or_default();
            format!("create a token: sdm cert token create --name {name}; on its host: sdm join TOKEN{at}")
        } else {
            format!(
                "on its host: sdm coordinator --name {name} --listen {listen} --data-dir DIR --join {via}{identity}"
            )
        };
        let hint = if learner {
            format!(
                "{start} --learner{secret}; then: sdm member promote {name}, \
                 or: sdm member replace OLD --with {name}"
            )
        } else {
            format!(
                "{start}{secret}; to replace a member, add --learner to that command, \
                 then: sdm member replace OLD --with {name}"
            )
        };
        Ok(ChangeMembershipResponse {
            hint,
            ..self.answer(!known, format!("{name} is expected to join{place} as a {role}"))
        })
    }

    async fn promote(&self, who: &str) -> Result<ChangeMembershipResponse, Refusal> {
        let member = self.admitted(who)?;
        let id = member.id;
        let name = &member.name;
        if self.membership.voters.contains(&id) {
            return Ok(self.answer(false, format!("{name} is already a voter")));
        }
        self.check_can_vote(member, &self.reach().await).await?;
        self.membership.change(self.core, ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await?;
        Ok(self.answer(true, format!("{name} is now a voter")))
    }

    /// A voter that is dead or far behind would hold up every commit that needs it.
    async fn check_can_vote(&self, member: &Member, reach: &Reach) -> Result<(), Refusal> {
        let id = member.id;
        let name = &member.name;
        if let Some(why) = reach.silent.get(&id) {
            let message = format!("{name} cannot become a voter: it is unreachable at {}: {why}", member.address);
            return Err(Refusal::new(Class::Precondition, Reason::MemberUnreachable, message)
                .hint("start the member or fix the network, then retry"));
        }
        let mut voters = self.membership.voters.clone();
        voters.insert(id);
        keep_majority(&format!("making {name} a voter"), &voters, reach)?;
        self.caught_up(id, admission::LAG_ENTRIES_MAX).await
    }

    /// Like `admission::caught_up`, but a lag is a final refusal instead of a retry.
    async fn caught_up(&self, id: NodeId, lag_max: u64) -> Result<(), Refusal> {
        admission::caught_up(self.core, id, lag_max, CATCH_UP_TIME).await.map_err(|refusal| match refusal.class {
            Class::Unavailable if refusal.reason == Reason::NotCaughtUp => {
                Refusal { class: Class::Precondition, ..refusal }
            }
            _ => refusal,
        })
    }

    async fn remove(&self, who: &str) -> Result<ChangeMembershipResponse, Refusal> {
        let announced = self.view.state.meta.announced_members.iter().find(|known| known.name.as_str() == who);
        if let Some(known) = announced {
            self.write(Command::WithdrawMember { name: known.name.clone() }).await?;
            return Ok(self.answer(true, format!("{who} is no longer expected to join")));
        }
        let member = match self.member(who) {
            Ok(member) => member,
            Err(unknown) => {
                return self.removed(who).map(|message| self.answer(false, message)).ok_or(unknown);
            }
        };
        let id = member.id;
        let name = &member.name;
        if self.membership.voters.contains(&id) {
            let mut voters = self.membership.voters.clone();
            voters.remove(&id);
            keep_majority(&format!("removing {name}"), &voters, &self.reach().await)?;
            if id == self.core.node_id() {
                return Err(self.transfer_before_removal().await);
            }
            if !failpoint::skips("plant.removed-votes") {
                self.membership.change(self.core, ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await?;
            }
        } else if self.membership.nodes.contains_key(&id) {
            self.membership.change(self.core, ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await?;
        }
        self.write(Command::RemoveMember { id }).await?;
        Ok(ChangeMembershipResponse {
            hint: format!("its process stops automatically, even after a restart; id {id} is never reused"),
            ..self.answer(true, format!("removed {name} (id {id})"))
        })
    }

    async fn replace(&self, replace: &Replace) -> Result<ChangeMembershipResponse, Refusal> {
        let Replace { old, new, only_voter } = replace;
        let arriving = self.admitted(new)?;
        let id = arriving.id;
        let name = &arriving.name;
        let votes = self.membership.voters.contains(&id);
        let leaving = match self.member(old) {
            Ok(leaving) => leaving,
            Err(unknown) => {
                if !votes {
                    return Err(unknown);
                }
                let removed = self.removed(old).ok_or(unknown)?;
                return Ok(self.answer(false, format!("{removed}, and {name} is a voter")));
            }
        };
        if leaving.id == id {
            let message = format!("{old} and {new} are the same member (id {id})");
            return Err(
                Refusal::new(Class::Invalid, Reason::SameMember, message).hint("name the new member with --with")
            );
        }
        if votes {
            self.refuse_swapped_names(leaving, name)?;
            self.refuse_shrinking(leaving, name, id, *only_voter)?;
        }
        let reach = self.reach().await;
        if !votes {
            self.check_can_vote(arriving, &reach).await?;
        }
        let mut voters = self.membership.voters.clone();
        voters.remove(&leaving.id);
        voters.insert(id);
        keep_majority(&format!("replacing {} with {name}", leaving.name), &voters, &reach)?;
        if leaving.id == self.core.node_id() {
            if self.membership.voters.len() == 1 {
                // The only voter is leaving, so add the new voter first.
                self.membership.change(self.core, ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await?;
            }
            return Err(self.transfer_before_removal().await);
        }
        let in_and_out = vec![
            ChangeMembers::AddVoterIds(BTreeSet::from([id])),
            if self.membership.voters.contains(&leaving.id) {
                ChangeMembers::RemoveVoters(BTreeSet::from([leaving.id]))
            } else {
                ChangeMembers::RemoveNodes(BTreeSet::from([leaving.id]))
            },
        ];
        self.membership.change(self.core, ChangeMembers::Batch(in_and_out)).await?;
        self.write(Command::RemoveMember { id: leaving.id }).await?;
        Ok(self.answer(true, format!("removed {} (id {}); {name} replaces it as a voter", leaving.name, leaving.id)))
    }

    /// Refuses to replace a non-voter with a voter, which suggests swapped arguments. A member with a recorded start
    /// that is not in the Raft membership was removed by an earlier try.
    fn refuse_swapped_names(&self, leaving: &Member, name: &Name) -> Result<(), Refusal> {
        let taken_out = !self.membership.nodes.contains_key(&leaving.id) && leaving.starts > 0;
        if self.membership.voters.contains(&leaving.id) || taken_out {
            return Ok(());
        }
        let old = &leaving.name;
        let message = format!("{name} cannot replace {old}: {name} is already a voter and {old} is not");
        Err(Refusal::new(Class::Precondition, Reason::AlreadyVotes, message).hint(format!(
            "to replace {name} with {old}: sdm member replace {name} --with {old}; to remove {old}: sdm \
                 member remove {old}"
        )))
    }

    /// Refuses a replacement when both members vote, which would only remove a voter. Replacing a sole voter is exempt,
    /// because that passes through two voters.
    fn refuse_shrinking(&self, leaving: &Member, name: &Name, id: NodeId, was_only_voter: bool) -> Result<(), Refusal> {
        let voters = &self.membership.voters;
        let continues_replacement = was_only_voter && *voters == BTreeSet::from([leaving.id, id]);
        if !voters.contains(&leaving.id) || continues_replacement {
            return Ok(());
        }
        let old = &leaving.name;
        let message = format!(
            "{name} and {old} are both voters already (voters: {}): replacing {old} with {name} would leave \
                 one voter fewer",
            self.membership.names(voters)
        );
        Err(Refusal::new(Class::Precondition, Reason::AlreadyVotes, message).hint(format!(
            "if {name} joined to replace {old}, or to shrink the cluster: sdm member remove {old}; otherwise start a \
             new member with --learner and name it as the replacement"
        )))
    }

    /// Transfers leadership so that the next leader can remove this member. Always returns a retryable refusal.
    async fn transfer_before_removal(&self) -> Refusal {
        let until = Instant::now() + SUCCESSOR_TIME;
        let mut changes = self.core.watch();
        loop {
            if let Some(successor) = transfer_leader::successor(self.core) {
                transfer_leader::transfer(self.core, successor).await;
                return not_leader(self.core);
            }
            // Heartbeats do not trigger the watch, but adding a voter advances the log.
            let waited = tokio::time::timeout(SUCCESSOR_TIME / 20, changes.changed()).await;
            if Instant::now() > until || matches!(waited, Ok(Err(_))) {
                let message = "no other voter can become the leader: none is both reachable and up to date";
                return Refusal::new(Class::Unavailable, Reason::NoSuccessor, message);
            }
        }
    }

    async fn transfer(&self, transfer: &TransferLeader) -> Result<ChangeMembershipResponse, Refusal> {
        let own = self.membership.name(self.core.node_id());
        // An earlier try may have transferred leadership and lost the reply. `from` was the leader at its start.
        let leads = |name: &str| {
            let changed = !transfer.from.is_empty() && transfer.from != name;
            self.answer(changed, format!("{name} is {}the leader", if changed { "now " } else { "" }))
        };
        let to: NodeId = if transfer.to.is_empty() {
            if !transfer.from.is_empty() && transfer.from != own {
                return Ok(leads(&own));
            }
            transfer_leader::successor(self.core).ok_or_else(|| {
                let message = format!("{own} remains the leader: no other voter is both reachable and up to date");
                Refusal::new(Class::Precondition, Reason::NoSuccessor, message)
                    .hint("`sdm member list` shows the voters")
            })?
        } else {
            self.admitted(&transfer.to)?.id
        };
        if to == self.core.node_id() {
            return Ok(leads(&own));
        }
        let name = self.membership.name(to);
        if !self.membership.voters.contains(&to) {
            let message = format!("{name} is a learner, and only a voter can be the leader");
            return Err(Refusal::new(Class::Precondition, Reason::NotAVoter, message)
                .hint(format!("`sdm member promote {name}` makes it a voter")));
        }
        if self.core.is_witness(to) {
            let message = format!("{name} is a witness, and would hand the leadership back");
            return Err(
                Refusal::new(Class::Precondition, Reason::MemberIsWitness, message).hint("choose another member")
            );
        }
        let reach = self.reach().await;
        if let Some(why) = reach.silent.get(&to) {
            let message = format!("{name} is unreachable: {why}");
            return Err(
                Refusal::new(Class::Precondition, Reason::MemberUnreachable, message).hint("choose another member")
            );
        }
        // Writes stop until the successor has the entire log, and a transfer cannot be cancelled.
        self.caught_up(to, transfer_leader::LAG_ENTRIES_MAX).await?;
        if let Some(why) = reach.not_replicating.get(&to) {
            let message = format!("{name} cannot become the leader: {why}");
            return Err(Refusal::new(Class::Precondition, Reason::NotCaughtUp, message).hint("choose another member"));
        }
        if transfer_leader::transfer(self.core, to).await {
            return Ok(self.answer(true, format!("{name} is now the leader")));
        }
        let message = format!("timed out waiting for {name} to become the leader");
        Err(Refusal::new(Class::Unavailable, Reason::NotTransferred, message))
    }
}
