//! Selects the garbage to delete now and the time of the next check. A pure function of the state and the clock.

use crate::deleters::deleter_exists;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::token::Token;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::work::Owner;
use std::collections::BTreeMap;
use std::fmt;

/// The most deletions in one command. This is the limit of `apply`, and it keeps the entry small.
const BATCH_MAX: usize = 256;

/// Limits the scan of one domain: one batch, plus as many again to count as postponed.
const SCAN_MAX: usize = 2 * BATCH_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The garbage to delete now, in ascending id order.
    pub collect: Vec<Token>,
    /// Due garbage left for a later command. A lower bound if the scan was cut short.
    pub postponed: usize,
    /// Due garbage that no live worker reaches, until the state changes. Also a lower bound.
    pub unreached: usize,
    /// When more garbage becomes due, on the cluster clock.
    pub next_due_ms: Option<u64>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to collect, {} postponed, {} unreachable", self.collect.len(), self.postponed, self.unreached)
    }
}

/// The most deletions per worker. A worker receives only its oldest `ASSIGNMENTS_MAX` attempts, and half of those are
/// kept for transactions.
const DELETIONS_AT_ONCE: usize = limits::ASSIGNMENTS_MAX / 2;

/// The free deletion slots of each worker.
struct DeletionSlots(BTreeMap<WorkerId, usize>);

impl DeletionSlots {
    fn of(state: &State) -> Self {
        let left = |worker: &Worker| {
            let attempts = state.attempts_of(worker.identity.id);
            let deletions = attempts.filter(|(_, owner)| matches!(owner, Owner::Deletion(_))).count();
            (worker.identity.id, DELETIONS_AT_ONCE.saturating_sub(deletions))
        };
        Self(state.workers.values().filter(|worker| worker.takes_work()).map(left).collect())
    }

    /// Takes a slot from the matching worker that has the most.
    fn take(&mut self, among: impl Fn(&WorkerId) -> bool) -> bool {
        let most = self.0.iter_mut().filter(|(id, left)| **left > 0 && among(id)).max_by_key(|(_, left)| **left);
        most.map(|(_, left)| *left -= 1).is_some()
    }
}

/// Plans for the time `clock_ms`. The caller passes the time, because the state's clock advances only with entries.
/// `apply` checks the due times against the timestamp of the proposed entry.
#[must_use]
pub fn plan(state: &State, clock_ms: u64) -> Plan {
    let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX).clamp(1, BATCH_MAX);
    let mut plan = Plan::default();
    if state.is_suspended() {
        return plan;
    }
    let waiting = state.waiting_garbage();
    let mut slots = None;
    for place in waiting.places() {
        // All garbage of a domain has the same deleters. Each directory outside a domain has its own.
        let reached = place
            .map(|domain| !state.is_domain_locked(domain) && state.workers_reaching(domain).any(Worker::takes_work));
        let most_looked_at = place.map_or(usize::MAX, |_| SCAN_MAX);
        let due = waiting.at(place).take_while(|(from_ms, _)| *from_ms <= clock_ms);
        // Blocked garbage does not count against the limit, or it could hide all that follows it. Its release
        // changes the state, which wakes the collector.
        let is_busy = place.is_some_and(|domain| block::is_busy_deleting(state, domain));
        let must_wait =
            |garbage| state.is_garbage_blocked(garbage) || (is_busy && block::is_slow_deletion(state, garbage));
        let due = due.filter(|(_, id)| !state.garbage.get(id).is_some_and(must_wait));
        for (_, id) in due.take(most_looked_at) {
            let deleted = || state.garbage.get(&id).is_some_and(|garbage| deleter_exists(state, garbage));
            if !reached.unwrap_or_else(deleted) {
                plan.unreached += 1;
            } else if plan.collect.len() < most
                && slots.get_or_insert_with(|| DeletionSlots::of(state)).take(|worker| reaches(state, place, *worker))
            {
                plan.collect.push(id);
            } else {
                plan.postponed += 1;
            }
        }
        let next = waiting.from(place, clock_ms.saturating_add(1)).next();
        plan.next_due_ms = [plan.next_due_ms, next.map(|(from_ms, _)| from_ms)].into_iter().flatten().min();
    }
    plan.collect.sort_unstable();
    plan
}

