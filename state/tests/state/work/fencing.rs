//! Tests for in-place work whose worker is drained, removed or lost. The work moves to another worker only when the old
//! writer is proven to have stopped.

use crate::disk::measuring::measured;
use crate::world;
use crate::world::done_with;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::order::ProjectPlacement;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use world::World;
use world::identity;
use world::name;
use world::worker_id;

/// Workers w1 and w2 reach d1, which holds disk a. w1 is growing the disk.
pub(crate) fn growing() -> (World, SessionRef, SessionRef, DiskId, TxnId) {
    growing_in(World::founded())
}

pub(crate) fn growing_in(mut world: World) -> (World, SessionRef, SessionRef, DiskId, TxnId) {
    let (s1, d1) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", s1, "a", d1);
    let id = world.begin(Spec::ResizeDisk { disk, size: 20 << 20 });
    let [Assignment { order: Order::ResizeVolume(_), .. }] = &world.assignments("w1")[..] else {
        panic!("{:?} {:?}", world.assignments("w1"), world.phase(id))
    };
    let s2 = world.open_worker("w2", "p1");
    world.reach(s2, d1, 1 << 30);
    (world, s1, s2, disk, id)
}

fn word(world: &World, id: TxnId) -> &'static str {
    world.state.txns.get(&id).unwrap().phase_name()
}

pub(crate) fn confirm(world: &mut World, worker: &str, session: u64) -> Result<(), Refusal> {
    let id = world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id(worker), session }));
    match world.phase(id) {
        Phase::Committed(_) => Ok(()),
        _ => Err(world.refusal_of(id).clone()),
    }
}

fn worker_change(world: &mut World, change: WorkerChange) -> Result<(), Refusal> {
    let id = world.begin(Spec::Worker(change));
    match world.phase(id) {
        Phase::Committed(_) => Ok(()),
        _ => Err(world.refusal_of(id).clone()),
    }
}

pub(crate) fn failed() -> Report {
    Report::Failed { reason: "IO".into(), message: "input/output error".into(), hint: String::new() }
}

#[test]
fn lost_worker_keeps_in_place_work_indefinitely() {
    let (mut world, s1, _, disk, id) = growing();
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    world.pass(24 * 3_600_000);
    assert_eq!(word(&world, id), "fencing");
    assert!(world.assignments("w2").is_empty(), "no other worker writes before it is fenced");
    assert_eq!(world.state.fencing_txns().count(), 1);
    let delete = world.begin_as(world::request(200), Spec::DeleteDisk { disk }, 0);
    assert!(matches!(delete, Reply::Txn(_)));
    assert_eq!(world.refusal_of(world::request(200)).reason, "LOCKED", "its locks are kept");
}

#[test]
fn abort_waits_until_in_place_writer_stops() {
    let (mut world, s1, _, _, id) = growing();
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    assert_eq!(word(&world, id), "running", "its worker is still at it");
    let token = world.assignments("w1")[0].token;
    world.report(s1, token, failed());
    assert!(holds_its_locks(&world, id));
    measured(&mut world, id, 1 << 20);
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    assert!(world.state.locks.is_empty());
}

/// An interrupted attempt may have updated `.meta`, which would then show a size that the disk never reached.
#[test]
fn abort_of_started_in_place_work_rewrites_projection() {
    let (mut world, s1, _, disk, id) = growing();
    let placement = world.state.disks.get(&disk).unwrap().placement;
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    assert!(world.state.projections.is_empty(), "it is not over");
    world.report(s1, world.assignments("w1")[0].token, failed());
    measured(&mut world, id, 1 << 20);
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    let assigned = world.assignments("w1").into_iter().chain(world.assignments("w2"));
    let projected: Vec<_> = assigned
        .filter_map(|assignment| match assignment.order {
            Order::ProjectPlacement(ProjectPlacement { placement, volumes, .. }) => {
                Some((placement, volumes[0].unplaced().virtual_size))
            }
            _ => None,
        })
        .collect();
    assert_eq!(projected, [(placement.uuid(), 1 << 20)]);
}

