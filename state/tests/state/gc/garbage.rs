//! Tests for garbage collection: trash is restorable until its deletion is assigned, held items are kept, a plan runs
//! exactly or not at all, and only unowned directories are orphans.

use crate::crafted::Row;
use crate::crafted::with_rows;
use crate::world;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::Orphan;
use sdm_state::tables::txn::gc_spec::RETENTION_MAX_MS;
use sdm_state::tables::work::Report;
use world::World;
use world::name;

/// How long the domain keeps deleted disks.
const KEPT_MS: u64 = 3_600_000;

/// A cluster whose domain keeps deleted disks for an hour, with a disk in it.
struct Kept {
    world: World,
    session: SessionRef,
    domain: DomainId,
    disk: DiskId,
}

impl Kept {
    fn new() -> Self {
        let mut world = World::founded_with(Settings { session_ttl_max_ms: u64::MAX, ..Settings::default() });
        let (session, domain) = world.with_domain("w1", "d1");
        let disk = world.add_disk("w1", session, "a", domain);
        let mut kept = Self { world, session, domain, disk };
        kept.done(GarbageOrder::SetRetention { domain, retention_ms: Some(KEPT_MS) });
        kept
    }

    fn order(&mut self, order: GarbageOrder) -> Result<TxnId, Refusal> {
        let id = self.world.begin(Spec::Garbage(order));
        match self.world.phase(id) {
            Phase::Committed(_) => Ok(id),
            Phase::Refused(refusal) => Err(refusal.clone()),
            other => panic!("{other:?}"),
        }
    }

    fn done(&mut self, order: GarbageOrder) -> TxnId {
        self.order(order).unwrap_or_else(|refusal| panic!("{refusal}"))
    }

    fn delete(&mut self) -> Garbage {
        let id = self.world.begin(Spec::DeleteDisk { disk: self.disk });
        assert!(matches!(self.world.phase(id), Phase::Committed(_)));
        self.only()
    }

    fn only(&self) -> Garbage {
        let [row] = &self.world.state.garbage.values().collect::<Vec<_>>()[..] else { panic!("one garbage") };
        (*row).clone()
    }

    fn collect(&mut self) -> Vec<Token> {
        let garbage = self.world.state.garbage.values().map(|row| row.id).collect();
        let Reply::Collected(assigned) = self.world.apply(Command::Collect { garbage }) else { panic!() };
        assigned
    }

    fn plan(&mut self, trash: bool) -> u64 {
        self.done(GarbageOrder::PlanCollection { domain: None, kind: None, trash });
        self.world.index
    }

    fn abandoned_attempt(&mut self) -> Token {
        let spec = Spec::CreateDisk {
            name: name("b"),
            domain: self.domain,
            size: 4096,
            format: Format::Raw,
            preallocated: false,
            description: String::new(),
        };
        let id = self.world.begin(spec);
        let token = self.world.assignments("w1")[0].token;
        self.world.apply(Command::Abort { txn: id, reason: "test".into() });
        token
    }
}

#[test]
fn deleted_disk_is_restorable_within_retention() {
    let mut kept = Kept::new();
    let before = kept.world.state.disks.get(&kept.disk).unwrap().clone();
    let volumes: Vec<_> = kept.world.state.volumes.values().cloned().collect();
    let placement = kept.world.state.placements.get(&before.placement).unwrap().clone();
    let trash = kept.delete();
    assert!(kept.world.state.disks.is_empty() && kept.world.state.placements.is_empty());
    kept.world.pass(KEPT_MS - 60_000);
    assert_eq!(kept.collect(), [], "its retention is not over");
    kept.done(GarbageOrder::RestoreDisk { garbage: trash.id, name: None });
    let state = &kept.world.state;
    assert_eq!(state.disks.get(&kept.disk), Some(&before));
    assert_eq!(state.volumes.values().cloned().collect::<Vec<_>>(), volumes);
    assert_eq!(state.placements.get(&placement.id), Some(&placement));
    assert!(state.garbage.is_empty() && state.locks.is_empty());
}

