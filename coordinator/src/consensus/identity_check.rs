//! Asks the other members whether this process may still act as the member in its data directory: before it votes or
//! accepts entries, and periodically afterwards. A removed member stops. So does one that runs on an old copy of its
//! data directory, because the copy lacks entries that the member acknowledged.
//!
//! The other members know the directory's start count, from their state and their unapplied entries. The leader also
//! knows how much of the member's log was durable. A restarted member waits until it and the members that answered form
//! a majority (of both configurations during a change); with fewer it could do nothing anyway. If all voters in its log
//! have been replaced, one leader with a confirmed quorum is enough.
//!
//! Limit: an old copy is not detected if its last start was reported only to members that are down.

use crate::consensus::core::Core;
use crate::consensus::leader_routing::report_time;
use crate::consensus::peers::within;
use crate::consensus::reachability;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1::CheckInRequest;
use sdm_proto::wire::internal::v1::CheckInResponse;
use sdm_raft_store::LeaderId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_state::Command;
use sdm_state::Reply;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of a check-in, which needs little work from the peer.
const ASK_TIME: Duration = Duration::from_secs(1);
/// The timeout doubles after each failed round up to this, because hosts that boot together may be slow.
const ASK_TIME_MAX: Duration = Duration::from_secs(4);

/// How long the answering leader may take to confirm its quorum.
const CONFIRM_TIME: Duration = Duration::from_millis(500);

/// How long a member's former address may take to answer. The caller waits only for [`ASK_TIME`].
const FORMER_ADDRESS_TIME: Duration = Duration::from_millis(400);

/// The `last_index` of a running member, whose log is still growing.
const RUNNING: u64 = u64::MAX;

/// How long to wait for further responses once there are enough.
const LATE_TIME: Duration = Duration::from_millis(200);

/// The first pause between rounds. It doubles each time.
const RETRY_FIRST: Duration = Duration::from_millis(100);
/// The longest pause. It is short so that members that start together do not delay each other.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The interval at which a continuing wait is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The interval between check-ins of a running member.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval when the member is no longer in the Raft membership.
const CHECK_INTERVAL_SHORT: Duration = Duration::from_millis(300);

const REPORT_TIME: Duration = Duration::from_secs(4);

/// Whether this refusal means that the process must stop.
fn is_fatal(refusal: &Refusal) -> bool {
    refusal.reason == Reason::RemovedMember || refusal.reason == Reason::OldCopy
}

/// What a member reports about itself at a check-in.
#[derive(Debug, Default)]
pub(crate) struct LocalIdentity {
    /// A random value, chosen when the data directory became a member.
    pub incarnation: String,
    /// The address that peers connect to.
    pub address: String,
    /// The number of this start, or of the previous one until the member takes part in Raft.
    pub starts: AtomicU64,
    pub begin: LogAtStart,
}

/// The contents of the data directory when the process started.
#[derive(Debug, Default)]
pub(crate) struct LogAtStart {
    /// The index of the last entry. `None` if there was no entry and no snapshot.
    pub log_end: Option<u64>,
    /// The last vote and its term.
    pub vote: Option<LeaderId>,
    /// Starts of members in entries that were not applied yet.
    pub unapplied_starts: BTreeMap<NodeId, u64>,
}

/// The members that answered a check-in without an objection.
#[derive(Debug, Default)]
struct Responses {
    answered: BTreeSet<NodeId>,
    /// A leader answered, and it knew everything that was committed before the request.
    confirmed: bool,
}

fn request(core: &Core, is_start: bool) -> CheckInRequest {
    let local = &core.inner.local;
    let vote = local.begin.vote;
    CheckInRequest {
        node_id: core.node_id(),
        incarnation: local.incarnation.clone(),
        starts: local.starts.load(Ordering::Acquire),
        address: local.address.clone(),
        last_index: if is_start { local.begin.log_end.unwrap_or_default() } else { RUNNING },
        term: vote.map_or(0, |vote| vote.term),
        vote_node_id: vote.map_or(0, |vote| vote.node_id),
        confirm: false,
    }
}