#[test]
fn abort_of_unstarted_in_place_work_rewrites_nothing() {
    let (mut world, s1, s2, disk, id) = growing();
    world.work("w1", s1);
    assert!(matches!(world.phase(id), Phase::Committed(_)));
    for (worker, session) in [("w1", s1), ("w2", s2), ("w1", s1)] {
        world.work(worker, session);
    }
    assert!(world.state.projections.is_empty());
    for session in [s1, s2] {
        world.apply(Command::ExpireSessions { sessions: vec![session] });
    }
    let id = world.begin(Spec::ResizeDisk { disk, size: 40 << 20 });
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    assert!(matches!(world.phase(id), Phase::Aborted(_) | Phase::Refused(_)), "{:?}", world.phase(id));
    assert!(world.state.projections.is_empty());
}

#[test]
fn finished_in_place_work_commits_despite_abort_request() {
    let (mut world, s1, _, disk, id) = growing();
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    world.work("w1", s1);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    let leaf = world.state.disks.get(&disk).unwrap().volumes[0];
    assert_eq!(world.state.volumes.get(&leaf).unwrap().virtual_size, 20 << 20);
}

#[test]
fn worker_returning_on_same_boot_keeps_its_token() {
    let (mut world, s1, _, _, id) = growing();
    let token = world.assignments("w1")[0].token;
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    assert_eq!(word(&world, id), "fencing");
    let s1 = world.open_worker("w1", "p2");
    assert_eq!(word(&world, id), "running");
    assert_eq!(world.assignments("w1")[0].token, token);
    world.work("w1", s1);
    assert!(matches!(world.phase(id), Phase::Committed(_)));
}

#[test]
fn interrupted_in_place_work_resumes_only_on_same_host() {
    for report in [Report::Stopped, died()] {
        let (mut world, s1, _, disk, id) = growing();
        let domain = world.state.domain_named(&name("d1")).unwrap().id;
        let token = world.assignments("w1")[0].token;
        world.apply(Command::ExpireSessions { sessions: vec![s1] });
        let s1 = world.open_worker("w1", "p2");
        world.report(s1, token, report);
        world.pass(60_000);
        assert!(world.assignments("w2").is_empty(), "what w1 wrote may not be on the storage yet");
        worker_change(&mut world, WorkerChange::Drain { worker: worker_id("w1") }).unwrap();
        let remove = WorkerChange::Remove { worker: worker_id("w1") };
        assert_eq!(worker_change(&mut world, remove).unwrap_err().reason, "WORKER_IN_USE");
        world.reach(s1, domain, 1 << 30);
        world.pass(2_000);
        assert!(world.assignments("w2").is_empty());
        assert!(world.assignments("w1")[0].token > token);
        world.work("w1", s1);
        assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
        let leaf = world.state.disks.get(&disk).unwrap().volumes[0];
        assert_eq!(world.state.volumes.get(&leaf).unwrap().virtual_size, 20 << 20);
    }
}

#[test]
fn interrupted_in_place_work_moves_to_another_host_after_fencing() {
    for reboots in [true, false] {
        let (mut world, s1, s2, _, id) = growing();
        let token = world.assignments("w1")[0].token;
        world.report(s1, token, died());
        world.apply(Command::ExpireSessions { sessions: vec![s1] });
        world.pass(60_000);
        assert!(world.assignments("w2").is_empty());
        if reboots {
            let mut back = identity("w1", "p2");
            back.boot_id = "next boot".into();
            open_as(&mut world, back);
        } else {
            confirm(&mut world, "w1", s1.id).unwrap();
        }
        world.pass(2_000);
        world.work("w2", s2);
        assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    }
}

pub(crate) fn died() -> Report {
    Report::Failed { reason: "PROCESS_DIED".into(), message: "signal: 9".into(), hint: String::new() }
}

pub(crate) fn open_as(world: &mut World, identity: WorkerIdentity) -> Reply {
    let nonce = format!("{} on {}", identity.process_nonce, identity.machine_id);
    world.apply(Command::OpenSession(OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce }))
}

