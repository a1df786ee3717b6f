//! Derives a worker's assignments from the state. Any member can do this, so a lost message never loses work. A worker
//! always receives its full set, and stops any attempt that is not in it.
//!
//! - `orders`: the kinds of order.
//! - `transactions`, `live`: the orders of transactions, on detached disks and on running VMs.
//! - `upkeep`: metadata rewrites and deletions.

mod live;
mod orders;
mod transactions;
mod upkeep;

pub use crate::plan::blueprint::Layer;
pub use crate::plan::blueprint::LayerSource;
pub use live::LiveChain;
pub use live::LiveDisk;
pub use live::LiveOrder;
pub use orders::BuildSource;
pub use orders::CopySource;
pub use orders::NewPlacement;
pub use orders::Order;
pub use orders::Target;

use crate::job_control::Pace;
use crate::job_control::Paces;
use crate::job_control::job_of;
use crate::leases;
use crate::leases::NamedLease;
use crate::state::State;
use crate::tables::work::Owner;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;

/// One attempt that a worker must run.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    pub token: Token,
    pub txn: TxnId,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The worker must stop the attempt and report that.
    pub stop: bool,
    /// Where an earlier attempt stopped; empty if this attempt starts from the beginning.
    pub resume_point: Vec<u8>,
    /// It can change while the attempt runs.
    pub pace: Pace,
    /// The storage lease to hold while writing.
    pub lease: Option<NamedLease>,
    pub order: Order,
}

impl State {
    /// Up to `most` assignments of the worker, in token order.
    #[must_use]
    pub fn assignments(&self, worker: WorkerId, most: usize) -> Vec<Assignment> {
        let paces = Paces::new(self);
        let sent = self.attempts_of(worker).filter_map(|(_, owner)| self.assignment(worker, owner, &paces));
        sent.take(most.min(self.sent_to(worker))).collect()
    }

    /// The domains whose path the worker owns, which it must probe.
    #[must_use]
    pub fn domains_to_probe(&self, worker: WorkerId) -> Vec<Target> {
        let Some(worker) = self.workers.get(&worker) else { return Vec::new() };
        self.domains.values().filter(|domain| worker.owns(&domain.location)).filter_map(|d| self.target(d.id)).collect()
    }

    pub(crate) fn target(&self, id: DomainId) -> Option<Target> {
        let domain = self.domains.get(&id)?;
        Some(Target { domain: id, location: domain.location.clone() })
    }

    fn assignment(&self, worker: WorkerId, owner: Owner, paces: &Paces<'_>) -> Option<Assignment> {
        let attempt = self.work_of(owner)?.sent_attempt()?;
        let (txn, order) = match owner {
            Owner::Step(txn) => (txn, self.txn_order(worker, txn, attempt)?),
            Owner::Job(job) => {
                let txn = self.jobs.get(&job)?.txn;
                (txn, self.txn_order(worker, txn, attempt)?)
            }
            Owner::Deletion(garbage) => (self.garbage.get(&garbage)?.txn, self.deletion_order(garbage)?),
            Owner::Describe(domain) => (TxnId::default(), self.describe_order(domain)?),
            Owner::Projection(placement) => self.project_order(placement)?,
        };
        let stop = self.is_to_stop(owner);
        let earlier = self.work_of(owner)?.checkpoint.as_ref().filter(|checkpoint| checkpoint.token != attempt.token);
        let resume_point = earlier.filter(|_| worker == attempt.worker).map(|from| from.resume_point.clone());
        let resume_point = resume_point.unwrap_or_default();
        let pace = job_of(self, owner).map(|txn| paces.of(txn)).unwrap_or_default();
        let lease = match attempt.lease {
            Some(lease) => Some(leases::named(self, owner, lease)?),
            None => None,
        };
        Some(Assignment { token: attempt.token, txn, attempt: attempt.number, stop, pace, resume_point, lease, order })
    }
}
