//! Holds a worker's latest probe of each domain until it is proposed.
//!
//! Every worker sees the free space of a shared domain change, but the cluster uses the figures of the first worker that
//! reaches it. The figures of the others are held back, so that the number of entries does not grow with the workers.

use super::reports;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_state::State;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use std::collections::BTreeMap;

/// The most domain reports that wait to be proposed. Far more than a pool has.
const DOMAINS_MAX: usize = 4096;

/// Domain reports per entry. Even with the longest error texts, this stays far below the command size limit.
const DOMAINS_PER_ENTRY: usize = 128;

/// The workers whose figures of a domain are kept current. The second one's are used as soon as the first is lost.
const SPACE_REPORTERS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct DomainQueue {
    waiting: BTreeMap<DomainId, DomainProbe>,
    /// The latest probes whose mounts the feature level does not allow yet.
    deferred: BTreeMap<DomainId, DomainProbe>,
    /// The latest probes that change only figures, while other workers report those.
    held: BTreeMap<DomainId, DomainProbe>,
    /// The checksum of the worker table when `held` was last examined.
    examined_workers: [u64; 4],
}

/// Whether the probe changes only the figures of a domain for which other workers report them.
fn is_redundant(state: &State, worker: WorkerId, domain: DomainId, probe: &DomainProbe) -> bool {
    let Some(known) = state.workers.get(&worker).and_then(|row| row.domains.get(&domain)) else { return false };
    let DomainProbe { total_bytes, free_bytes, sequence, seen_ms, .. } = *known;
    let is_same_otherwise = *known == DomainProbe { total_bytes, free_bytes, sequence, seen_ms, ..probe.clone() };
    // Faults are repeated so that they are repaired.
    let has_only_figures =
        is_same_otherwise && total_bytes > 0 && probe.lun_faults.is_empty() && probe.missing_luns.is_empty();
    has_only_figures && state.workers_reaching(domain).take(SPACE_REPORTERS).all(|row| row.identity.id != worker)
}

