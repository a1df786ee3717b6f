//! Checks that the lock queues give the same answers as a full scan while examining only the front of each queue.

use proptest::prelude::*;
use sdm_proto::token::Token;
use sdm_state::index::lock_queues::LockQueues;
use sdm_state::index::lock_queues::Modes;
use sdm_state::tables::locks::Granted;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

const MODES: [Mode; 4] = [Mode::IntentShared, Mode::IntentExclusive, Mode::Shared, Mode::Exclusive];

fn lock(id: u64, resources: &[(&str, Mode)], held: bool) -> LockSet {
    LockSet {
        id,
        owner: Owner::Session(id),
        resources: resources.iter().map(|(name, mode)| (Resource::User((*name).to_owned()), *mode)).collect(),
        why: Default::default(),
        requested_ms: 0,
        deadline_ms: 0,
        granted: held.then(|| Granted { token: Token::default(), at_ms: 0 }),
        txn: None,
    }
}

/// Returns the waiters that releasing `released` unblocks, collected in batches.
fn unblocked_waiters(queues: &LockQueues, released: &[LockSet]) -> BTreeSet<u64> {
    let mut freed: BTreeMap<&Resource, Modes> = BTreeMap::new();
    for (resource, mode) in released.iter().flat_map(|lock| &lock.resources) {
        freed.entry(resource).or_default().add(*mode);
    }
    let mut through = BTreeSet::new();
    for (resource, modes) in freed {
        let mut from = 0;
        loop {
            let some = queues.unblocked_waiters(resource, modes, from, 2);
            through.extend(some.iter().take(2));
            match some.iter().nth(1) {
                Some(last) => from = last + 1,
                None => break,
            }
        }
    }
    through
}

/// A reference implementation that answers queries by scanning every lock set.
#[derive(Default)]
struct Scan(BTreeMap<u64, LockSet>);

impl Scan {
    fn blockers(&self, requested: &LockSet, most: usize) -> Vec<u64> {
        let mut found = Vec::new();
        for (resource, mode) in &requested.resources {
            for other in self.0.values().filter(|other| other.id != requested.id) {
                let before = other.granted.is_some() || other.id < requested.id;
                let conflicts = other.resources.get(resource).is_some_and(|have| !have.agrees_with(*mode));
                if before && conflicts && !found.contains(&other.id) {
                    found.push(other.id);
                }
                if found.len() >= most {
                    return found;
                }
            }
        }
        found
    }

    fn free(&self) -> Vec<u64> {
        let waiting = self.0.values().filter(|lock| lock.granted.is_none());
        waiting.filter(|lock| self.blockers(lock, 1).is_empty()).map(|lock| lock.id).collect()
    }
}

fn resources() -> impl Strategy<Value = Vec<(&'static str, Mode)>> {
    let one = (prop::sample::select(vec!["a", "b", "c"]), prop::sample::select(MODES.to_vec()));
    prop::collection::vec(one, 1..4)
}

proptest! {
    #![proptest_config(crate::histories::config(crate::histories::count(128, 512)))]

    #[test]
    fn queues_match_full_table_scan(
        requested in prop::collection::vec(resources(), 1..24),
        released in prop::collection::vec(prop::collection::vec(any::<prop::sample::Index>(), 1..4), 0..40),
    ) {
        let (mut queues, mut scan) = (LockQueues::default(), Scan::default());
        for (at, resources) in requested.iter().enumerate() {
            let mut new = lock(at as u64 + 1, resources, false);
            prop_assert_eq!(queues.blockers(&new, 8), scan.blockers(&new, 8));
            prop_assert_eq!(queues.blockers(&new, 2), scan.blockers(&new, 2));
            prop_assert_eq!(queues.block(&new), !scan.blockers(&new, 1).is_empty());
            if !queues.block(&new) {
                new = lock(new.id, resources, true);
            }
            queues.insert(&new);
            scan.0.insert(new.id, new);
        }
        for picks in released {
            let mut gone = Vec::new();
            for pick in picks {
                let Some(id) = scan.0.keys().nth(pick.index(scan.0.len().max(1))).copied() else { continue };
                let lock = scan.0.remove(&id).unwrap();
                queues.remove(&lock);
                gone.push(lock);
            }
            let through = unblocked_waiters(&queues, &gone);
            let free: Vec<u64> = through.into_iter().filter(|id| !queues.block(&scan.0[id])).collect();
            prop_assert_eq!(&free, &scan.free(), "exactly those that nothing holds up any more");
            for id in free {
                let waiting = scan.0[&id].clone();
                queues.remove(&waiting);
                let held = LockSet { granted: Some(Granted { token: Token::default(), at_ms: 0 }), ..waiting };
                queues.insert(&held);
                scan.0.insert(id, held);
            }
        }
        for lock in scan.0.values() {
            queues.remove(lock);
        }
        prop_assert_eq!(queues, LockQueues::default(), "nothing is left of locks that are gone");
    }
}

#[test]
fn exclusive_queue_examines_one_waiter() {
    let mut queues = LockQueues::default();
    for id in 2..10_000 {
        queues.insert(&lock(id, &[("r", Mode::Exclusive)], false));
    }
    let released = [lock(1, &[("r", Mode::Exclusive)], true)];
    assert_eq!(unblocked_waiters(&queues, &released), BTreeSet::from([2]));
}

#[test]
fn waiters_behind_conflicting_waiter_are_not_examined() {
    let mut queues = LockQueues::default();
    queues.insert(&lock(2, &[("r", Mode::Exclusive)], false));
    for id in 3..10_000 {
        queues.insert(&lock(id, &[("r", Mode::Shared)], false));
    }
    let released = [lock(1, &[("r", Mode::Exclusive)], true)];
    assert_eq!(unblocked_waiters(&queues, &released), BTreeSet::from([2]));
}

#[test]
fn waiters_compatible_with_released_lock_are_not_examined() {
    let mut queues = LockQueues::default();
    queues.insert(&lock(1, &[("disk", Mode::Exclusive)], true));
    for id in 3..10_000 {
        let both = [("domain", Mode::IntentExclusive), ("disk", Mode::Exclusive)];
        queues.insert(&lock(id, &both, false));
    }
    let released = [lock(2, &[("domain", Mode::IntentExclusive)], true)];
    assert_eq!(unblocked_waiters(&queues, &released), BTreeSet::new());
    assert!(!queues.block(&lock(10_001, &[("domain", Mode::IntentExclusive)], false)));
}
