//! The health of a member: whether it stores the leader's entries, and how fast.

use super::Evidence;
use super::Finding;
use super::Health;
use crate::consensus::health::diagnosis;
use crate::consensus::health::survey::Condition;
use crate::consensus::health::survey::Survey;
use crate::consensus::health::survey::SurveyedMember;
use sdm_proto::human::age_text;
use sdm_proto::reason::Reason;

pub(crate) fn of_member(survey: &Survey, member: &SurveyedMember) -> Health {
    Health::worst(parts(survey, member, survey.can_commit()))
}

pub(crate) fn parts(survey: &Survey, member: &SurveyedMember, has_quorum: bool) -> Vec<Health> {
    let mut parts = vec![match member.condition() {
        Condition::Ok => Health::current(Evidence::Replication),
        Condition::Unknown => Health::Unknown,
        Condition::Unreachable => Health::Overdue(unreachable(member, has_quorum)),
        Condition::Stalled => Health::Bad(not_counted(survey, member, Reason::MemberDiskStalled)),
        Condition::Behind => Health::Bad(not_counted(survey, member, Reason::MemberBehind)),
    }];
    if member.has_slow_disk() {
        let message = format!(
            "each sync of member {} takes {} or more; a change waits for one or two, and an election for five",
            member.name(),
            age_text(member.own.sync_ms)
        );
        parts.push(Health::Bad(Finding::new(Reason::MemberDiskSlow, message, diagnosis::SLOW_DISK_REMEDY)));
    }
    parts
}

fn not_counted(survey: &Survey, member: &SurveyedMember, code: Reason) -> Finding {
    let message = format!("member {} answers, but does not replicate: {}", member.name(), member.problem());
    let warning = if survey.leadership.is_voter(member.ping.id) {
        ". It does not count towards the quorum, so stop no other member"
    } else {
        ""
    };
    Finding::new(code, message, diagnosis::member_remedy(member) + warning)
}

fn unreachable(member: &SurveyedMember, has_quorum: bool) -> Finding {
    let name = member.name();
    let message = format!("member {name} at {} is unreachable: {}", member.ping.node.address, member.problem());
    let lost = if has_quorum {
        format!(
            "`sdm member remove {name}`, or start a member with --learner and run `sdm member replace {name} --with NEW`"
        )
    } else {
        "run `sdm member remove` once a majority is running".to_owned()
    };
    let hint =
        format!("start sdm on its host (`systemctl start sdm`), or fix the network; if it is permanently lost: {lost}");
    Finding::new(Reason::MemberUnreachable, message, hint)
}
