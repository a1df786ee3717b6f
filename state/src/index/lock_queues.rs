//! Indexes the holders and waiters of each resource by mode, in request order. Queries read only the front of a queue,
//! so their cost does not grow with the number of waiters or shared holders.

use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use std::collections::BTreeSet;
use std::sync::Arc;

const MODES: [Mode; 4] = [Mode::IntentShared, Mode::IntentExclusive, Mode::Shared, Mode::Exclusive];

/// Sorted lock set ids. The common case of a single id needs no allocation.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Ids {
    #[default]
    Empty,
    One(u64),
    /// At least two.
    Many(imbl::OrdSet<u64>),
}

impl Ids {
    pub(crate) fn insert(&mut self, id: u64) {
        *self = match std::mem::take(self) {
            Self::Empty => Self::One(id),
            Self::One(known) if known == id => Self::One(id),
            Self::One(known) => Self::Many(imbl::OrdSet::from_iter([known, id])),
            Self::Many(mut ids) => {
                ids.insert(id);
                Self::Many(ids)
            }
        };
    }

    pub(crate) fn remove(&mut self, id: u64) {
        *self = match std::mem::take(self) {
            Self::Empty => Self::Empty,
            Self::One(known) if known == id => Self::Empty,
            Self::One(known) => Self::One(known),
            Self::Many(mut ids) => {
                ids.remove(&id);
                match (ids.len(), ids.get_min()) {
                    (1, Some(last)) => Self::One(*last),
                    _ => Self::Many(ids),
                }
            }
        };
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Empty)
    }

    fn first(&self) -> Option<u64> {
        self.iter().next()
    }

    /// Ids from `from` on, ascending.
    fn from(&self, from: u64) -> impl Iterator<Item = u64> + '_ {
        let (one, many) = match self {
            Self::Empty => (None, None),
            Self::One(id) => (Some(*id).filter(|id| *id >= from), None),
            Self::Many(ids) => (None, Some(ids.range(from..))),
        };
        one.into_iter().chain(many.into_iter().flatten().copied())
    }

    /// All ids, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        let (one, many) = match self {
            Self::Empty => (None, None),
            Self::One(id) => (Some(*id), None),
            Self::Many(ids) => (None, Some(ids)),
        };
        one.into_iter().chain(many.into_iter().flatten().copied())
    }
}

/// A set of lock modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Modes(u8);

impl Modes {
    pub fn add(&mut self, mode: Mode) {
        self.0 |= 1 << mode as u8;
    }

    pub const ALL: Self = Self(0b1111);

    /// Whether one of them conflicts with this mode.
    fn conflict_with(self, mode: Mode) -> bool {
        MODES.into_iter().any(|own| self.0 & (1 << own as u8) != 0 && !own.agrees_with(mode))
    }
}

/// The holders and waiters of one resource.
#[derive(Clone, Debug, Default, PartialEq)]
struct Queue {
    held: [Ids; 4],
    waiting: [Ids; 4],
}

impl Queue {
    fn ids_mut(&mut self, lock: &LockSet, mode: Mode) -> &mut Ids {
        let side = if lock.granted.is_some() { &mut self.held } else { &mut self.waiting };
        &mut side[mode as usize]
    }

    fn is_empty(&self) -> bool {
        self.held.iter().chain(&self.waiting).all(Ids::is_empty)
    }

    /// The holders or waiters in `side` whose mode conflicts with `mode`.
    fn in_conflict(side: &[Ids; 4], mode: Mode) -> impl Iterator<Item = &Ids> {
        MODES.into_iter().zip(side).filter(move |(other, _)| !other.agrees_with(mode)).map(|(_, ids)| ids)
    }

    /// Whether a request of this mode waits here, if its place in the queue is `id`.
    fn blocks(&self, id: u64, mode: Mode) -> bool {
        Self::in_conflict(&self.held, mode).any(|ids| !ids.is_empty())
            || Self::in_conflict(&self.waiting, mode).any(|ids| ids.first().is_some_and(|first| first < id))
    }

    /// The first `most` lock sets that block such a request, in id order.
    fn blockers(&self, id: u64, mode: Mode, most: usize) -> Vec<u64> {
        let mut found = Vec::new();
        for ids in Self::in_conflict(&self.held, mode) {
            found.extend(ids.iter().take(most));
        }
        for ids in Self::in_conflict(&self.waiting, mode) {
            found.extend(ids.iter().take_while(|other| *other < id).take(most));
        }
        found.sort_unstable();
        found.truncate(most);
        found
    }