#[test]
fn trashing_waits_for_running_projection_before_next_one() {
    let mut kept = Kept::new();
    kept.world.begin(Spec::RenameDisk { disk: kept.disk, name: name("b") });
    let assigned = kept.world.assignments("w1")[0].token;
    kept.delete();
    kept.world.pass(1000);
    let tokens =
        |kept: &Kept| kept.world.assignments("w1").iter().map(|assignment| assignment.token).collect::<Vec<_>>();
    assert_eq!(tokens(&kept), [assigned], "one writes at a time");
    let done = Report::Done { volumes: Vec::new(), bytes: 0 };
    kept.world.report(kept.session, assigned, done.clone());
    let next = tokens(&kept);
    assert!(next.len() == 1 && next[0] != assigned, "what the trash is to say is written now: {next:?}");
    kept.world.report(kept.session, next[0], done);
    assert!(kept.world.state.projections.is_empty());
}

#[test]
fn clock_jump_does_not_empty_trash() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    kept.world.now_ms += 10 * KEPT_MS;
    kept.world.apply(Command::Tick);
    assert_eq!(kept.collect(), [], "one entry moves the cluster's clock by minutes at most");
    kept.done(GarbageOrder::RestoreDisk { garbage: trash.id, name: None });
}

#[test]
fn restore_is_refused_once_deletion_was_assigned() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    kept.world.pass(KEPT_MS);
    assert_eq!(kept.collect(), [trash.id]);
    let restore = GarbageOrder::RestoreDisk { garbage: trash.id, name: None };
    kept.world.pass(5_000);
    let refusal = kept.order(restore.clone()).unwrap_err();
    assert_eq!(refusal.reason, "DELETION_ASSIGNED");
    assert!(
        refusal.message.as_str().contains("w1") && refusal.message.as_str().contains("5 s ago"),
        "{}",
        refusal.message
    );
    let token = kept.world.assignments("w1")[0].token;
    let failed = Report::Failed { reason: "IO".into(), message: "no".into(), hint: String::new() };
    kept.world.report(kept.session, token, failed);
    assert_eq!(kept.order(restore).unwrap_err().reason, "DELETION_ASSIGNED");
}

#[test]
fn restore_needs_a_free_name() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    let (session, domain) = (kept.session, kept.domain);
    kept.world.add_disk("w1", session, "a", domain);
    let refusal = kept.order(GarbageOrder::RestoreDisk { garbage: trash.id, name: None }).unwrap_err();
    assert_eq!(refusal.reason, "DISK_EXISTS");
    assert!(refusal.hint.as_str().contains("--name"), "{}", refusal.hint);
    kept.done(GarbageOrder::RestoreDisk { garbage: trash.id, name: Some(name("a-old")) });
    assert_eq!(kept.world.state.disk_named(&name("a-old")).unwrap().id, kept.disk);
    let refusal = kept.order(GarbageOrder::RestoreDisk { garbage: trash.id, name: None }).unwrap_err();
    assert_eq!(refusal.reason, "GARBAGE_NOT_FOUND");
}

#[test]
fn move_source_is_not_restorable_and_has_no_retention() {
    let mut kept = Kept::new();
    let session = kept.session;
    let to = kept.world.add_domain("w1", session, "d2");
    kept.world.begin(Spec::MoveDisk { disk: kept.disk, to });
    kept.world.work("w1", session);
    let row = kept.only();
    assert_eq!((row.kind, row.due_ms), (Kind::Superseded, row.since_ms));
    let refusal = kept.order(GarbageOrder::RestoreDisk { garbage: row.id, name: None }).unwrap_err();
    assert_eq!(refusal.reason, "NOT_RESTORABLE");
}

#[test]
fn zero_retention_makes_deleted_disk_due_and_unrestorable() {
    let mut kept = Kept::new();
    kept.done(GarbageOrder::SetRetention { domain: kept.domain, retention_ms: None });
    let row = kept.delete();
    assert!(row.trash.is_none());
    assert!(kept.world.state.volumes.is_empty());
    assert_eq!(kept.collect(), [row.id]);
}

