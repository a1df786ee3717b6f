//! The operator: waits until the cluster has formed and makes the domains; and at the end, after everything was healed,
//! demands what a user would: service through every member, nothing open, nothing locked, no garbage, and everything
//! that was acknowledged.

use super::expected_disks::Shelf;
use super::restore;
use crate::history::Promise;
use crate::sim::hosts::Ended;
use crate::sim::hosts::network::SimTransport;
use crate::sim::invariants::final_checks;
use crate::sim::invariants::observer;
use crate::sim::plan::Planted;
use crate::sim::plan::Workload;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::verify::status;
use crate::workload::Endpoints;
use crate::workload::ask_for;
use crate::workload::domains;
use crate::workload::follow;
use sdm_proto::wire::v1;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The operator's host.
pub const NAME: &str = "operator";

/// Beneath this folder workers work.
pub const SHARE: &str = "/srv";

/// The domains, and the folders in which they lie.
pub const DOMAINS: [(&str, &str); 2] = [("east", "/srv/east"), ("west", "/srv/west")];

/// How long deleted disks of the first domain are kept. Short, for at the end no garbage may be left.
pub const KEPT_MS: u64 = 10_000;

/// How long the cluster may take to form, and to converge after everything was healed.
const FORM_TIME: Duration = Duration::from_secs(120);
const CONVERGE_TIME: Duration = Duration::from_secs(150);

/// Between two looks.
pub const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Between two questions while there are faults.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// How long one question is asked.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Forms, and judges at the end.
pub async fn host(shared: Arc<Shared>, shelf: Arc<Shelf>) -> Ended {
    let transport = SimTransport::of(NAME, &shared.cuts);
    let mut members = Endpoints::over(&transport, &shared.plan.addresses(), 0)?;
    match tokio::time::timeout(FORM_TIME, form(&shared, &mut members)).await {
        Ok(Ok(())) => shared.enter(Phase::Working),
        Ok(Err(why)) => return over(&shared, &format!("the cluster does not form: {why}")),
        Err(_) => return over(&shared, "the cluster does not form in time"),
    }
    ask_meanwhile(&shared, &members).await;
    match tokio::time::timeout(CONVERGE_TIME, agreement(&shared, &members)).await {
        Ok(()) => {
            final_checks::judge(&shared, &mut members, &shelf).await;
            if shared.plan.restores {
                restore::judge(&shared, &mut members, &shelf).await;
            }
        }
        Err(_) => {
            no_removed_voters(&shared, &members).await;
            shared.violated(Promise::Serves, "the members do not come to agree after everything was healed");
        }
    }
    shared.enter(Phase::Over);
    Ok(())
}

/// Asks one member after the other how it is, until it is time to check.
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

fn over(shared: &Shared, why: &str) -> Ended {
    shared.violated(Promise::Serves, why);
    shared.enter(Phase::Over);
    Ok(())
}

fn votes(member: &v1::Member) -> bool {
    matches!(member.role.as_str(), "leader" | "follower")
}

/// Names whoever was removed and still has a vote: while there is one, no status is `complete`.
async fn no_removed_voters(shared: &Shared, members: &Endpoints) {
    let meant = shared.roster().members.clone();
    for member in shared.standing(members) {
        let Ok(status) = status(&member).await else { continue };
        for voter in status.members.iter().filter(|seated| votes(seated) && !meant.contains(&seated.name)) {
            let what = format!("{} was removed, and {} counts its vote", voter.name, status.answered_by);
            shared.violated(Promise::Kept, what);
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

async fn form(shared: &Shared, members: &mut Endpoints) -> Result<(), String> {
    for member in shared.standing(members) {
        while !status(&member).await.is_ok_and(|status| complete(shared, &status)) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
    if shared.plan.workload == Workload::Locks {
        return Ok(());
    }
    for (name, path) in DOMAINS {
        shared.storage.files.mount(path.as_ref()).map_err(|error| error.to_string())?;
        while let Err(why) = create_domain(shared, members, name, path).await {
            tracing::info!(name, why, "the domain is not there yet");
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
    if shared.plan.planted == Some(Planted::StorageNotSynced) {
        // The domains are durable: without them nothing would ever be done.
        shared.storage.files.forget_syncs();
    }
    while let Err(why) = keep_deleted(shared, members, DOMAINS[0].0).await {
        tracing::info!(why, "the domain has no trash yet");
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(())
}

async fn create_domain(shared: &Shared, members: &mut Endpoints, name: &str, path: &str) -> Result<(), String> {
    let call = |channel, header| {
        let request = v1::CreateDomainRequest { header, name: name.to_owned(), path: path.to_owned(), local: false };
        async move { domains(channel).create_domain(request).await }
    };
    let id = ask_for(members, &shared.history, call).await?;
    committed(members, &id).await
}

/// Deleted disks of this domain can be restored for a while.
async fn keep_deleted(shared: &Shared, members: &mut Endpoints, domain: &str) -> Result<(), String> {
    let call = |channel, header| {
        let retention = Some(v1::set_domain_request::Retention::RetentionMs(KEPT_MS));
        let request = v1::SetDomainRequest { header, domain: domain.to_owned(), retention };
        async move { domains(channel).set_domain(request).await }
    };
    let id = ask_for(members, &shared.history, call).await?;
    committed(members, &id).await
}

async fn committed(members: &mut Endpoints, id: &str) -> Result<(), String> {
    let ended = follow(members, id, FORM_TIME).await?;
    if ended.phase == "committed" { Ok(()) } else { Err(format!("{:?}", ended.refusal)) }
}

/// Whether the cluster behaves as the builds of its members can.
fn is_upgraded(status: &v1::GetStatusResponse) -> bool {
    status.members.iter().all(|member| member.feature_level_max <= status.feature_level)
}

/// Waits until all members serve, see each other, behave as the newest build, and are at one index with one state.
pub async fn agreement(shared: &Shared, members: &Endpoints) {
    loop {
        let mut states = Vec::new();
        let standing = shared.standing(members);
        for member in &standing {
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
        if states.len() == standing.len() && same {
            return;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
