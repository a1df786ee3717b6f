//! The health of a host: its worker's session, its libvirt, and each domain that it has or had.

use super::Evidence;
use super::Finding;
use super::Health;
use super::lockspaces;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::reason::Reason;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::cluster::workers::LibvirtReading;
use sdm_state::tables::cluster::workers::Worker;

/// How long a worker that has just connected may take for its first readings. A probe that hangs ends earlier.
pub(super) const FIRST_READING_MS: u64 = 120_000;

pub(crate) fn of_host(state: &State, worker: &Worker) -> Health {
    let mut parts = vec![session(state, worker)];
    parts.extend(libvirt(state, worker));
    parts.extend(lockspaces::findings(state, worker).into_iter().map(Health::Bad));
    parts.extend(state.domains.values().filter_map(|domain| domain_on_host(state, worker, domain)));
    Health::worst(parts)
}

/// A silent worker may be only cut off, so its host is bad only once it is known to be down.
pub(crate) fn session(state: &State, worker: &Worker) -> Health {
    if worker.is_live() {
        return Health::current(Evidence::Session);
    }
    if state.fenced(worker.identity.id, worker.last_session().unwrap_or_default()) {
        return Health::Bad(confirmed_down(state, worker));
    }
    Health::Overdue(replaced(state, worker).unwrap_or_else(|| lost(state, worker)))
}

pub(crate) fn confirmed_down(state: &State, worker: &Worker) -> Finding {
    let name = &worker.identity.name;
    let attached = state.attachments_at(worker.identity.id).next();
    let hint = match attached.and_then(|row| Some((row, state.disks.get(&row.disk)?))) {
        Some((row, disk)) => state.detach_hint(row, disk.name.as_str()),
        None => format!("if the host will not return: sdm worker remove {}", state.host_to_name(worker.identity.id)),
    };
    Finding::new(Reason::WorkerLost, format!("worker {name} is lost, and its host is confirmed down"), hint)
}

/// The finding about a lost worker whose name a newer worker has, as after a reinstallation.
fn replaced(state: &State, lost: &Worker) -> Option<Finding> {
    let id = lost.identity.id;
    let name = &lost.identity.name;
    let session = lost.last_session().unwrap_or_default();
    let is_successor = |other: &&Worker| other.identity.name == *name && other.last_session() > lost.last_session();
    let successor = state.workers.values().find(is_successor)?.identity.id;
    let confirm = format!(
        "when you have verified that the old installation no longer runs: sdm worker confirm-down {id} --session \
         {session} --reason TEXT; then: "
    );
    let confirm = if state.is_needed(lost) { confirm.as_str() } else { "" };
    let message = format!("worker {name} ({id}) is lost, and a newer worker has its name ({successor})");
    let hint = format!(
        "{confirm}sdm worker remove {id}; with TLS, also find the old host's certificates with `sdm cert list`, and \
         revoke each: sdm cert revoke SERIAL"
    );
    Some(Finding::new(Reason::WorkerLost, message, hint))
}

fn lost(state: &State, worker: &Worker) -> Finding {
    let message = format!("worker {} is lost: it did not renew its lease", worker.identity.name);
    // A session's id is the index of the entry that opened it.
    let last_session = worker.last_session().unwrap_or_default();
    let is_readmitted = state.meta.restored.as_ref().is_none_or(|restored| last_session > restored.index);
    let readmit = if is_readmitted {
        String::new()
    } else {
        format!("; it served the cluster before the restore, so add --readmit {}", state.cluster_id())
    };
    let hint = format!("start the worker with its data directory (last address: {}){readmit}", worker.identity.address);
    Finding::new(Reason::WorkerLost, message, hint)
}

/// `None` unless the worker is live and drives libvirt.
pub(crate) fn libvirt(state: &State, worker: &Worker) -> Option<Health> {
    if !worker.is_live() || !worker.runs_vms {
        return None;
    }
    let name = &worker.identity.name;
    Some(match &worker.libvirt {
        Some(LibvirtReading::Answers) => Health::current(Evidence::Libvirt),
        Some(LibvirtReading::Fails(error)) => {
            let message = format!("libvirt does not answer on host {name}: {error}");
            let hint = format!("on {name}: systemctl restart libvirtd (or virtqemud)");
            Health::Bad(Finding::new(Reason::LibvirtUnavailable, message, hint))
        }
        None if state.meta.feature_level >= LEVEL_12 && worker.supports(LEVEL_12) => missing(state, worker, "libvirt"),
        None => Health::Unknown,
    })
}

/// The health of something that a live worker has not reported.
fn missing(state: &State, worker: &Worker, what: &str) -> Health {
    if state.meta.clock_ms < worker.since_ms.saturating_add(FIRST_READING_MS) {
        return Health::Unknown;
    }
    let name = &worker.identity.name;
    let message = format!("worker {name} has no reading of {what}");
    Health::Overdue(Finding::new(Reason::ReadingOverdue, message, format!("on {name}: systemctl restart sdm")))
}

/// `None` for a domain that the host never had, or is not meant to use now.
pub(crate) fn domain_on_host(state: &State, worker: &Worker, domain: &Domain) -> Option<Health> {
    let probe = worker.domains.get(&domain.id);
    if probe.is_some_and(|probe| probe.error.is_none()) {
        return Some(read_only(state, worker, domain).map_or(Health::current(Evidence::Probe), Health::Bad));
    }
    // Workers do not probe a block domain whose extent maps are unread.
    let is_expected =
        domain.state.is_active() && worker.owns(&domain.location) && !block::is_unmapped(state, domain.id);
    if !is_expected || !(worker.former_domains.contains(&domain.id) || has_attached(state, worker, domain, None)) {
        return None;
    }
    if !worker.is_live() {
        return Some(Health::Unknown);
    }
    let Some(error) = probe.and_then(|probe| probe.error.as_ref()) else {
        return Some(missing(state, worker, &format!("domain {}", domain.name)));
    };
    let name = &worker.identity.name;
    let message = format!("host {name} no longer reaches domain {}: {error}", domain.name);
    let hint = format!("make {} available on {name} again, or leave it out of worker.reach there", domain.location);
    Some(Health::Bad(Finding::new(Reason::DomainLostOnHost, message, hint)))
}

fn has_attached(state: &State, worker: &Worker, domain: &Domain, access: Option<Access>) -> bool {
    let attachments = state.attachments_at(worker.identity.id);
    let mut meant = attachments.filter(|row| access.is_none_or(|access| row.access == access));
    meant.any(|row| {
        state.disks.get(&row.disk).and_then(|disk| state.domain_of(disk)).is_some_and(|own| own.id == domain.id)
    })
}

/// A read-only mount can be intended, unless the host has written there.
fn read_only(state: &State, worker: &Worker, domain: &Domain) -> Option<Finding> {
    if !worker.is_read_only(domain.id) || !domain.state.is_active() {
        return None;
    }
    let has_writer = has_attached(state, worker, domain, Some(Access::Write));
    if !has_writer && !worker.formerly_writable.contains(&domain.id) {
        return None;
    }
    let name = &worker.identity.name;
    let message = format!("host {name} can no longer write to domain {}: its mount is read-only", domain.name);
    let if_intended = if has_writer { "" } else { "; if read-only is intended, restart that worker" };
    let hint = format!("read the kernel's log on {name}, then mount it read-write{if_intended}");
    Some(Finding::new(Reason::MountReadOnly, message, hint))
}
