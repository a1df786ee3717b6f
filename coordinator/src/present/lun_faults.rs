//! The warnings about what the hosts found on the LUNs of a block domain.

use crate::present::plural;
use sdm_proto::block::LunFault;
use sdm_proto::block::LunFaultKind;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::cluster::workers::Worker;

/// The most warnings of one domain.
const WARNINGS_MAX: usize = 20;

/// A fault that several hosts report in the same words is listed once.
pub(crate) fn warnings(state: &State, domain: &Domain) -> Vec<v1::HealthCheck> {
    let mut warnings = Vec::from_iter(array_warning(domain));
    if let Err(refusal) = block::refuse_outdated(state, domain.id) {
        warnings.push(from_refusal(Reason::LunRestored, &refusal));
    }
    let undecided = luns::count_undecided(state, domain.id) as u64;
    if undecided > 0 {
        let message =
            format!("the LUNs of domain {} hold {} of undecided disks", domain.name, plural(undecided, "placement"));
        warnings.push(super::check(
            Reason::NotReconciled,
            "warn",
            message,
            "sdm backup reconcile --dry-run".to_owned(),
        ));
    }
    for lun in domain.block.iter().flat_map(|block| &block.missing) {
        let count = luns::disks_on(state, domain.id, &lun.extents).count();
        let consequence = format!("which stops {}", plural(count as u64, "disk"));
        warnings
            .push(from_refusal(Reason::LunMissing, &luns::missing_refusal(state, domain.id, &lun.wwid, &consequence)));
    }
    for worker in state.workers.values().filter(|worker| worker.is_live()) {
        let Some(probe) = worker.domains.get(&domain.id) else { continue };
        for warning in probe.lun_faults.iter().filter_map(|fault| warning(state, domain, worker, *fault)) {
            if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }
    warnings
}

fn from_refusal(code: Reason, refusal: &Refusal) -> v1::HealthCheck {
    super::check(code, "warn", refusal.message.to_string(), refusal.hint.to_string())
}

fn array_warning(domain: &Domain) -> Option<v1::HealthCheck> {
    domain.block.as_ref()?.array_full_ms?;
    let name = &domain.name;
    let message =
        format!("the array of domain {name} was full and refused a write, although the domain has free extents");
    let hint = format!(
        "add space to the array's pool, or delete disks and run `sdm gc run`; then return all free space to the array, \
         which ends this warning, as does the next copy into the domain: sdm domain discard {name}"
    );
    Some(super::check(Reason::ArrayFull, "warn", message, hint))
}

fn warning(state: &State, domain: &Domain, worker: &Worker, fault: LunFault) -> Option<v1::HealthCheck> {
    let block = domain.block.as_ref()?;
    let path = &block.layout.luns.get(usize::from(fault.lun))?.path;
    let name = &domain.name;
    let host = &worker.identity.name;
    let lun = format!("the LUN {path} of domain {name}");
    let repair = format!("find out what else writes to the LUN, and then run: sdm domain repair {name}");
    let enable = format!("sdm domain fencing enable {name}");
    let again = format!(
        "sdm repairs that by itself; if the warning stays, check the log of sdm-mapper on {host}, and run: {enable}"
    );
    let show_reservation =
        format!("`sg_persist --read-reservation {0}`, or on NVMe `nvme resv-report --eds {0}`", shell_word(path));
    let wrong = |message, hint| (Reason::ReservationWrong, message, hint);
    let (code, message, hint) = match fault.kind {
        LunFaultKind::LabelLost => (
            Reason::LunDamaged,
            format!("{lun} has lost its label, so the domain takes no new disk or snapshot"),
            repair,
        ),
        LunFaultKind::HeaderDamaged => (Reason::LunDamaged, format!("{lun} has a damaged copy of its header"), repair),
        LunFaultKind::ReadOnly => (
            Reason::NotWritable,
            format!("{lun} is read-only on host {host}"),
            "make the LUN writable for that host".to_owned(),
        ),
        LunFaultKind::NoMapper => {
            let is_in_domain = |disk| state.domain_of_disk(disk) == Some(domain.id);
            if !state.attachments_at(worker.identity.id).any(|attachment| is_in_domain(attachment.disk)) {
                return None;
            }
            (
                Reason::MapperUnavailable,
                format!(
                    "the mapper of host {host} does not run, so its disks in domain {name} get no devices and do not grow"
                ),
                format!("run on that host: sdm host prepare --lun {}", shell_word(path)),
            )
        }
        LunFaultKind::NotReserved => wrong(format!("{lun} has lost its reservation, so no host can be fenced"), again),
        LunFaultKind::PathNotRegistered => {
            wrong(format!("a path of host {host} to {lun} has no key, so it fails writes"), again)
        }
        LunFaultKind::KeyRemoved => wrong(
            format!("{lun} no longer has the key of host {host}, which therefore cannot write"),
            format!("find out who removed the key; if that host may write, run: {enable}"),
        ),
        LunFaultKind::ForeignReservation => wrong(
            format!("another program has reserved {lun}"),
            format!("release it on the host that holds it; see {show_reservation}"),
        ),
        LunFaultKind::KeysUnreadable => wrong(
            format!("host {host} cannot read the reservation of {lun}, so it is unknown whether a host can be fenced"),
            format!("to see the storage's answer on that host, run {show_reservation}"),
        ),
        LunFaultKind::UnknownKey => wrong(
            format!("{lun} has a key that no worker has, and its host cannot be fenced"),
            format!(
                "remove all keys, and register the workers again: sdm domain fencing disable {name}, then {enable}"
            ),
        ),
        LunFaultKind::PathChanged | LunFaultKind::Unknown => return None,
    };
    Some(super::check(code, "warn", message, hint))
}
