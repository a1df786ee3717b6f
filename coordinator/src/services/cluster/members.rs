//! The list of members, as `sdm status` and `sdm member list` show it.

use crate::consensus::core::Core;
use crate::consensus::health::own_status::LEADER;
use crate::consensus::health::survey::Survey;
use crate::consensus::health::survey::SurveyedMember;
use crate::present;
use crate::present::health::Health;
use crate::present::health::members::of_member;
use crate::services::member;
use sdm_proto::human::hex;
use sdm_proto::wire::internal::v1::PingResponse;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::cluster::members::AnnouncedMember;

const ANNOUNCED: &str = "announced";

/// The role of a member that has joined but is not in the Raft membership yet.
const JOINING: &str = "joining";

/// All members, including unreachable, joining and announced ones.
pub(super) fn members(core: &Core, survey: &Survey, state: &State) -> Vec<v1::Member> {
    let own = member::ping(core);
    let answers = survey.members.iter().filter_map(|member| member.ping.answer.as_ref().ok());
    let committed = answers.chain([&own]).map(|answer| answer.committed_index).max().unwrap_or_default();
    let mut rows = Vec::new();
    for member in &survey.members {
        let is_own = member.ping.id == core.node_id();
        let answer = if is_own { Some(&own) } else { member.ping.answer.as_ref().ok() };
        let mut row = row(survey, state, member);
        if let Some(answer) = answer {
            add_answer(&mut row, answer);
        }
        // A follower applies committed entries before its own copy of them is durable.
        let durable = member.follower.map(|follower| follower.durable_index).filter(|index| *index > 0);
        let applied = answer.map(|answer| answer.applied_index);
        row.lag = durable.into_iter().chain(applied).min().map_or(0, |index| committed.saturating_sub(index));
        rows.push(row);
    }
    rows.extend(state.meta.announced_members.iter().map(announced));
    rows
}

fn row(survey: &Survey, state: &State, member: &SurveyedMember) -> v1::Member {
    let id = member.ping.id;
    let role = match survey.leadership.raft_members.get(&id) {
        _ if survey.leader == Some(id) => LEADER,
        Some(raft_member) if raft_member.voter => "follower",
        Some(_) => "learner",
        None => JOINING,
    };
    let mut error = member.problem();
    if role == JOINING && error.is_empty() {
        "not in the Raft membership: the member is being admitted or removed".clone_into(&mut error);
    }
    let known = state.members.get(&id);
    v1::Member {
        name: member.name().to_owned(),
        id,
        address: member.ping.node.address.clone(),
        role: role.to_owned(),
        reachable: member.is_reachable(),
        state: member.condition().name().to_owned(),
        health: Some(present::health(of_member(survey, member))),
        witness: member.own.is_witness,
        error,
        version: known.map(|known| known.version.clone()).unwrap_or_default(),
        feature_level_max: known.map_or(0, |known| known.feature_level_max),
        ..v1::Member::default()
    }
}

fn add_answer(row: &mut v1::Member, answer: &PingResponse) {
    row.applied_index = answer.applied_index;
    row.version.clone_from(&answer.version);
    row.feature_level_max = answer.feature_level_max;
    if let Some(point) = answer.hashes.last() {
        row.hash_index = point.index;
        row.state_hash = hex(&point.hash);
    }
}

/// A member that was announced and has not joined yet.
fn announced(expected: &AnnouncedMember) -> v1::Member {
    let role = if expected.learner { "learner" } else { "voter" };
    v1::Member {
        name: expected.name.to_string(),
        address: expected.address.clone(),
        role: ANNOUNCED.to_owned(),
        health: Some(present::health(Health::Unknown)),
        error: format!("has not joined yet; will be a {role}"),
        ..v1::Member::default()
    }
}

/// Whether the member is announced or joining.
pub(super) fn is_pending(member: &v1::Member) -> bool {
    member.role == ANNOUNCED || member.role == JOINING
}