#[test]
fn worker_changes_machine_only_after_fencing() {
    for (broke_off, lost_first) in [(true, false), (false, false), (false, true)] {
        let (mut world, s1, s2, _, id) = growing();
        if broke_off {
            world.report(s1, world.assignments("w1")[0].token, died());
        }
        world.apply(Command::ExpireSessions { sessions: vec![s1] });
        let mut moved = identity("w1", "p2");
        (moved.machine_id, moved.boot_id) = ("another machine".into(), "its boot".into());
        let Reply::Refused(refusal) = open_as(&mut world, moved.clone()) else { panic!("it is not fenced") };
        assert_eq!(refusal.reason, "FENCE_REQUIRED");
        let command = format!("sdm worker confirm-down w1 --session {} --reason", s1.id);
        assert!(
            refusal.message.as_str().contains(&id.to_string()) && refusal.hint.as_str().contains(&command),
            "{refusal}"
        );
        if lost_first {
            // The work resumes on the same worker.
            let back = world.open_worker("w1", "p3");
            assert_eq!(word(&world, id), "running");
            world.apply(Command::ExpireSessions { sessions: vec![back] });
            confirm(&mut world, "w1", back.id).unwrap();
        } else {
            confirm(&mut world, "w1", s1.id).unwrap();
        }
        assert!(matches!(open_as(&mut world, moved), Reply::Session { .. }));
        world.pass(2_000);
        world.work("w2", s2);
        assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    }
}

#[test]
fn worker_with_attachment_changes_machine_only_after_confirm_down() {
    let (mut world, s1, _, disk, _) = growing();
    world.work("w1", s1);
    let (worker, access) = (worker_id("w1"), Access::Write);
    world.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session: None }));
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    let mut moved = identity("w1", "p2");
    moved.machine_id = "another machine".into();
    assert!(
        matches!(open_as(&mut world, moved.clone()), Reply::Refused(refusal) if refusal.reason == "FENCE_REQUIRED")
    );
    confirm(&mut world, "w1", s1.id).unwrap();
    assert!(matches!(open_as(&mut world, moved), Reply::Session { .. }));
}

#[test]
fn rebooted_machine_is_fenced_and_another_worker_continues() {
    let (mut world, s1, s2, _, id) = growing();
    let old = world.assignments("w1").remove(0);
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    let mut back = identity("w1", "p2");
    back.boot_id = "next boot".into();
    let open = OpenSession { owner: SessionOwner::Worker(back), ttl_ms: 10_000, nonce: "w1 p2".into() };
    let Reply::Session { session: s1, .. } = world.apply(Command::OpenSession(open)) else { panic!("a session") };
    world.pass(2_000);
    assert_eq!(world.assignments("w2").len(), 1);
    assert!(
        matches!(world.report(s1, old.token, done_with(&old.order, &old.stream).unwrap()), Reply::Refused(_)),
        "too late"
    );
    world.work("w2", s2);
    assert!(matches!(world.phase(id), Phase::Committed(_)));
}

#[test]
fn confirm_down_requires_lost_worker_and_its_last_session() {
    let (mut world, s1, _, _, id) = growing();
    assert_eq!(confirm(&mut world, "w1", s1.id).unwrap_err().reason, "WORKER_LIVE");
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    let refusal = confirm(&mut world, "w1", s1.id + 1).unwrap_err();
    assert_eq!(refusal.reason, "WRONG_SESSION");
    assert!(refusal.hint.as_str().contains("sdm worker show w1"), "{refusal}");
    assert_eq!(word(&world, id), "fencing");
    // The worker returned briefly and was lost again, so a confirmation of the earlier session is stale.
    let back = world.open_worker("w1", "p2");
    world.apply(Command::ExpireSessions { sessions: vec![back] });
    assert_eq!(confirm(&mut world, "w1", s1.id).unwrap_err().reason, "WRONG_SESSION");
    confirm(&mut world, "w1", back.id).unwrap();
    confirm(&mut world, "w1", back.id).unwrap();
    let row = world.state.workers.get(&worker_id("w1")).unwrap();
    assert_eq!(row.confirmed_down.as_ref().map(|down| (down.session, down.by.as_str())), Some((back.id, "test")));
    assert!(world.state.fenced(worker_id("w1"), s1.id), "what it began earlier is over, too");
    world.pass(2_000);
    assert_eq!(world.assignments("w2").len(), 1);
    assert_eq!(word(&world, id), "running");
}

