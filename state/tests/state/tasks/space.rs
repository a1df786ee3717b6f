//! The estimate of space: a dry run predicts the operation, and a task frees garbage before it gives up.

use super::goals;
use super::goals::spec;
use super::leader;
use crate::histories;
use crate::histories::Coverage;
use crate::histories::Rng;
use crate::live::fixture::assignment_of;
use crate::live::fixture::refusal;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::lun;
use crate::world::name;
use sdm_proto::feature_level::FEATURE_LEVEL_MAX;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::dry_run::Terms;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use sdm_state::tasks;

/// A file domain with ample space, and two block domains that lack extents or slots after a few disks.
struct Site {
    world: World,
    domains: [DomainId; 3],
}

impl Site {
    fn new(rng: &mut Rng) -> Self {
        let mut world = World::founded();
        world.checks_each_entry = false;
        let (_, file) = world.with_domain("w1", "nfs");
        let [first, second] = ["san1", "san2"].map(|domain| {
            let id = world.add_block_domain("w1", domain, 4 + rng.below(12) as u32, 4 + rng.below(8) as u32);
            let devices = vec![lun(&format!("{domain}-more"), 2 + rng.below(12) as u32)];
            leader::commit(&mut world, Spec::Domain(DomainChange::Extend { domain: id, devices }));
            id
        });
        Self { world, domains: [file, first, second] }
    }

    fn draw(&self, rng: &mut Rng) -> Spec {
        let state = &self.world.state;
        let (name, description) = (name(&format!("new{}", self.world.index)), String::new());
        let (to, size) = (rng.one_of(&self.domains), (1 + rng.below(4)) * EXTENT);
        let (format, preallocated) = (rng.one_of(&[Format::Raw, Format::Qcow2]), rng.chance(30));
        let disks: Vec<DiskId> = state.disks.values().map(|disk| disk.id).collect();
        let Some(disk) = rng.pick(&disks).filter(|_| rng.chance(80)) else {
            return Spec::CreateDisk { name, domain: to, size, format, preallocated, description };
        };
        let (home, base) = (state.domain_of_disk(disk).unwrap(), state.chain(disk).next().unwrap());
        match rng.below(12) {
            0..=2 => Spec::CreateSnapshot { disk, name, description },
            3 => Spec::DeleteSnapshot { disk, volume: base.id, in_place: false },
            4 => Spec::CloneLinked { disk, snapshot: None, name, description },
            5 => Spec::MoveDisk { disk, to },
            6 => Spec::ConvertDisk { disk, format, preallocated },
            7 => Spec::FlattenDisk { disk },
            8 => Spec::ResizeDisk { disk, size: state.chain(disk).last().unwrap().virtual_size + size },
            9 => spec(tasks::drain_goal(state, home, to, None, rng.chance(30))),
            _ => {
                let lun =
                    block::layout(state, home).filter(|own| own.luns.len() > 1).map(|_| self.world.last_lun(home));
                spec(tasks::drain_goal(state, home, if lun.is_some() { home } else { to }, lun, false))
            }
        }
    }

    fn dry_run(&self, request: &Spec) -> Result<(), Refusal> {
        let state = &self.world.state;
        match request.goal() {
            Some(goal) => match tasks::preview(state, goal, &Terms::default())?.left.pop() {
                Some(left) => Err(left.cause),
                None => Ok(()),
            },
            None => state.dry_run_with(request, &Terms::default()).map(drop),
        }
    }

    /// Runs until the cluster is idle, and has no garbage.
    fn settle(&mut self) {
        let world = &mut self.world;
        for _ in 0..500 {
            if world.state.open_txns() == 0 && world.state.garbage.is_empty() && world.assignments("w1").is_empty() {
                return;
            }
            for task in tasks::open_tasks(&world.state).map(|txn| txn.id).collect::<Vec<_>>() {
                leader::advance(world, task);
            }
            if world.state.open_txns() == 0 {
                world.apply(Command::Collect { garbage: world.state.garbage.values().map(|row| row.id).collect() });
            }
            work(world);
        }
        panic!("the cluster stays busy: {:?}", Vec::from_iter(world.state.open_txns_from(0)));
    }
}

