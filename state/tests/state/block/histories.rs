//! Random histories in a cluster with one file domain and two small block domains. `World` checks the invariants and
//! its model of the hosts after each entry. In the end, all extents must be free and no row may be left.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::Garbage;
use crate::histories::History;
use crate::histories::InvariantChecks;
use crate::histories::Log;
use crate::histories::Rng;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Target;
use crate::histories::Weights;
use crate::live::fixture::failure;
use crate::models::actions;
use crate::models::actions::DiskOperation;
use crate::models::actions::Maintenance;
use crate::models::operations::OperationHistory;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::lun;
use crate::world::block::maps;
use crate::world::block::wanted;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::shared_storage::extents::Reuse;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;

#[derive(Clone, Copy, Debug)]
enum Action {
    Operation(actions::Action),
    /// One of the assignments of all workers gets this answer.
    Answer(Answer),
    Restore,
    MergeInPlace,
    Extend,
    Repair,
    /// Drains or removes the newest LUN, or has a worker miss it.
    CloseLun,
    SetFencing,
    SetDisposal,
    Discard,
}

#[derive(Clone, Copy, Debug)]
enum Answer {
    Done,
    Failed,
    Stopped,
    Refused(Reason),
    Checkpoint,
    CheckpointAndDie,
    WantExtents,
    WantExtentsAndDie,
}

fn operations() -> Weights<actions::Action> {
    let new_disks = Weights::of(&[(1, DiskOperation::Create), (1, DiskOperation::Import)]);
    let maintenance =
        Weights::of(&[(1, Maintenance::RenameDomain), (2, Maintenance::ConfirmDown), (1, Maintenance::RemoveWorker)]);
    Weights::of(&[
        (4, actions::Action::Disk(DiskOperation::Move, 4)),
        (1, actions::Action::Disk(DiskOperation::Export, 4)),
        (1, actions::Action::Disk(DiskOperation::Delete, 5)),
        (10, actions::Action::Work),
        (2, actions::Action::RestartWorker),
        (1, actions::Action::RebootHost),
    ])
    .with(3, new_disks.map(|operation| actions::Action::Disk(operation, 5)))
    .with(16, actions::chain_operations_with_copies(3))
    .with(2, maintenance.map(actions::Action::Maintenance))
}

fn weights() -> Weights<Step<Action>> {
    let answers = Weights::of(&[
        (5, Answer::Done),
        (1, Answer::Failed),
        (1, Answer::Stopped),
        (1, Answer::Refused(Reason::Qcow2Dirty)),
        (1, Answer::Refused(Reason::Qcow2Unsupported)),
        (1, Answer::Checkpoint),
        (2, Answer::CheckpointAndDie),
        (1, Answer::WantExtents),
        (1, Answer::WantExtentsAndDie),
    ]);
    Weights::of(&[
        (1, Own(Action::Restore)),
        (2, Own(Action::MergeInPlace)),
        (2, Own(Action::Extend)),
        (3, Own(Action::CloseLun)),
        (1, Own(Action::Repair)),
        (2, Own(Action::SetFencing)),
        (1, Own(Action::SetDisposal)),
        (2, Own(Action::Discard)),
        (2, Step::Pass(1_000)),
        (2, Step::Pass(3_000)),
        (1, Step::PassUpTo(65_536)),
        (2, Step::LoseWorker),
        (5, Step::Collect(Garbage::Newest)),
        (2, Step::Abort(Target::Open)),
        (2, Step::Retry(Target::Open)),
    ])
    .with(40, operations().map(|action| Own(Action::Operation(action))))
    .with(22, answers.map(|answer| Own(Action::Answer(answer))))
}

struct BlockHistory {
    operations: OperationHistory,
}

fn start() -> BlockHistory {
    // Few events keep the check of each entry quick. Metadata with a late writer must be rechecked while the test waits.
    let settings = Settings {
        retention_ms: 5_000,
        chain_max: 6,
        events_max: 4,
        late_writers_look_ms: 20_000,
        ..Settings::default()
    };
    let mut world = World::founded_with(settings);
    let (first, file) = world.with_domain("w1", "d0");
    let domains = vec![file, world.add_block_domain("w1", "d1", 32, 24), world.add_block_domain("w1", "d2", 8, 6)];
    for (disk, domain) in [("disk0", 1), ("disk1", 1), ("disk2", 2)] {
        world.add_disk("w1", first, disk, domains[domain]);
    }
    let mut operations = OperationHistory::of(world, domains);
    for worker in 0..3 {
        operations.bring_back(worker, false);
    }
    BlockHistory { operations }
}

fn answer(world: &mut World, answer: Answer, rng: &mut Rng) {
    let workers = world.state.workers.values().filter(|row| row.is_live()).map(|row| row.identity.name.as_str());
    let all: Vec<_> = workers.flat_map(|name| world.assignments(name).into_iter().map(move |at| (name, at))).collect();
    let Some((worker, assignment)) = rng.pick(&all) else { return };
    let session = world.session_of(worker);
    let checkpoint = Report::Checkpoint {
        durable_bytes: world.index,
        resume_point: vec![7],
        allocated_bytes: None,
        wanted: Vec::new(),
    };
    let top = maps(&assignment.order).first().and_then(|map| map.volumes.last()).map(|top| &top.allocation);
    let more = top.map(|top| wanted(top.id, (u64::from(top.extent_count()) + 2) * EXTENT));
    let reports = match answer {
        Answer::Done => vec![world.answer(&assignment)],
        Answer::Failed => vec![Some(failure(Reason::IoFailed))],
        Answer::Stopped => vec![Some(Report::Stopped)],
        Answer::Refused(reason) => vec![Some(Report::Refused(Refusal::new(Class::Invalid, reason, "no")))],
        Answer::Checkpoint => vec![Some(checkpoint)],
        Answer::CheckpointAndDie => vec![Some(checkpoint), Some(failure(Reason::ProcessDied))],
        Answer::WantExtents => vec![more],
        Answer::WantExtentsAndDie => vec![more, Some(failure(Reason::ProcessDied))],
    };
    for report in reports.into_iter().flatten() {
        world.report(session, assignment.token, report);
    }
}

