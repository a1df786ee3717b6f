//! The status warning for low space, and the notice of overcommit. Domains that share a file system count together.

use super::status_checks::push_warnings;
use crate::present;
use crate::present::space::is_low;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::space::DomainTotals;
use std::collections::BTreeMap;

/// A file system with its domains, or one block domain.
#[derive(Default)]
struct Storage<'a> {
    domains: Vec<&'a str>,
    is_block: bool,
    total_bytes: u64,
    free_bytes: u64,
    reserved_bytes: u64,
    unallocated_bytes: u64,
}

impl Storage<'_> {
    /// What a message calls it, and the hint.
    fn subject_and_hint(&self) -> (String, String) {
        let names = self.domains.join(", ");
        let (subject, growth) = if self.is_block {
            (format!("domain {names}"), format!("add a LUN (`sdm domain extend {names} --device PATH`)"))
        } else {
            let noun = if self.domains.len() == 1 { "domain" } else { "domains" };
            (format!("the file system of {noun} {names}"), "enlarge the file system".to_owned())
        };
        let hint = format!(
            "compare the domains with `sdm domain list`; then {growth}, move disks away (`sdm disk move DISK --to \
             DOMAIN`), or look for trash and garbage (`sdm gc status`)"
        );
        (subject, hint)
    }
}

/// The storage of the domains whose free space is known.
fn storages<'a>(state: &'a State, totals: &DomainTotals) -> Vec<Storage<'a>> {
    // The id of a file system is valid on one host only. A block domain has no worker here, and goes by its name.
    let mut found: BTreeMap<(Option<WorkerId>, &str), Storage<'a>> = BTreeMap::new();
    for domain in state.domains.values() {
        let space = present::space(state, domain.id, state.workers_reaching(domain.id));
        let key = match (space.report, &domain.block) {
            (Some((worker, probe)), _) => (Some(worker), probe.file_system.as_str()),
            (None, Some(block)) if block.is_mapped && block.outdated.is_none() => (None, domain.name.as_str()),
            (None, _) => continue,
        };
        let sum = found.entry(key).or_default();
        let unallocated = totals.get(&domain.id).map_or(0, |totals| totals.unallocated_bytes);
        sum.domains.push(domain.name.as_str());
        sum.is_block = domain.block.is_some();
        sum.total_bytes = space.total_bytes;
        sum.free_bytes = space.free_bytes;
        sum.reserved_bytes = sum.reserved_bytes.saturating_add(space.reserved_bytes);
        sum.unallocated_bytes = sum.unallocated_bytes.saturating_add(unallocated);
    }
    found.into_values().collect()
}

/// Adds the warnings to `checks`, and returns the notices. Thin provisioning is normal, so overcommit is reported only
/// beside low space, and is no check: clients of the first release count every check as a warning.
pub(super) fn space_checks(
    state: &State,
    totals: &DomainTotals,
    checks: &mut Vec<v1::HealthCheck>,
) -> Vec<v1::HealthCheck> {
    let mut low = Vec::new();
    let mut overcommitted = Vec::new();
    for mut found in storages(state, totals) {
        found.domains.sort_unstable();
        let (subject, hint) = found.subject_and_hint();
        let available = found.free_bytes.saturating_sub(found.reserved_bytes);
        let reserved = if found.reserved_bytes > 0 { " and not reserved for jobs" } else { "" };
        let free = format!("{} of {} are free{reserved}", bytes_text(available), bytes_text(found.total_bytes));
        if !is_low(available, found.total_bytes) {
            continue;
        }
        low.push((format!("{subject} is low on space: {free}"), hint.clone()));
        if available < found.unallocated_bytes {
            let more = bytes_text(found.unallocated_bytes);
            let message = format!("{subject} is overcommitted: guests can write {more} more, but {free}");
            overcommitted.push((message, hint));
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
    use sdm_state::tables::catalog::Format;
    use sdm_state::tables::cluster::workers::DomainProbe;
    use sdm_state::tables::cluster::workers::DomainReport;
    use sdm_state::tables::txn::Spec;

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
    fn domains_on_one_file_system_are_assessed_together() {
        assert_eq!(checks(11, ["one", "one"]), [""; 0], "overcommitment alone is ordinary");
        let together = "DOMAIN_OVERCOMMITTED the file system of domains nfs1, nfs2 is overcommitted: guests can write \
                        12.0 GiB more, but 9.0 GiB of 100.0 GiB are free";
        assert_eq!(checks(9, ["one", "one"])[1..], [together]);
        let low = |name| {
            format!("DOMAIN_LOW_SPACE the file system of domain {name} is low on space: 9.0 GiB of 100.0 GiB are free")
        };
        assert_eq!(checks(9, ["one", "two"]), ["nfs1", "nfs2"].map(low));
    }

    #[test]
    fn a_block_domain_is_assessed_by_its_extents() {
        let mut sample = Sample::with_block_domain();
        let (name, domain, format) = ("db-01".parse().unwrap(), sample.domain("san1").id, Format::Raw);
        let (size, description) = (380 << 20, String::new());
        sample.begin(Spec::CreateDisk { name, domain, size, format, preallocated: true, description });
        let mut checks = Vec::new();
        space_checks(&sample.state, &DomainTotals::new(), &mut checks);
        let [low] = &checks[..] else { panic!("one warning, not {checks:?}") };
        assert_eq!(low.message, "domain san1 is low on space: 20.0 MiB of 400.0 MiB are free");
        assert!(low.hint.contains("sdm domain extend san1 --device PATH"), "{low:?}");
    }
}