/// Waits until enough members have no objection to this process. `via` is an extra address to ask.
///
/// # Errors
/// `REMOVED_MEMBER` or `OLD_COPY`: the process must stop.
pub(crate) async fn verify_before_voting(core: &Core, via: Option<&str>) -> Result<(), Refusal> {
    let mut pause = RETRY_FIRST;
    let mut time = ASK_TIME;
    let mut logged_at: Option<Instant> = None;
    if core.inner.local.begin.log_end.is_some() {
        // Raft publishes the membership from its log shortly after it starts.
        _ = core.inner.leadership.clone().wait_for(|now| !now.raft_members.is_empty()).await;
    }
    let mut request = request(core, true);
    loop {
        let voters = core.inner.leadership.borrow().voters.clone();
        let responses = ask_all(core, via, &request, &voters, time).await?;
        if are_enough(core.node_id(), &voters, &responses) {
            return Ok(());
        }
        // The first round asks for no confirmation: when all members are starting, there is no leader yet.
        request.confirm = true;
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!(
                answered = ?responses.answered,
                ?voters,
                "waiting for other members to confirm that this data directory is current (if all of these \
                     voters were replaced, restart with --join and the address of a member)"
            );
            logged_at = Some(Instant::now());
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
        time = (time * 2).min(ASK_TIME_MAX);
    }
}

/// Whether this voter and the responders form a majority of each voter set. Requiring more than Raft does would block
/// members that could elect a leader. A learner needs one voter.
fn are_enough(own: NodeId, voters: &[BTreeSet<NodeId>], responses: &Responses) -> bool {
    let answered = &responses.answered;
    if responses.confirmed {
        true
    } else if voters.iter().any(|set| set.contains(&own)) {
        let responses = |set: &BTreeSet<NodeId>| set.iter().filter(|id| **id == own || answered.contains(id)).count();
        voters.iter().all(|set| responses(set) > set.len() / 2)
    } else {
        voters.iter().all(BTreeSet::is_empty) || voters.iter().any(|set| !set.is_disjoint(answered))
    }
}

/// Checks in with all other members and collects their responses.
async fn ask_all(
    core: &Core,
    via: Option<&str>,
    request: &CheckInRequest,
    voters: &[BTreeSet<NodeId>],
    time: Duration,
) -> Result<Responses, Refusal> {
    let others = reachability::others(core);
    // A known member's address is asked as that member. If another cluster answers there, that member lost its data
    // directory and bootstrapped by mistake, which must not stop the other members.
    let via = via.filter(|via| !others.values().any(|node| node.address == *via));
    let others = others.into_iter().map(|(id, node)| (Some(id), node.address));
    let all: Vec<_> = others.chain(via.map(|via| (None, via.to_owned()))).collect();
    let mut silent: BTreeSet<Option<NodeId>> = all.iter().map(|(id, _)| *id).collect();
    let mut known: BTreeSet<(NodeId, String)> =
        all.iter().filter_map(|(id, address)| Some(((*id)?, address.clone()))).collect();
    let asking = |id, address: String, pause: Duration| {
        let request = request.clone();
        async move {
            tokio::time::sleep(pause).await;
            (id, address.clone(), ask(core, id, address, request, time).await)
        }
    };
    let mut check_ins: FuturesUnordered<_> =
        all.into_iter().map(|(id, address)| asking(id, address, Duration::ZERO)).collect();
    let mut responses = Responses::default();
    // Wait for the address that the operator gave, because it may belong to another cluster.
    let mut via_is_open = via.is_some();
    let enough = !via_is_open && are_enough(core.node_id(), voters, &responses);
    let mut until = Instant::now() + if enough { LATE_TIME } else { time };
    while let Ok(Some((peer_id, address, answer))) = tokio::time::timeout_at(until, check_ins.next()).await {
        via_is_open &= peer_id.is_some();
        silent.remove(&peer_id);
        match answer {
            Ok(answer) => {
                responses.answered.insert(answer.node_id);
                responses.confirmed |= answer.confirmed;
                known.insert((answer.node_id, address));
                // The leader may be unknown to this member, or have a new address.
                let leader = (answer.leader_id, answer.leader_address);
                if ![0, core.node_id()].contains(&leader.0) && known.insert(leader.clone()) {
                    silent.insert(Some(leader.0));
                    check_ins.push(asking(Some(leader.0), leader.1, Duration::ZERO));
                }
            }
            Err(refusal) if is_fatal(&refusal) => return Err(refusal),
            Err(refusal) if peer_id.is_none() && refusal.reason == Reason::WrongCluster => {
                return Err(of_another_cluster(via.unwrap_or_default(), &refusal));
            }
            Err(refusal) => {
                tracing::debug!(%refusal, "no answer to the check-in");
                // Retry this peer now. It may be about to start, while others stay silent for the entire round.
                check_ins.push(asking(peer_id, address, LATE_TIME));
            }
        }
        if silent.is_empty() {
            break;
        }
        if !via_is_open && are_enough(core.node_id(), voters, &responses) {
            until = until.min(Instant::now() + LATE_TIME);
        }
    }
    Ok(responses)
}