#[test]
fn falsely_confirmed_worker_is_refused_on_return() {
    let (mut world, s1, s2, disk, id) = growing();
    let old = world.assignments("w1").remove(0);
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    confirm(&mut world, "w1", s1.id).unwrap();
    world.pass(2_000);
    world.work("w2", s2);
    assert!(matches!(world.phase(id), Phase::Committed(_)));
    let larger = world.begin(Spec::ResizeDisk { disk, size: 40 << 20 });
    world.work("w2", s2);
    assert!(matches!(world.phase(larger), Phase::Committed(_)), "{:?}", world.phase(larger));
    let s1 = world.open_worker("w1", "p1 again");
    assert!(matches!(world.report(s1, old.token, done_with(&old.order, &old.stream).unwrap()), Reply::Refused(_)));
    let leaf = world.state.disks.get(&disk).unwrap().volumes[0];
    assert_eq!(world.state.volumes.get(&leaf).unwrap().virtual_size, 40 << 20);
}

#[test]
fn second_process_with_hung_workers_name_is_refused() {
    let (mut world, _, _, _, id) = growing();
    let mut second = identity("w1", "p9");
    second.id = worker_id("another directory");
    second.machine_id = "another machine".into();
    let open = OpenSession { owner: SessionOwner::Worker(second), ttl_ms: 10_000, nonce: "second".into() };
    assert_eq!(world.refused(Command::OpenSession(open)).reason, "WORKER_NAME_IN_USE");
    assert_eq!(word(&world, id), "running");
}

/// When a hung worker's lease expires, its name is released but its work is not.
#[test]
fn namesake_of_hung_worker_cannot_take_or_report_its_in_place_work() {
    let (mut world, s1, _, _, id) = growing();
    let held = world.assignments("w1").remove(0);
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    let mut second = identity("w1", "p9");
    second.id = worker_id("another directory");
    second.machine_id = "another machine".into();
    let open = OpenSession { owner: SessionOwner::Worker(second), ttl_ms: 10_000, nonce: "second".into() };
    let Reply::Session { session: namesake, .. } = world.apply(Command::OpenSession(open)) else {
        panic!("no session")
    };
    let domain = world.state.domains.values().next().unwrap().id;
    world.reach(namesake, domain, 1 << 30);
    world.pass(2_000);
    assert_eq!(word(&world, id), "fencing");
    let assigned = world.assignments("another directory");
    assert!(assigned.is_empty() && world.assignments("w2").is_empty(), "{assigned:?}");
    assert!(matches!(world.report(namesake, held.token, Report::Stopped), Reply::Refused(_)));
    assert_eq!(word(&world, id), "fencing", "a worker with the same name cannot report for it");
}

#[test]
fn drained_worker_finishes_current_work_and_gets_no_more() {
    let mut world = World::founded();
    let (s1, d1) = world.with_domain("w1", "d1");
    let create = |disk: &str| Spec::CreateDisk {
        name: name(disk),
        domain: d1,
        size: 1 << 20,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    };
    let running = world.begin(create("a"));
    worker_change(&mut world, WorkerChange::Drain { worker: worker_id("w1") }).unwrap();
    let refused = world.begin(create("b"));
    let refusal = world.refusal_of(refused);
    assert_eq!(refusal.reason, "DOMAIN_UNREACHABLE");
    assert!(refusal.blockers[0].description.as_str().contains("drained"), "{refusal}");
    world.work("w1", s1);
    assert!(matches!(world.phase(running), Phase::Committed(_)));
    // A new process of it is still drained.
    let s1 = world.open_worker("w1", "p2");
    world.reach(s1, d1, 1 << 30);
    let refused = world.begin(create("b"));
    assert_eq!(world.refusal_of(refused).reason, "DOMAIN_UNREACHABLE");
    worker_change(&mut world, WorkerChange::Undrain { worker: worker_id("w1") }).unwrap();
    let again = world.begin(create("b"));
    assert_eq!(world.phase(again), &Phase::Running);
}

#[test]
fn waiting_work_is_assigned_after_undrain() {
    let mut world = World::founded();
    let (s1, d1) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", s1, "a", d1);
    let id = world.begin(Spec::ExportDisk { disk });
    let token = world.assignments("w1")[0].token;
    worker_change(&mut world, WorkerChange::Drain { worker: worker_id("w1") }).unwrap();
    world.report(s1, token, failed());
    world.pass(5_000);
    assert!(world.assignments("w1").is_empty());
    worker_change(&mut world, WorkerChange::Undrain { worker: worker_id("w1") }).unwrap();
    assert_eq!(world.assignments("w1").len(), 1);
    assert_eq!(word(&world, id), "running");
}

