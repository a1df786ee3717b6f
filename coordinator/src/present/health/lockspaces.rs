//! The findings about a host that cannot join a lockspace of SANLock, or has no watchdog.

use super::Finding;
use sdm_proto::reason::Reason;
use sdm_state::State;
use sdm_state::shared_storage::lockspaces::lockspaces;
use sdm_state::tables::cluster::workers::Worker;

/// A worker gets one finding of each kind, because the cause is usually the same for all of its domains.
pub(crate) fn findings(state: &State, worker: &Worker) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !worker.is_live() {
        return findings;
    }
    let lockspaces = lockspaces(state);
    let name = &worker.identity.name;
    let own = || lockspaces.iter().filter(|lockspace| worker.owns_path(lockspace.path));
    // A worker that does not reach a domain is not expected in its lockspace.
    let mut reached = own().filter(|lockspace| worker.reaches(lockspace.domain));
    if let Some((domain, error)) = reached.find_map(|at| Some((at.name, worker.join_error(at.domain)?))) {
        let message = format!("worker {name} cannot join the sanlock lockspace of domain {domain}: {}", error.message);
        let hint = if error.hint.is_empty() { format!("sdm worker show {name}") } else { error.hint.into() };
        findings.push(Finding::new(Reason::LockspaceNotJoined, message, hint));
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
        findings.push(Finding::new(Reason::NoWatchdog, message, hint));
    } else if unarmed.is_some() {
        let message = format!("the host of worker {name} has no watchdog, so sanlock cannot fence it automatically");
        let hint = "on that host, stop the worker, start wdmd, and restart sanlock with -w 1 (on Debian, in \
                        /etc/default/sanlock)";
        findings.push(Finding::new(Reason::NoWatchdog, message, hint));
    }
    findings
}
