//! Tests for the lock table as operators and scripts use it: catalog locks held by sessions, transactions under their
//! tokens, released and broken locks, and manual retries.

use crate::world;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AcquireLocks;
use sdm_state::command::Begin;
use sdm_state::command::BreakLock;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::command::Under;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::events::Kind;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::World;
use world::name;
use world::request;

/// A worker, two domains that it reaches, a disk in the first, and a client's session.
struct Fixture {
    world: World,
    worker: SessionRef,
    from: DomainId,
    to: DomainId,
    disk: DiskId,
    client: SessionRef,
    sequence: u64,
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::founded();
        let (worker, from) = world.with_domain("w1", "d1");
        let to = world.add_domain("w1", worker, "d2");
        let disk = world.add_disk("w1", worker, "a", from);
        let client = open(&mut world, "ann@host:7");
        Self { world, worker, from, to, disk, client, sequence: 0 }
    }

    fn ask(&mut self, session: SessionRef, resources: Vec<(Resource, Mode)>, wait_ms: u64) -> Reply {
        self.sequence += 1;
        let sequence = self.sequence;
        self.world.apply(Command::AcquireLocks(AcquireLocks { session, sequence, resources, wait_ms, why: "t".into() }))
    }

    /// The client's lock on its disk, and the token.
    fn hold(&mut self, resources: Vec<(Resource, Mode)>) -> (u64, Token) {
        match self.ask(self.client, resources, 0) {
            Reply::Lock { id, token: Some(token) } => (id, token),
            other => panic!("not granted: {other}"),
        }
    }

    fn hold_disk(&mut self) -> (u64, Token) {
        self.hold(vec![(Resource::Disk(self.disk), Mode::Exclusive)])
    }

    /// Begins under a token.
    fn begin_under(&mut self, n: u8, spec: Spec, token: Token) -> TxnId {
        let under = Some(Under { session: self.client, token });
        self.world.apply(Command::Begin(Begin {
            id: request(n),
            request_hash: [n; 32],
            not_after_ms: u64::MAX,
            looked_up_ms: self.world.now_ms,
            unix_ms: 0,
            initiator: "test".into(),
            reason: String::new(),
            lock_wait_ms: 60_000,
            spec,
            under,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        }));
        request(n)
    }

    fn broken(&mut self, lock: u64) -> Command {
        Command::BreakLock(BreakLock { lock, reason: "it hangs".into(), by: "op".into() })
    }
}

fn open(world: &mut World, label: &str) -> SessionRef {
    let open = OpenSession { owner: SessionOwner::Client(label.into()), ttl_ms: 10_000, nonce: label.into() };
    match world.apply(Command::OpenSession(open)) {
        Reply::Session { session, .. } => session,
        other => panic!("{other}"),
    }
}

fn users(name: &str) -> Vec<(Resource, Mode)> {
    vec![(Resource::User(name.into()), Mode::Exclusive)]
}

#[test]
fn session_disk_lock_blocks_transactions() {
    let mut fixture = Fixture::new();
    let (lock, _) = fixture.hold_disk();
    let set = &fixture.world.state.locks.get(&lock).unwrap().resources;
    assert_eq!(set.get(&Resource::Domain(fixture.from)), Some(&Mode::IntentExclusive));
    let waiting = fixture.world.begin(Spec::DeleteDisk { disk: fixture.disk });
    assert!(matches!(fixture.world.phase(waiting), Phase::Waiting { .. }));
    let neighbour = fixture.world.add_disk("w1", fixture.worker, "b", fixture.from);
    assert!(fixture.world.state.disks.contains(&neighbour), "others in the domain are not held up");
    fixture.sequence += 1;
    fixture.world.apply(Command::ReleaseLocks { session: fixture.client, sequence: fixture.sequence, lock });
    assert!(matches!(fixture.world.phase(waiting), Phase::Committed(_)));
}

