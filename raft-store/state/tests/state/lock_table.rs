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
struct Scene {
    world: World,
    worker: SessionRef,
    from: DomainId,
    to: DomainId,
    disk: DiskId,
    client: SessionRef,
    sequence: u64,
}

impl Scene {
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
    let mut scene = Scene::new();
    let (lock, _) = scene.hold_disk();
    let set = &scene.world.state.locks.get(&lock).unwrap().resources;
    assert_eq!(set.get(&Resource::Domain(scene.from)), Some(&Mode::IntentExclusive));
    let waiting = scene.world.begin(Spec::DeleteDisk { disk: scene.disk });
    assert!(matches!(scene.world.phase(waiting), Phase::Waiting { .. }));
    let neighbour = scene.world.add_disk("w1", scene.worker, "b", scene.from);
    assert!(scene.world.state.disks.contains(&neighbour), "others in the domain are not held up");
    scene.sequence += 1;
    scene.world.apply(Command::ReleaseLocks { session: scene.client, sequence: scene.sequence, lock });
    assert!(matches!(scene.world.phase(waiting), Phase::Committed(_)));
}

#[test]
fn read_lock_admits_readers_and_blocks_writers() {
    let mut scene = Scene::new();
    let (lock, _) = scene.hold(vec![(Resource::Disk(scene.disk), Mode::Shared)]);
    let set = &scene.world.state.locks.get(&lock).unwrap().resources;
    assert_eq!(set.get(&Resource::Domain(scene.from)), Some(&Mode::IntentShared));
    let export = scene.world.begin(Spec::ExportDisk { disk: scene.disk });
    assert!(matches!(scene.world.phase(export), Phase::Running));
    let delete = scene.world.begin(Spec::DeleteDisk { disk: scene.disk });
    assert!(matches!(scene.world.phase(delete), Phase::Waiting { .. }));
}

#[test]
fn missing_or_invalid_resource_is_not_locked() {
    let mut scene = Scene::new();
    let unknown_disk = Resource::Disk(DiskId::derive("nobody", &[]));
    let of = |reply: Reply| match reply {
        Reply::Refused(refusal) => refusal.reason,
        other => panic!("{other}"),
    };
    assert_eq!(of(scene.ask(scene.client, vec![(unknown_disk, Mode::Exclusive)], 0)), "DISK_NOT_FOUND");
    let intent = vec![(Resource::Disk(scene.disk), Mode::IntentExclusive)];
    assert_eq!(of(scene.ask(scene.client, intent, 0)), "BAD_MODE");
    let path = vec![(Resource::Name("path//srv".into()), Mode::Exclusive)];
    assert_eq!(of(scene.ask(scene.client, path, 0)), "BAD_LOCK_SET");
    assert!(scene.world.state.locks.is_empty());
}

#[test]
fn waiter_is_refused_when_disk_moved_meanwhile() {
    let mut scene = Scene::new();
    scene.world.begin(Spec::MoveDisk { disk: scene.disk, to: scene.to });
    let waiting = scene.ask(scene.client, vec![(Resource::Disk(scene.disk), Mode::Exclusive)], 60_000);
    let Reply::Lock { id, token: None } = waiting else { panic!("{waiting}") };
    scene.world.work("w1", scene.worker);
    assert!(scene.world.state.locks.get(&id).is_none());
    let row = scene.world.state.sessions.get(&scene.client.id).unwrap();
    let Some(Reply::Refused(refusal)) = &row.last_reply else { panic!("{:?}", row.last_reply) };
    assert_eq!(refusal.reason, "CHANGED_WHILE_WAITING");
    assert!(scene.world.state.locks.is_empty(), "nothing is held by halves");
}

