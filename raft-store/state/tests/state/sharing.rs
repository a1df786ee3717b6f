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
use sdm_state::tables::settings::Settings;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use world::Scene;
use world::World;
use world::name;
use world::worker_id;

impl Scene {
    /// A disk with a snapshot, of which there is a linked clone.
    fn with_clone(settings: Settings) -> Self {
        let mut scene = Self::in_world(World::founded_with(settings), "a");
        let disk = scene.disk;
        scene.committed(Spec::CreateSnapshot { disk, name: name("s1"), description: String::new() });
        let snapshot = Some(scene.row("a").volumes[0]);
        scene.committed(Spec::CloneLinked { disk, snapshot, name: name("b"), description: String::new() });
        scene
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
    let mut scene = Scene::with_clone(Settings::default());
    let before = scene.row("a");
    let id = scene.world.begin(Spec::FlattenDisk { disk: scene.disk });
    let assignment = scene.world.assignments("w1").remove(0);
    let Order::BuildChain(BuildChain { layers, .. }) = &assignment.order else { panic!("{assignment:?}") };
    assert_eq!(layers[0], LayerSource::Bytes { volume: before.volumes[0].uuid() });
    let clone = scene.row("b").id;
    scene.world.begin(Spec::DeleteDisk { disk: clone });
    let again = scene.world.assignments("w1").into_iter().find(|one| one.token == assignment.token);
    assert_eq!(again.as_ref(), Some(&assignment), "the assignment is unchanged");
    scene.world.report(
        scene.worker,
        assignment.token,
        done_with(&assignment.order, &assignment.stream).expect("a report"),
    );
    assert!(matches!(scene.world.phase(id), Phase::Committed(_)), "{:?}", scene.world.phase(id));
    let after = scene.row("a");
    assert_eq!(after.volumes.len(), 2);
    assert_ne!(after.volumes[0], before.volumes[0]);
    assert_eq!(scene.world.state.snapshot_named(&after, &name("s1")).map(|row| row.id), Some(after.volumes[0]));
    assert!(scene.world.state.volumes.get(&before.volumes[0]).is_none(), "the volume is no longer used");
    // Now it is flat, and a second time does nothing.
    let entries = scene.world.index;
    scene.committed(Spec::FlattenDisk { disk: scene.disk });
    assert_eq!((scene.world.index - entries, scene.row("a")), (1, after));
}

#[test]
fn an_aborted_flatten_leaves_the_disk_as_it_was() {
    let mut scene = Scene::with_clone(Settings::default());
    let clone = scene.row("b");
    let id = scene.world.begin(Spec::FlattenDisk { disk: clone.id });
    let token = scene.world.assignments("w1")[0].token;
    scene.world.apply(Command::Abort { txn: id, reason: "enough".into() });
    assert_eq!(scene.row("b"), clone);
    assert!(scene.world.state.locks.is_empty());
    assert!(scene.world.state.garbage.values().any(|row| row.creator == token));
    let full = Refusal::new(Class::Exhausted, Reason::NoSpace, "the file system is full").hint("free some");
    let id = scene.world.begin(Spec::FlattenDisk { disk: clone.id });
    let token = scene.world.assignments("w1")[0].token;
    scene.world.report(scene.worker, token, Report::Refused(full));
    assert_eq!((scene.world.refusal_of(id).reason.as_str(), scene.row("b")), ("NO_SPACE", clone));
}

#[test]
fn disk_sharing_with_trash_moves_only_after_purge_or_flatten() {
    let mut scene = Scene::with_clone(Settings { retention_ms: 600_000, ..Settings::default() });
    let to = scene.world.add_domain("w1", scene.worker, "d2");
    let clone = scene.row("b").id;
    scene.committed(Spec::DeleteDisk { disk: clone });
    let moved = scene.world.begin(Spec::MoveDisk { disk: scene.disk, to });
    let refusal = scene.world.refusal_of(moved).clone();
    assert_eq!((refusal.reason.as_str(), refusal.blockers[0].kind.as_str()), ("SHARED_VOLUME", "garbage"));
    assert!(refusal.hint.as_str().contains("sdm disk flatten a"), "{}", refusal.hint);
    scene.committed(Spec::FlattenDisk { disk: scene.disk });
    let moved = scene.world.begin(Spec::MoveDisk { disk: scene.disk, to });
    assert!(matches!(scene.world.phase(moved), Phase::Running), "{:?}", scene.world.phase(moved));
}

/// Regression test from the simulation: the other directory's metadata still marked the volume as unshared.
#[test]
fn restoring_disk_reprojects_disks_that_share_its_volumes() {
    let mut scene = Scene::with_clone(Settings { retention_ms: 600_000, ..Settings::default() });
    let (clone, other) = (scene.row("b").id, scene.row("a").placement);
    scene.committed(Spec::DeleteDisk { disk: clone });
    assert!(scene.world.state.projections.is_empty(), "all was written");
    let garbage = scene.world.state.garbage.values().find(|row| row.trash.is_some()).expect("the trash").id;
    scene.world.begin(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None }));
    assert!(scene.world.state.projections.contains(&other));
}

#[test]
fn only_frozen_volumes_are_readable_beside_a_writer() {
    let mut scene = Scene::with_clone(Settings::default());
    let attach =
        AttachmentChange::Attach { disk: scene.disk, worker: worker_id("w1"), access: Access::Write, session: None };
    scene.committed(Spec::Attachment(attach));
    let (disk, to) = (scene.disk, scene.domain);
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
    let frozen = Some(scene.row("a").volumes[0]);
    scene.committed(copy(frozen, "copy"));
    scene.committed(clone(frozen, "clone"));
    for spec in [copy(None, "c"), clone(None, "c"), Spec::FlattenDisk { disk }] {
        let id = scene.world.begin(spec);
        assert_eq!(scene.world.refusal_of(id).reason, "ATTACHED");
    }
}

#[test]
fn name_conflict_refusal_is_same_with_or_without_waiting() {
    let mut scene = Scene::with_clone(Settings::default());
    scene.world.begin(scene.create("wanted"));
    let waited = scene.world.begin(scene.create("wanted"));
    assert!(matches!(scene.world.phase(waited), Phase::Waiting { .. }));
    scene.work();
    let late = scene.world.begin(scene.create("wanted"));
    for id in [waited, late] {
        let refusal = scene.world.refusal_of(id);
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Conflict, "DISK_EXISTS"));
    }
    assert!(scene.world.refusal_of(waited).message.as_str().contains("during the wait for locks"));
}

/// Clones stay in their source's domain, but a state from an earlier build may hold clones that were moved.
#[test]
fn a_domain_whose_volumes_are_shared_elsewhere_is_not_detached() {
    let mut scene = Scene::with_clone(Settings::default());
    let (_, other) = scene.world.with_domain("w2", "d2");
    scene.committed(Spec::Domain(DomainChange::Maintenance { domain: scene.domain }));
    let state = &scene.world.state;
    let detach = Spec::Domain(DomainChange::Detach { domain: scene.domain });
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
