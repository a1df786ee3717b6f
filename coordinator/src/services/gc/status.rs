//! Sums garbage by kind, state and domain, and lists what blocks collection in each domain.

use crate::present;
use sdm_proto::ids::DomainId;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::audit_due_ms;
use sdm_state::tables::gc::garbage::Garbage;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The most blockers that are listed for one domain.
const OBSTACLES_MAX: usize = 4;

#[derive(Default)]
struct Sum {
    count: u64,
    bytes: u64,
}

impl Sum {
    fn add(&mut self, row: &Garbage) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(row.bytes);
    }

    fn into_message(self, name: &str) -> v1::GarbageSum {
        v1::GarbageSum { name: name.to_owned(), count: self.count, bytes: self.bytes }
    }
}

#[derive(Default)]
struct DomainTotals {
    sum: Sum,
    states: BTreeMap<&'static str, u64>,
    next_due_ms: u64,
    obstacles: BTreeSet<String>,
}

impl DomainTotals {
    fn add(&mut self, state: &State, row: &Garbage) {
        self.sum.add(row);
        *self.states.entry(present::garbage_state(state, row)).or_default() += 1;
        if row.due_ms > state.meta.clock_ms && (self.next_due_ms == 0 || row.due_ms < self.next_due_ms) {
            self.next_due_ms = row.due_ms;
        }
        if self.obstacles.len() < OBSTACLES_MAX {
            let obstacle = present::garbage_blocker(state, row);
            self.obstacles.extend(Some(obstacle).filter(|obstacle| !obstacle.is_empty()));
        }
    }

    fn into_message(self, state: &State, id: Option<DomainId>) -> v1::GarbageDomain {
        let of = |word| self.states.get(word).copied().unwrap_or(0);
        let domain = id.and_then(|id| state.domains.get(&id));
        v1::GarbageDomain {
            domain_id: id.map(|id| id.to_string()).unwrap_or_default(),
            domain: domain.map(|domain| domain.name.to_string()).unwrap_or_default(),
            count: self.sum.count,
            bytes: self.sum.bytes,
            due: of("due"),
            deleting: of("deleting"),
            trash: of("trash"),
            held: of("held"),
            blocked: of("blocked"),
            next_due_ms: self.next_due_ms,
            retention_ms: id.map_or(0, |id| state.retention_ms(id)),
            blocked_by: self.obstacles.into_iter().collect(),
            last_audit: domain.and_then(|domain| domain.last_audit.as_deref()).map(|last| v1::LastAudit {
                at_ms: last.at_ms,
                orphans: last.counts.orphans,
                lost: last.counts.lost,
                unknown: last.counts.unknown,
                error: last.error.as_ref().map(ToString::to_string).unwrap_or_default(),
            }),
            next_audit_ms: domain.and_then(|domain| audit_due_ms(state, domain)).unwrap_or_default(),
        }
    }
}

pub(crate) fn of(state: &State) -> v1::GetGarbageStatusResponse {
    let mut total = Sum::default();
    let mut kinds: BTreeMap<&str, Sum> = BTreeMap::new();
    let mut states: BTreeMap<&str, Sum> = BTreeMap::new();
    // Include domains without garbage, to show their retention.
    let mut places: BTreeMap<Option<DomainId>, DomainTotals> =
        state.domains.values().map(|domain| (Some(domain.id), DomainTotals::default())).collect();
    let mut oldest_ms = u64::MAX;
    for row in state.garbage.values() {
        total.add(row);
        kinds.entry(row.kind.as_str()).or_default().add(row);
        states.entry(present::garbage_state(state, row)).or_default().add(row);
        let place = if row.place.whole_domain { None } else { Some(row.place.domain) };
        places.entry(place).or_default().add(state, row);
        oldest_ms = oldest_ms.min(row.since_ms);
    }
    let sums = |sums: BTreeMap<&str, Sum>| sums.into_iter().map(|(name, sum)| sum.into_message(name)).collect();
    v1::GetGarbageStatusResponse {
        total: Some(total.into_message("")),
        kinds: sums(kinds),
        states: sums(states),
        domains: places.into_iter().map(|(id, place)| place.into_message(state, id)).collect(),
        clock_ms: state.meta.clock_ms,
        oldest_ms: if state.garbage.is_empty() { 0 } else { oldest_ms },
        revision: state.applied_index(),
        suspended: state.is_suspended(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn each_domain_is_reported_with_its_blockers() {
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        sample.lose("a");
        let status = of(&sample.state);
        assert_eq!(status.total.as_ref().map(|sum| (sum.count, sum.bytes)), Some((1, 1 << 20)));
        assert_eq!(status.kinds[0].name, "deleted");
        let [one, other] = &status.domains[..] else { panic!("both domains: {status:?}") };
        let (full, empty) = if one.domain == "nfs1" { (one, other) } else { (other, one) };
        assert_eq!((full.due, full.blocked_by.as_slice()), (1, &["no live worker reaches domain nfs1".to_owned()][..]));
        assert_eq!((empty.count, empty.blocked_by.len()), (0, 0));
    }
}
