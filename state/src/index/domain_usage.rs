//! Indexes each domain's placements, reserved bytes and live workers, to avoid table scans.

use crate::tables::catalog::Placement;
use crate::tables::cluster::workers::Worker;
use crate::tables::jobs::Job;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DomainUsage {
    /// Placements in it.
    pub placements: u64,
    /// Bytes that jobs reserved there and have not allocated yet.
    pub promised_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UsageIndex {
    shares: imbl::OrdMap<DomainId, DomainUsage>,
    /// By disk, for a list of a domain's disks.
    placed: imbl::OrdSet<(DomainId, DiskId, PlacementId)>,
    /// Live workers that reach it.
    reached_by: imbl::OrdMap<DomainId, imbl::OrdSet<WorkerId>>,
    /// Live workers.
    live: imbl::OrdSet<WorkerId>,
}

/// The bytes that a job still has reserved in its target domain.
fn promise(job: &Job) -> Option<(DomainId, u64)> {
    Some((job.target?, job.unallocated_bytes()))
}

fn reached(worker: &Worker) -> impl Iterator<Item = DomainId> + '_ {
    worker.domains.keys().copied().filter(|id| worker.reaches(*id))
}

impl UsageIndex {
    pub(crate) fn share(&self, domain: DomainId) -> DomainUsage {
        self.shares.get(&domain).copied().unwrap_or_default()
    }

    /// The disks in a domain, from this one on, by rising id.
    pub(crate) fn disks_from(&self, domain: DomainId, first: DiskId) -> impl Iterator<Item = DiskId> + '_ {
        let from = (domain, first, PlacementId::default());
        self.placed.range(from..).take_while(move |(of, _, _)| *of == domain).map(|(_, disk, _)| *disk)
    }

    /// The live workers that reach a domain, by rising id.
    pub(crate) fn reaching(&self, domain: DomainId) -> impl Iterator<Item = WorkerId> + '_ {
        self.reached_by.get(&domain).into_iter().flatten().copied()
    }

    /// The live workers, by rising id.
    pub(crate) fn live(&self) -> impl ExactSizeIterator<Item = WorkerId> + '_ {
        self.live.iter().copied()
    }

    fn change(&mut self, domain: DomainId, change: impl FnOnce(&mut DomainUsage)) {
        let mut share = self.share(domain);
        change(&mut share);
        if share == DomainUsage::default() {
            self.shares.remove(&domain);
        } else {
            self.shares.insert(domain, share);
        }
    }

    pub(crate) fn place(&mut self, placement: &Placement) {
        if self.placed.insert((placement.domain, placement.disk, placement.id)).is_none() {
            self.change(placement.domain, |share| share.placements += 1);
        }
    }

    pub(crate) fn unplace(&mut self, placement: &Placement) {
        if self.placed.remove(&(placement.domain, placement.disk, placement.id)).is_some() {
            self.change(placement.domain, |share| share.placements -= 1);
        }
    }

    pub(crate) fn promise(&mut self, job: &Job) {
        if let Some((domain, bytes)) = promise(job) {
            self.change(domain, |share| share.promised_bytes = share.promised_bytes.wrapping_add(bytes));
        }
    }

    pub(crate) fn unpromise(&mut self, job: &Job) {
        if let Some((domain, bytes)) = promise(job) {
            self.change(domain, |share| share.promised_bytes = share.promised_bytes.wrapping_sub(bytes));
        }
    }

    pub(crate) fn arrive(&mut self, worker: &Worker) {
        let id = worker.identity.id;
        if worker.is_live() {
            self.live.insert(id);
        }
        for domain in reached(worker) {
            self.reached_by.entry(domain).or_default().insert(id);
        }
    }

    pub(crate) fn leave(&mut self, worker: &Worker) {
        let id = worker.identity.id;
        self.live.remove(&id);
        for domain in reached(worker) {
            let mut others = self.reached_by.remove(&domain).unwrap_or_default();
            others.remove(&id);
            if !others.is_empty() {
                self.reached_by.insert(domain, others);
            }
        }
    }
}