#[test]
fn a_retention_of_more_than_ten_years_is_refused_and_changes_nothing() {
    let mut kept = Kept::new();
    let domain = kept.domain;
    let order = |ms| GarbageOrder::SetRetention { domain, retention_ms: Some(ms) };
    kept.done(order(RETENTION_MAX_MS));
    let refusal = kept.order(order(RETENTION_MAX_MS + 1)).unwrap_err();
    assert_eq!(refusal.reason, "RETENTION_TOO_LONG");
    assert!(refusal.hint.as_str().contains("sdm gc hold"), "{refusal}");
    let kept_ms = kept.world.state.domains.get(&domain).and_then(|row| row.retention_ms);
    assert_eq!(kept_ms, Some(RETENTION_MAX_MS));
}

#[test]
fn held_garbage_is_not_collected_until_released() {
    let mut kept = Kept::new();
    let row = kept.delete();
    let hold = |reason: &str| GarbageOrder::Hold { garbage: row.id, reason: reason.to_owned() };
    assert_eq!(kept.order(hold("")).unwrap_err().reason, "REASON_MISSING");
    kept.done(hold("the auditors look at it"));
    let first = kept.only();
    kept.done(hold("the auditors look at it"));
    assert_eq!(kept.only(), first, "held twice is held once");
    kept.world.pass(KEPT_MS);
    assert_eq!(kept.collect(), []);
    assert!(kept.world.state.waiting_garbage().places().next().is_none());
    let purge = kept.order(GarbageOrder::PurgeTrash { garbage: vec![row.id] }).unwrap_err();
    assert_eq!(purge.reason, "GARBAGE_HELD");
    assert!(purge.message.as_str().contains("the auditors look at it"));
    kept.done(GarbageOrder::Unhold { garbage: row.id });
    assert_eq!(kept.collect(), [row.id]);
    assert_eq!(kept.order(hold("too late")).unwrap_err().reason, "DELETION_ASSIGNED");
}

#[test]
fn restore_is_refused_when_volumes_belong_to_another_disk() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    let restore = GarbageOrder::RestoreDisk { garbage: trash.id, name: None };
    let sound = kept.world.state.clone();
    let volume = sound.volumes.values().next().expect("it stays as long as the trash does").clone();
    let grown = Volume { virtual_size: volume.virtual_size * 2, ..volume };
    kept.world.state = with_rows(&sound, &[Row::Volume(grown)]);
    let refusal = kept.order(restore.clone()).unwrap_err();
    assert_eq!(refusal.reason, "VOLUME_CHANGED");
    assert!(refusal.message.as_str().contains("disk a is shared"), "{refusal}");
    kept.world.state = sound;
    kept.done(restore);
}

#[test]
fn purge_deletes_only_trash_early() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    kept.done(GarbageOrder::PurgeTrash { garbage: vec![trash.id] });
    assert!(kept.only().work.attempt.is_some(), "assigned in the same entry");
    let session = kept.session;
    kept.world.work("w1", session);
    assert!(kept.world.state.garbage.is_empty());
    kept.abandoned_attempt();
    let other = kept.only().id;
    assert_eq!(kept.order(GarbageOrder::PurgeTrash { garbage: vec![other] }).unwrap_err().reason, "NOT_IN_TRASH");
}

#[test]
fn plan_is_applied_once_as_created() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    assert_eq!(kept.plan(false), kept.world.index);
    assert!(kept.world.state.gc_plans.values().all(|plan| plan.items.is_empty()), "its retention is not over");
    let plan = kept.plan(true);
    let apply = GarbageOrder::ApplyPlan { plan, skip_changed: false };
    kept.done(apply.clone());
    assert!(kept.only().work.attempt.is_some());
    assert_eq!(kept.only().id, trash.id);
    assert_eq!(kept.order(apply).unwrap_err().reason, "PLAN_APPLIED");
    assert_eq!(
        kept.order(GarbageOrder::ApplyPlan { plan: 4711, skip_changed: false }).unwrap_err().reason,
        "PLAN_NOT_FOUND"
    );
}

