//! Tests for the lock table as transactions and sessions use it.

use crate::world;
use crate::world::name;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AcquireLocks;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use world::World;
use world::request;

fn client(world: &mut World, label: &str) -> SessionRef {
    let open = OpenSession { owner: SessionOwner::Client(label.into()), ttl_ms: 10_000, nonce: label.into() };
    match world.apply(Command::OpenSession(open)) {
        Reply::Session { session, .. } => session,
        other => panic!("{other}"),
    }
}

fn ask(session: SessionRef, sequence: u64, resources: &[(&str, Mode)], wait_ms: u64) -> Command {
    let resources = resources.iter().map(|(name, mode)| (Resource::User((*name).to_owned()), *mode)).collect();
    Command::AcquireLocks(AcquireLocks { session, sequence, resources, wait_ms, why: "test".into() })
}

fn token_of(world: &World, lock: u64) -> Option<Token> {
    world.state.locks.get(&lock)?.granted.map(|granted| granted.token)
}

fn acquired(world: &mut World, command: Command) -> (u64, Option<Token>) {
    match world.apply(command) {
        Reply::Lock { id, token } => (id, token),
        other => panic!("{other}"),
    }
}

#[test]
fn a_command_that_waits_for_a_move_runs_in_the_new_domain() {
    let mut world = World::founded();
    let (session, from) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", from);
    world.begin(Spec::MoveDisk { disk, to });
    let snapshot = world.begin(Spec::CreateSnapshot { disk, name: name("s"), description: String::new() });
    world.work("w1", session);
    world.work("w1", session);
    assert!(matches!(world.phase(snapshot), Phase::Committed(_)), "{:?}", world.phase(snapshot));
    assert_eq!(world.state.domain_of_disk(disk), Some(to));
}

#[test]
fn a_waiting_revert_does_not_discard_a_snapshot_that_was_made_meanwhile() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    let snapshot = |text| Spec::CreateSnapshot { disk, name: name(text), description: String::new() };
    world.begin(snapshot("first"));
    world.work("w1", session);
    let volume = world.state.chain(disk).next().unwrap().id;
    world.begin(snapshot("precious"));
    let revert = world.begin(Spec::RevertSnapshot { disk, volume, discard_newer: true });
    world.work("w1", session);
    assert_eq!(world.refusal_of(revert).reason, "CHANGED_WHILE_WAITING");
}

#[test]
fn a_waiting_deletion_does_not_become_permanent() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    let retention = |value| Spec::ChangeSetting { key: "retention".into(), value };
    world.begin(retention(60_000));
    world.begin(Spec::CreateSnapshot { disk, name: name("s"), description: String::new() });
    let deletion = world.begin(Spec::DeleteDisk { disk });
    world.begin(retention(0));
    assert_eq!(world.refusal_of(deletion).reason, "CHANGED_WHILE_WAITING");
}

#[test]
fn a_deletion_keeps_waiting_when_another_domain_gets_a_retention() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let other = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", domain);
    world.begin(Spec::CreateSnapshot { disk, name: name("s"), description: String::new() });
    let deletion = world.begin(Spec::DeleteDisk { disk });
    world.begin(Spec::Garbage(GarbageOrder::SetRetention { domain: other, retention_ms: Some(60_000) }));
    assert!(matches!(world.phase(deletion), Phase::Waiting { .. }));
}

#[test]
fn the_second_of_two_commands_on_one_disk_waits_and_then_runs() {
    let mut world = World::founded();
    let (session, from) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", from);
    world.begin(Spec::MoveDisk { disk, to });
    let second = world.begin(Spec::DeleteDisk { disk });
    assert!(matches!(world.phase(second), Phase::Waiting { .. }));
    world.work("w1", session);
    // The new domain may have no trash.
    assert_eq!(world.refusal_of(second).reason, "CHANGED_WHILE_WAITING");
    let third = world.begin(Spec::DeleteDisk { disk });
    assert!(matches!(world.phase(third), Phase::Committed(_)));
}