#[test]
fn transaction_under_token_uses_sessions_lock_set() {
    let mut scene = Scene::new();
    let (lock, token) = scene
        .hold(vec![(Resource::Disk(scene.disk), Mode::Exclusive), (Resource::Domain(scene.to), Mode::IntentExclusive)]);
    let id = scene.begin_under(50, Spec::MoveDisk { disk: scene.disk, to: scene.to }, token);
    let row = scene.world.state.txns.get(&id).unwrap();
    assert_eq!((row.lock, row.client_lock, scene.world.state.locks.len()), (Some(lock), Some(token), 1));
    let second = scene.begin_under(51, Spec::ExportDisk { disk: scene.disk }, token);
    assert_eq!(scene.world.refusal_of(second).reason, "TOKEN_IN_USE");
    scene.world.work("w1", scene.worker);
    assert!(matches!(scene.world.phase(id), Phase::Committed(_)), "{:?}", scene.world.phase(id));
    let held = scene.world.state.locks.get(&lock).unwrap();
    assert_eq!((held.owner, held.txn), (Owner::Session(scene.client.id), None));
    // The disk is now in the other domain, which the set also covers. Each job has its own id.
    let back = scene.begin_under(52, Spec::MoveDisk { disk: scene.disk, to: scene.from }, token);
    assert!(matches!(scene.world.phase(back), Phase::Running), "{:?}", scene.world.phase(back));
}

#[test]
fn resource_outside_lock_set_is_refused_by_name() {
    let mut scene = Scene::new();
    let (_, token) = scene.hold_disk();
    let id = scene.begin_under(50, Spec::MoveDisk { disk: scene.disk, to: scene.to }, token);
    let refusal = scene.world.refusal_of(id);
    assert_eq!(refusal.reason, "TOKEN_DOES_NOT_COVER");
    assert!(refusal.message.as_str().contains("it lacks domain/d2:IX"), "{refusal}");
    assert!(refusal.hint.as_str().contains("sdm lock acquire domain/d1:IX disk/a:X domain/d2:IX --"), "{refusal}");
}

#[test]
fn transaction_under_valid_user_lock_takes_its_own_locks() {
    let mut scene = Scene::new();
    let (lock, token) = scene.hold(users("backup"));
    let id = scene.begin_under(50, Spec::ExportDisk { disk: scene.disk }, token);
    let row = scene.world.state.txns.get(&id).unwrap();
    assert!(row.client_lock == Some(token) && row.vouched_by == Some(lock) && row.lock.is_some_and(|own| own != lock));
    scene.world.apply(Command::ExpireSessions { sessions: vec![scene.client] });
    let late = scene.begin_under(51, Spec::DeleteDisk { disk: scene.disk }, token);
    assert_eq!(scene.world.refusal_of(late).reason, "TOKEN_STALE");
}

/// Makes the session lose its lock in one of several ways.
fn lose(scene: &mut Scene, lock: u64, way: usize) {
    let other = open(&mut scene.world, "bob@host:8");
    match way {
        0 => _ = scene.world.apply(Command::ExpireSessions { sessions: vec![scene.client] }),
        1 => _ = scene.world.apply(Command::ReleaseLockOf { session: scene.client, lock }),
        _ => {
            let order = scene.broken(lock);
            scene.world.apply(order);
        }
    }
    assert!(matches!(scene.ask(other, users("deploy"), 0), Reply::Lock { token: Some(_), .. }), "it is another's now");
}

#[test]
fn waiting_transaction_is_refused_after_user_lock_is_lost() {
    for way in 0..3 {
        let mut scene = Scene::new();
        let (lock, token) = scene.hold(users("deploy"));
        let export = scene.world.begin(Spec::ExportDisk { disk: scene.disk });
        let delete = scene.begin_under(50, Spec::DeleteDisk { disk: scene.disk }, token);
        assert!(matches!(scene.world.phase(delete), Phase::Waiting { .. }));
        lose(&mut scene, lock, way);
        scene.world.work("w1", scene.worker);
        assert!(matches!(scene.world.phase(export), Phase::Committed(_)));
        assert_eq!(scene.world.refusal_of(delete).reason, "TOKEN_STALE", "way {way}");
        assert!(scene.world.state.disks.contains(&scene.disk));
        assert_eq!(scene.world.state.locks.len(), 1, "its own locks are free");
    }
}

#[test]
fn running_transaction_does_not_commit_after_user_lock_is_lost() {
    for way in 0..3 {
        let mut scene = Scene::new();
        let (lock, token) = scene.hold(users("deploy"));
        let before = scene.world.state.disks.get(&scene.disk).unwrap().placement;
        let id = scene.begin_under(50, Spec::MoveDisk { disk: scene.disk, to: scene.to }, token);
        assert!(matches!(scene.world.phase(id), Phase::Running));
        lose(&mut scene, lock, way);
        scene.world.work("w1", scene.worker);
        assert!(matches!(scene.world.phase(id), Phase::Aborted(refusal) if refusal.reason == "TOKEN_STALE"), "{way}");
        assert_eq!(scene.world.state.disks.get(&scene.disk).unwrap().placement, before);
    }
}

