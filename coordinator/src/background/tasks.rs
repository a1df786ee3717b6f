//! On the leader, advances tasks, starts the syncs of replicas that are due, and gives new VMs their replicas. The state
//! has all progress, so a new leader continues, and `apply` ignores what two leaders propose twice.

use crate::consensus::core::Core;
use crate::present::local_seconds;
use crate::request::call::Call;
use crate::request::disk_files::require_no_hidden_writer;
use crate::request::measure;
use crate::request::mutation::Mutation;
use crate::request::mutation::RequestHash;
use crate::request::replicas::start_sync;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use sdm_proto::failpoint;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::Touched;
use sdm_state::command::Under;
use sdm_state::replicas;
use sdm_state::replicas::backups;
use sdm_state::tables::backups::BackupChange;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::tasks::Action;
use sdm_state::tables::tasks::Awaited;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::domain_spec::AcceptDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tasks;
use sdm_state::tasks::Next;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How often the schedules are checked. This is also the shortest interval, and the pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// How often a task that waits for garbage or metadata is checked, because that work does not wake this loop.
const UPKEEP_PAUSE: Duration = Duration::from_millis(100);
/// The tasks that are advanced at a time. A step may first wait for a worker to measure its disks.
const TASKS_AT_ONCE: usize = 16;
/// How long a sync waits for a worker that has just started to probe the replica's domain.
const PROBE_WAIT_MS: u64 = 30_000;

/// What the leader reads from the LUNs for an acceptance.
#[derive(Clone, Copy)]
pub(crate) struct LunReaders {
    /// Adds the volumes that need new ids, before the LUNs are relabeled.
    pub with_renaming: fn(Core, AcceptDomain) -> Reading<AcceptDomain>,
    /// Reads the disks after that, and returns the task's report.
    pub read_disks: fn(Core, DomainId) -> Reading<Vec<u8>>,
}

type Reading<T> = BoxFuture<'static, Result<T, Refusal>>;

/// The row that holds a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Txn(TxnId),
    Replica(Name),
    /// The policy for all VMs.
    Backups,
}

/// What the leader has to do for one task.
type Work = BoxFuture<'static, Result<(), Refusal>>;