/// Works like [`leader::work`], but also in a file domain each file has a possible length, and a move keeps the hash.
fn work(world: &mut World) {
    for assignment in world.assignments("w1") {
        let Some(mut report) = world.answer(&assignment) else { continue };
        if let (Some(placement), Report::Done { volumes, .. }) = (assignment.order.new_placement(), &mut report) {
            for (spec, result) in placement.volumes.iter().zip(volumes) {
                if spec.format == Format::Raw {
                    result.file_size = result.virtual_size;
                } else if !spec.preallocated {
                    result.file_size = result.file_size.min(result.allocated_bytes);
                }
                if let (Order::BuildPlacement(_), Some(hash)) = (&assignment.order, spec.verification.recorded.blake3) {
                    result.blake3 = Some(hash.0);
                }
            }
        }
        world.report(world.session_of("w1"), assignment.token, report);
    }
}

#[test]
fn an_operation_whose_dry_run_passes_has_its_space_and_its_repetition_has_its_result() {
    let mut coverage = Coverage::default();
    for seed in 0..u64::from(histories::count(40, 1_000)) {
        let rng = &mut Rng(seed);
        let mut site = Site::new(rng);
        for _ in 0..40 {
            let request = site.draw(rng);
            if let Err(refusal) = site.dry_run(&request) {
                coverage.reach(format!("{} {}", request.kind(), refusal.reason));
                continue;
            }
            let id = TxnId::derive("request", &[&site.world.index.to_be_bytes()]);
            let begin = Command::Begin(site.world.request_for(id, request.clone()));
            let reply = site.world.apply(begin.clone());
            site.settle();
            let world = &mut site.world;
            let first = world.state.txns.get(&id).unwrap().clone();
            assert!(matches!(first.phase, Phase::Committed(_)), "seed {seed}: {request:?}: {:?}", first.phase);
            coverage.reach(format!("{} committed", request.kind()));

            let disks = world.state.disks.sum(false);
            assert_eq!(world.apply(begin), reply, "seed {seed}: {request:?}");
            assert_eq!((world.state.txns.get(&id), world.state.disks.sum(false)), (Some(&first), disks));
        }
    }
    for kind in ["disk-create", "snapshot-create", "disk-move", "disk-convert", "disk-resize", "domain-drain"] {
        coverage.assert_reached(&[&format!("{kind} committed"), &format!("{kind} NO_SPACE")]);
    }
}

/// Moves a VM whose worker refuses so many copies for lack of space.
fn move_with_refusals(refusals: u32) -> (World, TxnId) {
    let mut fixture = Fixture::new();
    for host in HOSTS {
        fixture.connect_with_level(host, "boot", FEATURE_LEVEL_MAX);
    }
    fixture.commit(goals::define(1, &fixture.disks[..1]));
    let Fixture { mut world, domains, .. } = fixture;
    let id = world.begin(spec(goals::move_vm(&world.state, 1, domains[1])));
    for _ in 0..refusals {
        leader::advance(&mut world, id);
        let step = leader::task(&world, id).step.as_ref().expect("a step").id;
        let (worker, assignment) = assignment_of(&world, step).expect("an attempt");
        world.report(world.session_of(&worker), assignment.token, Report::Refused(refusal(Reason::NoSpace)));
        while !world.phase(id).is_final() && world.state.garbage_in(domains[1]).next().is_some() {
            leader::advance(&mut world, id);
            assert!(leader::task(&world, id).step.is_none(), "the step is repeated before its garbage is gone");
            leader::work(&mut world);
        }
    }
    leader::run_steps(&mut world, id, u64::MAX);
    (world, id)
}

#[test]
fn a_step_that_lacks_space_is_repeated_once_after_the_collection() {
    let (world, id) = move_with_refusals(1);
    assert_eq!(world.phase(id).as_str(), "committed");
    let (world, id) = move_with_refusals(2);
    assert_eq!(world.refusal_of(id).reason, Reason::NoSpace);
}