#[test]
fn read_lock_admits_readers_and_blocks_writers() {
    let mut fixture = Fixture::new();
    let (lock, _) = fixture.hold(vec![(Resource::Disk(fixture.disk), Mode::Shared)]);
    let set = &fixture.world.state.locks.get(&lock).unwrap().resources;
    assert_eq!(set.get(&Resource::Domain(fixture.from)), Some(&Mode::IntentShared));
    let export = fixture.world.begin(Spec::ExportDisk { disk: fixture.disk });
    assert!(matches!(fixture.world.phase(export), Phase::Running));
    let delete = fixture.world.begin(Spec::DeleteDisk { disk: fixture.disk });
    assert!(matches!(fixture.world.phase(delete), Phase::Waiting { .. }));
}

#[test]
fn missing_or_invalid_resource_is_not_locked() {
    let mut fixture = Fixture::new();
    let unknown_disk = Resource::Disk(DiskId::derive("nobody", &[]));
    let of = |reply: Reply| match reply {
        Reply::Refused(refusal) => refusal.reason,
        other => panic!("{other}"),
    };
    assert_eq!(of(fixture.ask(fixture.client, vec![(unknown_disk, Mode::Exclusive)], 0)), "DISK_NOT_FOUND");
    let intent = vec![(Resource::Disk(fixture.disk), Mode::IntentExclusive)];
    assert_eq!(of(fixture.ask(fixture.client, intent, 0)), "BAD_MODE");
    let path = vec![(Resource::Name("path//srv".into()), Mode::Exclusive)];
    assert_eq!(of(fixture.ask(fixture.client, path, 0)), "BAD_LOCK_SET");
    assert!(fixture.world.state.locks.is_empty());
}

#[test]
fn waiter_is_refused_when_disk_moved_meanwhile() {
    let mut fixture = Fixture::new();
    fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to: fixture.to });
    let waiting = fixture.ask(fixture.client, vec![(Resource::Disk(fixture.disk), Mode::Exclusive)], 60_000);
    let Reply::Lock { id, token: None } = waiting else { panic!("{waiting}") };
    fixture.world.work("w1", fixture.worker);
    assert!(fixture.world.state.locks.get(&id).is_none());
    let row = fixture.world.state.sessions.get(&fixture.client.id).unwrap();
    let Some(Reply::Refused(refusal)) = &row.last_reply else { panic!("{:?}", row.last_reply) };
    assert_eq!(refusal.reason, "CHANGED_WHILE_WAITING");
    assert!(fixture.world.state.locks.is_empty(), "nothing is held by halves");
}

#[test]
fn transaction_under_token_uses_sessions_lock_set() {
    let mut fixture = Fixture::new();
    let (lock, token) = fixture.hold(vec![
        (Resource::Disk(fixture.disk), Mode::Exclusive),
        (Resource::Domain(fixture.to), Mode::IntentExclusive),
    ]);
    let id = fixture.begin_under(50, Spec::MoveDisk { disk: fixture.disk, to: fixture.to }, token);
    let row = fixture.world.state.txns.get(&id).unwrap();
    assert_eq!((row.lock, row.client_lock, fixture.world.state.locks.len()), (Some(lock), Some(token), 1));
    let second = fixture.begin_under(51, Spec::ExportDisk { disk: fixture.disk }, token);
    assert_eq!(fixture.world.refusal_of(second).reason, "TOKEN_IN_USE");
    fixture.world.work("w1", fixture.worker);
    assert!(matches!(fixture.world.phase(id), Phase::Committed(_)), "{:?}", fixture.world.phase(id));
    let held = fixture.world.state.locks.get(&lock).unwrap();
    assert_eq!((held.owner, held.txn), (Owner::Session(fixture.client.id), None));
    // The disk is now in the other domain, which the set also covers. Each job has its own id.
    let back = fixture.begin_under(52, Spec::MoveDisk { disk: fixture.disk, to: fixture.from }, token);
    assert!(matches!(fixture.world.phase(back), Phase::Running), "{:?}", fixture.world.phase(back));
}

#[test]
fn resource_outside_lock_set_is_refused_by_name() {
    let mut fixture = Fixture::new();
    let (_, token) = fixture.hold_disk();
    let id = fixture.begin_under(50, Spec::MoveDisk { disk: fixture.disk, to: fixture.to }, token);
    let refusal = fixture.world.refusal_of(id);
    assert_eq!(refusal.reason, "TOKEN_DOES_NOT_COVER");
    assert!(refusal.message.as_str().contains("it lacks domain/d2:IX"), "{refusal}");
    assert!(refusal.hint.as_str().contains("sdm lock acquire domain/d1:IX disk/a:X domain/d2:IX --"), "{refusal}");
}

