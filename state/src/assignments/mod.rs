//! Derives a worker's assignments from the state. Any member can do this, so a lost message never loses work. A worker
//! always receives its full set, and stops any attempt that is not in it.
//!
//! - `volumes`: catalog rows as orders name them.
//! - `transactions`, `domains`, `builds`, `live`: the orders of transactions: which one is due, and those that hand over
//!   a domain, build or send a placement, and change a running VM.
//! - `upkeep`: metadata rewrites and deletions.
//! - `extents`: what an order is told about a block domain, and the orders that release it.
//! - `stamps`: what an order is told about the stamps of its placement.
//! - `keys`: the orders on SCSI reservations.
//! - `worker_set`: the assignments, together with the links, runs, volumes and lockspaces that a worker must keep.
//! - `dependents`, `tracker`: which workers' sets can differ between two states.

mod builds;
mod dependents;
mod domains;
mod extents;
mod keys;
mod live;
pub(crate) mod stamps;
mod tracker;
mod transactions;
mod upkeep;
mod volumes;
mod worker_set;

pub use tracker::Affected;
pub use tracker::SetTracker;
pub use volumes::placed_chain;
pub use worker_set::LockspaceWork;
pub use worker_set::WorkerSet;

use crate::job_control::SpeedLimits;
use crate::job_control::job_of;
use crate::plan::shared_storage::leases;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::order::Stream;
use sdm_proto::principal::Principal;

/// An order, and the peer that it exchanges volume data with.
type OrderWithStream = (Order, Option<Stream>);

impl State {
    /// Up to `most` assignments of the worker, in token order. Releases of extents follow, if there is room.
    #[must_use]
    pub fn assignments(&self, worker: WorkerId, most: usize) -> Vec<Assignment> {
        self.limited_assignments(worker, most, &SpeedLimits::new(self))
    }

    fn limited_assignments(&self, worker: WorkerId, most: usize, speed_limits: &SpeedLimits<'_>) -> Vec<Assignment> {
        let sent = self.attempts_of(worker).filter_map(|(_, owner)| self.assignment(worker, owner, speed_limits));
        let releases = block::closed_grants(self, worker).filter(|grant| grant.retry_at_ms == 0);
        let releases = releases.filter_map(|grant| extents::release(self, grant));
        sent.take(self.sent_to(worker)).chain(keys::orders(self, worker)).chain(releases).take(most).collect()
    }

    /// The domains whose path the worker owns, which it must probe.
    #[must_use]
    pub fn domains_to_probe(&self, worker: WorkerId) -> Vec<DomainRoot> {
        let Some(worker) = self.workers.get(&worker) else { return Vec::new() };
        let owned = self.domains.values().filter(|domain| worker.owns(&domain.location));
        // Workers report only changes, so the first probe must come when its result counts.
        owned.filter(|domain| !block::is_unmapped(self, domain.id)).filter_map(|domain| self.root(domain.id)).collect()
    }

    /// Whether workers write oVirt's checksum of a domain's metadata, which one of the first release takes for corrupt.
    #[must_use]
    pub fn uses_ovirt_checksum(&self) -> bool {
        // Below that level, the state does not know which workers are old.
        self.meta.feature_level >= LEVEL_8 && self.workers.values().all(|row| row.supports(LEVEL_8))
    }

    /// The order that this worker of the attempt runs, and its transaction.
    pub(crate) fn order_of(
        &self,
        worker: WorkerId,
        owner: Owner,
        attempt: &Attempt,
    ) -> Option<(TxnId, OrderWithStream)> {
        Some(match owner {
            Owner::Step(txn) => (txn, self.txn_order(worker, txn, attempt)?),
            Owner::Job(job) => {
                let txn = self.jobs.get(&job)?.txn;
                (txn, self.txn_order(worker, txn, attempt)?)
            }
            Owner::Deletion(garbage) => (self.garbage.get(&garbage)?.txn, (self.deletion_order(garbage)?, None)),
            Owner::Describe(domain) => (TxnId::default(), (self.describe_order(domain, attempt)?, None)),
            Owner::Projection(id) => self.project_order(id, attempt).map(|(txn, order)| (txn, (order, None)))?,
        })
    }

    fn assignment(&self, worker: WorkerId, owner: Owner, speed_limits: &SpeedLimits<'_>) -> Option<Assignment> {
        let work = self.work_of(owner)?;
        let attempt = work.sent_attempt()?;
        let (txn, (mut order, stream)) = self.order_of(worker, owner, attempt)?;
        extents::add_extents(self, &mut order, attempt.token, worker);
        stamps::add_stamps(self, &mut order, owner, txn, attempt.token);
        order.set_digest_only(self.meta.feature_level >= LEVEL_8);
        let earlier = work.checkpoint.as_ref().filter(|from| from.token != attempt.token && worker == attempt.worker);
        let initiator = self.txns.get(&txn).and_then(|txn| Principal::of_actor(&txn.initiator));
        Some(Assignment {
            token: attempt.token,
            stop: self.is_to_stop(owner),
            speed_limit: job_of(self, owner).map(|txn| speed_limits.of(txn).into()).unwrap_or_default(),
            txn,
            attempt: attempt.number,
            extent_bytes: block::layout(self, DomainId::from_uuid(order.domain().domain)).map(|it| it.extent_bytes),
            order,
            stream,
            lease: match attempt.lease {
                Some(lease) => Some(leases::named(self, owner, lease)?),
                None => None,
            },
            owner: initiator.map(|owner| owner.to_string()).unwrap_or_default(),
            resume_point: earlier.map(|from| from.resume_point.clone()).unwrap_or_default(),
            keeps_checkpoints: self.meta.feature_level >= LEVEL_8,
        })
    }
}
