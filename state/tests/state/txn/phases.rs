//! Tests that every transaction phase can end both at its deadline and by an operator's command.
//!
//! Also tests that late requests never run: a retry after its result was pruned, or a request that a partitioned member
//! delivers after its client was refused.

use crate::world;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Begin;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use world::World;
use world::name;

struct Fixture {
    world: World,
    worker: SessionRef,
    from: DomainId,
    to: DomainId,
    disk: DiskId,
}

fn fixture() -> Fixture {
    let mut world = World::founded();
    let (worker, from) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", worker, "d2");
    let disk = world.add_disk("w1", worker, "a", from);
    Fixture { world, worker, from, to, disk }
}

impl Fixture {
    fn abort(&mut self, txn: TxnId) {
        self.world.apply(Command::Abort { txn, reason: "enough".into() });
    }

    #[track_caller]
    fn is_over(&self, txn: TxnId, reason: &str) {
        assert_eq!(self.world.refusal_of(txn).reason, reason);
        let own = self.world.state.locks.values().any(|lock| lock.owner == sdm_state::tables::locks::Owner::Txn(txn));
        assert!(!own, "it holds nothing any more");
    }

    fn move_it(&mut self) -> TxnId {
        self.world.begin(Spec::MoveDisk { disk: self.disk, to: self.to })
    }
}

#[test]
fn lock_wait_ends_by_grant_deadline_or_abort() {
    for way in 0..3 {
        let mut fixture = fixture();
        let holder = fixture.world.begin(Spec::ExportDisk { disk: fixture.disk });
        let waiting = fixture.world.begin(Spec::DeleteDisk { disk: fixture.disk });
        assert!(matches!(fixture.world.phase(waiting), Phase::Waiting { .. }));
        match way {
            0 => {
                fixture.world.work("w1", fixture.worker);
                assert!(matches!(fixture.world.phase(waiting), Phase::Committed(_)));
            }
            1 => {
                let token = fixture.world.assignments("w1")[0].token;
                fixture.world.report(fixture.worker, token, Report::Peer { connected: true });
                fixture.world.pass(300_000);
                fixture.is_over(waiting, "LOCK_WAIT_OVER");
                assert!(matches!(fixture.world.phase(holder), Phase::Running));
            }
            _ => {
                fixture.abort(waiting);
                fixture.is_over(waiting, "ABORTED");
            }
        }
    }
}

#[test]
fn running_ends_by_report_loss_attempt_limit_or_abort() {
    let mut done = fixture();
    let txn = done.move_it();
    done.world.work("w1", done.worker);
    assert!(matches!(done.world.phase(txn), Phase::Committed(_)));

    let mut failing = fixture();
    let txn = failing.move_it();
    for _ in 0..failing.world.state.meta.settings.attempts_max {
        failing.world.pass(failing.world.state.meta.settings.retry_max_ms);
        let Some(token) = failing.world.assignments("w1").first().map(|assignment| assignment.token) else { break };
        let report = Report::Failed { reason: "IO".into(), message: "eio".into(), hint: String::new() };
        failing.world.report(failing.worker, token, report);
    }
    failing.is_over(txn, "ATTEMPTS_USED_UP");

    let mut unwanted = fixture();
    let txn = unwanted.move_it();
    unwanted.abort(txn);
    unwanted.is_over(txn, "ABORTED");
    assert!(unwanted.world.assignments("w1").is_empty(), "the attempt is closed in that entry");
}

#[test]
fn hung_step_and_unavailable_storage_time_out() {
    let mut hung = fixture();
    let spec = Spec::CreateDisk {
        name: name("b"),
        domain: hung.from,
        size: 4096,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    };
    let txn = hung.world.begin(spec);
    let first = hung.world.assignments("w1")[0].token;
    hung.world.pass(hung.world.state.meta.settings.step_max_ms);
    let now = hung.world.assignments("w1").first().map(|assignment| assignment.token);
    assert_ne!(now, Some(first), "{:?}", hung.world.phase(txn));

    let mut away = fixture();
    let txn = away.move_it();
    away.world.unreach(away.worker, away.to);
    away.world.pass(away.world.state.meta.settings.unreachable_max_ms);
    away.world.pass(away.world.state.meta.settings.unassigned_max_ms + 60_000);
    away.is_over(txn, "NO_WORKER");
}

