//! The `ClusterService` handlers. Status also answers without a quorum, and then reports that it may be stale.

use super::block_checks::draining_notices;
use super::member_checks::member_checks;
use super::member_checks::quorum_check;
use super::member_checks::voter_count_check;
use super::members::members;
use super::replica_checks::backup_notice;
use super::status_checks::push_findings;
use super::worker_checks::observed_checks;
use super::worker_checks::worker_checks;
use crate::background::backups;
use crate::background::domain_totals;
use crate::background::version_report;
use crate::consensus::core::Core;
use crate::consensus::divergence;
use crate::consensus::health::survey::Survey;
use crate::consensus::health::survey::SurveyedMember;
use crate::consensus::reachability::Detail;
use crate::consensus::reachability::Ping;
use crate::history;
use crate::membership;
use crate::present;
use crate::present::check;
use crate::present::health;
use crate::request::page::Page;
use crate::request::stale;
use crate::services::certificate::checks::tls_checks;
use crate::services::cluster::backup_checks::backup_checks;
use crate::services::cluster::host_checks::host_checks;
use crate::services::cluster::restore_checks::restore_notices;
use crate::services::cluster::space_checks::space_checks;
use crate::services::cluster::status_checks::mount_notices;
use crate::services::cluster::status_checks::operator_checks;
use sdm_proto::human::hex;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::change_membership_request::Change;
use sdm_proto::wire::v1;
use sdm_raft_store::StateView;
use sdm_state::State;
use tokio::time::Instant;

pub(crate) async fn get_status(core: &Core, _: v1::GetStatusRequest) -> Result<v1::GetStatusResponse, Refusal> {
    Ok(status(core).await)
}

pub(crate) async fn status(core: &Core) -> v1::GetStatusResponse {
    let began_unix_ms = unix_ms();
    let time = core.status_timeout();
    let (read, survey) = tokio::join!(core.read(Instant::now() + time), Survey::take(core, Detail::Full, time));
    let is_confirmed = read.is_ok();
    let has_quorum = is_confirmed && survey.can_commit();
    let view = read.unwrap_or_else(|_| stale::own_view(core));
    let others = survey.members.iter().filter(|member| member.ping.id != core.node_id());
    let pings: Vec<Ping> = others.map(|member| member.ping.clone()).collect();
    let members = members(core, &survey, &view.state);
    let mut checks = Vec::from_iter(quorum_check(core, &survey, is_confirmed));
    member_checks(&survey, has_quorum, &mut checks);
    voter_count_check(&members, &mut checks);
    let shown = core.display_state(&view.state);
    worker_checks(&shown, &mut checks);
    illegal_check(&view.state, &mut checks);
    push_findings(&mut checks, health::volumes::findings(&view.state));
    state_checks(&view, &shown, &mut checks);
    let others = pings.iter().filter_map(|ping| ping.answer.as_ref().ok()?.backups.clone());
    let backups: Vec<_> = backups::report(core).into_iter().chain(others).collect();
    backup_checks(&backups, &mut checks);
    observed_checks(core, &pings, &mut checks);
    tls_checks(core, &view.state, &pings, &mut checks);
    host_checks(core, &view.state, &pings, began_unix_ms, &mut checks);
    let mut notices = space_checks(&view.state, &domain_totals::recent(core, &view.state), &mut checks);
    notices.extend(draining_notices(&view.state));
    notices.extend(mount_notices(&view.state));
    notices.extend(restore_notices(&view.state));
    notices.extend(backup_notice(&view.state));
    notices.extend(history::status::checks(core, &pings, &mut checks));
    let meta = &view.state.meta;
    v1::GetStatusResponse {
        cluster_id: meta.cluster_id.map(|id| id.to_string()).unwrap_or_default(),
        pool_id: meta.pool_id.to_string(),
        epoch: meta.epoch,
        revision: view.applied_index().unwrap_or_default(),
        feature_level: meta.feature_level,
        clock_ms: core.display_clock_ms(&view.state),
        has_quorum,
        tolerated_failures: has_quorum.then(|| survey.tolerated_failures()),
        leader: survey.leader.and_then(|id| survey.member(id)).map_or("", SurveyedMember::name).to_owned(),
        term: survey.leadership.term,
        answered_by: core.member_name().to_string(),
        state_hash: hex(&view.state.hash()),
        counts: Some(counts(&view.state)),
        members,
        checks,
        notices,
        backups,
        lockspaces: present::leases::all_lockspaces(&shown),
        leases: present::leases::leases(&shown, None),
        replicas: present::replica_ages(&view.state),
    }
}

pub(crate) async fn list_members(
    core: &Core,
    request: v1::ListMembersRequest,
) -> Result<v1::ListMembersResponse, Refusal> {
    let page = Page::parse("members", request.page.as_ref())?;
    let survey = Survey::take(core, Detail::Full, core.status_timeout()).await;
    let view = stale::own_view(core);
    let members = members(core, &survey, &view.state);
    // Announced members have no id yet, and sort last.
    let place =
        |(at, member): (usize, v1::Member)| (if member.id == 0 { u64::MAX - at as u64 } else { member.id }, member);
    let mut rows: Vec<_> = members.into_iter().enumerate().map(place).collect();
    rows.sort_by_key(|(place, _)| *place);
    let (items, page) = page.take(rows.into_iter(), view.applied_index().unwrap_or_default(), |member| member);
    Ok(v1::ListMembersResponse { items, page: Some(page) })
}