#[test]
fn without_waiting_the_refusal_names_the_holder() {
    let mut world = World::founded();
    let (session, from) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", from);
    let holder = world.begin(Spec::MoveDisk { disk, to });
    world.begin_as(request(99), Spec::DeleteDisk { disk }, 0);
    let refusal = world.refusal_of(request(99));
    assert_eq!(refusal.reason, "LOCKED");
    assert!(refusal.message.as_str().contains(&holder.to_string()), "{}", refusal.message);
    assert!(refusal.blockers[0].description.as_str().contains("move disk a from d1 to d2"));
}

#[test]
fn expired_wait_unblocks_later_waiters() {
    let mut world = World::founded();
    let (a, b, c) = (client(&mut world, "a"), client(&mut world, "b"), client(&mut world, "c"));
    let (_, held) = acquired(&mut world, ask(a, 1, &[("r", Mode::Shared)], 0));
    assert!(held.is_some());
    let (writer, none) = acquired(&mut world, ask(b, 1, &[("r", Mode::Exclusive)], 5_000));
    assert_eq!(none, None);
    let (reader, none) = acquired(&mut world, ask(c, 1, &[("r", Mode::Shared)], 60_000));
    assert_eq!(none, None, "a reader does not overtake a writer that came first");
    world.pass(5_000);
    assert!(world.state.locks.get(&writer).is_none());
    assert!(token_of(&world, reader).is_some());
}

#[test]
fn unrelated_requests_do_not_wait_behind_a_convoy() {
    let mut world = World::founded();
    let (a, b, c) = (client(&mut world, "a"), client(&mut world, "b"), client(&mut world, "c"));
    acquired(&mut world, ask(a, 1, &[("hung", Mode::Exclusive)], 0));
    acquired(&mut world, ask(b, 1, &[("hung", Mode::Exclusive), ("dom", Mode::IntentExclusive)], 60_000));
    let (_, token) = acquired(&mut world, ask(c, 1, &[("dom", Mode::IntentExclusive)], 0));
    assert!(token.is_some());
}

#[test]
fn tokens_rise_with_every_grant() {
    let mut world = World::founded();
    let a = client(&mut world, "a");
    let mut last = Token::default();
    for n in 0..5 {
        let (lock, token) = acquired(&mut world, ask(a, 2 * n + 1, &[("r", Mode::Exclusive)], 0));
        assert!(token.unwrap() > last);
        last = token.unwrap();
        world.apply(Command::ReleaseLocks { session: a, sequence: 2 * n + 2, lock });
    }
}

#[test]
fn repeated_session_request_gets_same_reply() {
    let mut world = World::founded();
    let a = client(&mut world, "a");
    let first = acquired(&mut world, ask(a, 1, &[("r", Mode::Exclusive)], 0));
    assert_eq!(acquired(&mut world, ask(a, 1, &[("r", Mode::Exclusive)], 0)), first);
    assert_eq!(world.state.locks.len(), 1);
}

#[test]
fn ended_session_releases_held_and_waiting_locks() {
    let mut world = World::founded();
    let (a, b) = (client(&mut world, "a"), client(&mut world, "b"));
    acquired(&mut world, ask(a, 1, &[("r", Mode::Exclusive)], 0));
    acquired(&mut world, ask(b, 1, &[("x", Mode::Exclusive)], 0));
    acquired(&mut world, ask(a, 2, &[("x", Mode::Exclusive)], 60_000));
    let (waiting, _) = acquired(&mut world, ask(b, 2, &[("r", Mode::Exclusive)], 60_000));
    world.apply(Command::ExpireSessions { sessions: vec![a] });
    assert!(token_of(&world, waiting).is_some());
    assert_eq!(world.state.locks.len(), 2);
    assert_eq!(world.refused(ask(a, 3, &[("y", Mode::Shared)], 0)).reason, "SESSION_EXPIRED");
}

#[test]
fn expiry_of_another_session_epoch_is_ignored() {
    let mut world = World::founded();
    let a = client(&mut world, "a");
    world.apply(Command::ExpireSessions { sessions: vec![SessionRef { epoch: a.epoch + 1, ..a }] });
    assert!(world.state.sessions.contains(&a.id));
}