#[test]
fn changed_plan_is_refused_and_lists_changes() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    kept.abandoned_attempt();
    let plan = kept.plan(true);
    assert_eq!(kept.world.state.gc_plans.get(&plan).unwrap().items.len(), 2);
    kept.done(GarbageOrder::Hold { garbage: trash.id, reason: "wait".into() });
    let refusal = kept.order(GarbageOrder::ApplyPlan { plan, skip_changed: false }).unwrap_err();
    assert_eq!((refusal.reason.as_str(), refusal.blockers.len()), ("PLAN_CHANGED", 1));
    assert_eq!(refusal.blockers[0].id, trash.id.to_string());
    assert!(kept.world.state.garbage.values().all(|row| row.work.attempt.is_none()));
    kept.done(GarbageOrder::ApplyPlan { plan, skip_changed: true });
    let assigned: Vec<_> = kept.world.state.garbage.values().filter(|row| row.work.attempt.is_some()).collect();
    assert_eq!((assigned.len(), assigned[0].kind), (1, Kind::ClosedAttempt));
}

#[test]
fn plan_counts_restored_rows_as_changed_but_not_deleted_rows() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    kept.abandoned_attempt();
    let plan = kept.plan(true);
    let session = kept.session;
    kept.collect();
    kept.world.work("w1", session);
    assert_eq!(kept.only().id, trash.id, "the collectors took the other one");
    assert!(kept.world.state.changed_since(kept.world.state.gc_plans.get(&plan).unwrap()).next().is_none());
    kept.done(GarbageOrder::RestoreDisk { garbage: trash.id, name: None });
    let refusal = kept.order(GarbageOrder::ApplyPlan { plan, skip_changed: false }).unwrap_err();
    assert!(refusal.blockers[0].description.as_str().contains("restored"), "{refusal:?}");
}

#[test]
fn plans_expire_and_only_the_last_few_are_kept() {
    let mut kept = Kept::new();
    kept.delete();
    let first = kept.plan(true);
    let most = kept.world.state.meta.settings.gc_plans_max;
    let last = (0..most).map(|_| kept.plan(true)).last().unwrap();
    assert!(!kept.world.state.gc_plans.contains(&first));
    assert_eq!(kept.world.state.gc_plans.len() as u64, most);
    kept.world.pass(kept.world.state.meta.settings.gc_plan_kept_ms);
    let refusal = kept.order(GarbageOrder::ApplyPlan { plan: last, skip_changed: false }).unwrap_err();
    assert_eq!(refusal.reason, "PLAN_EXPIRED");
}

fn orphan(token: Token, txn: Option<TxnId>) -> Orphan {
    Orphan { token, txn, bytes: 7, evidence: "seen twice".into(), records: None }
}

#[test]
fn only_unowned_directories_become_garbage() {
    let mut kept = Kept::new();
    let disk = kept.world.state.disks.get(&kept.disk).unwrap().clone();
    let won = kept.world.state.placements.get(&disk.placement).unwrap().token;
    let lost = kept.abandoned_attempt();
    let id = kept.world.begin(Spec::CreateDisk {
        name: name("c"),
        domain: kept.domain,
        size: 4096,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    });
    let running = kept.world.assignments("w1")[0].token;
    let future = Token { index: u64::MAX, ..won };
    let elsewhere = Token { epoch: won.epoch + 1, ..won };
    let open = Token { index: won.index, ordinal: 99, ..won };
    let orphans = [won, lost, running, future, elsewhere].map(|token| orphan(token, None));
    let orphans = orphans.into_iter().chain([orphan(open, Some(id))]).collect();
    let before: Vec<_> = kept.world.state.garbage.values().cloned().collect();
    kept.done(GarbageOrder::AdoptOrphans { domain: kept.domain, orphans });
    assert_eq!(kept.world.state.garbage.values().cloned().collect::<Vec<_>>(), before);

    // An abandoned attempt created this after its garbage had already been deleted.
    let session = kept.session;
    kept.world.work("w1", session);
    kept.collect();
    kept.world.work("w1", session);
    assert!(kept.world.state.garbage.is_empty());
    let twice = vec![orphan(lost, None), orphan(lost, None)];
    let audit = kept.done(GarbageOrder::AdoptOrphans { domain: kept.domain, orphans: twice });
    assert_eq!(kept.world.state.txns.get(&audit).map(|txn| txn.orphans_adopted()), Some(1));
    let row = kept.only();
    assert_eq!((row.kind, row.creator), (Kind::Orphan, lost));
    assert_eq!(row.placement, None, "a dot name is no evidence against a published directory");
    assert_eq!(kept.collect(), [row.id]);
}