impl DomainQueue {
    pub(super) fn push(&mut self, worker: WorkerId, DomainReport { domain, probe }: DomainReport) {
        if self.waiting.len() >= DOMAINS_MAX && !self.waiting.contains_key(&domain) {
            tracing::error!(%worker, %domain, "too many domains; dropping the report for this domain");
        } else {
            self.held.remove(&domain);
            self.waiting.insert(domain, probe);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.deferred.is_empty() && self.held.is_empty()
    }

    /// The reports for one entry. Probes that the state already shows are skipped, because a worker repeats all of them
    /// when it changes members.
    pub(super) fn take(&mut self, state: &State, worker: WorkerId) -> Vec<DomainReport> {
        if self.deferred.len() > DOMAINS_MAX {
            self.deferred.retain(|domain, _| state.domains.contains(domain));
        }
        let workers = state.workers.sum(false);
        if std::mem::replace(&mut self.examined_workers, workers) != workers {
            self.release_held(state, worker);
        }
        reports::defer_mounts(state.meta.feature_level >= LEVEL_8, &mut self.waiting, &mut self.deferred);
        let known = state.workers.get(&worker).map(|worker| &worker.domains);
        // The state sets `seen_ms` itself.
        let is_known = |known: &DomainProbe, probe: &DomainProbe| {
            *known == DomainProbe { seen_ms: known.seen_ms, ..probe.clone() }
        };
        let shown = |domain: &DomainId| known.and_then(|known| known.get(domain));
        self.waiting.retain(|domain, probe| !shown(domain).is_some_and(|known| is_known(known, probe)));
        let mut reports = Vec::new();
        while reports.len() < DOMAINS_PER_ENTRY
            && let Some((domain, probe)) = self.waiting.pop_first()
        {
            if is_redundant(state, worker, domain, &probe) {
                self.held.insert(domain, probe);
            } else {
                reports.push(DomainReport { domain, probe });
            }
        }
        reports
    }

    /// A worker reports only changes, so its latest figures are proposed when the workers before it are gone.
    fn release_held(&mut self, state: &State, worker: WorkerId) {
        self.held.retain(|domain, probe| {
            let stays = is_redundant(state, worker, *domain, probe);
            if !stays {
                self.waiting.insert(*domain, probe.clone());
            }
            stays
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::present;
    use crate::test_state::Sample;
    use sdm_state::Command;

    /// The workers of the domain nfs1, each with its connection's queue, in the order in which the state uses them.
    struct Hosts {
        sample: Sample,
        queues: Vec<(String, DomainQueue)>,
    }

    impl Hosts {
        fn new(count: usize) -> Self {
            let mut sample = Sample::with_disk();
            for number in 1..count {
                let name = format!("w{number}");
                sample.arrive(&name);
                sample.see(&name, "nfs1", None);
            }
            let reaching = sample.state.workers_reaching(sample.domain("nfs1").id);
            let queues = reaching.map(|row| (row.identity.name.to_string(), DomainQueue::default())).collect();
            Self { sample, queues }
        }

        /// Every worker reports a change. Returns the number of entries.
        fn report(&mut self, change: impl Fn(&mut DomainProbe)) -> usize {
            let domain = self.sample.domain("nfs1").id;
            for (name, queue) in &mut self.queues {
                let worker = self.sample.worker(name);
                let mut probe = worker.domains[&domain].clone();
                probe.sequence += 1;
                change(&mut probe);
                queue.push(worker.identity.id, DomainReport { domain, probe });
            }
            self.propose()
        }

        fn propose(&mut self) -> usize {
            let mut entries = 0;
            for (name, queue) in &mut self.queues {
                let items = queue.take(&self.sample.state, self.sample.worker(name).identity.id);
                if !items.is_empty() {
                    self.sample.apply(Command::ReportDomains { session: self.sample.session(name), items });
                    entries += 1;
                }
            }
            entries
        }

        fn lose_first(&mut self) {
            let (name, _) = self.queues.remove(0);
            self.sample.lose(&name);
        }

        fn free_bytes(&self) -> u64 {
            let state = &self.sample.state;
            let domain = self.sample.domain("nfs1").id;
            present::space(state, domain, state.workers_reaching(domain)).free_bytes
        }
    }

    #[test]
    fn a_change_of_free_space_takes_two_entries_with_any_number_of_workers() {
        for count in [2, 20] {
            let mut hosts = Hosts::new(count);
            for free_bytes in [40 << 30, 1 << 20, 0] {
                assert_eq!(hosts.report(|probe| probe.free_bytes = free_bytes), 2);
                assert_eq!(hosts.free_bytes(), free_bytes);
            }
            assert_eq!(hosts.propose(), 0);
        }
    }

    #[test]
    fn free_space_stays_current_while_the_workers_are_lost_one_by_one() {
        let mut hosts = Hosts::new(5);
        hosts.report(|probe| probe.free_bytes = 9);
        hosts.report(|probe| probe.free_bytes = 7);
        for expected_entries in [1, 1, 1, 0] {
            hosts.lose_first();
            assert_eq!(hosts.free_bytes(), 7);
            assert_eq!(hosts.propose(), expected_entries);
        }
    }

    #[test]
    fn every_worker_reports_other_changes_and_shows_the_current_figures() {
        let mut hosts = Hosts::new(5);
        hosts.report(|probe| probe.free_bytes = 7);
        let last = present::worker(&hosts.sample.state, hosts.sample.worker(&hosts.queues[4].0));
        assert_eq!(last.domains.iter().find(|domain| domain.domain == "nfs1").unwrap().free_bytes, 7);
        assert_eq!(hosts.report(|probe| probe.file_system = "remounted".to_owned()), 5);
        assert_eq!(hosts.report(|probe| probe.error = Some("hangs".to_owned())), 5);
        assert_eq!(hosts.propose(), 0);
    }
}
