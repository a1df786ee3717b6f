//! What an acceptance keeps of the catalog's knowledge, and the operator's verdict that the catalog is right.

use crate::live::fixture::refusal;
use crate::tasks::goals::spec;
use crate::tasks::leader;
use crate::world::World;
use crate::world::name;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Order;
use sdm_proto::order::RecordSample;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::restore::ReadVolume;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::restore::VolumePresence;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::shared_storage::extents::AcceptanceStage;
use sdm_state::tables::shared_storage::extents::Suspicion;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::Repair;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

/// The disk `db` has a snapshot with a checksum, and the linked clone `test`.
struct Fixture {
    world: World,
    domain: DomainId,
    disks: [DiskId; 2],
}

fn clone_of(world: &World, disk: DiskId, clone: &str) -> Spec {
    let snapshot = world.state.chain(disk).next().map(|base| base.id);
    Spec::CloneLinked { disk, snapshot, name: name(clone), description: String::new() }
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::founded();
        let session = world.open_worker("w1", "p1");
        let domain = world.add_block_domain("w1", "san", 64, 16);
        let db = world.add_disk("w1", session, "db", domain);
        let volume = world.state.chain(db).next().unwrap().id;
        leader::commit(&mut world, Spec::AcceptVolume { disk: db, volume });
        leader::commit(&mut world, Spec::CreateSnapshot { disk: db, name: name("s"), description: String::new() });
        let clone = clone_of(&world, db, "test");
        leader::commit(&mut world, clone);
        world.apply(Command::Collect { garbage: world.state.garbage_in(domain).map(|row| row.id).collect() });
        world.work("w1", session);
        assert!(world.state.garbage.is_empty() && world.state.chain(db).next().unwrap().has_checksum());
        let test = world.state.disk_named(&name("test")).unwrap().id;
        Self { world, domain, disks: [db, test] }
    }

    fn map(&self, disk: DiskId) -> Option<PlacementMap> {
        block::placement_map(&self.world.state, self.world.state.disks.get(&disk).unwrap().placement)
    }

    fn free_bytes(&self) -> u64 {
        block::capacity(&self.world.state, self.domain).unwrap().free_bytes
    }

    fn recorded(&self, disk: DiskId) -> RecordedPlacement {
        let state = &self.world.state;
        let token = state.placements.get(&state.disks.get(&disk).unwrap().placement).unwrap().token;
        let (map, cluster) = (self.map(disk).unwrap(), state.cluster_id().uuid());
        RecordedPlacement { map, token, cluster, is_published: true, broken: Vec::new() }
    }

    /// Accepts LUNs that have only these records.
    fn accept(&mut self, placements: Vec<RecordedPlacement>) {
        let (world, domain) = (&mut self.world, self.domain);
        let session = world.session_of("w1");
        world.unreach(session, domain);
        let accept = world.acceptance(domain);
        leader::commit(world, accept);
        let acceptance = block::acceptance(&world.state, domain).unwrap().token;
        let step = |step| Command::ReconcileAccepted { domain, acceptance, step };
        while block::acceptance(&world.state, domain).unwrap().stage == AcceptanceStage::Forgetting {
            world.apply(step(Reconcile::Forget { domain }));
        }
        world.apply(step(Reconcile::Maps { domain, placements }));
        let mut volumes = Vec::new();
        for disk in world.state.disks.values() {
            let missing =
                disk.volumes.iter().filter(|id| block::allocation_of(&world.state, disk.placement, **id).is_none());
            let read =
                |id: &_| ReadVolume { placement: disk.placement, volume: *id, presence: VolumePresence::Missing };
            volumes.extend(missing.map(read));
        }
        world.apply(step(Reconcile::MarkVolumes { volumes }));
        world.apply(step(Reconcile::Mapped { domain }));
        world.reach(session, domain, 0);
    }

    fn trust(&self) -> Spec {
        spec(Goal::Repair(Repair::Domain(self.domain)))
    }

    fn suspect(&mut self, suspicion: Suspicion) {
        let (domain, evidence) = (self.domain, String::new().into());
        let acceptance = block::acceptance(&self.world.state, domain).map(|known| known.token);
        self.world.apply(Command::ReportOutdated { domain, acceptance, evidence, suspicion });
    }

    #[track_caller]
    fn refused(&mut self, spec: Spec) -> String {
        let txn = self.world.begin(spec);
        self.world.refusal_of(txn).reason.to_string()
    }

    fn is_legal(&self, disk: DiskId) -> bool {
        self.world.state.is_legal(self.world.state.disks.get(&disk).unwrap())
    }
}

#[test]
fn nothing_builds_on_a_frozen_volume_until_a_reading_confirms_its_checksum() {
    let mut fixture = Fixture::new();
    let [db, _] = fixture.disks;
    let base = fixture.world.state.chain(db).next().unwrap().clone();
    fixture.accept(fixture.disks.map(|disk| fixture.recorded(disk)).into());
    assert!(fixture.world.state.garbage.is_empty());
    assert_eq!(fixture.world.state.volumes.get(&base.id), Some(&Volume { check: None, ..base.clone() }));
    let placement = fixture.world.state.disks.get(&db).unwrap().placement;
    for result in [CheckResult::Damaged("a byte differs".into()), CheckResult::Sound] {
        assert_eq!(fixture.refused(clone_of(&fixture.world, db, "second")), "VOLUME_UNCONFIRMED");
        fixture.world.apply(Command::RecordChecks { placement, unix_ms: 1, files: vec![(base.id, result)] });
    }
    let clone = clone_of(&fixture.world, db, "second");
    leader::commit(&mut fixture.world, clone);
}