/// The refusal for a data directory whose cluster differs from the one that `--join` names.
fn of_another_cluster(via: &str, theirs: &Refusal) -> Refusal {
    let message =
        format!("the data directory belongs to a different cluster than the --join address {via}: {}", theirs.message);
    Refusal::new(Class::Precondition, Reason::WrongCluster, message).hint(
        "to resume the member in this data directory, omit --join or name a member of its own cluster; to \
             join the other cluster, pass a new or empty --data-dir",
    )
}

async fn ask(
    core: &Core,
    id: Option<NodeId>,
    address: String,
    request: CheckInRequest,
    time: Duration,
) -> Result<CheckInResponse, Refusal> {
    let mut client = match id {
        Some(id) => core.inner.peers.member(id, &address)?,
        None => core.inner.peers.unknown_member(&address)?,
    };
    match tokio::time::timeout(time, client.check_in(within(request, time))).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => {
            let message = format!("{address} did not answer within {} ms", time.as_millis());
            Err(Refusal::new(Class::Unavailable, Reason::Unreachable, message))
        }
    }
}

fn old_copy(core: &Core, id: NodeId, why: &str) -> Refusal {
    let name = core.view().state.members.get(&id).map_or_else(|| format!("member {id}"), |row| row.name.to_string());
    let message = format!("the data directory of {name} is an old copy: {why}");
    Refusal::new(Class::Precondition, Reason::OldCopy, message).hint(format!(
        "start the member on the data directory that it used last; if that is lost, run `sdm member remove \
             {name}`, then start the member on an empty data directory with --join"
    ))
}

/// Answers a peer's check-in.
pub(crate) async fn answer(core: &Core, request: &CheckInRequest) -> Result<CheckInResponse, Refusal> {
    // Verify before the slow quorum check, because a caller with enough responses waits only briefly for objections.
    verify_peer(core, request)?;
    refuse_clone(core, request).await?;
    note_address(core, request);
    let confirmed = request.confirm && is_followed(core).await && {
        verify_peer(core, request)?;
        core.view().membership.membership().get_node(&request.node_id).is_some()
    };
    let leadership = core.inner.leadership.borrow();
    let leader = leadership.leader.and_then(|id| Some((id, leadership.raft_members.get(&id)?.node.address.clone())));
    let (leader_id, leader_address) = leader.unwrap_or_default();
    let address = core.inner.local.address.clone();
    Ok(CheckInResponse { node_id: core.node_id(), leader_id, leader_address, confirmed, address })
}

/// Refuses a peer that starts at a new address while another process answers as that member at the former one.
async fn refuse_clone(core: &Core, newcomer: &CheckInRequest) -> Result<(), Refusal> {
    let id = newcomer.node_id;
    let Some(row) = core.view().state.members.get(&id).cloned() else { return Ok(()) };
    let former = core.inner.peers.moved_to(id).unwrap_or(row.address);
    if newcomer.last_index == RUNNING || former == newcomer.address {
        return Ok(());
    }
    let question = request(core, false);
    let Ok(answer) = ask(core, Some(id), former.clone(), question, FORMER_ADDRESS_TIME).await else { return Ok(()) };
    // One process may be reachable at both addresses.
    if answer.address.is_empty() || answer.address == newcomer.address {
        return Ok(());
    }
    let name = row.name;
    let message = format!("this data directory is a copy: member {name} is running at {former}");
    Err(Refusal::new(Class::Precondition, Reason::OldCopy, message).hint(format!(
        "to add a member, start it under another name on an empty data directory with --join; to move {name}, stop \
         it first, and then move its data directory"
    )))
}

