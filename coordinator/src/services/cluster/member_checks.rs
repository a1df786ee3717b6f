//! The health checks of the quorum, and of each member's reachability, disk and replication.

use super::members::is_pending;
use super::status_checks::push_warnings;
use crate::consensus::core::Core;
use crate::consensus::health::diagnosis;
use crate::consensus::health::survey::Survey;
use crate::consensus::health::survey::SurveyedMember;
use crate::present::check;
use crate::present::health::Health;
use crate::present::health::members;
use crate::present::warning;
use sdm_proto::human::age_text;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;

/// `is_confirmed` is whether a leader has confirmed this status.
pub(super) fn quorum_check(core: &Core, survey: &Survey, is_confirmed: bool) -> Option<v1::HealthCheck> {
    if is_confirmed && survey.can_commit() {
        return None;
    }
    let mut hint = diagnosis::remedy(core, survey);
    if is_confirmed {
        let message = "the cluster has a leader, but no majority of the voters stores its entries".to_owned();
        return Some(check(Reason::NoQuorum, "error", message, hint));
    }
    let member = core.member_name();
    let age = age_text(core.inner.last_read.age_ms());
    if !diagnosis::is_quorum_lost(core, survey) {
        let message = format!(
            "no leader confirmed this status in time, so it may be stale; member {member} got its last confirmation \
             {age} ago"
        );
        let hint = "repeat `sdm status`; if this recurs, check the load of the members' hosts and the network, or \
                    raise election_timeout";
        return Some(check(Reason::ClusterSlow, "warn", message, hint));
    }
    if !survey.has_majority(SurveyedMember::is_reachable) {
        hint += ". Until then, read with --stale. If they are permanently lost, run `sdm backup create FILE --stale` \
                 and restore that backup";
    }
    let message = format!("no leader has confirmed a read of member {member} for {age}, so this status may be stale");
    Some(check(Reason::NoQuorum, "error", message, hint))
}

pub(super) fn member_checks(survey: &Survey, has_quorum: bool, checks: &mut Vec<v1::HealthCheck>) {
    for member in &survey.members {
        let parts = members::parts(survey, member, has_quorum);
        checks.extend(parts.into_iter().filter_map(Health::into_finding).map(warning));
    }
    let broken = survey.broken_links().into_iter().map(|(from, to)| {
        let message = format!("member {} cannot reach member {}, although both are running", from.name(), to.name());
        (message, diagnosis::link_remedy(to))
    });
    push_warnings(checks, Reason::MembersDisconnected, broken.collect());
}

pub(super) fn voter_count_check(members: &[v1::Member], checks: &mut Vec<v1::HealthCheck>) {
    let voters = members.iter().filter(|member| member.is_voter()).count();
    if voters == 1 {
        let message = "the cluster has only one voter: losing that member loses the cluster".to_owned();
        let hint = "add two members with `sdm join` or `sdm coordinator --join`";
        checks.push(check(Reason::SingleVoter, "warn", message, hint));
    } else if voters > 0 && voters % 2 == 0 && !members.iter().any(is_pending) {
        let message = format!("the cluster has {voters} voters, which tolerate no more failures than {}", voters - 1);
        let hint = match members.iter().find(|member| member.role == "learner" && member.reachable) {
            Some(learner) => format!("give the learner a vote: `sdm member promote {}`", learner.name),
            None => "add one member, or remove one: `sdm member remove NAME`".to_owned(),
        };
        checks.push(check(Reason::EvenVoters, "warn", message, hint));
    }
}
