//! Deadlines derived from rows. The leader uses them to schedule a `Tick`, and `apply` to find due items without a
//! scan.

use crate::tables::catalog::Domain;
use crate::tables::catalog::DomainState;
use crate::tables::cluster::settings::Settings;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Kind;
use crate::tables::locks::LockSet;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::txn::Txn;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// Something with a due time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Due {
    /// A wait for locks ends.
    LockWait(u64),
    /// Work needs a check: a retry, a missing worker or a missing client.
    Work(Owner),
    /// The next batch of a domain's rows must be removed.
    Leaving(DomainId),
    /// The release of this grant is sent again.
    Release(Token),
    /// The wait of a task ends.
    Task(TxnId),
}

pub(crate) fn of_task(txn: &Txn) -> Option<(u64, Due)> {
    Some((txn.task()?.wait.as_ref()?.until_ms?, Due::Task(txn.id)))
}

pub(crate) fn of_grant(grant: &Grant) -> Option<(u64, Due)> {
    (grant.retry_at_ms > 0).then_some((grant.retry_at_ms, Due::Release(grant.id)))
}

/// When a domain is due: at once, as long as it is leaving.
pub(crate) fn of_domain(domain: &Domain) -> Option<(u64, Due)> {
    match &domain.state {
        DomainState::Leaving(leaving) => Some((leaving.since_ms, Due::Leaving(domain.id))),
        DomainState::Active | DomainState::Maintenance(_) | DomainState::Arriving { .. } => None,
    }
}

/// When a lock set is due.
pub(crate) fn of_lock(lock: &LockSet) -> Vec<(u64, Due)> {
    if lock.granted.is_some() { Vec::new() } else { vec![(lock.deadline_ms, Due::LockWait(lock.id))] }
}

/// The deadlines of the work. Unassigned deletions have none, because collectors find them. Nor has a job
/// that waits for a slot.
pub(crate) fn of_work(owner: Owner, work: &Work, settings: &Settings) -> Vec<(u64, Due)> {
    let mut times = Vec::new();
    match &work.attempt {
        Some(attempt) => {
            if attempt.peer_deadline_ms > 0 {
                times.push(attempt.peer_deadline_ms);
            }
            // A timeout does not prove that in-place writes have stopped.
            if !work.in_place
                && let Some(at) = hang_deadline_ms(owner, attempt, settings)
            {
                times.push(at);
            }
        }
        None if matches!(owner, Owner::Deletion(_)) || work.queued.is_some() => {}
        None if matches!(owner, Owner::Describe(_) | Owner::Projection(_)) => {
            // Nothing waits for this work, so it never times out.
            if work.retry_at_ms > 0 {
                times.push(work.retry_at_ms);
            }
        }
        None => {
            if work.retry_at_ms > 0 {
                times.push(work.retry_at_ms);
            }
            times.extend(work.checkpoint.iter().map(|checkpoint| checkpoint.awaited_until_ms).filter(|at| *at > 0));
            // A timeout does not prove that the host has finished its writes.
            if !work.is_unsettled() {
                times.push(work.unassigned_since_ms.saturating_add(settings.unassigned_max_ms));
            }
        }
    }
    times.into_iter().map(|at| (at, Due::Work(owner))).collect()
}

/// When an attempt is abandoned because its storage stays unreachable or its step takes too long.
pub(crate) fn hang_deadline_ms(owner: Owner, attempt: &Attempt, settings: &Settings) -> Option<u64> {
    let unreachable = (attempt.unreachable_since_ms > 0)
        .then(|| attempt.unreachable_since_ms.saturating_add(settings.unreachable_max_ms));
    let is_timed = !matches!(owner, Owner::Job(_)) && !attempt.queued && !attempt.is_long;
    let step = is_timed.then(|| attempt.assigned_ms.saturating_add(settings.step_max_ms));
    unreachable.into_iter().chain(step).min()
}

/// The domain that holds the garbage, or `None` for the directory of a domain that was never created.
pub type GarbagePlace = Option<DomainId>;

/// Garbage that no attempt is deleting, by location and earliest deletion time, so that collectors need no scan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WaitingGarbage {
    all: imbl::OrdSet<(GarbagePlace, u64, Token)>,
    /// The same garbage, by kind.
    by_kind: imbl::OrdSet<(Kind, GarbagePlace, u64, Token)>,
}

impl WaitingGarbage {
    fn key(garbage: &Garbage) -> (GarbagePlace, u64, Token) {
        let place = (!garbage.place.whole_domain).then_some(garbage.place.domain);
        (place, garbage.collectable_from_ms(), garbage.id)
    }

    pub(crate) fn insert(&mut self, garbage: &Garbage) {
        if garbage.work.attempt.is_none() && garbage.held.is_none() {
            let (place, from_ms, id) = Self::key(garbage);
            self.all.insert((place, from_ms, id));
            self.by_kind.insert((garbage.kind, place, from_ms, id));
        }
    }

    pub(crate) fn remove(&mut self, garbage: &Garbage) {
        let (place, from_ms, id) = Self::key(garbage);
        self.all.remove(&(place, from_ms, id));
        self.by_kind.remove(&(garbage.kind, place, from_ms, id));
    }

    /// The locations that have waiting garbage.
    pub fn places(&self) -> impl Iterator<Item = GarbagePlace> + '_ {
        let last = Token { epoch: u64::MAX, index: u64::MAX, ordinal: u32::MAX };
        let first = self.all.get_min().map(|(place, _, _)| *place);
        std::iter::successors(first, move |place| {
            let after = (*place, u64::MAX, last);
            self.all.range(after..).find(|(next, _, _)| next != place).map(|(next, _, _)| *next)
        })
    }

    /// The garbage at `place` with its earliest deletion time, in time order.
    pub fn at(&self, place: GarbagePlace) -> impl Iterator<Item = (u64, Token)> + '_ {
        self.from(place, 0)
    }

    /// Like `at`, but starts at `from_ms`.
    pub fn from(&self, place: GarbagePlace, from_ms: u64) -> impl Iterator<Item = (u64, Token)> + '_ {
        let from = (place, from_ms, Token::default());
        self.all.range(from..).take_while(move |(at, _, _)| *at == place).map(|(_, from_ms, id)| (*from_ms, *id))
    }

    /// Like `from`, with an optional filter by kind.
    pub(crate) fn of_kind(
        &self,
        kind: Option<Kind>,
        place: GarbagePlace,
        from_ms: u64,
    ) -> impl Iterator<Item = (u64, Token)> + '_ {
        let of = kind.map(|kind| {
            let from = (kind, place, from_ms, Token::default());
            self.by_kind.range(from..).take_while(move |row| (row.0, row.1) == (kind, place)).map(|row| (row.2, row.3))
        });
        let all = kind.is_none().then(|| self.from(place, from_ms));
        of.into_iter().flatten().chain(all.into_iter().flatten())
    }
}