#[test]
fn worker_wait_ends_by_return_retry_deadline_or_abort() {
    let mut back = fixture();
    let txn = back.move_it();
    back.world.apply(Command::ExpireSessions { sessions: vec![back.worker] });
    back.world.pass(2_000);
    let again = back.world.open_worker("w1", "p2");
    for domain in [back.from, back.to] {
        back.world.reach(again, domain, 1 << 39);
    }
    back.world.pass(60_000);
    back.world.work("w1", again);
    assert!(matches!(back.world.phase(txn), Phase::Committed(_)));

    let mut no_worker = fixture();
    let txn = no_worker.move_it();
    no_worker.world.apply(Command::ExpireSessions { sessions: vec![no_worker.worker] });
    no_worker.world.pass(no_worker.world.state.meta.settings.unassigned_max_ms + 60_000);
    no_worker.is_over(txn, "NO_WORKER");

    let mut unwanted = fixture();
    let txn = unwanted.move_it();
    unwanted.world.apply(Command::ExpireSessions { sessions: vec![unwanted.worker] });
    unwanted.abort(txn);
    unwanted.is_over(txn, "ABORTED");
}

#[test]
fn an_import_without_a_sender_ends_at_its_deadline() {
    let mut fixture = fixture();
    let spec = Spec::ImportDisk {
        name: name("b"),
        domain: fixture.from,
        format: Format::Raw,
        file_size: 1 << 20,
        allocated_bytes: 0,
    };
    let txn = fixture.world.begin(spec);
    fixture.world.pass(fixture.world.state.meta.settings.peer_absence_max_ms);
    fixture.is_over(txn, "SOURCE_GONE");
}

/// Delivers a copy of a request that its member took at this moment.
fn deliver(world: &mut World, id: TxnId, spec: Spec, looked_up_ms: u64, not_after_ms: u64) -> Reply {
    world.apply(Command::Begin(Begin {
        id,
        request_hash: [4; 32],
        not_after_ms,
        looked_up_ms,
        unix_ms: 0,
        initiator: "user@host:1".into(),
        reason: String::new(),
        lock_wait_ms: 0,
        spec,
        under: None,
        limit: None,
        labels: Default::default(),
        discards_saves: false,
    }))
}

#[track_caller]
fn too_old(reply: Reply) {
    let Reply::Refused(Refusal { reason, hint, .. }) = reply else { panic!("done: {reply}") };
    assert_eq!(reason, "REQUEST_TOO_OLD");
    assert!(hint.as_str().contains("sdm request-id"), "{hint}");
}

#[test]
fn delete_repeated_after_result_expiry_spares_new_disk_with_same_name() {
    let mut fixture = fixture();
    let id = request_id::issue(fixture.world.now_ms, [3; 16]);
    let (now_ms, spec) = (fixture.world.now_ms, Spec::DeleteDisk { disk: fixture.disk });
    deliver(&mut fixture.world, id, spec, now_ms, now_ms + 600_000);
    assert!(matches!(fixture.world.phase(id), Phase::Committed(_)));
    let window = fixture.world.state.meta.settings.request_window_ms;
    fixture.world.pass(window + 60_000);
    let heir = fixture.world.add_disk("w1", fixture.worker, "a", fixture.from);
    assert!(!fixture.world.state.txns.contains(&id), "its result is forgotten");
    // The member does not find the id, and resolves the name to the new disk.
    let now_ms = fixture.world.now_ms;
    too_old(deliver(&mut fixture.world, id, Spec::DeleteDisk { disk: heir }, now_ms, now_ms + 600_000));
    assert!(fixture.world.state.disks.contains(&heir));
}

#[test]
fn delayed_delete_spares_newer_disk() {
    let mut fixture = fixture();
    let id = TxnId::derive("a plain id", &[]);
    // A member accepted the request just before it was partitioned. The client was refused and tried another member.
    let taken_ms = fixture.world.now_ms;
    fixture.world.pass(600_001);
    let spec = Spec::DeleteDisk { disk: fixture.disk };
    too_old(deliver(&mut fixture.world, id, spec, taken_ms, taken_ms + 600_000));
    assert!(fixture.world.state.disks.contains(&fixture.disk));
    assert!(!fixture.world.state.txns.contains(&id), "nothing is recorded, so the id may be reused");
}

#[test]
fn delayed_and_repeated_delete_runs_once() {
    let mut fixture = fixture();
    let id = TxnId::derive("a plain id", &[]);
    let taken_ms = fixture.world.now_ms;
    let spec = Spec::DeleteDisk { disk: fixture.disk };
    // The user repeats it under its id at another member, and makes a new disk of that name.
    deliver(&mut fixture.world, id, spec.clone(), taken_ms, taken_ms + 600_000);
    assert!(matches!(fixture.world.phase(id), Phase::Committed(_)));
    let heir = fixture.world.add_disk("w1", fixture.worker, "a", fixture.from);
    let recorded = fixture.world.state.txns.get(&id).cloned();
    assert_eq!(deliver(&mut fixture.world, id, spec, taken_ms, taken_ms + 600_000), Reply::Txn(id));
    assert_eq!(fixture.world.state.txns.get(&id).cloned(), recorded, "the first result, once more");
    assert!(fixture.world.state.disks.contains(&heir));
}