#[test]
fn only_unreferenced_worker_is_removed() {
    let (mut world, s1, _, disk, id) = growing();
    let remove = WorkerChange::Remove { worker: worker_id("w1") };
    assert_eq!(worker_change(&mut world, remove.clone()).unwrap_err().reason, "WORKER_LIVE");
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    let refusal = worker_change(&mut world, remove.clone()).unwrap_err();
    assert_eq!(refusal.reason, "WORKER_IN_USE");
    assert!(refusal.blockers[0].description.as_str().contains(&id.to_string()), "{refusal}");
    let s1 = world.open_worker("w1", "p2");
    world.work("w1", s1);
    let domain = world.state.domain_named(&name("d1")).unwrap().id;
    world.reach(s1, domain, 1 << 30);
    let (worker, access) = (worker_id("w1"), Access::Write);
    world.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session: None }));
    worker_change(&mut world, WorkerChange::Drain { worker }).unwrap();
    let refusal = worker_change(&mut world, remove.clone()).unwrap_err();
    assert!(refusal.blockers[0].description.as_str().contains("sdm disk detach a --host w1"), "{refusal}");
    world.begin(Spec::Attachment(AttachmentChange::Detach { disk, worker: None, stopped: false }));
    // A live worker would register again at once and take work.
    assert_eq!(worker_change(&mut world, remove.clone()).unwrap_err().reason, "WORKER_LIVE");
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    worker_change(&mut world, remove.clone()).unwrap();
    assert!(!world.state.workers.contains(&worker) && !world.state.sessions.contains(&s1.id));
    assert_eq!(worker_change(&mut world, remove).unwrap_err().reason, "WORKER_NOT_FOUND");
}

/// Interrupts w1's in-place write. Its host keeps the locks until it is fenced or reports.
fn broken_off() -> (World, SessionRef, SessionRef, TxnId) {
    let (mut world, s1, s2, _, id) = growing();
    let token = world.assignments("w1")[0].token;
    world.report(s1, token, died());
    (world, s1, s2, id)
}

fn holds_its_locks(world: &World, id: TxnId) -> bool {
    world.state.txns.get(&id).unwrap().lock.is_some_and(|lock| world.state.locks.contains(&lock))
}