#[test]
fn transaction_under_valid_user_lock_takes_its_own_locks() {
    let mut fixture = Fixture::new();
    let (lock, token) = fixture.hold(users("backup"));
    let id = fixture.begin_under(50, Spec::ExportDisk { disk: fixture.disk }, token);
    let row = fixture.world.state.txns.get(&id).unwrap();
    assert!(row.client_lock == Some(token) && row.vouched_by == Some(lock) && row.lock.is_some_and(|own| own != lock));
    fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.client] });
    let late = fixture.begin_under(51, Spec::DeleteDisk { disk: fixture.disk }, token);
    assert_eq!(fixture.world.refusal_of(late).reason, "TOKEN_STALE");
}

/// Makes the session lose its lock in one of several ways.
fn lose(fixture: &mut Fixture, lock: u64, way: usize) {
    let other = open(&mut fixture.world, "bob@host:8");
    match way {
        0 => _ = fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.client] }),
        1 => _ = fixture.world.apply(Command::ReleaseLockOf { session: fixture.client, lock }),
        _ => {
            let order = fixture.broken(lock);
            fixture.world.apply(order);
        }
    }
    assert!(
        matches!(fixture.ask(other, users("deploy"), 0), Reply::Lock { token: Some(_), .. }),
        "it is another's now"
    );
}

#[test]
fn waiting_transaction_is_refused_after_user_lock_is_lost() {
    for way in 0..3 {
        let mut fixture = Fixture::new();
        let (lock, token) = fixture.hold(users("deploy"));
        let export = fixture.world.begin(Spec::ExportDisk { disk: fixture.disk });
        let delete = fixture.begin_under(50, Spec::DeleteDisk { disk: fixture.disk }, token);
        assert!(matches!(fixture.world.phase(delete), Phase::Waiting { .. }));
        lose(&mut fixture, lock, way);
        fixture.world.work("w1", fixture.worker);
        assert!(matches!(fixture.world.phase(export), Phase::Committed(_)));
        assert_eq!(fixture.world.refusal_of(delete).reason, "TOKEN_STALE", "way {way}");
        assert!(fixture.world.state.disks.contains(&fixture.disk));
        assert_eq!(fixture.world.state.locks.len(), 1, "its own locks are free");
    }
}

#[test]
fn running_transaction_does_not_commit_after_user_lock_is_lost() {
    for way in 0..3 {
        let mut fixture = Fixture::new();
        let (lock, token) = fixture.hold(users("deploy"));
        let before = fixture.world.state.disks.get(&fixture.disk).unwrap().placement;
        let id = fixture.begin_under(50, Spec::MoveDisk { disk: fixture.disk, to: fixture.to }, token);
        assert!(matches!(fixture.world.phase(id), Phase::Running));
        lose(&mut fixture, lock, way);
        fixture.world.work("w1", fixture.worker);
        assert!(matches!(fixture.world.phase(id), Phase::Aborted(refusal) if refusal.reason == "TOKEN_STALE"), "{way}");
        assert_eq!(fixture.world.state.disks.get(&fixture.disk).unwrap().placement, before);
    }
}

#[test]
fn waiting_transaction_proceeds_while_user_lock_is_held() {
    let mut fixture = Fixture::new();
    let (_, token) = fixture.hold(users("deploy"));
    fixture.world.begin(Spec::ExportDisk { disk: fixture.disk });
    let delete = fixture.begin_under(50, Spec::DeleteDisk { disk: fixture.disk }, token);
    fixture.world.work("w1", fixture.worker);
    assert!(matches!(fixture.world.phase(delete), Phase::Committed(_)), "{:?}", fixture.world.phase(delete));
}

