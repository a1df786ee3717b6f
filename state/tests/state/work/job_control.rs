//! Tests the queue of a worker that has more attempts than it is sent, and the feature level of job control. The rest
//! is in `scripts/jobs.script`.

use crate::world::World;
use crate::world::done;
use crate::world::name;
use crate::world::request;
use crate::world::worker_id;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::values::Rate;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use sdm_state::invariants;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

fn noop(n: usize) -> Spec {
    Spec::Noop { resource: format!("bench/{n}") }
}

fn import(domain: DomainId, n: usize) -> Spec {
    Spec::ImportDisk {
        name: name(&format!("d{n}")),
        domain,
        format: Format::Raw,
        file_size: 1 << 20,
        allocated_bytes: 0,
    }
}

/// A world with one worker and one domain. Checking hundreds of transactions after every entry would take minutes.
fn busy_world(level: u32) -> (World, SessionRef, DomainId) {
    let mut world = World::founded_at(level);
    let (session, domain) = world.with_domain("w1", "d1");
    world.checks_each_entry = false;
    (world, session, domain)
}

fn begin_all(world: &mut World, specs: impl Iterator<Item = Spec>) -> Vec<TxnId> {
    let begin = |spec| {
        let id = TxnId::derive("many", &[&world.index.to_le_bytes()]);
        assert_eq!(world.begin_as(id, spec, 0), Reply::Txn(id));
        id
    };
    let ids = specs.map(begin).collect();
    assert_eq!(invariants::check(&world.state), Ok(()));
    ids
}

fn sent(world: &World) -> Vec<TxnId> {
    world.state.assignments(worker_id("w1"), usize::MAX).iter().map(|sent| sent.txn).collect()
}

fn committed_at_first_attempt(world: &World, id: TxnId) -> bool {
    matches!(world.phase(id), Phase::Committed(_)) && world.state.txns.get(&id).is_some_and(|txn| txn.attempts == 1)
}

#[test]
fn a_step_has_its_whole_time_from_when_it_is_sent() {
    // At level 7, the steps beyond the first 256 time out although the worker had them for less than 300 s.
    for (level, in_time) in [(7, 256), (8, 300)] {
        let (mut world, session, _) = busy_world(level);
        let ids = begin_all(&mut world, (0..300).map(noop));
        for _ in 0..4 {
            world.pass(200_000);
            world.work("w1", session);
        }
        assert_eq!(ids.iter().filter(|id| committed_at_first_attempt(&world, **id)).count(), in_time, "level {level}");
        assert_eq!(invariants::check(&world.state), Ok(()));
    }
}

#[test]
fn queued_imports_wait_in_order_without_a_deadline_and_do_not_block_steps() {
    let (mut world, session, domain) = busy_world(8);
    let ids = begin_all(&mut world, (0..300).map(|n| import(domain, n)));
    assert_eq!(sent(&world), ids[..192]);
    let running = world.assignments("w1");
    for assignment in &running {
        world.report(session, assignment.token, Report::Peer { connected: true });
    }
    world.pass(3_600_000);
    assert_eq!(world.state.open_txns(), 300);

    world.checks_each_entry = true;
    let step = world.begin(noop(0));
    assert_eq!(sent(&world).last(), Some(&step));
    world.apply(Command::Abort { txn: step, reason: String::new() });
    world.apply(Command::Abort { txn: ids[192], reason: String::new() });
    world.report(session, running[0].token, done(&running[0].order).expect("a report"));
    assert_eq!(sent(&world), [&ids[1..192], &ids[193..194]].concat());

    // The deadline for a client has started now.
    world.pass(59_000);
    assert_eq!(*world.phase(ids[193]), Phase::Running);
    world.pass(1_000);
    assert_eq!(world.refusal_of(ids[193]).reason, "SOURCE_GONE");
    assert_eq!(sent(&world).last(), Some(&ids[194]));
}

#[test]
fn pauses_and_limits_need_level_8() {
    let mut world = World::founded_at(7);
    let (session, domain) = world.with_domain("w1", "d1");
    let txn = world.begin(import(domain, 0));
    let replies = [
        world.begin_as(request(200), Spec::Throttle(ThrottleChange::PauseJob { txn }), 0),
        world.begin_with(request(201), import(domain, 1), 0, Some(Rate::MIN)),
        world.apply(Command::ReportOldWorker { session }),
    ];
    for reply in replies {
        assert!(matches!(&reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"), "{reply}");
    }
}
