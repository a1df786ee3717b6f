//! The sanlock lockspaces of the domains, and the workers that have joined them.

use crate::shared_storage::block;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::shared_storage::leases::DaemonDetails;
use crate::tables::shared_storage::leases::Host;
use crate::tables::shared_storage::leases::HostView;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::shared_storage::leases::Membership;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::block::BlockLayout;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use sdm_proto::order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;

/// The lockspace of a domain that has SANLock on, or for which a transaction is turning it on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lockspace<'s> {
    pub domain: DomainId,
    pub name: &'s Name,
    /// The parent of the domain's directory, or the first LUN.
    pub path: &'s str,
    /// Set for a block domain.
    pub layout: Option<&'s BlockLayout>,
    pub sanlock: Sanlock,
}

impl Lockspace<'_> {
    /// A lease in it, with the host that is to hold it. In a block domain, the offset is that of the domain lease.
    #[must_use]
    pub fn lease(self, host: Host, resource: order::Resource) -> order::Lease {
        let lockspace = order::Lockspace {
            domain: self.domain.uuid(),
            path: self.path.into(),
            host_id: host.id,
            offset: self.layout.map(|layout| layout.lockspace_offset),
        };
        order::Lease {
            lockspace,
            generation: host.generation,
            resource,
            offset: self.layout.map(|layout| layout.lease_offset(None)),
        }
    }
}

impl Txn {
    /// The setting with which this transaction turns SANLock on.
    #[must_use]
    pub fn enables_sanlock(&self) -> Option<Sanlock> {
        self.spec.describe().sanlock
    }

    /// Whether the transaction has initialized a lockspace that the workers are to join.
    pub(crate) fn has_lockspace(&self) -> bool {
        self.enables_sanlock().is_some() && self.phase == Phase::Running && self.preparation().is_none()
    }
}

impl Worker {
    /// Its host, if the worker is live and has joined the domain's lockspace with its own host id.
    #[must_use]
    pub fn joined(&self, domain: DomainId) -> Option<Host> {
        match self.lockspaces.items.get(&domain)? {
            Membership::Joined { host, .. } => Some(*host).filter(|host| self.is_live() && host.id == self.host_id),
            Membership::Joining | Membership::Failed(_) => None,
        }
    }

    /// What its daemon last said about the domain's lockspace.
    #[must_use]
    pub fn daemon_details(&self, domain: DomainId) -> DaemonDetails {
        match self.lockspaces.items.get(&domain) {
            Some(Membership::Joined { details, .. }) => *details,
            Some(Membership::Joining | Membership::Failed(_)) | None => DaemonDetails::default(),
        }
    }

    /// Why this live worker cannot join the domain's lockspace. `None` if it has joined or may still join.
    #[must_use]
    pub fn join_error(&self, domain: DomainId) -> Option<Refusal> {
        if !self.supports(LEVEL_8) {
            let refusal = Refusal::new(Class::Precondition, Reason::WorkerTooOld, "its release has no SANLock support");
            return Some(refusal.hint("upgrade the worker"));
        }
        match self.lockspaces.items.get(&domain)? {
            Membership::Failed(refusal) => Some((**refusal).clone()),
            Membership::Joining | Membership::Joined { .. } => None,
        }
    }
}

/// The lockspace that the transaction turns on, whether or not it is initialized yet.
#[must_use]
pub fn new_lockspace<'s>(state: &'s State, txn: &'s Txn) -> Option<Lockspace<'s>> {
    let sanlock = txn.enables_sanlock()?;
    let Spec::Domain(change) = &txn.spec else { return None };
    let (name, path, layout) = if let DomainChange::Attach(attach) = change {
        (&attach.name, attach.path.as_str(), attach.block.as_ref())
    } else {
        let row = state.domains.get(&change.domain())?;
        (&row.name, row.location.path(), block::layout(state, row.id))
    };
    Some(Lockspace { domain: change.domain(), name, path, layout, sanlock })
}

