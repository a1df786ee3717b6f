//! The simulated operator. It waits for the cluster to form and creates the domains. During faults it changes
//! them, and confirms a live host down if the nemesis says so. After all faults have ended, it waits for the members to
//! converge and runs the final checks.

use super::domain_client::DomainClient;
use super::expected_disks::ExpectedDisks;
use super::guest::Content;
use super::restore;
use super::vms;
use super::vms::requests::Client;
use crate::history::Guarantee;
use crate::sim::hosts::Ended;
use crate::sim::hosts::network::SimTransport;
use crate::sim::invariants::final_checks;
use crate::sim::invariants::observer;
use crate::sim::invariants::vm_checks;
use crate::sim::plan::Planted;
use crate::sim::plan::Workload;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::verify::status;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::submit;
use sdm_client::services::domains;
use sdm_client::services::settings;
use sdm_client::services::workers;
use sdm_proto::wire::v1;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "operator";

/// The directory under which workers may access storage.
pub const SHARE: &str = "/srv";

/// The name and path of each domain.
pub const DOMAINS: [(&str, &str); 2] = [("east", "/srv/east"), ("west", "/srv/west")];

/// In a run with LUNs, the last of `DOMAINS` is a block domain, and some runs have this one too.
pub const SECOND_BLOCK_DOMAIN: (&str, &str) = ("north", "/srv/north");

/// The trash retention of one domain. It is short because no garbage may remain at the end.
pub const KEPT_MS: u64 = 10_000;

/// Short, so that scheduled audits overlap with the faults.
const AUDIT_INTERVAL_MS: u64 = 10_000;

/// Short, so that the checks for restored LUNs overlap with all other work.
const LUN_CHECK_INTERVAL_MS: u64 = 2_000;

/// How long the cluster may take to form, and to converge after the faults.
const FORM_TIME: Duration = Duration::from_secs(120);
const CONVERGE_TIME: Duration = Duration::from_secs(150);

pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between status requests during faults.
const ASK_EVERY: Duration = Duration::from_secs(2);

pub const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn host(shared: Arc<Shared>, expected_disks: Arc<ExpectedDisks>) -> Ended {
    let transport = SimTransport::of(NAME, &shared.cuts);
    let mut members = Endpoints::over(&transport, &shared.plan.addresses(), 0)?;
    let spare = match tokio::time::timeout(FORM_TIME, form(&shared, &mut members, &expected_disks)).await {
        Ok(Ok(spare)) => spare,
        Ok(Err(why)) => return over(&shared, &format!("the cluster did not form: {why}")),
        Err(_) => return over(&shared, "the cluster did not form in time"),
    };
    shared.enter(Phase::Working);
    let change_domains = async {
        let client = || DomainClient::new(&shared, &members);
        let change_spare = async {
            match spare {
                Some(content) if shared.plan.changes_luns() => client().change_luns(content).await,
                Some(content) => client().reattach(content).await,
                None => {}
            }
        };
        tokio::join!(
            client().switch_sanlock(),
            change_spare,
            client().extend_meanwhile(),
            client().drain_meanwhile(),
            client().discard_meanwhile()
        );
        shared.finished.send_modify(|finished| *finished += 1);
    };
    tokio::select! {
        _ = async { tokio::join!(ask_meanwhile(&shared, &members), change_domains) } => {}
        () = confirm_down(&shared, members.clone()) => {}
    }
    match tokio::time::timeout(CONVERGE_TIME, agreement(&shared, &members)).await {
        Ok(()) => {
            if shared.plan.workload.has_vms() {
                vm_checks::finish(&mut Client::new(&shared, members.clone())).await;
            }
            final_checks::check(&shared, &mut members, &expected_disks).await;
            if shared.plan.restores {
                restore::check(&shared, &mut members, &expected_disks).await;
            }
        }
        Err(_) => {
            no_removed_voters(&shared, &members).await;
            shared.violated(Guarantee::Serves, "the members did not converge after the faults ended");
        }
    }
    shared.enter(Phase::Over);
    Ok(())
}

/// Polls the members in turn for their state hashes until the final checks begin.
async fn ask_meanwhile(shared: &Shared, members: &Endpoints) {
    for member in members.each().iter().cycle() {
        if tokio::time::timeout(ASK_EVERY, shared.wait_for(Phase::Checking)).await.is_ok() {
            return;
        }
        if let Ok(status) = status(member).await {
            observer::note_hash(shared, &status.answered_by, status.revision, &status.state_hash);
        }
    }
}

