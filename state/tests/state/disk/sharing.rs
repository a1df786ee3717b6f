//! Tests for shared volumes: flattening during concurrent changes, moving shared volumes, reading snapshots while a
//! writer is attached, and competing requests for one name.

use crate::crafted::Row;
use crate::crafted::with_rows;
use crate::world;
use crate::world::done_with;
use sdm_proto::order::BuildChain;
use sdm_proto::order::LayerSource;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use world::Fixture;
use world::World;
use world::name;
use world::worker_id;

impl Fixture {
    /// A disk with a snapshot, of which there is a linked clone.
    fn with_clone(settings: Settings) -> Self {
        let mut fixture = Self::in_world(World::founded_with(settings), "a");
        let disk = fixture.disk;
        fixture.committed(Spec::CreateSnapshot { disk, name: name("s1"), description: String::new() });
        let snapshot = Some(fixture.row("a").volumes[0]);
        fixture.committed(Spec::CloneLinked { disk, snapshot, name: name("b"), description: String::new() });
        fixture
    }

    fn work(&mut self) {
        while !self.world.assignments("w1").is_empty() {
            self.world.work("w1", self.worker);
        }
    }

    #[track_caller]
    fn committed(&mut self, spec: Spec) {
        let id = self.world.begin(spec);
        self.work();
        assert!(matches!(self.world.phase(id), Phase::Committed(_)), "{:?}", self.world.phase(id));
    }

    fn row(&self, disk: &str) -> Disk {
        self.world.state.disk_named(&name(disk)).expect("the disk").clone()
    }

    fn create(&self, disk: &str) -> Spec {
        Spec::CreateDisk {
            name: name(disk),
            domain: self.domain,
            size: 1 << 20,
            format: Format::Raw,
            preallocated: false,
            description: String::new(),
        }
    }
}

#[test]
fn flatten_keeps_its_plan_when_sharing_ends_meanwhile() {
    let mut fixture = Fixture::with_clone(Settings::default());
    let before = fixture.row("a");
    let id = fixture.world.begin(Spec::FlattenDisk { disk: fixture.disk });
    let assignment = fixture.world.assignments("w1").remove(0);
    let Order::BuildChain(BuildChain { layers, .. }) = &assignment.order else { panic!("{assignment:?}") };
    assert_eq!(layers[0], LayerSource::Bytes { volume: before.volumes[0].uuid() });
    let clone = fixture.row("b").id;
    fixture.world.begin(Spec::DeleteDisk { disk: clone });
    let again = fixture.world.assignments("w1").into_iter().find(|one| one.token == assignment.token);
    assert_eq!(again.as_ref(), Some(&assignment), "the assignment is unchanged");
    fixture.world.report(
        fixture.worker,
        assignment.token,
        done_with(&assignment.order, &assignment.stream).expect("a report"),
    );
    assert!(matches!(fixture.world.phase(id), Phase::Committed(_)), "{:?}", fixture.world.phase(id));
    let after = fixture.row("a");
    assert_eq!(after.volumes.len(), 2);
    assert_ne!(after.volumes[0], before.volumes[0]);
    assert_eq!(fixture.world.state.snapshot_named(&after, &name("s1")).map(|row| row.id), Some(after.volumes[0]));
    assert!(fixture.world.state.volumes.get(&before.volumes[0]).is_none(), "the volume is no longer used");
    // Now it is flat, and a second time does nothing.
    let entries = fixture.world.index;
    fixture.committed(Spec::FlattenDisk { disk: fixture.disk });
    assert_eq!((fixture.world.index - entries, fixture.row("a")), (1, after));
}

#[test]
fn an_aborted_flatten_leaves_the_disk_as_it_was() {
    let mut fixture = Fixture::with_clone(Settings::default());
    let clone = fixture.row("b");
    let id = fixture.world.begin(Spec::FlattenDisk { disk: clone.id });
    let token = fixture.world.assignments("w1")[0].token;
    fixture.world.apply(Command::Abort { txn: id, reason: "enough".into() });
    assert_eq!(fixture.row("b"), clone);
    assert!(fixture.world.state.locks.is_empty());
    assert!(fixture.world.state.garbage.values().any(|row| row.creator == token));
    let full = Refusal::new(Class::Exhausted, Reason::NoSpace, "the file system is full").hint("free some");
    let id = fixture.world.begin(Spec::FlattenDisk { disk: clone.id });
    let token = fixture.world.assignments("w1")[0].token;
    fixture.world.report(fixture.worker, token, Report::Refused(full));
    assert_eq!((fixture.world.refusal_of(id).reason.as_str(), fixture.row("b")), ("NO_SPACE", clone));
}

