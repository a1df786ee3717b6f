//! Does for tasks what the leader, the workers and an uploading client do.

use crate::live::fixture::result;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::ids::TxnId;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_state::Command;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::tasks::Action;
use sdm_state::tables::tasks::Awaited;
use sdm_state::tables::tasks::Task;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tasks;
use sdm_state::tasks::Next;

pub fn task(world: &World, id: TxnId) -> &Task {
    world.state.txns.get(&id).and_then(|txn| txn.task()).expect("a task")
}

/// The entry that the leader would propose now.
pub fn proposal(world: &World, id: TxnId) -> Option<Command> {
    let action = match tasks::next(&world.state, world.state.txns.get(&id)?)? {
        Next::Propose(action) => action,
        Next::Read(_) => Action::End { left: Vec::new(), report: Vec::new() },
    };
    Some(Command::AdvanceTask { task: id, sequence: task(world, id).sequence, unix_ms: 0, action })
}

pub fn advance(world: &mut World, id: TxnId) {
    let garbage = tasks::collectable(&world.state, world.state.txns.get(&id).expect("a task"));
    if !garbage.is_empty() {
        world.apply(Command::Collect { garbage });
    }
    if let Some(command) = proposal(world, id) {
        world.apply(command);
    }
}

/// The entry that begins the import for which the task waits, if any.
pub fn upload(world: &World, id: TxnId) -> Option<Command> {
    let txn = world.state.txns.get(&id)?;
    let (build, task) = (txn.spec.goal()?.build()?, txn.task()?);
    task.wait.as_ref().filter(|wait| wait.awaited == Awaited::Client)?;
    let disk = &build.disks[task.disks.len()];
    let spec = Spec::ImportDisk {
        name: name(&disk.name),
        domain: disk.domain,
        format: Format::Qcow2,
        file_size: 1 << 20,
        allocated_bytes: 1 << 19,
    };
    let step = TxnId::derive("upload", &[&world.index.to_be_bytes()]);
    Some(Command::BeginUpload { task: id, begin: world.request_for(step, spec) })
}

/// Each live worker completes its assignments.
pub fn work(world: &mut World) {
    for host in HOSTS {
        let Some(session) = world.state.workers.get(&worker_id(host)).and_then(|_| world.live_session(host)) else {
            continue;
        };
        for assignment in world.assignments(host) {
            let report = match &assignment.order {
                Order::Live(order) if order.action == LiveAction::Mirror => {
                    Some(result(&world.state, order, LiveOutcome::Ready))
                }
                Order::Live(order) => Some(result(&world.state, order, LiveOutcome::Applied)),
                _ => world.answer(&assignment),
            };
            if let Some(report) = report {
                world.report(session, assignment.token, report);
            }
        }
    }
}

/// Runs the task until it has ended, or has committed this many steps.
#[track_caller]
pub fn run_steps(world: &mut World, id: TxnId, steps: u64) {
    for _ in 0..200 {
        if world.phase(id).is_final() || task(world, id).done.steps >= steps {
            return;
        }
        advance(world, id);
        if let Some(command) = upload(world, id) {
            world.apply(command);
        }
        work(world);
    }
    panic!("the task does not end: {:?}", world.state.txns.get(&id));
}

#[track_caller]
pub fn commit(world: &mut World, spec: Spec) -> TxnId {
    let id = world.begin(spec);
    for _ in 0..10 {
        if world.phase(id).is_final() {
            break;
        }
        if world.state.txns.get(&id).is_some_and(|txn| txn.task().is_some()) {
            run_steps(world, id, u64::MAX);
        } else {
            work(world);
        }
    }
    assert_eq!(world.phase(id).as_str(), "committed", "{:?}", world.phase(id));
    id
}