/// Refuses a peer that was removed or runs on an old copy of its data directory.
fn verify_peer(core: &Core, request: &CheckInRequest) -> Result<(), Refusal> {
    let id = request.node_id;
    let view = core.view();
    if let Some(removed) = view.state.refuse_removed(id) {
        return Err(removed);
    }
    let row = view.state.members.get(&id);
    if let Some(row) = row.filter(|row| row.incarnation != request.incarnation) {
        return Err(old_copy(
            core,
            id,
            &format!("it is not the data directory that member {id} at {} joined with", row.address),
        ));
    }
    let applied = row.map_or(0, |row| row.starts);
    let unapplied = core.inner.local.begin.unapplied_starts.get(&id).copied().unwrap_or_default();
    let known = applied.max(unapplied);
    if known > request.starts {
        let why = format!("its start count is {}, but the cluster has recorded {known} starts", request.starts);
        return Err(old_copy(core, id, &why));
    }
    refuse_short_log(core, request)
}

/// Records a peer's new address. The leader cannot reach the peer until it knows that address.
fn note_address(core: &Core, request: &CheckInRequest) {
    let id = request.node_id;
    if request.address.is_empty() {
        return;
    }
    core.inner.peers.set_address(id, &request.address);
    let view = core.view();
    let Some(row) = view.state.members.get(&id).filter(|row| row.address != request.address) else { return };
    let command = Command::ReportStart { id, starts: row.starts, address: request.address.clone() };
    let core = core.clone();
    tokio::spawn(async move {
        let reported = core.propose(command, Instant::now() + REPORT_TIME).await;
        tracing::info!(member = id, reported = reported.is_ok(), "a member has a new address");
    });
}

/// Whether this member is the leader and its view contains everything committed so far.
async fn is_followed(core: &Core) -> bool {
    let leads = core.inner.leadership.borrow().own.is_some();
    leads && core.read(Instant::now() + CONFIRM_TIME).await.is_ok() && core.inner.leadership.borrow().own.is_some()
}

/// Refuses a peer whose log is shorter than it acknowledged to this leader.
fn refuse_short_log(core: &Core, request: &CheckInRequest) -> Result<(), Refusal> {
    let id = request.node_id;
    if request.last_index != RUNNING {
        core.inner.peers.acknowledgements().on_start(id, request.last_index);
    }
    if let Some(lost) = core.inner.peers.acknowledgements().reverted(id) {
        return Err(old_copy(core, id, &format!("its log no longer contains entry {lost}")));
    }
    let Some(own) = core.inner.leadership.borrow().own else { return Ok(()) };
    let matched = core.inner.raft.data_metrics().borrow_watched().replication.as_ref().and_then(|all| *all.get(&id)?);
    match matched.map(|matched| matched.index).filter(|matched| is_short(own, *matched, request)) {
        Some(matched) => {
            let why = format!("its log ends at entry {}, but it had acknowledged entry {matched}", request.last_index);
            Err(old_copy(core, id, &why))
        }
        None => Ok(()),
    }
}

/// Whether a log lacks entries that it acknowledged to this leadership. Only a later leadership may have truncated it,
/// and one term can have several.
fn is_short(own: LeaderId, acknowledged: u64, request: &CheckInRequest) -> bool {
    let voted = LeaderId { term: request.term, node_id: request.vote_node_id };
    acknowledged > request.last_index && voted <= own
}

/// Periodically reports this start and address, and checks in with a peer. Returns the reason when this process must
/// stop.
pub(crate) async fn monitor(core: &Core) -> Refusal {
    let mut leadership = core.inner.leadership.clone();
    let mut turn = 0;
    loop {
        report(core).await;
        let others = reachability::others(core);
        let peer: Option<(NodeId, MemberNode)> = others.into_iter().nth(turn);
        turn = if peer.is_some() { turn + 1 } else { 0 };
        if let Some((id, node)) = peer {
            match ask(core, Some(id), node.address, request(core, false), ASK_TIME).await {
                Err(refusal) if is_fatal(&refusal) => return refusal,
                Err(refusal) => tracing::debug!(%refusal, "no answer to the check-in"),
                Ok(_) => {}
            }
        }
        let own = core.node_id();
        if leadership.borrow().raft_members.contains_key(&own) {
            let unseated = leadership.wait_for(|now| !now.raft_members.contains_key(&own));
            // Check again after the interval, or as soon as this member leaves the Raft membership.
            _ = tokio::time::timeout(CHECK_INTERVAL, unseated).await;
        } else {
            tokio::time::sleep(CHECK_INTERVAL_SHORT).await;
        }
    }
}