#[test]
fn lock_passes_to_transaction_on_session_end_or_release() {
    for closed in [false, true] {
        let mut fixture = Fixture::new();
        let (lock, token) = fixture.hold_disk();
        let id = fixture.begin_under(50, Spec::ExportDisk { disk: fixture.disk }, token);
        if closed {
            fixture.world.apply(Command::ReleaseLockOf { session: fixture.client, lock });
        } else {
            fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.client] });
        }
        let held = fixture.world.state.locks.get(&lock).expect("it goes on being held");
        assert_eq!((held.owner, held.txn), (Owner::Txn(id), None));
        let behind = fixture.world.begin(Spec::DeleteDisk { disk: fixture.disk });
        assert!(matches!(fixture.world.phase(behind), Phase::Waiting { .. }));
        fixture.world.work("w1", fixture.worker);
        assert!(matches!(fixture.world.phase(id), Phase::Committed(_)));
        assert!(matches!(fixture.world.phase(behind), Phase::Committed(_)));
        assert!(fixture.world.state.locks.is_empty());
    }
}

#[test]
fn stale_token_is_refused() {
    let mut fixture = Fixture::new();
    let (lock, token) = fixture.hold_disk();
    fixture.sequence += 1;
    fixture.world.apply(Command::ReleaseLocks { session: fixture.client, sequence: fixture.sequence, lock });
    let id = fixture.begin_under(50, Spec::DeleteDisk { disk: fixture.disk }, token);
    assert_eq!(fixture.world.refusal_of(id).reason, "TOKEN_STALE");
    assert!(fixture.world.state.disks.contains(&fixture.disk));
}

#[test]
fn only_owning_session_releases_lock() {
    let mut fixture = Fixture::new();
    let (lock, _) = fixture.hold(users("r"));
    let other = open(&mut fixture.world, "bob@host:8");
    let refusal = fixture.world.refused(Command::ReleaseLockOf { session: other, lock });
    assert_eq!(refusal.reason, "LOCK_OF_ANOTHER");
    assert!(refusal.hint.as_str().contains(&format!("sdm lock break {lock}")), "{refusal}");
    assert_eq!(fixture.world.state.check_release(lock, None).unwrap_err().reason, "SESSION_NOT_NAMED");
    assert_eq!(fixture.world.apply(Command::ReleaseLockOf { session: fixture.client, lock }), Reply::Done);
    assert_eq!(
        fixture.world.refused(Command::ReleaseLockOf { session: fixture.client, lock }).reason,
        "LOCK_NOT_FOUND"
    );
    let txn = fixture.world.begin(Spec::ExportDisk { disk: fixture.disk });
    let lock = fixture.world.state.txns.get(&txn).unwrap().lock.unwrap();
    let refusal = fixture.world.refused(Command::ReleaseLockOf { session: fixture.client, lock });
    assert_eq!(refusal.reason, "LOCK_OF_TRANSACTION");
    assert!(refusal.hint.as_str().contains(&format!("sdm txn abort {txn}")), "{refusal}");
}

#[test]
fn breaking_user_lock_needs_reason_and_notifies_session() {
    let mut fixture = Fixture::new();
    let (lock, token) = fixture.hold(users("r"));
    let other = open(&mut fixture.world, "bob@host:8");
    let Reply::Lock { id: next, token: None } = fixture.ask(other, users("r"), 60_000) else { panic!() };
    let no_reason = BreakLock { lock, reason: " ".into(), by: "op".into() };
    assert_eq!(fixture.world.refused(Command::BreakLock(no_reason)).reason, "REASON_MISSING");
    let order = fixture.broken(lock);
    assert_eq!(fixture.world.apply(order.clone()), Reply::Done);
    assert!(fixture.world.state.locks.get(&next).unwrap().granted.is_some_and(|granted| granted.token > token));
    let row = fixture.world.state.sessions.get(&fixture.client.id).unwrap();
    assert_eq!((row.broken.len(), row.broken[0].lock, row.broken[0].by.as_str()), (1, lock, "op"));
    let event = fixture.world.state.events.values().last().unwrap();
    assert_eq!((event.kind, event.object.clone()), (Kind::LockBroken, format!("lock/{lock}")));
    assert!(event.text.as_str().contains("it hangs") && event.text.as_str().contains("user/r"), "{}", event.text);
    assert_eq!(fixture.world.refused(order).reason, "LOCK_NOT_FOUND");
    let sequence = fixture.sequence + 1;
    let late = fixture.world.refused(Command::ReleaseLocks { session: fixture.client, sequence, lock });
    assert_eq!(late.reason, "LOCK_BROKEN");
}