/// The catalog lost the row of a committed placement, for example through a detach and attach.
#[test]
fn published_directory_is_orphan_only_if_its_attempt_lost() {
    let mut kept = Kept::new();
    let disk = kept.world.state.disks.get(&kept.disk).unwrap().clone();
    let won = kept.world.state.placements.get(&disk.placement).unwrap().clone();
    let other = Token { ordinal: 99, ..won.token };
    assert_eq!(kept.world.state.is_orphan(other, Some(won.txn)), Ok(()), "another attempt of it");
    let forgotten = TxnId::derive("forgotten", &[]);
    let why = kept.world.state.is_orphan(other, Some(forgotten)).unwrap_err();
    assert!(why.contains("has expired"), "{why}");
    assert_eq!(kept.world.state.is_orphan(other, None), Ok(()), "a dot name has no readers");
    let lost = kept.abandoned_attempt();
    let txn = kept.only().txn;
    kept.collect();
    let session = kept.session;
    kept.world.work("w1", session);
    kept.done(GarbageOrder::AdoptOrphans { domain: kept.domain, orphans: vec![orphan(lost, Some(txn))] });
    assert_eq!(kept.only().placement, Some(lost.placement(kept.world.state.cluster_id())));
}

#[test]
fn unmarked_name_may_belong_to_older_open_transaction() {
    let mut kept = Kept::new();
    let open = kept.world.begin(Spec::CreateDisk {
        name: name("c"),
        domain: kept.domain,
        size: 4096,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    });
    let lost = kept.world.assignments("w1")[0].token;
    let failed = Report::Failed { reason: "IO".into(), message: "no".into(), hint: String::new() };
    kept.world.report(kept.session, lost, failed);
    kept.collect();
    let deletion = kept.world.assignments("w1").last().unwrap().token;
    kept.world.report(kept.session, deletion, Report::Done { volumes: Vec::new(), bytes: 0 });
    assert!(kept.world.state.garbage.is_empty());
    kept.done(GarbageOrder::AdoptOrphans { domain: kept.domain, orphans: vec![orphan(lost, None)] });
    assert!(kept.world.state.garbage.is_empty(), "its transaction goes on");
    kept.world.apply(Command::Abort { txn: open, reason: "test".into() });
    kept.done(GarbageOrder::AdoptOrphans { domain: kept.domain, orphans: vec![orphan(lost, None)] });
    assert_eq!(kept.world.state.garbage.values().filter(|row| row.kind == Kind::Orphan).count(), 1);
}

#[test]
fn closed_attempts_are_collected_before_retry_when_space_is_low() {
    let mut kept = Kept::new();
    let (session, domain) = (kept.session, kept.domain);
    kept.world.reach(session, domain, 1 << 39);
    kept.world.begin(Spec::ImportDisk {
        name: name("big"),
        domain,
        format: Format::Raw,
        file_size: 1 << 38,
        allocated_bytes: 1 << 38,
    });
    let first = kept.world.assignments("w1")[0].token;
    // The attempt has filled the domain, then it fails.
    kept.world.report(
        session,
        first,
        Report::Checkpoint {
            durable_bytes: 1 << 38,
            resume_point: Vec::new(),
            allocated_bytes: None,
            wanted: Vec::new(),
        },
    );
    kept.world.reach(session, domain, 1 << 30);
    let failed = Report::Failed { reason: "IO".into(), message: "no".into(), hint: String::new() };
    kept.world.report(session, first, failed);
    kept.world.pass(2_000);
    let [deletion] = &kept.world.assignments("w1")[..] else { panic!("the deletion alone") };
    let deletion = deletion.token;
    assert_eq!(kept.only().work.attempt.as_ref().unwrap().token, deletion);
    kept.world.pass(5_000);
    assert_eq!(kept.world.assignments("w1").len(), 1, "no attempt before the space is free");
    kept.world.reach(session, domain, 1 << 39);
    kept.world.report(session, deletion, Report::Done { volumes: Vec::new(), bytes: 1 << 38 });
    kept.world.pass(2_000);
    let next = kept.world.assignments("w1");
    assert_eq!(next.len(), 1);
    assert!(next[0].token > deletion, "the import goes on");
}