pub(crate) async fn add_member(
    core: &Core,
    request: v1::AddMemberRequest,
) -> Result<v1::ChangeMembershipResponse, Refusal> {
    let v1::AddMemberRequest { name, address, learner } = request;
    change(core, Change::Add(wire::change_membership_request::Add { name, address, learner })).await
}

pub(crate) async fn promote_member(
    core: &Core,
    request: v1::PromoteMemberRequest,
) -> Result<v1::ChangeMembershipResponse, Refusal> {
    change(core, Change::Promote(request.member)).await
}

pub(crate) async fn remove_member(
    core: &Core,
    request: v1::RemoveMemberRequest,
) -> Result<v1::ChangeMembershipResponse, Refusal> {
    change(core, Change::Remove(request.member)).await
}

pub(crate) async fn replace_member(
    core: &Core,
    request: v1::ReplaceMemberRequest,
) -> Result<v1::ChangeMembershipResponse, Refusal> {
    let v1::ReplaceMemberRequest { old, new, only_voter } = request;
    let only_voter = only_voter || membership::is_only_voter(core, &old);
    change(core, Change::Replace(wire::change_membership_request::Replace { old, new, only_voter })).await
}

pub(crate) async fn transfer_leader(
    core: &Core,
    request: v1::TransferLeaderRequest,
) -> Result<v1::ChangeMembershipResponse, Refusal> {
    let v1::TransferLeaderRequest { to, mut from } = request;
    if from.is_empty() {
        from = core.leadership().borrow().leader_name().unwrap_or_default().to_owned();
    }
    change(core, Change::TransferLeader(wire::change_membership_request::TransferLeader { to, from })).await
}

pub(crate) async fn issue_request_id(
    core: &Core,
    _: v1::IssueRequestIdRequest,
) -> Result<v1::IssueRequestIdResponse, Refusal> {
    let view = core.read(Instant::now() + limits::LEADER_WAIT).await?;
    let meta = &view.state.meta;
    Ok(v1::IssueRequestIdResponse {
        request_id: request_id::issue(meta.clock_ms, rand::random()).to_string(),
        remembered_ms: meta.settings.request_window_ms,
    })
}

async fn change(core: &Core, change: Change) -> Result<v1::ChangeMembershipResponse, Refusal> {
    let changed = membership::change(core, change).await?;
    let leadership = core.leadership().borrow().clone();
    let mut voters = changed.voters;
    let mut leader = changed.leader;
    if voters.is_empty() {
        let known = leadership.raft_members.values().filter(|raft_member| raft_member.voter);
        voters = known.map(|raft_member| raft_member.node.name.clone()).collect();
    }
    if leader.is_empty() {
        leader = leadership.leader_name().unwrap_or_default().to_owned();
    }
    Ok(v1::ChangeMembershipResponse {
        changed: changed.changed,
        message: changed.message,
        hint: changed.hint,
        revision: core.view().applied_index().unwrap_or_default(),
        voters,
        leader,
    })
}

fn state_checks(view: &StateView, shown: &State, checks: &mut Vec<v1::HealthCheck>) {
    if let Err(refusal) = view.state.refuse_suspended() {
        checks.push(check(refusal.reason, "error", refusal.message.into(), refusal.hint));
    }
    if let Some(refusal) = divergence::disagreement(view) {
        checks.push(check(refusal.reason, "error", refusal.message.into(), refusal.hint));
    }
    checks.extend(operator_checks(shown));
    if let Some((level, members)) = version_report::held_back(&view.state) {
        let message = format!(
            "the feature level is {}, and cannot be raised to {level} until these members support it: {}",
            view.state.meta.feature_level,
            members.join(", ")
        );
        let hint = "upgrade these members; the level is then raised automatically";
        checks.push(check(Reason::FeatureLevel, "warn", message, hint));
    }
}

fn illegal_check(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let illegal = state.illegal_volumes();
    if illegal > 0 {
        let volumes = if illegal == 1 { "1 volume is".to_owned() } else { format!("{illegal} volumes are") };
        let message = format!("{volumes} illegal: an operator set this, or the storage differs from the catalog");
        let hint = "`sdm disk list` shows their disks (STATE), and `sdm explain DISK` gives the reason and the \
                    remedy; after a restore, the disks in `sdm gc trash list` are illegal too";
        checks.push(check(Reason::IllegalVolumes, "warn", message, hint));
    }
}

fn counts(state: &State) -> v1::Counts {
    let count = |n: usize| n as u64;
    let held = state.locks_held();
    v1::Counts {
        domains: count(state.domains.len()),
        disks: count(state.disks.len()),
        volumes: count(state.volumes.len()),
        workers_live: count(state.live_workers()),
        workers: count(state.workers.len()),
        workers_draining: count(state.workers.values().filter(|row| row.is_live() && row.draining.is_some()).count()),
        locks_held: count(held),
        locks_waiting: count(state.locks.len() - held),
        transactions_open: count(state.open_txns()),
        jobs: count(state.jobs.len()),
        garbage: count(state.garbage.len()),
        sessions: count(state.sessions.len()),
    }
}