#[test]
fn extents_without_records_are_held_and_return_if_the_catalog_is_right() {
    // Nothing is left; only the source is; the source has lost its mark, and the clone everything.
    for kept in 0..3 {
        let mut fixture = Fixture::new();
        let (maps, free_bytes) = (fixture.disks.map(|disk| fixture.map(disk)), fixture.free_bytes());
        let mut source = fixture.recorded(fixture.disks[0]);
        if kept == 2 {
            (source.map.slot, source.is_published) = (None, false);
            source.map.volumes.pop();
        }
        for _ in 0..2 {
            fixture.accept(Vec::from_iter((kept > 0).then(|| source.clone())));
            assert_eq!(fixture.free_bytes(), free_bytes);
            assert!(fixture.world.state.garbage.values().all(|row| row.held.is_some()));
            assert!(!fixture.is_legal(fixture.disks[1]));
        }
        let trust = fixture.trust();
        leader::commit(&mut fixture.world, trust);
        assert_eq!(fixture.disks.map(|disk| fixture.map(disk)), maps, "{kept}");
        assert!(fixture.disks.iter().all(|disk| fixture.is_legal(*disk)) && fixture.world.state.garbage.is_empty());
        assert_eq!(fixture.free_bytes(), free_bytes);
    }
}

#[test]
fn disk_does_not_return_if_another_volume_has_one_of_its_extents() {
    let mut fixture = Fixture::new();
    let [source, mut other] = fixture.disks.map(|disk| fixture.recorded(disk));
    other.map.volumes.remove(0);
    other.map.volumes[0].allocation.id = Token { epoch: 0, index: 7, ordinal: 0 };
    other.map.volumes[0].allocation.volume = Default::default();
    (other.map.placement, other.map.slot, other.is_published) = (Default::default(), None, false);
    fixture.accept(vec![source, other]);
    let trust = fixture.trust();
    leader::commit(&mut fixture.world, trust);
    assert!(fixture.map(fixture.disks[1]).is_none() && !fixture.is_legal(fixture.disks[1]));
}

#[test]
fn disks_do_not_return_after_a_proven_restore_or_by_an_implied_verdict() {
    for is_proven in [true, false] {
        let mut fixture = Fixture::new();
        let free_bytes = fixture.free_bytes();
        if is_proven {
            fixture.suspect(Suspicion::Restored);
        }
        fixture.accept(Vec::new());
        if !is_proven {
            fixture.suspect(Suspicion::Overwritten);
        }
        let trust = fixture.trust();
        leader::commit(&mut fixture.world, trust);
        assert!(fixture.disks.iter().all(|disk| fixture.map(*disk).is_none() && !fixture.is_legal(*disk)));
        assert_eq!(fixture.free_bytes(), free_bytes);
    }
}

#[test]
fn second_acceptance_holds_what_a_volume_has_gained_since_the_first() {
    let mut fixture = Fixture::new();
    let [source, mut clone] = fixture.disks.map(|disk| fixture.recorded(disk));
    for first in [50, 60] {
        clone.map.volumes[1].allocation.runs = vec![ExtentRange::one(first)];
        let free_bytes = fixture.free_bytes();
        fixture.accept(vec![source.clone(), clone.clone()]);
        assert!(fixture.free_bytes() < free_bytes);
    }
}

#[test]
fn only_something_deleted_proves_a_restore() {
    let fixture = Fixture::new();
    let state = &fixture.world.state;
    let lacking =
        RecordSample { lacking: vec![(fixture.map(fixture.disks[0]).unwrap().placement, 2)], ..Default::default() };
    let unlabeled = RecordSample { has_lost_label: true, ..lacking.clone() };
    let marked = RecordSample { marks: vec![Token::default()], ..unlabeled.clone() };
    assert_eq!(
        [lacking, unlabeled, marked].map(|found| luns::evidence_of_restore(state, state, &found).unwrap().suspicion),
        [Suspicion::RestoredOrOverwritten, Suspicion::Overwritten, Suspicion::Restored]
    );
}

#[test]
fn catalog_is_not_trusted_after_a_proven_restore() {
    let mut fixture = Fixture::new();
    fixture.suspect(Suspicion::Restored);
    assert_eq!(fixture.refused(fixture.trust()), "LUN_RESTORED");
}

#[test]
fn domain_opens_only_after_workers_have_rewritten_every_disk() {
    let mut fixture = Fixture::new();
    fixture.suspect(Suspicion::RestoredOrOverwritten);
    assert_eq!(fixture.refused(spec(Goal::Repair(Repair::Disk(fixture.disks[0])))), "LUN_RESTORED");
    let task = fixture.world.begin(fixture.trust());
    let world = &mut fixture.world;
    for _ in 0..50 {
        leader::advance(world, task);
        for assignment in world.assignments("w1") {
            let report = match &assignment.order {
                Order::ProjectPlacement(order) if order.disk_name == "test" => {
                    assert!(order.records.trusts_catalog);
                    Report::Refused(refusal(Reason::DomainCorrupt))
                }
                _ => world.answer(&assignment).unwrap(),
            };
            world.report(world.session_of("w1"), assignment.token, report);
        }
        if matches!(world.phase(task), Phase::Aborted(_)) {
            break;
        }
        world.pass(500);
    }
    let failure = world.refusal_of(task);
    assert!(failure.reason == "REPAIR_FAILED" && failure.message.to_string().contains("disk test"), "{failure:?}");
    assert!(block::refuse_outdated(&world.state, fixture.domain).is_err());
    let trust = fixture.trust();
    leader::commit(&mut fixture.world, trust);
    assert_eq!(block::refuse_outdated(&fixture.world.state, fixture.domain), Ok(()));
    assert_eq!(fixture.refused(clone_of(&fixture.world, fixture.disks[0], "second")), "VOLUME_UNCONFIRMED");
}