/// Runs until the member closes.
pub(crate) async fn run(core: Core, readers: LunReaders) {
    let rounds = async {
        let mut changes = core.watch_row(Touched::Tasks);
        let mut running = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        let mut pause = PAUSE;
        loop {
            tokio::select! {
                biased;
                Some(key) = running.next() => {
                    busy.remove(&key);
                }
                _ = tokio::time::timeout(pause, changes.changed()) => {}
            }
            pause = PAUSE;
            let view = core.view();
            let is_leader = core.leadership().borrow().own.is_some();
            if !is_leader || view.state.is_suspended() {
                running.clear();
                busy.clear();
                continue;
            }
            for (key, work) in due_work(&core, &view, &busy, readers) {
                busy.insert(key.clone());
                running.push(finish(key, work));
            }
            if tasks::open_tasks(&view.state).any(awaits_upkeep) {
                pause = UPKEEP_PAUSE;
            }
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

async fn finish(key: Key, work: Work) -> Key {
    if let Err(refusal) = work.await {
        tracing::warn!(task = ?key, %refusal, "cannot advance a task; trying again");
        tokio::time::sleep(PAUSE).await;
    }
    key
}

fn awaits_upkeep(txn: &Txn) -> bool {
    let wait = txn.task().and_then(|task| task.wait.as_ref());
    wait.is_some_and(|wait| matches!(wait.awaited, Awaited::Garbage(_) | Awaited::Metadata))
}

fn due_work(core: &Core, view: &Arc<StateView>, busy: &BTreeSet<Key>, readers: LunReaders) -> Vec<(Key, Work)> {
    let state = &view.state;
    let mut due: Vec<(Key, Work)> = Vec::new();
    let room = TASKS_AT_ONCE.saturating_sub(busy.len());
    // Backups come first, so that many other tasks cannot delay them.
    for replica in state.replicas.values().filter(|replica| needs_entry(state, replica)) {
        let key = Key::Replica(replica.name.clone());
        if due.len() < room && !busy.contains(&key) {
            due.push((key, Box::pin(advance_replica(core.clone(), view.clone(), replica.name.clone()))));
        }
    }
    if !busy.contains(&Key::Backups) && backups::uncovered_vms(state).next().is_some() {
        due.push((Key::Backups, Box::pin(cover_vms(core.clone(), view.clone()))));
    }
    for txn in tasks::open_tasks(state) {
        let key = Key::Txn(txn.id);
        if due.len() >= room || busy.contains(&key) || tasks::open_step(state, txn).is_some() {
            continue;
        }
        let next = tasks::next(state, txn);
        let garbage = tasks::collectable(state, txn);
        if next.is_some() || !garbage.is_empty() {
            due.push((key, Box::pin(advance(core.clone(), view.clone(), txn.id, (next, garbage), readers))));
        }
    }
    due
}

/// Does what a client's request does before its transaction begins. Returns the refusal of the step, if any.
async fn inspect_step(core: &Core, state: &State, spec: &Spec, under: Option<Under>) -> Option<Refusal> {
    let refusal = require_no_hidden_writer(core, state, spec).await.err();
    measure::before_transaction(core, state, spec, under).await;
    refusal
}

async fn advance(
    core: Core,
    view: Arc<StateView>,
    id: TxnId,
    (next, garbage): (Option<Next>, Vec<Token>),
    readers: LunReaders,
) -> Result<(), Refusal> {
    let Some(task) = view.state.txns.get(&id).and_then(Txn::task) else { return Ok(()) };
    if !garbage.is_empty() {
        let reply = Call::begin(&core).propose(Command::Collect { garbage }).await?.reply;
        if next.is_none() && reply == Reply::Collected(Vec::new()) {
            tokio::time::sleep(PAUSE).await;
        }
    }
    let Some(next) = next else { return Ok(()) };
    // An ended task must not take the gate that a test has closed for the next one.
    let is_open = || core.view().state.txns.get(&id).is_some_and(|txn| !txn.phase.is_final());
    while is_open() && failpoint::holds(&format!("task.after-step-{}", task.done.steps)) {
        tokio::time::sleep(UPKEEP_PAUSE).await;
    }
    let mut action = match next {
        Next::Propose(action) => action,
        Next::Read(domain) => match (readers.read_disks)(core.clone(), domain).await {
            Ok(report) => Action::End { left: Vec::new(), report },
            Err(refusal) => tasks::after_failure(task, refusal.clone()).ok_or(refusal)?,
        },
    };
    if let Action::Begin(step) = &mut action {
        step.refusal = inspect_step(&core, &view.state, &step.spec, task.under).await;
        if let Spec::Domain(DomainChange::Accept(accept)) = &mut step.spec {
            match (readers.with_renaming)(core.clone(), AcceptDomain::clone(accept)).await {
                Ok(completed) => **accept = completed,
                Err(refusal) => action = tasks::after_failure(task, refusal.clone()).ok_or(refusal)?,
            }
        }
    }
    let propose = async |action| {
        let command = Command::AdvanceTask { task: id, sequence: task.sequence, unix_ms: unix_ms(), action };
        Call::begin(&core).propose(command).await.map(drop)
    };
    match propose(action).await {
        // A repetition cannot make an entry valid that is too large.
        Err(refusal) if refusal.reason == Reason::CommandTooLarge => propose(Action::Fail(refusal)).await,
        result => result,
    }
}

fn needs_entry(state: &State, replica: &Replica) -> bool {
    let Some(task) = &replica.task else {
        return replica.policy.every_s > 0 && replicas::is_due(state, replica, local_seconds(&replica.policy));
    };
    task.step.is_none() && !replicas::awaits_collection(state, replica) && !awaits_probe(state, replica.domain)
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
async fn advance_replica(core: Core, view: Arc<StateView>, name: Name) -> Result<(), Refusal> {
    let replica = replicas::known_replica(&view.state, &name)?;
    if replica.task.is_none() {
        let header =
            v1::MutationHeader { initiator: "the schedule".to_owned(), no_wait_lock: true, ..Default::default() };
        let request = v1::SyncReplicaRequest { header: Some(header), replica: name.to_string(), compare: false };
        return start_sync(&core, request, true).await.map(drop);
    }
    let mut refusal = None;
    if let Some(spec) = replicas::next_step(&view.state, replica) {
        refusal = inspect_step(&core, &view.state, &spec, None).await;
    }
    Call::begin(&core).propose(Command::AdvanceReplica { name, unix_ms: unix_ms(), refusal }).await.map(drop)
}

/// Creates the replicas that the policy for all VMs asks for. The status reports the VMs that cannot get one.
async fn cover_vms(core: Core, view: Arc<StateView>) -> Result<(), Refusal> {
    let vms: Vec<Uuid> = backups::uncovered_vms(&view.state).collect();
    let mut result = Ok(());
    for vm in vms {
        if backups::obstacle(&core.view().state, vm).is_some() {
            continue;
        }
        let header = v1::MutationHeader { initiator: "the backup policy".to_owned(), ..Default::default() };
        let spec = |state: &State| {
            let local_s = local_seconds(&backups::known_policy(state)?.settings);
            Ok(Spec::Backups(BackupChange::Cover { vm, local_s }))
        };
        let begun = Mutation::parse(Some(header), RequestHash::of("replica-create"))?.begin(&core, spec).await;
        match begun {
            Err(refusal) if refusal.class == Class::Unavailable => return Err(refusal),
            // One VM must not keep the others from their replicas.
            begun => result = result.and(begun.map(drop)),
        }
    }
    // The VMs that are left would otherwise be tried again at once.
    tokio::time::sleep(PAUSE).await;
    result
}