#[test]
fn pinned_transaction_keeps_locks_while_host_is_away() {
    let (mut world, s1, s2, id) = broken_off();
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    world.pass(24 * 3_600_000);
    assert_eq!(world.phase(id), &Phase::Running);
    assert!(holds_its_locks(&world, id) && world.assignments("w2").is_empty());
    confirm(&mut world, "w1", s1.id).unwrap();
    world.pass(2_000);
    world.work("w2", s2);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

#[test]
fn pinned_transaction_times_out_without_worker_after_fencing() {
    let (mut world, s1, s2, id) = broken_off();
    world.apply(Command::ExpireSessions { sessions: vec![s1, s2] });
    world.pass(3_600_000);
    confirm(&mut world, "w1", s1.id).unwrap();
    assert_eq!(world.phase(id), &Phase::Running, "the worker deadline starts when it is unpinned");
    world.pass(world.state.meta.settings.unassigned_max_ms + 60_000);
    assert_eq!(world.refusal_of(id).reason, "NO_WORKER");
}

#[test]
fn abort_of_pinned_transaction_takes_effect_after_fencing() {
    let (mut world, s1, _, id) = broken_off();
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    assert_eq!(world.apply(Command::Abort { txn: id, reason: "no more".into() }), Reply::Txn(id));
    assert!(holds_its_locks(&world, id), "what it wrote may still come to the storage");
    world.pass(3_600_000);
    assert!(holds_its_locks(&world, id));
    confirm(&mut world, "w1", s1.id).unwrap();
    measured(&mut world, id, 1 << 20);
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    assert!(world.state.locks.is_empty());
}

#[test]
fn pinned_transaction_keeps_locks_after_last_attempt() {
    let (mut world, s1, _, id) = broken_off();
    for _ in 0..world.state.meta.settings.attempts_max {
        world.pass(60_000);
        let token = world.assignments("w1")[0].token;
        world.report(s1, token, died());
    }
    assert!(holds_its_locks(&world, id));
    world.pass(60_000);
    assert_eq!(world.assignments("w1").len(), 1, "its host alone can end it, so it is tried there again");
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    confirm(&mut world, "w1", s1.id).unwrap();
    measured(&mut world, id, 1 << 20);
    assert_eq!(world.refusal_of(id).reason, "ATTEMPTS_USED_UP");
}

#[test]
fn refusal_before_possible_sync_keeps_transaction_pinned() {
    let (mut world, s1, s2, id) = broken_off();
    for reason in ["PLACEMENT_MISSING", "VOLUME_MISSING", "OTHER_CLUSTERS_DOMAIN", "INVALID_ORDER", "EVIDENCE_MISMATCH"]
    {
        world.pass(60_000);
        let token = world.assignments("w1")[0].token;
        let refusal = Refusal::new(sdm_proto::refusal::Class::NotFound, reason.parse().unwrap(), "it is not there");
        world.report(s1, token, Report::Refused(refusal));
        assert_eq!(world.phase(id), &Phase::Running, "{reason}");
        assert!(holds_its_locks(&world, id) && world.assignments("w2").is_empty(), "{reason}");
        assert!(world.assignments("w1").is_empty(), "{reason}: not again at once");
    }
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    confirm(&mut world, "w1", s1.id).unwrap();
    world.pass(60_000);
    world.work("w2", s2);
    assert!(world.state.txns.get(&id).unwrap().phase.is_final());
    assert!(world.state.locks.is_empty());
}

#[test]
fn refused_first_attempt_ends_transaction() {
    let (mut world, s1, _, _, id) = growing();
    let token = world.assignments("w1")[0].token;
    let refusal = Refusal::new(sdm_proto::refusal::Class::NotFound, Reason::PlacementMissing, "it is not there");
    world.report(s1, token, Report::Refused(refusal));
    assert_eq!(world.refusal_of(id).reason, "PLACEMENT_MISSING");
    assert!(world.state.locks.is_empty());
}

#[test]
fn refusal_from_pinned_host_ends_transaction() {
    let (mut world, s1, _, id) = broken_off();
    world.pass(60_000);
    let token = world.assignments("w1")[0].token;
    let refusal = Refusal::new(sdm_proto::refusal::Class::Exhausted, Reason::NoSpace, "it is full");
    world.report(s1, token, Report::Refused(refusal));
    measured(&mut world, id, 1 << 20);
    assert_eq!(world.refusal_of(id).reason, "NO_SPACE");
    assert!(world.state.locks.is_empty());
}

#[test]
fn repeated_drain_updates_reason() {
    let (mut world, ..) = growing();
    let mut number = 200;
    let mut drain = |reason: &str| {
        let spec = Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") });
        number += 1;
        let id = world::request(number);
        world.apply(Command::Begin(sdm_state::command::Begin {
            id,
            request_hash: *world::blake3_of(&spec),
            not_after_ms: world.now_ms + 600_000,
            looked_up_ms: world.now_ms,
            unix_ms: 0,
            initiator: "test".into(),
            reason: reason.into(),
            lock_wait_ms: 0,
            under: None,
            spec,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        }));
        world.pass(1_000);
        let row = world.state.workers.get(&worker_id("w1")).unwrap().draining.clone().unwrap();
        (row.reason, row.since_ms)
    };
    let (first, since) = drain("");
    assert_eq!(first, "");
    assert_eq!(drain("new memory"), ("new memory".to_owned(), since));
    assert_eq!(drain(""), ("new memory".to_owned(), since), "no reason takes none away");
    assert_eq!(drain("a new board"), ("a new board".to_owned(), since));
}

#[test]
fn missing_volume_file_is_refused_with_hint() {
    let (mut world, s1, _, _, id) = growing();
    let missing =
        Refusal::new(sdm_proto::refusal::Class::Precondition, Reason::VolumeMissing, "the volume is not there");
    world.report(s1, world.assignments("w1")[0].token, Report::Refused(missing.hint("look")));
    let refusal = world.refusal_of(id);
    assert!(
        refusal.hint.as_str().contains("sdm domain check d1") && refusal.hint.as_str().contains("sdm disk delete a"),
        "{refusal}"
    );
}
