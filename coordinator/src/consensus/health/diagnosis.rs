//! Explains a request that no quorum has answered, from what the members have measured.

use super::survey::Condition;
use super::survey::Survey;
use super::survey::SurveyedMember;
use crate::consensus::core::Core;
use crate::consensus::reachability;
use sdm_proto::human::age_text;
use sdm_proto::limits;

/// Whether there is evidence of a lost quorum, after a read has failed. A single timeout is none.
pub(crate) fn is_quorum_lost(core: &Core, survey: &Survey) -> bool {
    let may_run = |voter: &SurveyedMember| voter.is_reachable() || voter.ping.has_timed_out;
    !survey.has_majority(may_run) || core.inner.last_read.has_failed_for(limits::LEADER_WAIT)
}

/// The cause, and what to do about it.
pub(crate) fn remedy(core: &Core, survey: &Survey) -> String {
    let other_leader = survey.leader.filter(|id| *id != core.node_id()).and_then(|id| survey.member(id));
    if let Some(leader) = other_leader
        && survey.can_commit()
        && let Some(own) = survey.member(core.node_id())
        && own.fails_to_replicate()
    {
        let remedy = member_remedy(own);
        return format!(
            "{} leads a majority, so use another endpoint. Member {} is not part of it: {}; {remedy}",
            leader.name(),
            own.name(),
            own.problem()
        );
    }
    if let Some((follower, leader)) = leader_behind_broken_link(survey) {
        return format!(
            "{} follows the leader {}, so use another endpoint. Member {} cannot reach that leader; {}",
            follower.name(),
            leader.name(),
            core.member_name(),
            link_remedy(leader)
        );
    }
    let voters = survey.voters().count();
    let needed = voters / 2 + 1;
    let missing = list(survey, |voter| (!voter.is_reachable()).then(|| voter.name().to_owned()));
    if !survey.has_majority(SurveyedMember::is_reachable) {
        let moved = reachability::address_change_hint(core).unwrap_or_default();
        return format!(
            "{moved}{needed} of {voters} voters must be running and reach each other, but these do not answer: \
             {missing}. Start the members that are down, or fix the network"
        );
    }
    let reached = survey.voters().filter(|voter| voter.is_reachable()).count();
    let start = if missing.is_empty() { String::new() } else { format!(", or start {missing}") };
    format!("{reached} of {voters} voters are running, so do not restore a backup. {}{start}", running_remedy(survey))
}

/// A member that answers and its leader, if that member reaches the leader and this one does not.
fn leader_behind_broken_link(survey: &Survey) -> Option<(&SurveyedMember, &SurveyedMember)> {
    survey.voters().find_map(|follower| {
        let id = follower.own.confirmed_leader.filter(|id| !follower.own.unreachable_voters.contains(id))?;
        survey.member(id).filter(|leader| !leader.is_reachable()).map(|leader| (follower, leader))
    })
}

/// The remedy if a majority of the voters is running.
fn running_remedy(survey: &Survey) -> String {
    let mut problems = Vec::new();
    for voter in survey.voters().filter(|voter| voter.fails_to_replicate()) {
        problems.push(format!("Member {} does not count: {}; {}", voter.name(), voter.problem(), member_remedy(voter)));
    }
    let sync_time = |voter: &SurveyedMember| {
        let sync_ms = voter.own.sync_ms;
        voter.has_slow_disk().then(|| format!("{} on {}", age_text(sync_ms), voter.name()))
    };
    let slow = list(survey, sync_time);
    if !slow.is_empty() {
        problems.push(format!("A sync takes {slow}; wait, or {SLOW_DISK_REMEDY}"));
    }
    for (from, to) in survey.broken_links() {
        problems.push(format!("Member {} cannot reach {}; {}", from.name(), to.name(), link_remedy(to)));
    }
    if problems.is_empty() {
        let remedy = "They report no slow disk and no broken link. If this lasts, read their logs, check the load of \
                      their hosts, and raise election_timeout on overloaded ones";
        return remedy.to_owned();
    }
    problems.join(". ")
}

pub(crate) const SLOW_DISK_REMEDY: &str =
    "keep guest data and backups off the disk of the member's data directory, or move that directory to a faster disk";

pub(crate) fn link_remedy(to: &SurveyedMember) -> String {
    format!("check the firewall and the route for {}", to.ping.node.address)
}

/// The remedy for a member that answers, but does not count.
pub(crate) fn member_remedy(member: &SurveyedMember) -> String {
    match member.condition() {
        Condition::Stalled => {
            "check the disk and the file system of its data directory, and the kernel's log".to_owned()
        }
        Condition::Behind | Condition::Unreachable | Condition::Unknown | Condition::Ok => format!(
            "unless it is catching up after a start, check that the leader reaches {}, also with large packets (MTU)",
            member.ping.node.address
        ),
    }
}

fn list(survey: &Survey, text: impl Fn(&SurveyedMember) -> Option<String>) -> String {
    survey.voters().filter_map(text).collect::<Vec<_>>().join(", ")
}
