//! Tests releasing a lock with many waiters. Each entry grants a limited number of requests in order, and later entries
//! continue until every unblocked request is granted.

use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PoolId;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::AcquireLocks;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::invariants;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;

/// The number of requests that one entry grants in these tests.
const SHARE: usize = 10;

/// How long requests wait.
const WAIT_MS: u64 = 60_000;

struct World {
    state: State,
    index: u64,
    now_ms: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self { state: State::default(), index: 0, now_ms: 0 };
        let member = AddMember {
            name: "m1".parse().unwrap(),
            address: "m1:7400".into(),
            incarnation: "m1".into(),
            version: "test".into(),
            feature_level_max: FEATURE_LEVEL_MAX,
        };
        let settings = Settings { work_per_entry: SHARE as u64, ..Settings::default() };
        world.apply(Command::Found(Found {
            cluster_id: ClusterId::derive("test", &[]),
            pool_id: PoolId::derive("test", &[]),
            epoch: 1,
            member,
            settings,
        }));
        world
    }

    #[track_caller]
    fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let reply =
            self.state.apply(self.index, &Entry { stamp_ms: self.now_ms, unix_ms: 0, entropy: [0; 16], command });
        assert_eq!(invariants::check(&self.state), Ok(()), "after entry {}", self.index);
        reply
    }

    fn open(&mut self) -> SessionRef {
        let nonce = format!("session {}", self.index);
        let open = OpenSession { owner: SessionOwner::Client("test".into()), ttl_ms: 600_000, nonce };
        match self.apply(Command::OpenSession(open)) {
            Reply::Session { session, .. } => session,
            other => panic!("{other}"),
        }
    }

    /// Requests a lock from a new session. Returns the session and the lock id.
    #[track_caller]
    fn ask(&mut self, resources: &[(&str, Mode)], wait_ms: u64) -> (SessionRef, u64) {
        let session = self.open();
        let resources = resources.iter().map(|(name, mode)| (Resource::User((*name).to_owned()), *mode)).collect();
        let acquire = AcquireLocks { session, sequence: 1, resources, wait_ms, why: String::new() };
        match self.apply(Command::AcquireLocks(acquire)) {
            Reply::Lock { id, .. } => (session, id),
            other => panic!("{other}"),
        }
    }

    #[track_caller]
    fn release(&mut self, (session, lock): (SessionRef, u64)) {
        assert_eq!(self.apply(Command::ReleaseLocks { session, sequence: 2, lock }), Reply::Done);
    }

    fn holds(&self, (_, lock): (SessionRef, u64)) -> bool {
        self.state.locks.get(&lock).is_some_and(|lock| lock.granted.is_some())
    }

    /// Counts the granted requests, which must be a prefix of `requested`.
    #[track_caller]
    fn granted(&self, requested: &[(SessionRef, u64)]) -> usize {
        let granted = requested.iter().filter(|requested| self.holds(**requested)).count();
        assert!(requested[..granted].iter().all(|requested| self.holds(*requested)), "they go on in their order");
        let token = |requested: &(SessionRef, u64)| {
            self.state.locks.get(&requested.1).and_then(|lock| Some(lock.granted?.token))
        };
        let tokens: Vec<_> = requested[..granted].iter().map(token).collect();
        assert!(tokens.is_sorted());
        granted
    }
}

#[test]
fn grants_per_entry_are_bounded_and_ticks_grant_the_rest() {
    let mut world = World::new();
    let holder = world.ask(&[("r", Mode::Exclusive)], 0);
    let sharers: Vec<_> = (0..3 * SHARE + 5).map(|_| world.ask(&[("r", Mode::Shared)], WAIT_MS)).collect();
    let after = world.ask(&[("r", Mode::Exclusive)], WAIT_MS);
    assert_eq!(world.granted(&sharers), 0);
    world.release(holder);
    assert_eq!(world.granted(&sharers), SHARE);
    assert_eq!(world.state.next_due_ms(), Some(world.now_ms), "the rest is due at once");
    // A new request does not overtake a waiter that it conflicts with.
    let session = world.open();
    assert_eq!(world.granted(&sharers), 2 * SHARE, "any entry goes on");
    let resources = [(Resource::User("r".to_owned()), Mode::Exclusive)].into();
    let tried = AcquireLocks { session, sequence: 1, resources, wait_ms: 0, why: String::new() };
    assert!(matches!(world.apply(Command::AcquireLocks(tried)), Reply::Refused(_)));
    assert_eq!(world.granted(&sharers), 3 * SHARE);
    world.apply(Command::Tick);
    assert_eq!(world.granted(&sharers), sharers.len());
    assert!(world.state.meta.unsettled.is_empty() && world.state.next_due_ms() > Some(world.now_ms));
    for sharer in sharers {
        assert!(!world.holds(after));
        world.release(sharer);
    }
    assert!(world.holds(after));
}

#[test]
fn waiters_blocked_elsewhere_do_not_starve_others() {
    let mut world = World::new();
    let holder = world.ask(&[("r", Mode::Exclusive)], 0);
    let other = world.ask(&[("q", Mode::Exclusive)], 0);
    let both = [("q", Mode::Shared), ("r", Mode::Shared)];
    let in_front: Vec<_> = (0..2 * SHARE + 3).map(|_| world.ask(&both, WAIT_MS)).collect();
    let behind: Vec<_> = (0..5).map(|_| world.ask(&[("r", Mode::Shared)], WAIT_MS)).collect();
    world.release(holder);
    world.apply(Command::Tick);
    assert_eq!((world.granted(&in_front), world.granted(&behind)), (0, 0));
    // Releases during the scan do not restart it from the front.
    world.release(behind[4]);
    assert_eq!((world.granted(&in_front), world.granted(&behind)), (0, 4));
    world.release(other);
    for _ in 0..8 {
        world.apply(Command::Tick);
    }
    assert_eq!((world.granted(&in_front), world.granted(&behind)), (in_front.len(), 4));
    assert!(world.state.meta.unsettled.is_empty());
}

#[test]
fn grantable_waiter_is_granted_despite_expired_deadline() {
    let mut world = World::new();
    let holder = world.ask(&[("r", Mode::Exclusive)], 0);
    let sharers: Vec<_> = (0..3 * SHARE).map(|_| world.ask(&[("r", Mode::Shared)], WAIT_MS)).collect();
    world.release(holder);
    assert_eq!(world.granted(&sharers), SHARE);
    world.now_ms += WAIT_MS + 1;
    world.apply(Command::Tick);
    world.apply(Command::Tick);
    assert_eq!(world.granted(&sharers), sharers.len(), "the lock was theirs, only their entry had not come");
}
