//! On the leader, starts the syncs that are due and advances the tasks of replicas. The state has all progress, so a
//! new leader continues, and `apply` ignores what two leaders propose twice.

use std::time::Duration;

use futures_util::future::join_all;
use sdm_proto::ids::DomainId;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::Touched;
use sdm_state::replicas::awaits_collection;
use sdm_state::replicas::is_due;
use sdm_state::replicas::next_step;
use sdm_state::tables::replicas::Replica;

use crate::consensus::core::Core;
use crate::present::local_seconds;
use crate::request::call::Call;
use crate::request::disk_files::require_no_hidden_writer;
use crate::request::measure;
use crate::request::replicas::start_sync;

/// How often the schedules are checked. This is also the shortest interval, and the pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// Replicas per round. A step may first wait for a worker to measure its disks.
const REPLICAS_AT_ONCE: usize = 16;
/// How long a task waits for a worker that has just started to probe the replica's domain.
const PROBE_WAIT_MS: u64 = 30_000;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let rounds = async {
        let mut changes = core.watch_row(Touched::Replicas);
        loop {
            _ = tokio::time::timeout(PAUSE, changes.changed()).await;
            let is_leader = core.leadership().borrow().own.is_some();
            if !is_leader {
                continue;
            }
            let has_succeeded = round(&core).await;
            if !has_succeeded {
                tokio::time::sleep(PAUSE).await;
            }
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

/// Returns false if a proposal failed.
async fn round(core: &Core) -> bool {
    let view = core.view();
    let state = &view.state;
    if state.is_suspended() {
        return true;
    }
    let needs_entry = |replica: &&Replica| match &replica.task {
        Some(task) => task.step.is_none() && !awaits_collection(state, replica) && !awaits_probe(state, replica.domain),
        None => replica.policy.every_s > 0 && is_due(state, replica, local_seconds(&replica.policy)),
    };
    let steps: Vec<_> = state
        .replicas
        .values()
        .filter(needs_entry)
        .take(REPLICAS_AT_ONCE)
        .map(|replica| advance(core, state, replica))
        .collect();
    let failures: Vec<Refusal> = join_all(steps).await.into_iter().filter_map(Result::err).collect();
    if let Some(refusal) = failures.first() {
        tracing::warn!(%refusal, "cannot advance a replica; trying again");
    }
    failures.is_empty()
}

/// Whether the domain is unreachable only until a new worker has probed it. A copy would be refused meanwhile, so the
/// restart of a worker would fail a running sync.
fn awaits_probe(state: &State, domain: DomainId) -> bool {
    let Some(row) = state.domains.get(&domain) else { return false };
    if state.workers_reaching(domain).next().is_some() {
        return false;
    }
    state.workers.values().any(|worker| {
        let is_new = worker.is_live() && state.meta.clock_ms < worker.since_ms.saturating_add(PROBE_WAIT_MS);
        is_new && worker.owns(&row.location) && !worker.domains.contains_key(&domain)
    })
}

/// Starts a scheduled sync if the replica has no task, and otherwise proposes the task's next step.
async fn advance(core: &Core, state: &State, replica: &Replica) -> Result<(), Refusal> {
    if replica.task.is_none() {
        let header =
            v1::MutationHeader { initiator: "the schedule".to_owned(), no_wait_lock: true, ..Default::default() };
        let request =
            v1::SyncReplicaRequest { header: Some(header), replica: replica.name.to_string(), compare: false };
        return Box::pin(start_sync(core, request, true)).await.map(drop);
    }
    let mut refusal = None;
    if let Some(spec) = next_step(state, replica) {
        refusal = require_no_hidden_writer(core, state, &spec).await.err();
        measure::before_transaction(core, state, &spec, None).await;
    }
    Call::begin(core)
        .propose(Command::AdvanceReplica { name: replica.name.clone(), unix_ms: unix_ms(), refusal })
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn a_task_waits_only_for_the_first_probe_of_a_new_worker() {
        let mut sample = Sample::new();
        let domain = sample.state.domains.values().find(|row| row.name.as_str() == "nfs2").unwrap().id;
        sample.arrive("b");
        assert!(!awaits_probe(&sample.state, domain), "worker a reaches it");
        sample.see("a", "nfs2", Some("not mounted"));
        assert!(awaits_probe(&sample.state, domain));
        sample.see("b", "nfs2", Some("not mounted"));
        assert!(!awaits_probe(&sample.state, domain));
    }
}