#[test]
fn waiting_transaction_proceeds_while_user_lock_is_held() {
    let mut scene = Scene::new();
    let (_, token) = scene.hold(users("deploy"));
    scene.world.begin(Spec::ExportDisk { disk: scene.disk });
    let delete = scene.begin_under(50, Spec::DeleteDisk { disk: scene.disk }, token);
    scene.world.work("w1", scene.worker);
    assert!(matches!(scene.world.phase(delete), Phase::Committed(_)), "{:?}", scene.world.phase(delete));
}

#[test]
fn lock_passes_to_transaction_on_session_end_or_release() {
    for closed in [false, true] {
        let mut scene = Scene::new();
        let (lock, token) = scene.hold_disk();
        let id = scene.begin_under(50, Spec::ExportDisk { disk: scene.disk }, token);
        if closed {
            scene.world.apply(Command::ReleaseLockOf { session: scene.client, lock });
        } else {
            scene.world.apply(Command::ExpireSessions { sessions: vec![scene.client] });
        }
        let held = scene.world.state.locks.get(&lock).expect("it goes on being held");
        assert_eq!((held.owner, held.txn), (Owner::Txn(id), None));
        let behind = scene.world.begin(Spec::DeleteDisk { disk: scene.disk });
        assert!(matches!(scene.world.phase(behind), Phase::Waiting { .. }));
        scene.world.work("w1", scene.worker);
        assert!(matches!(scene.world.phase(id), Phase::Committed(_)));
        assert!(matches!(scene.world.phase(behind), Phase::Committed(_)));
        assert!(scene.world.state.locks.is_empty());
    }
}

#[test]
fn stale_token_is_refused() {
    let mut scene = Scene::new();
    let (lock, token) = scene.hold_disk();
    scene.sequence += 1;
    scene.world.apply(Command::ReleaseLocks { session: scene.client, sequence: scene.sequence, lock });
    let id = scene.begin_under(50, Spec::DeleteDisk { disk: scene.disk }, token);
    assert_eq!(scene.world.refusal_of(id).reason, "TOKEN_STALE");
    assert!(scene.world.state.disks.contains(&scene.disk));
}

#[test]
fn only_owning_session_releases_lock() {
    let mut scene = Scene::new();
    let (lock, _) = scene.hold(users("r"));
    let other = open(&mut scene.world, "bob@host:8");
    let refusal = scene.world.refused(Command::ReleaseLockOf { session: other, lock });
    assert_eq!(refusal.reason, "LOCK_OF_ANOTHER");
    assert!(refusal.hint.as_str().contains(&format!("sdm lock break {lock}")), "{refusal}");
    assert_eq!(scene.world.state.check_release(lock, None).unwrap_err().reason, "SESSION_NOT_NAMED");
    assert_eq!(scene.world.apply(Command::ReleaseLockOf { session: scene.client, lock }), Reply::Done);
    assert_eq!(scene.world.refused(Command::ReleaseLockOf { session: scene.client, lock }).reason, "LOCK_NOT_FOUND");
    let txn = scene.world.begin(Spec::ExportDisk { disk: scene.disk });
    let lock = scene.world.state.txns.get(&txn).unwrap().lock.unwrap();
    let refusal = scene.world.refused(Command::ReleaseLockOf { session: scene.client, lock });
    assert_eq!(refusal.reason, "LOCK_OF_TRANSACTION");
    assert!(refusal.hint.as_str().contains(&format!("sdm txn abort {txn}")), "{refusal}");
}