/// Confirms a worker down while the nemesis names it. With block domains its host is down. Otherwise this is a mistake,
/// and the worker's other storage calls must have returned, because no lease protects them.
async fn confirm_down(shared: &Shared, mut members: Endpoints) {
    let mut named = shared.to_confirm_down.subscribe();
    loop {
        let Some(worker) = named.wait_for(Option::is_some).await.ok().and_then(|worker| worker.clone()) else { return };
        let is_mistake = !shared.plan.has_luns();
        let call = |channel| {
            let request = v1::GetWorkerRequest { worker: worker.clone() };
            async move { workers(channel).get_worker(request).await }
        };
        if let Answer::Done(v1::GetWorkerResponse { worker: Some(lost), .. }) = members.call(TIMEOUT, call).await.0
            && if is_mistake {
                !lost.fencing_transactions.is_empty() && shared.storage.serves(&worker) && has_successors(shared)
            } else {
                // The session that was read must not be that of the next boot.
                named.borrow().as_ref() == Some(&worker)
            }
        {
            let call = |channel, header: Option<v1::MutationHeader>| {
                let reason = if is_mistake { "a mistake" } else { "no power" }.to_owned();
                let header = header.map(|header| v1::MutationHeader { reason, ..header });
                let (worker, session_id) = (worker.clone(), lost.session_id.clone());
                let request = v1::ConfirmWorkerDownRequest { header, worker, session_id };
                async move { workers(channel).confirm_worker_down(request).await }
            };
            if submit(&mut members, &shared.history, call).await.is_ok() {
                shared.coverage().count(if is_mistake { "confirmed-down-by-mistake" } else { "dead-host-confirmed" });
            }
        }
        tokio::time::sleep(POLL_INTERVAL * 5).await;
    }
}

/// Whether every lockspace has a live worker. Without one, the cluster has to believe the operator.
fn has_successors(shared: &Shared) -> bool {
    shared.applied.newest().is_some_and(|view| {
        let mut leased = view.state.domains.values().filter(|domain| domain.sanlock.is_some());
        leased.all(|domain| view.state.workers.values().any(|worker| worker.joined(domain.id).is_some()))
    })
}

fn over(shared: &Shared, why: &str) -> Ended {
    shared.violated(Guarantee::Serves, why);
    shared.enter(Phase::Over);
    Ok(())
}

fn votes(member: &v1::Member) -> bool {
    matches!(member.role.as_str(), "leader" | "follower")
}

/// Reports removed members that are still voters, which would keep any status from being `complete`.
async fn no_removed_voters(shared: &Shared, members: &Endpoints) {
    let meant = shared.roster().members.clone();
    for member in shared.current_members(members) {
        let Ok(status) = status(&member).await else { continue };
        for voter in status.members.iter().filter(|member| votes(member) && !meant.contains(&member.name)) {
            let what = format!("{} was removed, but {} still counts its vote", voter.name, status.answered_by);
            shared.violated(Guarantee::Kept, what);
        }
    }
}

fn complete(shared: &Shared, status: &v1::GetStatusResponse) -> bool {
    let voter = |member: &&v1::Member| member.reachable && votes(member);
    let voters: BTreeSet<&str> = status.members.iter().filter(voter).map(|member| member.name.as_str()).collect();
    let roster = shared.roster();
    let all = roster.members.len();
    let known = roster.members.iter().all(|name| voters.contains(name.as_str()));
    status.has_quorum && !status.leader.is_empty() && known && status.members.len() == all
}