#[test]
fn session_catalog_lock_cannot_be_broken_and_ends_with_lease() {
    let mut fixture = Fixture::new();
    let (lock, token) = fixture.hold_disk();
    let order = fixture.broken(lock);
    let refusal = fixture.world.refused(order);
    assert_eq!(refusal.reason, "FENCE_REQUIRED");
    assert!(refusal.hint.as_str().contains(" s of the last renewal"), "{refusal}");
    fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.client] });
    assert!(fixture.world.state.locks.is_empty());
    let late = fixture.begin_under(50, Spec::DeleteDisk { disk: fixture.disk }, token);
    assert_eq!(fixture.world.refusal_of(late).reason, "TOKEN_STALE");
}

#[test]
fn lock_under_running_transaction_is_not_broken() {
    let mut fixture = Fixture::new();
    let (lock, token) = fixture.hold_disk();
    let txn = fixture.begin_under(50, Spec::ExportDisk { disk: fixture.disk }, token);
    let order = fixture.broken(lock);
    let refusal = fixture.world.refused(order);
    assert_eq!(refusal.reason, "TRANSACTION_UNDER_LOCK");
    assert!(refusal.hint.as_str().contains(&format!("sdm txn abort {txn}")), "{refusal}");
}

#[test]
fn transaction_lock_is_broken_only_without_possible_writer() {
    let mut fixture = Fixture::new();
    let running = fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to: fixture.to });
    let waiting = fixture.world.begin(Spec::DeleteDisk { disk: fixture.disk });
    let lock_of = |fixture: &Fixture, id: TxnId| fixture.world.state.txns.get(&id).unwrap().lock.unwrap();
    let (held, requested) = (lock_of(&fixture, running), lock_of(&fixture, waiting));
    let order = fixture.broken(requested);
    assert_eq!(fixture.world.refused(order).reason, "LOCK_NOT_HELD");
    let order = fixture.broken(held);
    let refusal = fixture.world.refused(order.clone());
    assert_eq!(refusal.reason, "FENCE_REQUIRED");
    assert!(refusal.hint.as_str().contains(&format!("sdm txn abort {running}")), "{refusal}");
    // The attempt closes with its worker's session, so anything it writes later is unreferenced.
    fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.worker] });
    assert_eq!(fixture.world.apply(order), Reply::Done);
    assert_eq!(fixture.world.refusal_of(running).reason, "LOCK_BROKEN");
    assert!(matches!(fixture.world.phase(waiting), Phase::Committed(_)));
}

#[test]
fn retry_runs_at_once_or_names_its_blocker() {
    let mut fixture = Fixture::new();
    let retry = |txn| Command::RetryTxn { txn, by: "op".into() };
    let id = fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to: fixture.to });
    assert_eq!(fixture.world.refused(retry(id)).reason, "TXN_RUNNING");
    let waiting = fixture.world.begin(Spec::DeleteDisk { disk: fixture.disk });
    let refusal = fixture.world.refused(retry(waiting));
    assert_eq!(refusal.reason, "TXN_WAITS_FOR_LOCKS");
    assert!(refusal.hint.as_str().starts_with("see who holds them: sdm lock explain "), "{refusal}");
    let token = fixture.world.assignments("w1")[0].token;
    let failed = Report::Failed { reason: "IO".into(), message: "eio".into(), hint: String::new() };
    fixture.world.report(fixture.worker, token, failed);
    assert!(fixture.world.assignments("w1").is_empty(), "it waits for its next attempt");
    assert_eq!(fixture.world.apply(retry(id)), Reply::Txn(id));
    assert_eq!(fixture.world.assignments("w1").len(), 1);
    fixture.world.work("w1", fixture.worker);
    let refusal = fixture.world.refused(retry(id));
    assert_eq!(refusal.reason, "TXN_FINAL");
    assert_eq!(fixture.world.refused(retry(request(99))).reason, "TXN_NOT_FOUND");
}