    /// Waiters from `from` on that releasing `freed` unblocks. Returns at least the first `most`, if that many exist.
    fn unblocked_waiters(&self, freed: Modes, from: u64, most: usize) -> BTreeSet<u64> {
        let mut through = BTreeSet::new();
        for mode in MODES.into_iter().filter(|mode| freed.conflict_with(*mode)) {
            let mine = &self.waiting[mode as usize];
            if Self::in_conflict(&self.held, mode).any(|ids| !ids.is_empty()) {
                continue;
            }
            // The first conflicting waiter blocks all later ones. For a mode that conflicts with itself, the second
            // waiter of this queue is already blocked.
            let others = MODES.into_iter().zip(&self.waiting).filter(|(other, _)| *other != mode);
            let barrier = others.filter(|(other, _)| !other.agrees_with(mode)).filter_map(|(_, ids)| ids.first()).min();
            let excludes_itself = !mode.agrees_with(mode);
            if excludes_itself && mine.first().is_some_and(|first| first < from) {
                // The only waiter that could proceed was already checked.
                continue;
            }
            let most = if excludes_itself { 1 } else { most };
            through.extend(mine.from(from).take_while(|id| barrier.is_none_or(|first| *id < first)).take(most));
        }
        through
    }
}

/// All queues. A clone is O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LockQueues {
    queues: imbl::OrdMap<Arc<Resource>, Arc<Queue>>,
}

impl LockQueues {
    /// Adds a lock set. Its previous version must have been removed.
    pub fn insert(&mut self, lock: &LockSet) {
        for (resource, mode) in &lock.resources {
            match self.queues.get_mut(resource) {
                Some(queue) => Arc::make_mut(queue).ids_mut(lock, *mode).insert(lock.id),
                None => {
                    let mut queue = Queue::default();
                    queue.ids_mut(lock, *mode).insert(lock.id);
                    self.queues.insert(Arc::new(resource.clone()), Arc::new(queue));
                }
            }
        }
    }

    /// Removes a lock set, which must be unchanged since `insert`.
    pub fn remove(&mut self, lock: &LockSet) {
        for (resource, mode) in &lock.resources {
            let Some(queue) = self.queues.get_mut(resource) else { continue };
            let queue = Arc::make_mut(queue);
            queue.ids_mut(lock, *mode).remove(lock.id);
            if queue.is_empty() {
                self.queues.remove(resource);
            }
        }
    }

    pub(crate) fn is_held_exclusively(&self, resource: &Resource) -> bool {
        self.queues.get(resource).is_some_and(|queue| !queue.held[Mode::Exclusive as usize].is_empty())
    }

    /// Whether this request has to wait.
    pub fn block(&self, requested: &LockSet) -> bool {
        requested
            .resources
            .iter()
            .any(|(resource, mode)| self.queues.get(resource).is_some_and(|queue| queue.blocks(requested.id, *mode)))
    }

    /// The lock sets that this one must wait for: holders, and earlier waiters, in conflict with it.
    /// At most this many, the first ones of each resource.
    pub fn blockers(&self, requested: &LockSet, most: usize) -> Vec<u64> {
        let mut found: Vec<u64> = Vec::new();
        for (resource, mode) in &requested.resources {
            let Some(queue) = self.queues.get(resource) else { continue };
            // Ask for extra ids, because known ones may repeat.
            for id in queue.blockers(requested.id, *mode, most + found.len()) {
                if found.len() < most && !found.contains(&id) {
                    found.push(id);
                }
            }
        }
        found
    }

    /// The lock sets that hold a resource.
    pub(crate) fn holders(&self, resource: &Resource) -> impl Iterator<Item = u64> + use<'_> {
        self.queues.get(resource).into_iter().flat_map(|queue| queue.held.iter().flat_map(Ids::iter))
    }

    /// All holders and waiters of a resource.
    pub(crate) fn at(&self, resource: &Resource) -> Vec<u64> {
        let queue = self.queues.get(resource).into_iter();
        queue.flat_map(|queue| queue.held.iter().chain(&queue.waiting).flat_map(Ids::iter)).collect()
    }

    /// Earlier waiters that conflict with `requested`, up to `most` per resource.
    pub(crate) fn before(&self, requested: &LockSet, most: usize) -> BTreeSet<u64> {
        self.beside(requested, most, |id| id < requested.id)
    }

    /// Waiters that `lock` blocks, up to `most` per resource.
    pub(crate) fn behind(&self, lock: &LockSet, most: usize) -> BTreeSet<u64> {
        self.beside(lock, most, |id| lock.granted.is_some() || id > lock.id)
    }

    fn beside(&self, lock: &LockSet, most: usize, counts: impl Fn(u64) -> bool + Copy) -> BTreeSet<u64> {
        let mut found = BTreeSet::new();
        for (resource, mode) in &lock.resources {
            let Some(queue) = self.queues.get(resource) else { continue };
            for ids in Queue::in_conflict(&queue.waiting, *mode) {
                found.extend(ids.iter().filter(|id| counts(*id)).take(most));
            }
        }
        found
    }

    /// Waiters that releasing `freed` unblocks at `resource`, in id order from `from`: the first `most`, possibly more.
    pub fn unblocked_waiters(&self, resource: &Resource, freed: Modes, from: u64, most: usize) -> BTreeSet<u64> {
        self.queues.get(resource).map(|queue| queue.unblocked_waiters(freed, from, most)).unwrap_or_default()
    }
}