/// Whether the worker reaches the domain. A directory outside a domain is checked by its path at assignment.
fn reaches(state: &State, place: Option<DomainId>, worker: WorkerId) -> bool {
    place.is_none_or(|domain| state.workers.get(&worker).is_some_and(|worker| worker.reaches(domain)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::work::Report;

    #[test]
    fn deletions_per_worker_are_limited() {
        let ids = [1, 2].map(|n| WorkerId::from_uuid(uuid::Uuid::from_u128(n)));
        let mut slots = DeletionSlots(BTreeMap::from([(ids[0], 1), (ids[1], 3)]));
        assert!((0..3).all(|_| slots.take(|id| *id == ids[1])));
        assert!(!slots.take(|id| *id == ids[1]) && slots.take(|_| true) && !slots.take(|_| true));
    }

    fn now(sample: &Sample) -> Plan {
        plan(&sample.state, sample.state.meta.clock_ms)
    }

    #[test]
    fn due_garbage_is_collected_once() {
        let mut sample = Sample::with_disk();
        assert_eq!(now(&sample), Plan::default());
        sample.delete("web-01");
        let id = sample.only_garbage().id;
        assert_eq!(now(&sample).collect, [id]);
        sample.collect();
        assert_eq!(now(&sample), Plan::default());
    }

    #[test]
    fn failed_deletion_is_retried_only_after_backoff() {
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        sample.collect();
        sample.report(Report::Failed { reason: "EBUSY".into(), message: "in use".into(), hint: String::new() });
        let retry_at_ms = sample.only_garbage().work.retry_at_ms;
        let plan_then = plan(&sample.state, retry_at_ms - 1);
        assert_eq!((plan_then.collect.len(), plan_then.next_due_ms), (0, Some(retry_at_ms)));
        assert_eq!(plan(&sample.state, retry_at_ms).collect.len(), 1);
    }

    #[test]
    fn unreachable_garbage_waits_for_worker() {
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        sample.see("a", "nfs1", Some("gone"));
        assert_eq!(now(&sample), Plan { unreached: 1, ..Plan::default() });
        sample.see("a", "nfs1", None);
        assert_eq!(now(&sample).collect.len(), 1);
    }

    #[test]
    fn garbage_of_uncreated_domain_needs_worker_for_its_path() {
        let mut sample = Sample::new();
        sample.begin_domain("nfs3");
        sample.report(Report::Stopped);
        assert!(sample.only_garbage().place.whole_domain);
        assert_eq!(now(&sample).collect.len(), 1);
        sample.lose("a");
        assert!(now(&sample).collect.is_empty());
    }

    #[test]
    fn command_respects_per_entry_limit() {
        let mut sample = Sample::with_disk();
        sample.begin_disk("web-02");
        sample.report(Report::Stopped);
        sample.delete("web-01");
        sample.state.meta.settings.work_per_entry = 1;
        let plan = now(&sample);
        assert_eq!((plan.collect.len(), plan.postponed), (1, 1));
    }

    #[test]
    fn blocked_garbage_is_skipped_until_its_release_and_delays_no_other() {
        let mut sample = Sample::with_block_domain();
        sample.leave_blocked_garbage();
        let blocked = sample.only_garbage().id;
        assert_eq!(now(&sample), Plan::default());
        sample.make_disk_in("db-01", "san1");
        sample.delete("db-01");
        sample.state.meta.settings.work_per_entry = 1;
        let plan = now(&sample);
        assert!(plan.collect.len() == 1 && plan.collect != [blocked] && plan.postponed == 0, "{plan:?}");
        sample.release_extents();
        assert_eq!(now(&sample).collect, [blocked]);
    }
}