/// Returns the content of the spare disk, in a run that has one.
async fn form(
    shared: &Arc<Shared>,
    members: &mut Endpoints,
    expected_disks: &ExpectedDisks,
) -> Result<Option<Content>, String> {
    for member in shared.current_members(members) {
        while !status(&member).await.is_ok_and(|status| complete(shared, &status)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    if shared.plan.workload == Workload::Locks {
        return Ok(None);
    }
    for (name, path) in shared.plan.domains() {
        create_domain(shared, members, name, path).await?;
    }
    if shared.plan.fences {
        DomainClient::new(shared, members).enable_fencing().await?;
    }
    let has_spare = shared.plan.reattaches || shared.plan.changes_luns();
    let spare = if has_spare { Some(DomainClient::new(shared, members).create_spare().await?) } else { None };
    if shared.plan.planted == Some(Planted::StorageNotSynced) {
        // The domains must be durable, or no operation would ever succeed.
        shared.storage.files.forget_syncs();
    }
    while let Err(why) = keep_deleted(shared, members, shared.plan.trash_domain()).await {
        tracing::info!(why, "the trash retention is not set yet");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while let Err(why) = schedule_audits(shared, members).await {
        tracing::info!(why, "the audit interval is not set yet");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while shared.plan.commits_snapshots() && change_setting(shared, members, "commit_size_min", 0).await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if shared.plan.has_luns() {
        while change_setting(shared, members, "lun_check_interval", LUN_CHECK_INTERVAL_MS).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    if shared.plan.workload == Workload::BlockVms {
        // So little that guests reach the ends of their devices, and empty their hosts' reserves.
        for (key, value) in [("thin_headroom", 1), ("thin_reserve", rand::random_range(2..=6))] {
            while change_setting(shared, members, key, value).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
    if shared.plan.workload.has_vms() {
        vms::create_disks(&mut Client::new(shared, members.clone()), expected_disks).await;
    }
    Ok(spare)
}

/// Retries until a worker has registered and created the domain.
pub async fn create_domain(shared: &Shared, members: &mut Endpoints, name: &str, path: &str) -> Result<(), String> {
    shared.storage.files.mount(path.as_ref()).map_err(|error| error.to_string())?;
    if shared.plan.is_block(name) {
        return DomainClient::new(shared, members).create_block_domain(name, path).await;
    }
    while let Err(why) = try_create_domain(shared, members, name, path).await {
        tracing::info!(name, why, "the domain is not created yet");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if shared.plan.sanlock { DomainClient::new(shared, members).enable_sanlock(name).await } else { Ok(()) }
}

async fn try_create_domain(shared: &Shared, members: &mut Endpoints, name: &str, path: &str) -> Result<(), String> {
    let call = |channel, header| {
        let request = v1::CreateDomainRequest {
            header,
            name: name.to_owned(),
            path: path.to_owned(),
            local: false,
            ..Default::default()
        };
        async move { domains(channel).create_domain(request).await }
    };
    let id = submit(members, &shared.history, call).await?;
    committed(members, &id).await
}

/// Deleted disks of this domain can be restored for a while.
async fn keep_deleted(shared: &Shared, members: &mut Endpoints, domain: &str) -> Result<(), String> {
    let call = |channel, header| {
        let retention = Some(v1::set_domain_request::Retention::RetentionMs(KEPT_MS));
        let request = v1::SetDomainRequest { header, domain: domain.to_owned(), retention, ..Default::default() };
        async move { domains(channel).set_domain(request).await }
    };
    let id = submit(members, &shared.history, call).await?;
    committed(members, &id).await
}

/// Does nothing in a cluster that is upgraded only later.
async fn schedule_audits(shared: &Shared, members: &mut Endpoints) -> Result<(), String> {
    if shared.plan.levels_behind > 0 {
        return Ok(());
    }
    change_setting(shared, members, "audit_interval", AUDIT_INTERVAL_MS).await
}

async fn change_setting(shared: &Shared, members: &mut Endpoints, key: &str, value: u64) -> Result<(), String> {
    let call = |channel, header| {
        let request = v1::ChangeSettingRequest { header, key: key.to_owned(), value: Some(value) };
        async move { settings(channel).change_setting(request).await }
    };
    let id = submit(members, &shared.history, call).await?;
    committed(members, &id).await
}

pub async fn committed(members: &mut Endpoints, id: &str) -> Result<(), String> {
    let ended = follow(members, id, FORM_TIME).await?;
    if ended.phase == "committed" { Ok(()) } else { Err(format!("{:?}", ended.refusal)) }
}

/// Whether the feature level has reached the highest that the members support.
fn is_upgraded(status: &v1::GetStatusResponse) -> bool {
    status.members.iter().all(|member| member.feature_level_max <= status.feature_level)
}

/// Waits until all members serve, see each other, are upgraded, and have the same index and state hash.
pub async fn agreement(shared: &Shared, members: &Endpoints) {
    loop {
        let mut states = Vec::new();
        let current_members = shared.current_members(members);
        for member in &current_members {
            match status(member).await {
                Ok(status) if complete(shared, &status) && is_upgraded(&status) => {
                    observer::note_hash(shared, &status.answered_by, status.revision, &status.state_hash);
                    states.push((status.revision, status.state_hash));
                }
                Ok(status) => tracing::info!(?status, "not complete yet"),
                Err(why) => tracing::info!(why, "no answer yet"),
            }
        }
        let same = states.first().is_some_and(|first| states.iter().all(|state| state == first));
        if states.len() == current_members.len() && same {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