#[test]
fn disk_sharing_with_trash_moves_only_after_purge_or_flatten() {
    let mut fixture = Fixture::with_clone(Settings { retention_ms: 600_000, ..Settings::default() });
    let to = fixture.world.add_domain("w1", fixture.worker, "d2");
    let clone = fixture.row("b").id;
    fixture.committed(Spec::DeleteDisk { disk: clone });
    let moved = fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to });
    let refusal = fixture.world.refusal_of(moved).clone();
    assert_eq!((refusal.reason.as_str(), refusal.blockers[0].kind.as_str()), ("SHARED_VOLUME", "garbage"));
    assert!(refusal.hint.as_str().contains("sdm disk flatten a"), "{}", refusal.hint);
    fixture.committed(Spec::FlattenDisk { disk: fixture.disk });
    let moved = fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to });
    assert!(matches!(fixture.world.phase(moved), Phase::Running), "{:?}", fixture.world.phase(moved));
}

/// Regression test from the simulation: the other directory's metadata still marked the volume as unshared.
#[test]
fn restoring_disk_reprojects_disks_that_share_its_volumes() {
    let mut fixture = Fixture::with_clone(Settings { retention_ms: 600_000, ..Settings::default() });
    let (clone, other) = (fixture.row("b").id, fixture.row("a").placement);
    fixture.committed(Spec::DeleteDisk { disk: clone });
    assert!(fixture.world.state.projections.is_empty(), "all was written");
    let garbage = fixture.world.state.garbage.values().find(|row| row.trash.is_some()).expect("the trash").id;
    fixture.world.begin(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None }));
    assert!(fixture.world.state.projections.contains(&other));
}

#[test]
fn only_frozen_volumes_are_readable_beside_a_writer() {
    let mut fixture = Fixture::with_clone(Settings::default());
    let attach =
        AttachmentChange::Attach { disk: fixture.disk, worker: worker_id("w1"), access: Access::Write, session: None };
    fixture.committed(Spec::Attachment(attach));
    let (disk, to) = (fixture.disk, fixture.domain);
    let copy = |snapshot, of: &str| Spec::CopyDisk {
        disk,
        snapshot,
        name: name(of),
        description: String::new(),
        to,
        format: None,
        preallocated: false,
        collapse: true,
        template: false,
    };
    let clone = |snapshot, of: &str| Spec::CloneLinked { disk, snapshot, name: name(of), description: String::new() };
    let frozen = Some(fixture.row("a").volumes[0]);
    fixture.committed(copy(frozen, "copy"));
    fixture.committed(clone(frozen, "clone"));
    for spec in [copy(None, "c"), clone(None, "c"), Spec::FlattenDisk { disk }] {
        let id = fixture.world.begin(spec);
        assert_eq!(fixture.world.refusal_of(id).reason, "ATTACHED");
    }
}

#[test]
fn name_conflict_refusal_is_same_with_or_without_waiting() {
    let mut fixture = Fixture::with_clone(Settings::default());
    fixture.world.begin(fixture.create("wanted"));
    let waited = fixture.world.begin(fixture.create("wanted"));
    assert!(matches!(fixture.world.phase(waited), Phase::Waiting { .. }));
    fixture.work();
    let late = fixture.world.begin(fixture.create("wanted"));
    for id in [waited, late] {
        let refusal = fixture.world.refusal_of(id);
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "DISK_EXISTS"));
    }
    assert!(fixture.world.refusal_of(waited).message.as_str().contains("during the wait for locks"));
}

/// Clones stay in their source's domain, but a state from an earlier build may hold clones that were moved.
#[test]
fn a_domain_whose_volumes_are_shared_elsewhere_is_not_detached() {
    let mut fixture = Fixture::with_clone(Settings::default());
    let (_, other) = fixture.world.with_domain("w2", "d2");
    fixture.committed(Spec::Domain(DomainChange::Maintenance { domain: fixture.domain }));
    let state = &fixture.world.state;
    let detach = Spec::Domain(DomainChange::Detach { domain: fixture.domain });
    // Garbage also blocks the detach, but it is collected automatically.
    let disks_in_the_way = |state: &State| -> Vec<String> {
        let refusal = state.dry_run(&detach, None).expect_err("there is garbage");
        let disks = refusal.blockers.into_iter().filter(|blocker| blocker.kind == "disk");
        disks.map(|blocker| format!("{} {}", blocker.id, blocker.description)).collect()
    };
    assert_eq!(disks_in_the_way(state), [""; 0], "among themselves they may share");
    let clone = state.disk_named(&name("b")).expect("the clone");
    let placement = state.placements.get(&clone.placement).expect("its placement").clone();
    let moved = with_rows(state, &[Row::Placement(Placement { domain: other, ..placement })]);
    let [blocker] = &disks_in_the_way(&moved)[..] else { panic!("{:?}", disks_in_the_way(&moved)) };
    assert!(blocker.starts_with("b ") && blocker.contains("is in domain d2"), "{blocker}");
}
