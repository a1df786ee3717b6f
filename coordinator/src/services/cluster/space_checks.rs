//! The status warning for low space, and the notice of overcommit. Domains that share a file system are judged together.

use super::status_checks::push_warnings;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::space::DomainTotals;
use std::collections::BTreeMap;

/// oVirt's default threshold for its low space warning.
pub(crate) const LOW_PERCENT: u64 = 10;

const HINT: &str = "compare the domains with `sdm domain list`; then enlarge the file system, move disks away (`sdm disk \
                    move DISK --to DOMAIN`), or look for trash and garbage (`sdm gc status`)";

#[derive(Default)]
struct FileSystem<'a> {
    domains: Vec<&'a str>,
    total_bytes: u64,
    free_bytes: u64,
    reserved_bytes: u64,
    unallocated_bytes: u64,
}

/// The file systems of the domains whose space a live worker has reported.
fn file_systems<'a>(state: &'a State, totals: &DomainTotals) -> Vec<FileSystem<'a>> {
    // The id of a file system is valid on one host only.
    let mut found: BTreeMap<(WorkerId, &str), FileSystem<'a>> = BTreeMap::new();
    for domain in state.domains.values() {
        let mut probes = state.workers_reaching(domain.id).filter_map(|by| Some((by, by.domains.get(&domain.id)?)));
        let Some((worker, probe)) = probes.find(|(_, probe)| probe.total_bytes > 0) else { continue };
        let sum = found.entry((worker.identity.id, &probe.file_system)).or_default();
        let unallocated = totals.get(&domain.id).map_or(0, |totals| totals.unallocated_bytes);
        sum.domains.push(domain.name.as_str());
        (sum.total_bytes, sum.free_bytes) = (probe.total_bytes, probe.free_bytes);
        sum.reserved_bytes = sum.reserved_bytes.saturating_add(state.promised_bytes(domain.id));
        sum.unallocated_bytes = sum.unallocated_bytes.saturating_add(unallocated);
    }
    found.into_values().collect()
}

pub(crate) fn is_low(available_bytes: u64, total_bytes: u64) -> bool {
    available_bytes < total_bytes / 100 * LOW_PERCENT
}

/// Adds the warnings to `checks`, and returns the notices. Thin provisioning is normal, so overcommit is no check: clients
/// of the first release count every check as a warning, whatever its severity.
pub(super) fn space_checks(
    state: &State,
    totals: &DomainTotals,
    checks: &mut Vec<v1::HealthCheck>,
) -> Vec<v1::HealthCheck> {
    let (mut low, mut overcommitted) = (Vec::new(), Vec::new());
    for mut found in file_systems(state, totals) {
        found.domains.sort_unstable();
        let noun = if found.domains.len() == 1 { "domain" } else { "domains" };
        let subject = format!("the file system of {noun} {}", found.domains.join(", "));
        let available = found.free_bytes.saturating_sub(found.reserved_bytes);
        let reserved = if found.reserved_bytes > 0 { " and not reserved for jobs" } else { "" };
        let free = format!("{} of {} are free{reserved}", bytes_text(available), bytes_text(found.total_bytes));
        if is_low(available, found.total_bytes) {
            low.push((format!("{subject} is low on space: {free}"), HINT.to_owned()));
        }
        if available < found.unallocated_bytes {
            let more = bytes_text(found.unallocated_bytes);
            let message = format!("{subject} is overcommitted: guests can write {more} more, but {free}");
            overcommitted.push((message, HINT.to_owned()));
        }
    }
    push_warnings(checks, Reason::DomainLowSpace, low);
    let mut notices = Vec::new();
    push_warnings(&mut notices, Reason::DomainOvercommitted, overcommitted);
    notices.into_iter().map(|notice| v1::HealthCheck { severity: "info".to_owned(), ..notice }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Command;
    use sdm_state::space::DiskTotals;
    use sdm_state::tables::workers::DomainProbe;
    use sdm_state::tables::workers::DomainReport;

    /// The checks for two domains of 100 GiB, to each of which guests can write 6 GiB more.
    fn checks(free_gib: u64, file_systems: [&str; 2]) -> Vec<String> {
        let mut sample = Sample::new();
        let mut totals = DomainTotals::new();
        for (name, file_system) in ["nfs1", "nfs2"].into_iter().zip(file_systems) {
            let domain = sample.domain(name).id;
            let seen = sample.worker("a").domains[&domain].clone();
            let probe = DomainProbe { free_bytes: free_gib << 30, file_system: file_system.to_owned(), ..seen };
            sample.apply(Command::ReportDomains {
                session: sample.session("a"),
                items: vec![DomainReport { domain, probe }],
            });
            totals.insert(domain, DiskTotals { unallocated_bytes: 6 << 30, ..DiskTotals::default() });
        }
        let mut checks = Vec::new();
        let notices = space_checks(&sample.state, &totals, &mut checks);
        checks.into_iter().chain(notices).map(|check| format!("{} {}", check.code, check.message)).collect()
    }

    #[test]
    fn domains_on_one_file_system_are_judged_together() {
        assert_eq!(checks(11, ["one", "two"]), [""; 0]);
        assert_eq!(checks(12, ["one", "one"]), [""; 0]);
        let together = "DOMAIN_OVERCOMMITTED the file system of domains nfs1, nfs2 is overcommitted: guests can write \
                        12.0 GiB more, but 11.0 GiB of 100.0 GiB are free";
        assert_eq!(checks(11, ["one", "one"]), [together]);
        let low = |name| {
            format!("DOMAIN_LOW_SPACE the file system of domain {name} is low on space: 9.0 GiB of 100.0 GiB are free")
        };
        assert_eq!(checks(9, ["one", "two"]), ["nfs1", "nfs2"].map(low));
    }
}
