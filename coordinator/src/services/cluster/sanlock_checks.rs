//! Status warnings about SANLock: workers that cannot join a lockspace or have no watchdog, and leases that outlast a
//! fence.

use super::status_checks::push_warnings;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::lockspaces;

/// A worker gets one warning of each kind, because the cause is usually the same for all of its domains.
pub(super) fn sanlock_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let lockspaces = lockspaces::lockspaces(state);
    if lockspaces.is_empty() {
        return;
    }
    let mut failed = Vec::new();
    let mut unguarded = Vec::new();
    for worker in state.workers.values().filter(|worker| worker.is_live()) {
        let name = &worker.identity.name;
        let own = || lockspaces.iter().filter(|lockspace| worker.owns_path(lockspace.path));
        // A worker that does not reach a domain is not expected in its lockspace.
        let mut reached = own().filter(|lockspace| worker.reaches(lockspace.domain));
        if let Some((domain, error)) = reached.find_map(|at| Some((at.name, worker.join_error(at.domain)?))) {
            let message =
                format!("worker {name} cannot join the sanlock lockspace of domain {domain}: {}", error.message);
            let hint = if error.hint.is_empty() { format!("sdm worker show {name}") } else { error.hint.into() };
            failed.push((message, hint));
        }
        let unarmed = own().find(|lockspace| worker.joined(lockspace.domain).is_some_and(|host| !host.watchdog));
        let late_s = unarmed.map(|lockspace| worker.daemon_details(lockspace.domain).late_watchdog_s);
        if let Some(timeout_s @ 1..) = late_s {
            let message = format!(
                "the watchdog on the host of worker {name} fires after {timeout_s} s, but automatic fencing needs at \
                 most 60 s"
            );
            let hint = "on that host, stop the worker, set watchdog_fire_timeout to 60 in /etc/sanlock/sanlock.conf, \
                        and restart sanlock";
            unguarded.push((message, hint.to_owned()));
        } else if unarmed.is_some() {
            let message =
                format!("the host of worker {name} has no watchdog, so sanlock cannot fence it automatically");
            unguarded.push((
                message,
                "on that host, stop the worker, start wdmd, and restart sanlock with -w 1 (on Debian, in /etc/default/sanlock)".to_owned(),
            ));
        }
    }
    push_warnings(checks, Reason::LockspaceNotJoined, failed);
    push_warnings(checks, Reason::NoWatchdog, unguarded);
    let contested = state
        .open_txns_from(0)
        .filter(|txn| txn.step.as_ref().is_some_and(|step| step.must_take_lease && step.advances > 0));
    let contested = contested.map(|txn| {
        let message = format!(
            "transaction {} ({}) found its sanlock lease held, so a fenced host may still be writing",
            txn.id, txn.summary
        );
        (message, format!("it continues when the holder has stopped; see: sdm txn show {}", txn.id))
    });
    push_warnings(checks, Reason::LeaseHeld, contested.collect());
}
