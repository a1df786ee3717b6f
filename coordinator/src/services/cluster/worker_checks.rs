//! Status warnings about hosts and their domains, and about what single members have observed: cloned workers, blocked
//! worker ports, calls from another cluster and a lack of space.

use super::status_checks::push_findings;
use super::status_checks::push_warnings;
use crate::consensus::core::Core;
use crate::consensus::reachability::Ping;
use crate::present::check;
use crate::present::health::Health;
use crate::present::health::domains;
use crate::present::health::hosts;
use crate::present::warning;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use std::collections::BTreeSet;

pub(super) fn observed_checks(core: &Core, pings: &[Ping], checks: &mut Vec<v1::HealthCheck>) {
    let own = core.inner.observations.current(core.clock().now_ms());
    let others = pings.iter().filter_map(|ping| ping.answer.as_ref().ok()).flat_map(|answer| &answer.observations);
    for reason in [Reason::MemberLowSpace, Reason::WorkerCloned, Reason::WorkerUnreachable, Reason::SecondCluster] {
        let found = own.iter().chain(others.clone()).filter(|entry| entry.reason == reason);
        let distinct: BTreeSet<_> = found.map(|entry| (entry.message.clone(), entry.hint.clone())).collect();
        push_warnings(checks, reason, distinct.into_iter().collect());
    }
}

pub(super) fn worker_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    if state.live_workers() == 0 && !state.workers.is_empty() {
        let message =
            format!("all workers are lost ({} registered): no storage operation can run", state.workers.len());
        let hint = "start a worker on at least one host: `sdm serve`, or `systemctl start sdm` with the package";
        checks.push(check(Reason::NoWorker, "error", message, hint));
    }
    checks
        .extend(state.workers.values().filter_map(|worker| hosts::session(state, worker).into_finding()).map(warning));
    let mut unreached = Vec::new();
    let mut findings = Vec::new();
    for domain in state.domains.values() {
        // One line says it for all hosts.
        if let Some(finding) = domains::reachability(state, domain).into_finding() {
            unreached.push(finding);
            continue;
        }
        let on_hosts = state.workers.values().filter_map(|worker| hosts::domain_on_host(state, worker, domain));
        findings.extend(on_hosts.filter_map(Health::into_finding));
        findings.extend(domains::inodes(state, domain));
    }
    let severity = if unreached.len() == state.domains.len() { "error" } else { "warn" };
    checks.extend(unreached.into_iter().map(|finding| check(finding.code, severity, finding.message, finding.hint)));
    findings.extend(state.workers.values().filter_map(|worker| hosts::libvirt(state, worker)?.into_finding()));
    push_findings(checks, findings);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn severities(sample: &Sample) -> Vec<(String, String)> {
        let mut checks = Vec::new();
        worker_checks(&sample.state, &mut checks);
        checks.into_iter().map(|check| (check.code, check.severity)).collect()
    }

    fn found(code: &str, severity: &str) -> (String, String) {
        (code.to_owned(), severity.to_owned())
    }

    #[test]
    fn one_loss_is_a_warning_and_the_loss_of_all_an_error() {
        let mut sample = Sample::new();
        assert_eq!(severities(&sample), []);
        sample.see("a", "nfs1", Some("stale handle"));
        assert_eq!(severities(&sample), [found("DOMAIN_UNREACHABLE", "warn")]);
        sample.arrive("b");
        sample.see("b", "nfs1", None);
        sample.lose("a");
        assert_eq!(severities(&sample), [found("WORKER_LOST", "warn"), found("DOMAIN_UNREACHABLE", "warn")]);
        sample.lose("b");
        let all = severities(&sample);
        assert_eq!(all[0], found("NO_WORKER", "error"));
        assert_eq!(all.iter().filter(|check| **check == found("DOMAIN_UNREACHABLE", "error")).count(), 2);
    }
}