fn close_lun(history: &mut OperationHistory, rng: &mut Rng) {
    let domain = history.domains[2];
    let lun = history.world.last_lun(domain);
    let layout = block::layout(&history.world.state, domain).expect("a block domain");
    if layout.luns.len() == 1 || layout.removed.overlaps(lun.extents.runs()[0]) {
        return;
    }
    let worker = history.world.state.workers_reaching(domain).next().map(|row| row.identity.name.clone());
    match worker {
        Some(worker) if rng.chance(30) => history.world.miss_lun(worker.as_str(), domain, &lun),
        _ if rng.chance(50) => history.begin(Spec::Domain(DomainChange::Drain { domain, lun, is_on: rng.chance(70) })),
        _ => history.begin(Spec::Domain(DomainChange::Reduce { domain, lun, is_lost: false })),
    }
}

fn set_fencing(history: &mut OperationHistory, is_on: bool) {
    history.begin(Spec::Domain(DomainChange::SetFencing { domain: history.domains[1], is_on }));
}

impl History for BlockHistory {
    type Action = Action;

    const INVARIANT_CHECKS: InvariantChecks = InvariantChecks::EachEntry;

    fn world(&mut self) -> &mut World {
        &mut self.operations.world
    }

    fn act(&mut self, action: Action, rng: &mut Rng) {
        let history = &mut self.operations;
        let state = &history.world.state;
        match action {
            Action::Operation(action) => history.act(action, rng),
            Action::Answer(kind) => answer(&mut history.world, kind, rng),
            Action::Restore => {
                let trash: Vec<_> = state.garbage.values().filter(|row| row.trash.is_some()).collect();
                if let Some(row) = rng.pick(&trash) {
                    history.begin(Spec::Garbage(GarbageOrder::RestoreDisk { garbage: row.id, name: None }));
                }
            }
            Action::MergeInPlace => {
                let snapshots: Vec<_> = state.volumes.values().filter(|row| row.snapshot.is_some()).collect();
                if let Some(row) = rng.pick(&snapshots) {
                    history.begin(Spec::DeleteSnapshot { disk: row.disk, volume: row.id, in_place: true });
                }
            }
            Action::SetFencing => set_fencing(history, rng.chance(70)),
            Action::CloseLun => close_lun(history, rng),
            Action::Repair => {
                history.begin(Spec::Domain(DomainChange::Repair { domain: history.domains[1], trusts_catalog: false }))
            }
            Action::SetDisposal => {
                let discards = Some(rng.chance(50));
                let erases = Some(rng.chance(50));
                history.begin(Spec::Domain(DomainChange::SetDisposal { domain: history.domains[1], discards, erases }));
            }
            Action::Discard => history.begin(Spec::Domain(DomainChange::Discard { domain: history.domains[2] })),
            Action::Extend => {
                let devices = vec![lun(&format!("added{}", history.world.index), 2)];
                history.begin(Spec::Domain(DomainChange::Extend { domain: history.domains[2], devices }));
            }
        }
    }

    fn finish(&mut self) -> Coverage {
        self.operations.heal();
        self.operations.finish_work();
        delete_everything(&mut self.operations);
        Coverage::default()
    }
}

fn delete_everything(history: &mut OperationHistory) {
    set_fencing(history, false);
    // A template can be deleted only after its clones have left the trash.
    for _ in 0..2 {
        let disks: Vec<DiskId> = history.world.state.disks.values().map(|disk| disk.id).collect();
        for disk in disks {
            history.world.begin(Spec::DeleteDisk { disk });
        }
        history.finish_work();
    }
    let state = &history.world.state;
    assert!(state.disks.is_empty() && state.grants.is_empty(), "{:?} {:?}", state.disks, state.grants);
    assert!(state.extent_maps.values().all(|map| map.reuse == Reuse::Retired), "{:?}", state.extent_maps);
    for domain in history.domains.clone().into_iter().skip(1) {
        let capacity = block::capacity(&history.world.state, domain).expect("a block domain");
        let draining = u64::from(block::draining_extents(&history.world.state, domain).count()) * EXTENT;
        assert_eq!(capacity.free_bytes + draining, capacity.total_bytes);
        assert_eq!(capacity.free_volume_slots, capacity.volume_slots);
        history.world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
        history.world.begin(Spec::Domain(DomainChange::Delete { domain }));
    }
    history.finish_work();
    let state = &history.world.state;
    let newest = state.txns.values().max_by_key(|txn| txn.began_index);
    assert_eq!(state.domains.len(), 1, "{newest:?}");
    assert!(state.extent_maps.is_empty() && state.allocations.is_empty() && state.grants.is_empty());
}

#[test]
fn no_extent_is_freed_early_or_never() {
    Driver { histories: histories::count(8, 200), steps: 60..140, weights: vec![weights()] }.run(|_| start());
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    Driver { histories: 4, steps: 60..140, weights: vec![weights()] }.logs(|_| start())
}
