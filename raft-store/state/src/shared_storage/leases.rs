//! Derives from the state which lockspaces a worker joins, which storage lease a piece of work needs, and whether
//! sanlock can fence a lost worker.

use crate::plan::disk::volumes::in_place_volume;
use crate::plan::disk::volumes::repaired_volume;
use crate::plan::vm::live_merge::Merge;
use crate::runs;
use crate::runs::fencing::covering_leases;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::shared_storage::leases::DaemonDetails;
use crate::tables::shared_storage::leases::Host;
use crate::tables::shared_storage::leases::HostState;
use crate::tables::shared_storage::leases::HostView;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::shared_storage::leases::Membership;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::txn::Phase;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::live::Stage;
use crate::tables::work::Owner;
use sdm_proto::block::BlockLayout;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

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

/// Whether sanlock will fence the lost holder of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// Nothing would stop the host's writes when its lease expires.
    NoWatchdog,
    /// No live worker is in the lockspace.
    NoObserver,
    /// No worker has observed the host for long enough.
    Unknown,
    /// The host is alive.
    Renews,
    /// It is fenced at this time on the cluster's clock, unless it renews.
    Due(u64),
}

impl Forecast {
    /// The value in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoWatchdog => "no_watchdog",
            Self::NoObserver => "no_observer",
            Self::Unknown => "observing",
            Self::Renews => "host_renews",
            Self::Due(_) => "pending",
        }
    }

    /// A clause for messages, at the time `now_ms` on the cluster's clock.
    #[must_use]
    pub fn describe(self, now_ms: u64) -> String {
        match self {
            Self::NoWatchdog => "no automatic fencing, because the host has no usable watchdog".to_owned(),
            Self::NoObserver => "no automatic fencing until another worker joins the lockspace".to_owned(),
            Self::Unknown => "sanlock fences the host automatically if it has stopped renewing its lease".to_owned(),
            Self::Renews => "no automatic fencing while the host still renews its lease".to_owned(),
            Self::Due(at_ms) => {
                let seconds = at_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
                format!("sanlock fences the host automatically in {seconds} s, unless it renews its lease")
            }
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
        if self.ignores_limits {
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

/// The lockspace that the worker of the next attempt must have joined.
#[must_use]
pub fn needed_lockspace(state: &State, owner: Owner) -> Option<Lockspace<'_>> {
    match owner {
        Owner::Describe(domain) => enabled(state, domain),
        Owner::Step(id) => {
            let txn = state.txns.get(&id)?;
            // Reading a size needs the lease only as proof that an earlier writer has stopped.
            let only_measures = txn.is_measuring() && !txn.step.as_ref()?.must_take_lease;
            if txn.preparation() == Some(Preparation::InitLeases) || txn.reads_catalog() || only_measures {
                return None;
            }
            if let Spec::Domain(change) = &txn.spec {
                return new_lockspace(state, txn).or_else(|| enabled(state, change.domain()));
            }
            enabled(state, state.placements.get(&written_volume(state, txn)?.0)?.domain)
        }
        Owner::Job(_) | Owner::Deletion(_) | Owner::Projection(_) => None,
    }
}

/// The volume that the transaction changes in place.
fn written_volume(state: &State, txn: &Txn) -> Option<(PlacementId, VolumeId)> {
    let volume = match txn.live() {
        // Once QEMU is gone, a worker restores the backing name that a merge may have changed.
        Some(live) if live.run_ended.is_some() && matches!(txn.live_stage(), Some(Stage::Pull | Stage::Commit)) => {
            Merge::of(state, txn)?.rebased()?
        }
        // QEMU holds the lease.
        Some(_) => return None,
        None => in_place_volume(state, &txn.spec).or_else(|| repaired_volume(state, txn))?,
    };
    Some((state.disks.get(&txn.spec.describe().disk?)?.placement, volume.id))
}

/// The lease of an attempt that is assigned to this worker now.
pub(crate) fn lease_for(state: &State, owner: Owner, worker: WorkerId) -> Option<Lease> {
    let domain = needed_lockspace(state, owner)?.domain;
    let txn = state.owning_txn(owner);
    // The last step of enabling only waits for a joined worker, and writes nothing.
    if txn.is_some_and(|txn| matches!(txn.spec, Spec::Domain(DomainChange::EnableSanlock { .. }))) {
        return None;
    }
    Some(Lease { domain, host: state.workers.get(&worker)?.joined(domain)? })
}

/// Adds the resource to a lease of this work.
#[must_use]
pub fn named(state: &State, owner: Owner, lease: Lease) -> Option<order::Lease> {
    let lockspace = lockspace(state, lease.domain)?;
    let Some((placement, volume)) = state.owning_txn(owner).and_then(|txn| written_volume(state, txn)) else {
        return Some(lockspace.lease(lease.host, order::Resource::Domain));
    };
    let resource = order::Resource::Volume { placement: placement.uuid(), volume: volume.uuid() };
    // Without an allocation, the order fails under the domain lease's offset before it writes.
    let slot = block::allocation_of(state, placement, volume).map(|allocation| allocation.slot);
    Some(order::Lease {
        offset: lockspace.layout.map(|layout| layout.lease_offset(slot)),
        ..lockspace.lease(lease.host, resource)
    })
}

/// Each worker that may be writing under a lease, with the work and the lease.
pub fn holders(state: &State) -> impl Iterator<Item = (Owner, WorkerId, Lease)> + '_ {
    let works = state.index.leased.iter().filter_map(|owner| Some((*owner, state.work_of(*owner)?)));
    works.flat_map(|(owner, work)| {
        let current = work.in_place_writer().or_else(|| work.attempt.as_ref().map(|at| (at.worker, at.lease)));
        let late = work.late.iter().map(|pin| (pin.worker, pin.lease));
        current.into_iter().chain(late).filter_map(move |(worker, lease)| Some((owner, worker, lease?)))
    })
}

/// The [`holders`] whose worker is lost.
pub fn lost_holders(state: &State) -> impl Iterator<Item = (Owner, WorkerId, Lease)> + '_ {
    holders(state).filter(|(_, worker, _)| state.workers.get(worker).is_some_and(|row| !row.is_live()))
}