/// Reports this start and address if they are new. Only a committed Raft member reports, because the reconciler takes a
/// reported start as proof of admission.
async fn report(core: &Core) {
    let local = &core.inner.local;
    let starts = local.starts.load(Ordering::Acquire);
    let view = core.view();
    let Some(row) = view.state.members.get(&core.node_id()) else { return };
    let member = view.membership.membership().get_node(&core.node_id()).is_some();
    if !member || row.starts > starts || (row.starts == starts && row.address == local.address) {
        return;
    }
    let command = Command::ReportStart { id: core.node_id(), starts, address: local.address.clone() };
    let deadline = Instant::now() + REPORT_TIME;
    let proposing = core.propose(command, deadline - report_time(deadline));
    match proposing.await.map(|proposed| proposed.reply) {
        Ok(Reply::Refused(refusal)) | Err(refusal) => tracing::debug!(%refusal, "failed to report this start"),
        Ok(_) => tracing::info!(start = starts, address = local.address, "reported this start to the cluster"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enough(own: NodeId, voters: &[&[NodeId]], answered: &[NodeId]) -> bool {
        let set = |ids: &[NodeId]| ids.iter().copied().collect();
        let responses = Responses { answered: set(answered), confirmed: false };
        are_enough(own, &voters.iter().map(|ids| set(ids)).collect::<Vec<_>>(), &responses)
    }

    #[test]
    fn answer_from_followed_leader_is_sufficient() {
        let voters = [[1, 2, 3].into(), [1, 2, 4].into()];
        for own in [3, 9] {
            let responses = |confirmed| Responses { answered: [8].into(), confirmed };
            assert!(!are_enough(own, &voters, &responses(false)));
            assert!(are_enough(own, &voters, &responses(true)));
        }
    }

    #[test]
    fn voter_needs_answers_that_form_a_majority_with_it() {
        assert!(enough(1, &[&[1]], &[]));
        assert!(!enough(1, &[&[1, 2]], &[]));
        assert!(enough(1, &[&[1, 2]], &[2]));
        assert!(!enough(1, &[&[1, 2, 3]], &[]));
        assert!(enough(1, &[&[1, 2, 3]], &[3]));
        assert!(!enough(1, &[&[1, 2, 3]], &[9]), "a learner knows less");
        assert!(!enough(1, &[&[1, 2, 3, 4]], &[2]), "half is no majority");
        assert!(enough(1, &[&[1, 2, 3, 4, 5]], &[2, 3]));
    }

    #[test]
    fn learner_needs_answer_from_one_voter() {
        assert!(enough(9, &[], &[]), "it knows no voters yet");
        assert!(!enough(9, &[&[1, 2, 3]], &[8]));
        assert!(enough(9, &[&[1, 2, 3]], &[2]));
    }

    #[test]
    fn joint_configuration_needs_old_and_new_majorities() {
        // 3 is replaced with 4, and both are away.
        let replacing: &[&[NodeId]] = &[&[1, 2, 3], &[1, 2, 4]];
        assert!(enough(1, replacing, &[2]));
        assert!(!enough(1, replacing, &[]));
        assert!(!enough(1, replacing, &[3]), "a majority of the old ones alone");
        assert!(enough(1, replacing, &[3, 4]));
        // The leaving member counts only in the old configuration.
        assert!(!enough(3, replacing, &[1]));
        assert!(enough(3, replacing, &[1, 2]));
        assert!(!enough(1, &[&[1], &[1, 2, 3]], &[]), "alone no more");
    }

    #[test]
    fn only_later_leader_may_have_truncated_log() {
        let own = LeaderId { term: 5, node_id: 2 };
        let ends_at = |last_index, term, vote_node_id| CheckInRequest {
            last_index,
            term,
            vote_node_id,
            ..CheckInRequest::default()
        };
        assert!(is_short(own, 80, &ends_at(79, 5, 2)));
        assert!(!is_short(own, 80, &ends_at(80, 5, 2)));
        assert!(is_short(own, 80, &ends_at(79, 5, 1)), "an earlier leadership of the same term");
        assert!(!is_short(own, 80, &ends_at(79, 5, 3)), "a later leadership of the same term");
        assert!(!is_short(own, 80, &ends_at(79, 6, 1)));
    }
}
