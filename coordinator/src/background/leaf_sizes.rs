//! On the leader, periodically measures the leaves of disks that are attached for writing, and of disks that have not
//! been measured since such an attachment ended.

use crate::consensus::core::Core;
use crate::request::measure::measure;
use crate::request::measure::worker_for;
use crate::request::worker_call::call_batches;
use futures_util::StreamExt;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_state::State;
use sdm_state::command::Leaf;
use sdm_state::measurement::leaves_to_measure;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two rounds. A round costs each host one short process per domain.
const PAUSE: Duration = Duration::from_secs(30);

/// Leaves per call. They must fit in one request to a worker and in the work of one log entry.
const BATCH: usize = 128;

/// Workers that are asked at the same time. Each gets one call at a time, which leaves it room for other requests.
const WORKERS_AT_ONCE: usize = 32;

/// Each failure doubles the pause, up to 16 minutes, because a call that hangs can leave an unkillable process behind.
const DOUBLINGS_MAX: u32 = 5;

/// The consecutive failures of one worker in one domain.
#[derive(Clone, Copy, Default)]
struct Backoff {
    failures: u32,
    next_round: usize,
}

type Backoffs = BTreeMap<(WorkerId, DomainId), Backoff>;

type LeavesByDomain = BTreeMap<DomainId, Vec<Leaf>>;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let rounds = async {
        let mut backoffs = Backoffs::new();
        for round in 0..=usize::MAX {
            tokio::time::sleep(PAUSE).await;
            if core.leadership().borrow().own.is_some() {
                run_round(&core, round, &mut backoffs).await;
            }
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

async fn run_round(core: &Core, round: usize, backoffs: &mut Backoffs) {
    let work = plan_round(&core.view().state, round, backoffs);
    let calls: Vec<_> = work.into_iter().map(|(worker, leaves)| ask_worker(core, worker, leaves)).collect();
    let results: Vec<_> = futures_util::stream::iter(calls).buffer_unordered(WORKERS_AT_ONCE).collect().await;
    for (worker, domain, result) in results.into_iter().flatten() {
        let failures = backoffs.remove(&(worker, domain)).unwrap_or_default().failures.saturating_add(1);
        let Err(refusal) = result else { continue };
        if failures == 1 {
            tracing::warn!(%worker, %domain, %refusal, "cannot measure disks; their recorded sizes may be stale");
        }
        backoffs.insert((worker, domain), Backoff { failures, next_round: round + (1 << failures.min(DOUBLINGS_MAX)) });
    }
}

fn plan_round(state: &State, round: usize, backoffs: &mut Backoffs) -> BTreeMap<WorkerId, LeavesByDomain> {
    // A worker that loses a domain starts afresh when it reaches the domain again.
    backoffs.retain(|(worker, domain), _| state.workers.get(worker).is_some_and(|worker| worker.reaches(*domain)));
    let mut work: BTreeMap<WorkerId, LeavesByDomain> = BTreeMap::new();
    for leaf in leaves_to_measure(state) {
        if let Some(worker) = worker_for(state, &leaf, round)
            && backoffs.get(&(worker, leaf.domain)).is_none_or(|backoff| backoff.next_round <= round)
        {
            work.entry(worker).or_default().entry(leaf.domain).or_default().push(leaf);
        }
    }
    work
}

async fn ask_worker(
    core: &Core,
    worker: WorkerId,
    leaves: LeavesByDomain,
) -> Vec<(WorkerId, DomainId, Result<(), Refusal>)> {
    let mut results = Vec::new();
    for (domain, leaves) in leaves {
        let batches = call_batches(&core.view().state, leaves, BATCH, |leaf| Some(leaf.placement));
        let measured = async {
            for batch in batches {
                measure(core, worker, &batch).await?;
            }
            Ok(())
        };
        results.push((worker, domain, measured.await));
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::attachments::Access;
    use sdm_state::tables::attachments::AttachmentChange;
    use sdm_state::tables::txn::Spec;

    #[test]
    fn the_host_is_asked_while_it_writes_and_then_each_worker_in_turn() {
        let mut sample = Sample::with_disk();
        sample.arrive("b");
        sample.see("b", "nfs1", None);
        let (disk, worker, domain) =
            (sample.disk("web-01").id, sample.worker("b").identity.id, sample.domain("nfs1").id);
        let queried = |sample: &Sample, round, backoffs: &mut Backoffs| -> Vec<WorkerId> {
            plan_round(&sample.state, round, backoffs).into_keys().collect()
        };
        let mut backoffs = Backoffs::from([((worker, domain), Backoff { failures: 1, next_round: 2 })]);
        assert_eq!(queried(&sample, 2, &mut backoffs), []);

        sample.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access: Access::Write, session: None }));
        assert_eq!([1, 2, 3].map(|round| queried(&sample, round, &mut backoffs)), [vec![], vec![worker], vec![worker]]);

        sample.begin(Spec::Attachment(AttachmentChange::Detach { disk, worker: None, stopped: false }));
        assert_ne!(queried(&sample, 2, &mut backoffs), queried(&sample, 3, &mut backoffs));
    }
}