#[test]
fn breaking_user_lock_needs_reason_and_notifies_session() {
    let mut scene = Scene::new();
    let (lock, token) = scene.hold(users("r"));
    let other = open(&mut scene.world, "bob@host:8");
    let Reply::Lock { id: next, token: None } = scene.ask(other, users("r"), 60_000) else { panic!() };
    let no_reason = BreakLock { lock, reason: " ".into(), by: "op".into() };
    assert_eq!(scene.world.refused(Command::BreakLock(no_reason)).reason, "REASON_MISSING");
    let order = scene.broken(lock);
    assert_eq!(scene.world.apply(order.clone()), Reply::Done);
    assert!(scene.world.state.locks.get(&next).unwrap().granted.is_some_and(|granted| granted.token > token));
    let row = scene.world.state.sessions.get(&scene.client.id).unwrap();
    assert_eq!((row.broken.len(), row.broken[0].lock, row.broken[0].by.as_str()), (1, lock, "op"));
    let event = scene.world.state.events.values().last().unwrap();
    assert_eq!((event.kind, event.object.clone()), (Kind::LockBroken, format!("lock/{lock}")));
    assert!(event.text.as_str().contains("it hangs") && event.text.as_str().contains("user/r"), "{}", event.text);
    assert_eq!(scene.world.refused(order).reason, "LOCK_NOT_FOUND");
    let sequence = scene.sequence + 1;
    let late = scene.world.refused(Command::ReleaseLocks { session: scene.client, sequence, lock });
    assert_eq!(late.reason, "LOCK_BROKEN");
}

#[test]
fn session_catalog_lock_cannot_be_broken_and_ends_with_lease() {
    let mut scene = Scene::new();
    let (lock, token) = scene.hold_disk();
    let order = scene.broken(lock);
    let refusal = scene.world.refused(order);
    assert_eq!(refusal.reason, "FENCE_REQUIRED");
    assert!(refusal.hint.as_str().contains(" s of the last renewal"), "{refusal}");
    scene.world.apply(Command::ExpireSessions { sessions: vec![scene.client] });
    assert!(scene.world.state.locks.is_empty());
    let late = scene.begin_under(50, Spec::DeleteDisk { disk: scene.disk }, token);
    assert_eq!(scene.world.refusal_of(late).reason, "TOKEN_STALE");
}

#[test]
fn lock_under_running_transaction_is_not_broken() {
    let mut scene = Scene::new();
    let (lock, token) = scene.hold_disk();
    let txn = scene.begin_under(50, Spec::ExportDisk { disk: scene.disk }, token);
    let order = scene.broken(lock);
    let refusal = scene.world.refused(order);
    assert_eq!(refusal.reason, "TRANSACTION_UNDER_LOCK");
    assert!(refusal.hint.as_str().contains(&format!("sdm txn abort {txn}")), "{refusal}");
}

#[test]
fn transaction_lock_is_broken_only_without_possible_writer() {
    let mut scene = Scene::new();
    let running = scene.world.begin(Spec::MoveDisk { disk: scene.disk, to: scene.to });
    let waiting = scene.world.begin(Spec::DeleteDisk { disk: scene.disk });
    let lock_of = |scene: &Scene, id: TxnId| scene.world.state.txns.get(&id).unwrap().lock.unwrap();
    let (held, requested) = (lock_of(&scene, running), lock_of(&scene, waiting));
    let order = scene.broken(requested);
    assert_eq!(scene.world.refused(order).reason, "LOCK_NOT_HELD");
    let order = scene.broken(held);
    let refusal = scene.world.refused(order.clone());
    assert_eq!(refusal.reason, "FENCE_REQUIRED");
    assert!(refusal.hint.as_str().contains(&format!("sdm txn abort {running}")), "{refusal}");
    // The attempt closes with its worker's session, so anything it writes later is unreferenced.
    scene.world.apply(Command::ExpireSessions { sessions: vec![scene.worker] });
    assert_eq!(scene.world.apply(order), Reply::Done);
    assert_eq!(scene.world.refusal_of(running).reason, "LOCK_BROKEN");
    assert!(matches!(scene.world.phase(waiting), Phase::Committed(_)));
}

