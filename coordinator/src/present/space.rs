//! Gives a domain's size and free space. Every display takes them from here, because their source depends on the kind
//! of domain.

use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::Worker;

/// oVirt's default threshold for its low space warning.
pub(crate) const LOW_PERCENT: u64 = 10;

pub(crate) fn is_low(available_bytes: u64, total_bytes: u64) -> bool {
    available_bytes < total_bytes / 100 * LOW_PERCENT
}

/// The size is 0 while it is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Space<'s> {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// The part of the free space that running jobs will write.
    pub reserved_bytes: u64,
    /// The source of a file domain's figures.
    pub report: Option<(WorkerId, &'s DomainProbe)>,
}

/// The state allocates a block domain's space. That of a file domain is as the first of `workers` has reported it:
/// workers on one file system differ only by writes in progress.
pub(crate) fn space<'s>(state: &State, domain: DomainId, workers: impl IntoIterator<Item = &'s Worker>) -> Space<'s> {
    if let Some(capacity) = block::capacity(state, domain) {
        // Running jobs have their extents already, so nothing is reserved.
        return Space { total_bytes: capacity.total_bytes, free_bytes: capacity.free_bytes, ..Space::default() };
    }
    let mut reports = workers.into_iter().filter_map(|worker| Some((worker.identity.id, worker.domains.get(&domain)?)));
    let report = reports.find(|(_, probe)| probe.total_bytes > 0);
    let (total_bytes, free_bytes) = report.map_or((0, 0), |(_, probe)| (probe.total_bytes, probe.free_bytes));
    Space { total_bytes, free_bytes, reserved_bytes: state.promised_bytes(domain), report }
}
