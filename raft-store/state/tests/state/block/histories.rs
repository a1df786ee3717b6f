//! Random histories in a cluster with one file domain and two small block domains. `World` checks the invariants and
//! its model of the hosts after each entry. In the end, all extents must be free and no row may be left.

use crate::live::fixture::failure;
use crate::models::random_histories::History;
use crate::models::random_histories::Step;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::lun;
use crate::world::block::maps;
use crate::world::block::wanted;
use proptest::prelude::*;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::shared_storage::extents::Reuse;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;

#[derive(Clone, Debug)]
enum BlockStep {
    Common(Step),
    /// One of all assignments gets one of many reports.
    Answer {
        which: usize,
        outcome: u8,
    },
    Abort(usize),
    Retry(usize),
    Restore(usize),
    MergeInPlace(usize),
    Extend,
    Repair,
    SetFencing(bool),
}

fn step() -> impl Strategy<Value = BlockStep> {
    let common = prop_oneof![
        3 => (0u8..5, 0u8..3, any::<bool>()).prop_map(|(disk, domain, import)| Step::Create { disk, domain, import }),
        16 => (0u8..3, 0u8..5, 0u8..17, any::<u8>(), any::<bool>())
            .prop_map(|(disk, other, what, which, flag)| Step::Chain { disk, other, what, which, flag }),
        4 => (0u8..4, 0u8..3).prop_map(|(disk, to)| Step::Move { disk, to }),
        1 => (0u8..4).prop_map(|disk| Step::Export { disk }),
        1 => (0u8..5).prop_map(|disk| Step::Delete { disk }),
        10 => (0u8..3).prop_map(|worker| Step::Work { worker }),
        5 => any::<u8>().prop_map(|which| Step::Collect { which }),
        5 => prop_oneof![4 => 1_000u16..3_000, 1 => any::<u16>()].prop_map(Step::Pass),
        2 => (0u8..3).prop_map(|worker| Step::Lose { worker }),
        3 => (0u8..3, prop::bool::weighted(0.3)).prop_map(|(worker, rebooted)| Step::Return { worker, rebooted }),
        // Rename a domain, confirm a worker down, or remove it.
        2 => (prop::sample::select(vec![5u8, 7, 7, 8]), 0u8..3)
            .prop_map(|(what, worker)| Step::Care { what, disk: 0, worker, flag: false }),
    ];
    prop_oneof![
        52 => common.prop_map(BlockStep::Common),
        22 => (any::<usize>(), 0u8..14).prop_map(|(which, outcome)| BlockStep::Answer { which, outcome }),
        2 => any::<usize>().prop_map(BlockStep::Abort),
        2 => any::<usize>().prop_map(BlockStep::Retry),
        1 => any::<usize>().prop_map(BlockStep::Restore),
        2 => any::<usize>().prop_map(BlockStep::MergeInPlace),
        1 => Just(BlockStep::Extend),
        1 => Just(BlockStep::Repair),
        2 => prop::bool::weighted(0.7).prop_map(BlockStep::SetFencing),
    ]
}

fn pick<T>(items: impl Iterator<Item = T>, which: usize) -> Option<T> {
    let mut items: Vec<T> = items.collect();
    which.checked_rem(items.len()).map(|at| items.swap_remove(at))
}

fn start() -> History {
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
    let mut history = History::of(world, domains);
    for worker in 0..3 {
        history.take(Step::Return { worker, rebooted: false });
    }
    history
}

fn answer(world: &mut World, which: usize, outcome: u8) {
    let workers = world.state.workers.values().filter(|row| row.is_live()).map(|row| row.identity.name.as_str());
    let all = workers.flat_map(|name| world.assignments(name).into_iter().map(move |at| (name, at)));
    let Some((session, assignment)) = pick(all, which).map(|(name, at)| (world.session_of(name), at)) else { return };
    let refused = |reason| Some(Report::Refused(Refusal::new(Class::Invalid, reason, "no")));
    let checkpoint = Report::Checkpoint {
        durable_bytes: world.index,
        resume_point: vec![7],
        allocated_bytes: None,
        wanted: Vec::new(),
    };
    let top = maps(&assignment.order).first().and_then(|map| map.volumes.last()).map(|top| &top.allocation);
    let more = top.map(|top| wanted(top.id, (u64::from(top.extent_count()) + 2) * EXTENT));
    let reports = match outcome {
        0 => vec![Some(failure(Reason::IoFailed))],
        1 => vec![Some(Report::Stopped)],
        2 => vec![refused(Reason::Qcow2Dirty)],
        3 => vec![refused(Reason::Qcow2Unsupported)],
        4 => vec![Some(checkpoint)],
        5 | 6 => vec![Some(checkpoint), Some(failure(Reason::ProcessDied))],
        7 => vec![more],
        8 => vec![more, Some(failure(Reason::ProcessDied))],
        _ => vec![world.answer(&assignment)],
    };
    for report in reports.into_iter().flatten() {
        world.report(session, assignment.token, report);
    }
}

fn take(history: &mut History, step: BlockStep) {
    let world = &mut history.world;
    let open = |world: &World, which| pick(world.state.open_txns_from(0).map(|txn| txn.id), which).unwrap_or_default();
    match step {
        BlockStep::Common(step) => history.take(step),
        BlockStep::Answer { which, outcome } => answer(world, which, outcome),
        BlockStep::Abort(which) => _ = world.apply(Command::Abort { txn: open(world, which), reason: String::new() }),
        BlockStep::Retry(which) => _ = world.apply(Command::RetryTxn { txn: open(world, which), by: String::new() }),
        BlockStep::Restore(which) => {
            let trash = world.state.garbage.values().filter(|row| row.trash.is_some());
            if let Some(garbage) = pick(trash.map(|row| row.id), which) {
                history.begin(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None }));
            }
        }
        BlockStep::MergeInPlace(which) => {
            let snapshots = world.state.volumes.values().filter(|row| row.snapshot.is_some());
            if let Some((disk, volume)) = pick(snapshots.map(|row| (row.disk, row.id)), which) {
                history.begin(Spec::DeleteSnapshot { disk, volume, in_place: true });
            }
        }
        BlockStep::SetFencing(is_on) => {
            history.begin(Spec::Domain(DomainChange::SetFencing { domain: history.domains[1], is_on }));
        }
        BlockStep::Repair => {
            history.begin(Spec::Domain(DomainChange::Repair { domain: history.domains[1] }));
        }
        BlockStep::Extend => {
            let devices = vec![lun(&format!("added{}", world.index), 2)];
            history.begin(Spec::Domain(DomainChange::Extend { domain: history.domains[2], devices }));
        }
    }
}

fn run_and_delete_everything(steps: Vec<BlockStep>) {
    let mut history = start();
    for step in steps {
        take(&mut history, step);
    }
    history.heal();
    history.finish_work();
    take(&mut history, BlockStep::SetFencing(false));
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
        assert_eq!(capacity.free_bytes, capacity.total_bytes);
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

proptest! {
    #![proptest_config(crate::histories::config(crate::histories::count(8, 200)))]

    #[test]
    fn no_extent_is_freed_early_or_never(steps in prop::collection::vec(step(), 60..140)) {
        run_and_delete_everything(steps);
    }
}