#[test]
fn duplicate_worker_name_is_refused_until_first_is_lost() {
    let mut world = World::founded();
    let first = world.open_worker("w1", "p1");
    let mut twin = world::identity("w2", "p1");
    twin.name = name("w1");
    let open = || {
        Command::OpenSession(OpenSession {
            owner: SessionOwner::Worker(twin.clone()),
            ttl_ms: 10_000,
            nonce: "twin".into(),
        })
    };
    let refusal = world.refused(open());
    assert_eq!(refusal.reason, "WORKER_NAME_IN_USE");
    assert!(refusal.message.as_str().contains("w1:7500"));
    world.apply(Command::ExpireSessions { sessions: vec![first] });
    assert!(matches!(world.apply(open()), Reply::Session { .. }));
}

#[test]
fn release_without_lock_id_cancels_previous_request() {
    let mut world = World::founded();
    let (a, b) = (client(&mut world, "a"), client(&mut world, "b"));
    acquired(&mut world, ask(a, 1, &[("r", Mode::Exclusive)], 0));
    let (waiting, _) = acquired(&mut world, ask(b, 1, &[("r", Mode::Exclusive)], 60_000));
    assert_eq!(world.apply(Command::ReleaseLocks { session: b, sequence: 2, lock: 0 }), Reply::Done);
    assert!(world.state.locks.get(&waiting).is_none());
    assert_eq!(world.apply(Command::ReleaseLocks { session: a, sequence: 2, lock: 0 }), Reply::Done);
    assert!(world.state.locks.is_empty());
    // Releasing a request that never arrived finds nothing, and that request is refused from now on.
    let nothing = world.refused(Command::ReleaseLocks { session: a, sequence: 4, lock: 0 });
    assert_eq!(nothing.reason, "LOCK_NOT_FOUND");
    assert_eq!(world.refused(ask(a, 3, &[("r", Mode::Exclusive)], 0)).reason, "REQUEST_TOO_OLD");
}

#[test]
fn try_lock_refusal_names_resource_and_holder() {
    let mut world = World::founded();
    let (a, b) = (client(&mut world, "op@host:7"), client(&mut world, "b"));
    acquired(&mut world, ask(a, 1, &[("r", Mode::Exclusive)], 0));
    let refusal = world.refused(ask(b, 1, &[("r", Mode::Shared)], 0));
    assert_eq!(refusal.reason, "LOCKED");
    assert!(refusal.message.as_str().starts_with("cannot lock user/r: it is locked by session"), "{}", refusal.message);
    assert!(refusal.message.as_str().contains("op@host:7"), "{}", refusal.message);
    assert!(refusal.blockers[0].description.as_str().contains("op@host:7"), "{refusal}");
}

#[test]
fn worker_session_cannot_take_user_locks() {
    let mut world = World::founded();
    let worker = world.open_worker("w1", "p1");
    assert_eq!(world.refused(ask(worker, 1, &[("r", Mode::Shared)], 0)).reason, "NOT_A_CLIENT");
}

#[test]
fn waiters_are_granted_in_request_order_when_sessions_end_together() {
    let mut world = World::founded();
    let (a, b, c, d) =
        (client(&mut world, "a"), client(&mut world, "b"), client(&mut world, "c"), client(&mut world, "d"));
    acquired(&mut world, ask(a, 1, &[("x", Mode::Exclusive)], 0));
    acquired(&mut world, ask(b, 1, &[("y", Mode::Exclusive)], 0));
    let (first, _) = acquired(&mut world, ask(c, 1, &[("x", Mode::Exclusive)], 60_000));
    let (second, _) = acquired(&mut world, ask(d, 1, &[("y", Mode::Exclusive)], 60_000));
    world.apply(Command::ExpireSessions { sessions: vec![a, b] });
    let (first, second) = (token_of(&world, first), token_of(&world, second));
    assert!(first.is_some() && first < second, "{first:?} {second:?}");
}