/// The lockspaces of running transactions that turn SANLock on.
pub fn new_lockspaces(state: &State) -> impl Iterator<Item = Lockspace<'_>> {
    let txns = state.index.lockspace_txns.iter().filter_map(|id| state.txns.get(id));
    txns.filter_map(|txn| new_lockspace(state, txn))
}

/// The lockspace of a domain that has SANLock on.
#[must_use]
pub fn enabled(state: &State, domain: DomainId) -> Option<Lockspace<'_>> {
    let row = state.domains.get(&domain)?;
    Some(Lockspace {
        domain,
        name: &row.name,
        path: row.location.path(),
        layout: block::layout(state, domain),
        sanlock: row.sanlock?,
    })
}

/// Like [`enabled`], or a lockspace that a transaction is turning on.
#[must_use]
pub fn lockspace(state: &State, domain: DomainId) -> Option<Lockspace<'_>> {
    enabled(state, domain).or_else(|| new_lockspaces(state).find(|found| found.domain == domain))
}

/// All lockspaces, by domain id. A worker joins those whose path it owns.
#[must_use]
pub fn lockspaces(state: &State) -> Vec<Lockspace<'_>> {
    let on = state.domains.values().filter_map(|row| enabled(state, row.id));
    let all: BTreeMap<_, _> = on.chain(new_lockspaces(state)).map(|found| (found.domain, found)).collect();
    all.into_values().collect()
}

/// The live workers that are to join the lockspace.
pub fn joiners<'s>(state: &'s State, lockspace: Lockspace<'s>) -> impl Iterator<Item = &'s Worker> {
    state.workers.values().filter(move |worker| worker.is_live() && worker.owns_path(lockspace.path))
}

/// What each live, joined worker sees of the lease's host.
pub(crate) fn views(state: &State, lease: Lease) -> impl Iterator<Item = (&Worker, HostView)> {
    let joined = state.workers.values().filter(move |worker| worker.joined(lease.domain).is_some());
    joined.filter_map(move |worker| match worker.lockspaces.items.get(&lease.domain)? {
        Membership::Joined { watched, .. } => Some((worker, *watched.get(&lease.host.id)?)),
        Membership::Joining | Membership::Failed(_) => None,
    })
}

/// Whether a worker that takes work has joined the domain's lockspace.
#[must_use]
pub fn has_joined_worker(state: &State, domain: DomainId) -> bool {
    state.workers.values().any(|worker| worker.takes_work() && worker.joined(domain).is_some())
}

/// Refuses if each worker that could work in the lockspace has failed to join it. The first failure gives the reason
/// code and the hint.
pub fn check_joinable(state: &State, lockspace: Lockspace<'_>) -> Result<(), Refusal> {
    let candidates = joiners(state, lockspace).filter(|worker| worker.takes_work());
    let errors = candidates.map(|worker| Some((&worker.identity.name, worker.join_error(lockspace.domain)?)));
    let errors = errors.collect::<Option<Vec<_>>>().unwrap_or_default();
    let Some((worker, first)) = errors.first() else { return Ok(()) };
    let name = lockspace.name;
    let message =
        format!("no worker can join the sanlock lockspace of domain {name}: worker {worker}: {}", first.message);
    let fix = if first.hint.is_empty() { "check sanlock on that host".to_owned() } else { first.hint.to_string() };
    let otherwise = match state.domains.get(&lockspace.domain) {
        Some(row) if row.sanlock.is_some() => format!("; to work without leases: sdm domain sanlock disable {name}"),
        Some(_) => format!("; then: sdm domain sanlock enable {name}"),
        None => "; or attach the domain with --no-sanlock".to_owned(),
    };
    let refusal = Refusal { message: message.into(), ..first.clone() }.hint(fix + &otherwise);
    Err(errors.iter().skip(1).take(BLOCKERS_SHOWN).fold(refusal, |refusal, (worker, error)| {
        refusal.blocker("worker", worker.as_str(), format!("{} [{}]", error.message, error.reason))
    }))
}