#[test]
fn retry_without_worker_restarts_deadline() {
    let mut fixture = Fixture::new();
    let id = fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to: fixture.to });
    fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.worker] });
    fixture.world.pass(500_000);
    fixture.world.apply(Command::RetryTxn { txn: id, by: String::new() });
    fixture.world.pass(500_000);
    assert!(matches!(fixture.world.phase(id), Phase::Running), "the worker deadline restarted");
    fixture.world.pass(200_000);
    assert_eq!(fixture.world.refusal_of(id).reason, "NO_WORKER");
}

#[test]
fn events_are_ordered_and_oldest_are_evicted() {
    let mut fixture = Fixture::new();
    fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to: fixture.to });
    fixture.world.work("w1", fixture.worker);
    let kinds: Vec<Kind> = fixture.world.state.events.values().map(|event| event.kind).collect();
    for kind in [Kind::FeatureLevel, Kind::WorkerLive, Kind::DomainMade, Kind::DiskMade, Kind::TxnFinished] {
        assert!(kinds.contains(&kind), "{kind:?} is missing in {kinds:?}");
    }
    let last: Vec<(Kind, String)> =
        fixture.world.state.events.values().rev().take(3).map(|event| (event.kind, event.text.to_string())).collect();
    assert!(
        last.iter().any(|(kind, text)| *kind == Kind::TxnFinished && text == "committed: move disk a from d1 to d2"),
        "{last:?}"
    );
    let before = fixture.world.state.events.len();
    for n in 0..20_u8 {
        let spec = Spec::Noop { resource: format!("bench/{n}") };
        fixture.world.begin(spec);
        fixture.world.work("w1", fixture.worker);
    }
    fixture.hold(users("r"));
    assert_eq!(fixture.world.state.events.len(), before, "noops and user locks emit no events");
}

#[test]
fn event_ring_is_bounded_and_reports_first_complete_index() {
    let settings = sdm_state::tables::cluster::settings::Settings { events_max: 10, ..Default::default() };
    let mut world = World::founded_with(settings);
    let (worker, domain) = world.with_domain("w1", "d1");
    for n in 0..6 {
        world.add_disk("w1", worker, &format!("disk{n}"), domain);
        assert!(world.state.events.len() <= 10);
    }
    let floor = world.state.events_floor();
    assert!(floor > 0);
    let first = world.state.events.values().next().unwrap();
    assert!(first.index >= floor);
    assert!(world.state.events_after(floor).all(|event| event.index > floor));
    let spec = Spec::CreateDisk {
        name: name("last"),
        domain,
        size: 1 << 20,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    };
    let id = world.begin(spec);
    assert!(world.state.events_after(world.index - 1).any(|event| event.txn == Some(id)));
}

#[test]
fn session_lost_event_lists_held_locks() {
    let mut fixture = Fixture::new();
    let (lock, _) = fixture.hold_disk();
    fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.client] });
    let event = fixture.world.state.events.values().last().unwrap();
    assert_eq!(event.kind, Kind::SessionLost);
    assert!(
        event.text.as_str().contains("ann@host:7") && event.text.as_str().contains(&format!("lock {lock}")),
        "{}",
        event.text
    );
    assert!(event.text.as_str().contains("disk/a"), "{}", event.text);
}

#[test]
fn dry_run_under_token_matches_real_operation() {
    let mut fixture = Fixture::new();
    let domain = fixture.to;
    fixture.world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    let name = (Resource::Name("domain/d2".into()), Mode::Exclusive);
    let (lock, token) = fixture.hold(vec![(Resource::Domain(domain), Mode::Exclusive), name]);
    let detach = Spec::Domain(DomainChange::Detach { domain });
    let under = Under { session: fixture.client, token };
    let refusal = fixture.world.state.dry_run(&detach, None).unwrap_err();
    assert!(refusal.blockers.iter().any(|blocker| blocker.id == lock.to_string()), "{refusal}");
    let plan = fixture.world.state.dry_run(&detach, Some(under)).expect("its own lock is no obstacle");
    assert!(plan.waits_for.is_empty(), "{plan:?}");
    let stale = Under { session: fixture.client, token: Token { ordinal: 9, ..token } };
    assert!(fixture.world.state.dry_run(&detach, Some(stale)).is_err());
    let id = fixture.begin_under(90, detach, token);
    assert_eq!(fixture.world.phase(id), &Phase::Running, "and so it is");
}