#[test]
fn trash_of_restored_cluster_is_held() {
    let mut kept = Kept::new();
    let trash = kept.delete();
    let restore = RestoreAs {
        cluster_id: ClusterId::derive("another cluster", &[]),
        member: world::member("m9"),
        member_id: 99,
        index: kept.world.index,
    };
    let state = kept.world.state.clone().restored(restore);
    let row = state.garbage.get(&trash.id).unwrap();
    assert!(row.held.is_some() && !state.is_collectable(row));
    assert!(state.waiting_garbage().places().next().is_none());
    let volumes = &row.trash.as_ref().unwrap().disk.volumes;
    assert!(volumes.iter().all(|id| !state.volumes.get(id).unwrap().legal), "the volumes may be missing");
    assert_eq!(sdm_state::invariants::check(&state), Ok(()));

    // An item that was being deleted at backup time is unreferenced in every history.
    kept.world.pass(KEPT_MS);
    assert_eq!(kept.collect(), [trash.id]);
    let restore = RestoreAs {
        cluster_id: ClusterId::derive("another cluster", &[]),
        member: world::member("m9"),
        member_id: 99,
        index: kept.world.index,
    };
    let state = kept.world.state.clone().restored(restore);
    let row = state.garbage.get(&trash.id).unwrap();
    assert!(!row.awaits_operator() && row.trash.is_none() && state.volumes.is_empty());
    assert_eq!(sdm_state::invariants::check(&state), Ok(()));
}

/// Limits plans to two rows (sixteen examined), deletes `disks` disks, and then abandons an attempt.
fn heap(disks: usize, retention_ms: u64) -> Kept {
    let mut kept = Kept::new();
    kept.world.state.meta.settings.gc_plan_items_max = 2;
    let (session, domain) = (kept.session, kept.domain);
    kept.done(GarbageOrder::SetRetention { domain, retention_ms: Some(retention_ms) });
    for number in 0..disks {
        let disk = kept.world.add_disk("w1", session, &format!("heap-{number}"), domain);
        kept.world.begin(Spec::DeleteDisk { disk });
    }
    kept.world.pass(1_000);
    kept.abandoned_attempt();
    kept
}

fn plan_of(kept: &mut Kept, kind: Option<Kind>) -> sdm_state::tables::gc::plans::GcPlan {
    kept.done(GarbageOrder::PlanCollection { domain: None, kind, trash: false });
    let id = kept.world.index;
    kept.world.state.gc_plans.get(&id).expect("the plan").clone()
}

#[test]
fn plan_finds_its_kind_behind_many_rows_of_another() {
    let mut kept = heap(20, 0);
    let plan = plan_of(&mut kept, Some(Kind::ClosedAttempt));
    let [item] = &plan.items[..] else { panic!("{plan:?}") };
    let row = kept.world.state.garbage.get(&item.garbage).expect("it is there");
    assert_eq!((row.kind, plan.left_out, plan.cut), (Kind::ClosedAttempt, 0, false));
}

#[test]
fn plan_reports_incomplete_scan() {
    let mut kept = heap(20, 0);
    let plan = plan_of(&mut kept, None);
    assert_eq!((plan.items.len(), plan.left_out, plan.cut), (2, 14, true));
    let mut kept = heap(10, 0);
    let plan = plan_of(&mut kept, None);
    assert_eq!((plan.items.len(), plan.left_out, plan.cut), (2, 9, false));
}

/// Items that are due are planned before items that are almost due, across all domains.
#[test]
fn due_garbage_is_planned_first() {
    let mut kept = heap(20, 30_000);
    let plan = plan_of(&mut kept, None);
    let [item] = &plan.items[..] else { panic!("{plan:?}") };
    let row = kept.world.state.garbage.get(&item.garbage).expect("it is there");
    assert_eq!((row.kind, plan.left_out, plan.cut), (Kind::ClosedAttempt, 0, true));
}