/// The hosts that workers report on, as lockspace and host id. Only lost holders are watched, so a lost worker without
/// leased work or VMs causes no log entries.
#[must_use]
pub fn watched_hosts(state: &State) -> BTreeSet<(DomainId, u32)> {
    let of_vms = runs::lost_sides(state).filter_map(|(run, side)| covering_leases(state, run, side)).flatten();
    lost_holders(state)
        .map(|(_, _, lease)| lease)
        .chain(of_vms)
        .chain(reservations::watched_leases(state))
        .map(|lease| (lease.domain, lease.host.id))
        .collect()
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

#[must_use]
pub fn forecast(state: &State, lease: Lease) -> Forecast {
    let current = || views(state, lease).map(|(_, view)| view).filter(|view| view.generation == lease.host.generation);
    let has_key = reservations::watched_leases(state).any(|watched| watched == lease);
    if !lease.host.watchdog && !has_key {
        Forecast::NoWatchdog
    } else if !state.workers.values().any(|worker| worker.joined(lease.domain).is_some()) {
        Forecast::NoObserver
    } else if current().any(|view| view.state == HostState::Live) {
        Forecast::Renews
    } else if has_key {
        Forecast::Unknown
    } else {
        current().map(|view| view.dead_at_ms).filter(|at_ms| *at_ms > 0).min().map_or(Forecast::Unknown, Forecast::Due)
    }
}

/// The outlook for a transaction that waits for a lost worker which holds a lease.
#[must_use]
pub fn forecast_of(state: &State, txn: &Txn) -> Option<Forecast> {
    if txn.phase.is_final() {
        return None;
    }
    let (worker, lease) = txn.step.as_ref()?.in_place_writer()?;
    let is_lost = state.workers.get(&worker).is_some_and(|row| !row.is_live());
    if is_lost { lease.map(|lease| forecast(state, lease)) } else { None }
}

/// The start of a hint that offers confirm-down for this transaction. It is empty if no lease applies.
#[must_use]
pub fn fencing_prefix(state: &State, txn: &Txn) -> String {
    forecast_of(state, txn).map(|forecast| format!("{}; ", forecast.describe(state.meta.clock_ms))).unwrap_or_default()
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

/// Refuses a transaction that needs a lease which no worker can take.
pub(crate) fn check_start(state: &State, txn: &Txn) -> Result<(), Refusal> {
    let written = || state.domain_of_placement(written_volume(state, txn)?.0);
    let domain = txn.spec.describe().leased_domain.or_else(written);
    let needed = new_lockspace(state, txn).or_else(|| enabled(state, domain?));
    // A failure to join a lockspace that is off is left over from an earlier try.
    let may_try = |off| joiners(state, off).any(|worker| worker.takes_work() && !worker.ignores_limits);
    if needed.filter(|lockspace| enabled(state, lockspace.domain).is_none()).is_some_and(may_try) {
        return Ok(());
    }
    needed.map_or(Ok(()), |lockspace| check_joinable(state, lockspace))
}
