//! Plans turning SANLock on and off for a domain.

use crate::plan::Plan;
use crate::plan::shared_storage::leases::needed_lockspace;
use crate::runs;
use crate::runs::fencing::leased_domains;
use crate::shared_storage::lockspaces::has_joined_worker;
use crate::state::State;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::runs::Run;
use crate::tables::shared_storage::leases::Sanlock;
use sdm_proto::ids::DomainId;
use sdm_proto::limits::IO_TIMEOUT_MAX_S;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

pub(in crate::plan) fn check_setting(sanlock: Sanlock) -> Result<(), Refusal> {
    if (1..=IO_TIMEOUT_MAX_S).contains(&sanlock.io_timeout_s) {
        return Ok(());
    }
    let message =
        format!("the I/O timeout must be between 1 s and {IO_TIMEOUT_MAX_S} s, not {} s", sanlock.io_timeout_s);
    Err(Refusal::new(Class::Invalid, Reason::BadIoTimeout, message).hint("use the default, --io-timeout 10s"))
}

pub(in crate::plan) fn plan_enable(state: &State, id: DomainId, sanlock: Sanlock) -> Result<Plan, Refusal> {
    check_setting(sanlock)?;
    let domain = state.known_domain(id)?;
    if let Some(current) = domain.sanlock.filter(|current| *current != sanlock) {
        let name = &domain.name;
        let message = format!("domain {name} already uses SANLock, with an I/O timeout of {} s", current.io_timeout_s);
        return Err(Refusal::new(Class::Precondition, Reason::AlreadySo, message)
            .hint(format!("to change the timeout, first run: sdm domain sanlock disable {name}")));
    }
    state.plan_domain_state(id, "enable SANLock for domain", "")
}

/// A host that leaves a lockspace kills the processes that hold leases in it, so leased work must end first.
pub(in crate::plan) fn plan_disable(state: &State, id: DomainId) -> Result<Plan, Refusal> {
    let name = &state.known_domain(id)?.name;
    let message = format!("cannot disable SANLock for domain {name}: work in it holds or awaits a lease");
    let mut refusal = Refusal::new(Class::Precondition, Reason::DomainInUse, message)
        .hint("wait until the listed work has ended, then retry with a new request id");
    // Without a joined worker, disabling lets work continue that must take a lease.
    let can_be_taken = has_joined_worker(state, id);
    let is_busy = |owner: &&_| {
        let Some(work) = state.work_of(**owner) else { return false };
        let is_here = needed_lockspace(state, **owner).is_some_and(|lockspace| lockspace.domain == id);
        is_here
            && (work.attempt.as_ref().is_some_and(|at| at.lease.is_some()) || (work.must_take_lease && can_be_taken))
    };
    for owner in state.index.leased.iter().filter(is_busy).take(BLOCKERS_SHOWN) {
        refusal = match state.txn_of(*owner).and_then(|txn| state.txns.get(&txn)) {
            Some(txn) => refusal.blocker("transaction", txn.id.to_string(), txn.summary.to_string()),
            None => refusal.blocker("projection", id.to_string(), "the domain's name is being written to the storage"),
        };
    }
    let holds_lease = |run: &&Run| run.sides.iter().any(|side| leased_domains(state, side).contains(&id));
    for run in state.runs.values().filter(holds_lease).take(BLOCKERS_SHOWN) {
        let stop = || format!("stop it first: sdm vm stop {}", runs::vm_word(state, run));
        let next = runs::lost_hint(state, run).unwrap_or_else(stop);
        let words = format!("{} holds a lease, so sanlock would kill it; {next}", runs::vm_label(&run.name));
        refusal = refusal.blocker("vm", run.id.to_string(), words);
    }
    if refusal.blockers.is_empty() {
        state.plan_domain_state(id, "disable SANLock for domain", "")
    } else {
        Err(refusal)
    }
}