#[test]
fn retry_runs_at_once_or_names_its_blocker() {
    let mut scene = Scene::new();
    let retry = |txn| Command::RetryTxn { txn, by: "op".into() };
    let id = scene.world.begin(Spec::MoveDisk { disk: scene.disk, to: scene.to });
    assert_eq!(scene.world.refused(retry(id)).reason, "TXN_RUNNING");
    let waiting = scene.world.begin(Spec::DeleteDisk { disk: scene.disk });
    let refusal = scene.world.refused(retry(waiting));
    assert_eq!(refusal.reason, "TXN_WAITS_FOR_LOCKS");
    assert!(refusal.hint.as_str().starts_with("see who holds them: sdm lock explain "), "{refusal}");
    let token = scene.world.assignments("w1")[0].token;
    let failed = Report::Failed { reason: "IO".into(), message: "eio".into(), hint: String::new() };
    scene.world.report(scene.worker, token, failed);
    assert!(scene.world.assignments("w1").is_empty(), "it waits for its next attempt");
    assert_eq!(scene.world.apply(retry(id)), Reply::Txn(id));
    assert_eq!(scene.world.assignments("w1").len(), 1);
    scene.world.work("w1", scene.worker);
    let refusal = scene.world.refused(retry(id));
    assert_eq!(refusal.reason, "TXN_FINAL");
    assert_eq!(scene.world.refused(retry(request(99))).reason, "TXN_NOT_FOUND");
}

#[test]
fn retry_without_worker_restarts_deadline() {
    let mut scene = Scene::new();
    let id = scene.world.begin(Spec::MoveDisk { disk: scene.disk, to: scene.to });
    scene.world.apply(Command::ExpireSessions { sessions: vec![scene.worker] });
    scene.world.pass(500_000);
    scene.world.apply(Command::RetryTxn { txn: id, by: String::new() });
    scene.world.pass(500_000);
    assert!(matches!(scene.world.phase(id), Phase::Running), "the worker deadline restarted");
    scene.world.pass(200_000);
    assert_eq!(scene.world.refusal_of(id).reason, "NO_WORKER");
}

#[test]
fn events_are_ordered_and_oldest_are_evicted() {
    let mut scene = Scene::new();
    scene.world.begin(Spec::MoveDisk { disk: scene.disk, to: scene.to });
    scene.world.work("w1", scene.worker);
    let kinds: Vec<Kind> = scene.world.state.events.values().map(|event| event.kind).collect();
    for kind in [Kind::FeatureLevel, Kind::WorkerLive, Kind::DomainMade, Kind::DiskMade, Kind::TxnFinished] {
        assert!(kinds.contains(&kind), "{kind:?} is missing in {kinds:?}");
    }
    let last: Vec<(Kind, String)> =
        scene.world.state.events.values().rev().take(3).map(|event| (event.kind, event.text.to_string())).collect();
    assert!(
        last.iter().any(|(kind, text)| *kind == Kind::TxnFinished && text == "committed: move disk a from d1 to d2"),
        "{last:?}"
    );
    let before = scene.world.state.events.len();
    for n in 0..20_u8 {
        let spec = Spec::Noop { resource: format!("bench/{n}") };
        scene.world.begin(spec);
        scene.world.work("w1", scene.worker);
    }
    scene.hold(users("r"));
    assert_eq!(scene.world.state.events.len(), before, "noops and user locks emit no events");
}

#[test]
fn event_ring_is_bounded_and_reports_first_complete_index() {
    let settings = sdm_state::tables::settings::Settings { events_max: 10, ..Default::default() };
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
    let mut scene = Scene::new();
    let (lock, _) = scene.hold_disk();
    scene.world.apply(Command::ExpireSessions { sessions: vec![scene.client] });
    let event = scene.world.state.events.values().last().unwrap();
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
    let mut scene = Scene::new();
    let domain = scene.to;
    scene.world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    let name = (Resource::Name("domain/d2".into()), Mode::Exclusive);
    let (lock, token) = scene.hold(vec![(Resource::Domain(domain), Mode::Exclusive), name]);
    let detach = Spec::Domain(DomainChange::Detach { domain });
    let under = Under { session: scene.client, token };
    let refusal = scene.world.state.dry_run(&detach, None).unwrap_err();
    assert!(refusal.blockers.iter().any(|blocker| blocker.id == lock.to_string()), "{refusal}");
    let plan = scene.world.state.dry_run(&detach, Some(under)).expect("its own lock is no obstacle");
    assert!(plan.waits_for.is_empty(), "{plan:?}");
    let stale = Under { session: scene.client, token: Token { ordinal: 9, ..token } };
    assert!(scene.world.state.dry_run(&detach, Some(stale)).is_err());
    let id = scene.begin_under(90, detach, token);
    assert_eq!(scene.world.phase(id), &Phase::Running, "and so it is");
}
