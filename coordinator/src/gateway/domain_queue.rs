//! Holds a worker's latest probe of each domain until it is proposed.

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

#[derive(Debug, Default)]
pub(super) struct DomainQueue {
    waiting: BTreeMap<DomainId, DomainProbe>,
    /// The latest probes whose mounts the feature level does not allow yet.
    deferred: BTreeMap<DomainId, DomainProbe>,
}

impl DomainQueue {
    pub(super) fn push(&mut self, worker: WorkerId, DomainReport { domain, probe }: DomainReport) {
        if self.waiting.len() >= DOMAINS_MAX && !self.waiting.contains_key(&domain) {
            tracing::error!(%worker, %domain, "too many domains; dropping the report for this domain");
        } else {
            self.waiting.insert(domain, probe);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.deferred.is_empty()
    }

    /// The reports for one entry. Probes that the state already shows are skipped, because a worker repeats all of them
    /// when it changes members.
    pub(super) fn take(&mut self, state: &State, worker: WorkerId) -> Vec<DomainReport> {
        if self.deferred.len() > DOMAINS_MAX {
            self.deferred.retain(|domain, _| state.domains.contains(domain));
        }
        reports::defer_mounts(state.meta.feature_level >= LEVEL_8, &mut self.waiting, &mut self.deferred);
        let known = state.workers.get(&worker).map(|worker| &worker.domains);
        // The state sets `seen_ms` itself.
        let is_known = |known: &DomainProbe, probe: &DomainProbe| {
            *known == DomainProbe { seen_ms: known.seen_ms, ..probe.clone() }
        };
        let shown = |domain: &DomainId| known.and_then(|known| known.get(domain));
        self.waiting.retain(|domain, probe| !shown(domain).is_some_and(|known| is_known(known, probe)));
        let next = std::iter::from_fn(|| self.waiting.pop_first()).take(DOMAINS_PER_ENTRY);
        next.map(|(domain, probe)| DomainReport { domain, probe }).collect()
    }
}
