//! Turns SANLock on and off for a domain, and finds the worker that can take a domain lease outside a transaction.

use crate::consensus::core::Core;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::lockspaces;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::shared_storage::leases::IO_TIMEOUT_DEFAULT_S;
use sdm_state::tables::shared_storage::leases::Sanlock;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use std::time::Duration;
use tokio::time::Instant;

/// The requested setting. Without a timeout, the domain keeps its `current` one.
pub(super) fn setting(io_timeout_s: u32, current: Option<Sanlock>) -> Sanlock {
    match io_timeout_s {
        0 => current.unwrap_or(Sanlock { io_timeout_s: IO_TIMEOUT_DEFAULT_S }),
        _ => Sanlock { io_timeout_s },
    }
}

pub(crate) async fn enable_sanlock(core: &Core, request: v1::EnableSanlockRequest) -> Result<MutationResult, Refusal> {
    let timeout = request.io_timeout_s;
    let hash = RequestHash::of("domain-sanlock-enable").text("domain", &request.domain).number("io", timeout.into());
    let resolve = |state: &_| {
        let row = resolve::domain(state, &request.domain)?;
        Ok(Spec::Domain(DomainChange::EnableSanlock { domain: row.id, sanlock: setting(timeout, row.sanlock) }))
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

/// Adds an attach's SANLock choice to its hash. A request without one keeps the hash that a release recorded.
pub(crate) fn hash_attach(hash: RequestHash, request: &v1::AttachDomainRequest) -> RequestHash {
    match request.sanlock {
        Some(on) => hash.number("sanlock", on.into()).number("io", request.io_timeout_s.into()),
        None => hash,
    }
}

/// The setting of a domain that is attached. `stored` is the one that it had when it was detached.
pub(crate) fn for_attach(request: &v1::AttachDomainRequest, stored: Option<Sanlock>) -> Option<Sanlock> {
    request.sanlock.unwrap_or(stored.is_some()).then(|| setting(request.io_timeout_s, stored))
}

/// Waits until workers have joined the domain's lockspace, and returns them.
pub(crate) async fn joined_workers(
    core: &Core,
    domain: &Domain,
    sanlock: Sanlock,
) -> Result<Vec<WorkerAddress>, Refusal> {
    // A host whose id was not released joins when that id has expired, and after up to six more I/O timeouts.
    let seconds = sanlock.host_dead_s() + 6 * u64::from(sanlock.io_timeout_s);
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let name = &domain.name;
    let mut applied = core.watch();
    let hint = format!(
        "check sanlock on the workers (sdm domain show {name}), and repeat the command; to work without leases: \
         `sdm backup reconcile --release --without {name}`, `sdm domain sanlock disable {name}`, and repeat the command"
    );
    loop {
        let view = core.view();
        let joined = worker_call::addresses(view.state.workers.values().filter(|row| row.joined(domain.id).is_some()));
        if !joined.is_empty() {
            return Ok(joined);
        }
        if let Some(Err(refusal)) =
            lockspaces::lockspace(&view.state, domain.id).map(|at| lockspaces::check_joinable(&view.state, at))
        {
            return Err(refusal.hint(hint));
        }
        drop(view);
        if !matches!(tokio::time::timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
            let message = format!("no worker joined the sanlock lockspace of domain {name} within {seconds} s");
            return Err(Refusal::new(Class::Timeout, Reason::LockspaceUnusable, message).hint(hint));
        }
    }
}

/// The domain lease for this worker; `None` if the domain does not use SANLock.
pub(crate) fn domain_lease(state: &State, domain: DomainId, worker: WorkerId) -> Result<Option<wire::Lease>, Refusal> {
    let Some(lockspace) = lockspaces::lockspace(state, domain) else { return Ok(None) };
    let host = state.workers.get(&worker).and_then(|row| row.joined(domain)).ok_or_else(|| {
        let message =
            format!("worker {} is not in the lockspace of domain {}", state.worker_label(worker), lockspace.name);
        Refusal::new(Class::Precondition, Reason::LockspaceUnusable, message).hint("repeat the command")
    })?;
    Ok(Some(order::wire::lease(&lockspace.lease(host, order::Resource::Domain))))
}
