//! Plans the creation, the growth, the repair and the discards of block domains, and refuses what they cannot do.

use crate::plan::Plan;
use crate::plan::domain_word;
use crate::plan::plan;
use crate::plan::shared_storage::block_guests;
use crate::shared_storage::block;
use crate::shared_storage::luns::refuse_guest;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::txn::domain_spec::AttachDomain;
use crate::tables::txn::domain_spec::CreateBlockDomain;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::EXTENT_BYTES_RANGE;
use sdm_proto::block::LUNS_MAX;
use sdm_proto::block::VOLUMES_MAX;
use sdm_proto::ids::DomainId;
use sdm_proto::names::check_domain_path;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// A LUN has many paths, so no lock on a path keeps two transactions from taking the same LUN.
pub(crate) fn empty_luns() -> (Resource, Mode) {
    (Resource::Name("luns/empty".to_owned()), Mode::Exclusive)
}

fn invalid(message: String) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadLayout, message)
}

pub(in crate::plan) fn plan_create(state: &State, create: &CreateBlockDomain) -> Result<Plan, Refusal> {
    let CreateBlockDomain { name, options, .. } = create;
    let Some(first) = options.devices.first() else { return Err(invalid("a block domain needs a device".to_owned())) };
    if !options.extent_bytes.is_power_of_two() || !EXTENT_BYTES_RANGE.contains(&options.extent_bytes) {
        let bytes = options.extent_bytes;
        return Err(invalid(format!("the extent size must be a power of two from 1 MiB to 1 GiB, not {bytes} bytes")));
    }
    if let Some(volumes) = options.volumes.filter(|volumes| !(1..=VOLUMES_MAX).contains(volumes)) {
        return Err(invalid(format!("a block domain holds from 1 to {VOLUMES_MAX} volumes, not {volumes}")));
    }
    crate::plan::domain::sanlock::check_setting(Sanlock { io_timeout_s: options.io_timeout_s.into() })?;
    let mut locks = state.plan_create_domain(name, first, false)?.locks;
    check_devices(state, create.domain, 0, &options.devices)?;
    locks.extend([empty_luns()]);
    let summary = format!("create block domain {name} on {}", options.devices.join(", "));
    Ok(plan(locks.into_iter().collect(), summary, &[format!("domain/{name}")]))
}

/// Work in the domain goes on meanwhile, because no extent moves.
pub(in crate::plan) fn plan_extend(state: &State, id: DomainId, devices: &[String]) -> Result<Plan, Refusal> {
    let domain = state.known_domain(id)?;
    let name = &domain.name;
    let Some(block) = &domain.block else {
        let message = format!("domain {name} is a file domain, and has no LUNs");
        return Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message)
            .hint("grow its file system instead; sdm notices that by itself"));
    };
    if !block.is_mapped {
        return Err(block::no_space(state, domain, 0));
    }
    let luns = &block.layout.luns;
    let new: Vec<_> = devices.iter().filter(|path| luns.iter().all(|lun| lun.path != **path)).cloned().collect();
    check_devices(state, id, luns.len(), &new)?;
    let what = if new.is_empty() { "to the size of its LUNs".to_owned() } else { format!("by {}", new.join(", ")) };
    let locks = vec![(Resource::Domain(id), Mode::IntentExclusive), empty_luns()];
    Ok(plan(locks, format!("extend domain {name} {what}"), &[domain_word(domain)]))
}

/// Work in the domain goes on meanwhile. The lock on empty LUNs keeps an extension from writing the volume group too.
pub(in crate::plan) fn plan_repair(state: &State, id: DomainId) -> Result<Plan, Refusal> {
    let domain = state.known_domain(id)?;
    let name = &domain.name;
    if domain.block.is_none() {
        let message = format!("domain {name} is a file domain, and has no LUNs to repair");
        return Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message)
            .hint(format!("sdm domain check {name}")));
    }
    block::refuse_unmapped(state, id)?;
    let locks = vec![(Resource::Domain(id), Mode::IntentExclusive), empty_luns()];
    Ok(plan(locks, format!("repair the LUNs of domain {name}"), &[domain_word(domain)]))
}

fn require_extents(domain: &Domain) -> Result<(), Refusal> {
    if domain.block.is_some() {
        return Ok(());
    }
    let message = format!("domain {} is a file domain; only a block domain discards or erases its space", domain.name);
    Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message)
        .hint("to return the free space of a file system to a thin array, run `fstrim` on its server"))
}

pub(in crate::plan) fn plan_disposal(
    state: &State,
    id: DomainId,
    discards: Option<bool>,
    erases: Option<bool>,
) -> Result<Plan, Refusal> {
    require_extents(state.known_domain(id)?)?;
    let mut changes = Vec::new();
    for (setting, value) in [("discard", discards), ("erase", erases)] {
        if let Some(is_on) = value {
            changes.push(format!("{setting} {}", if is_on { "on" } else { "off" }));
        }
    }
    state.plan_domain_state(id, &format!("turn {} for domain", changes.join(" and ")), "")
}

/// Work in the domain goes on meanwhile. A second discard waits, because it would skip the first one's batch.
pub(in crate::plan) fn plan_discard(state: &State, id: DomainId) -> Result<Plan, Refusal> {
    let domain = state.known_domain(id)?;
    require_extents(domain)?;
    block::refuse_unmapped(state, id)?;
    let locks =
        vec![(Resource::Domain(id), Mode::IntentExclusive), (Resource::Name(format!("discard/{id}")), Mode::Exclusive)];
    Ok(plan(locks, format!("discard the free space of domain {}", domain.name), &[domain_word(domain)]))
}

/// Checks the LUNs that a domain with `present` LUNs is to get.
fn check_devices(state: &State, domain: DomainId, present: usize, devices: &[String]) -> Result<(), Refusal> {
    if present + devices.len() > LUNS_MAX {
        return Err(invalid(format!("a block domain has at most {LUNS_MAX} LUNs")));
    }
    for (index, path) in devices.iter().enumerate() {
        check_domain_path(path)?;
        state.refuse_domain_path(path)?;
        if devices[..index].contains(path) {
            return Err(invalid(format!("the device {path} is named twice")));
        }
    }
    // A live worker lets go within moments, so the transaction waits for it instead.
    let is_lost = |grant: &Grant| state.workers.get(&grant.worker).is_some_and(|row| !row.is_live());
    refuse_former_writers(state, domain, |grant| !devices.is_empty() && is_lost(grant))
}

/// Refuses while a host may write the LUNs of a domain that was deleted, forgotten or never finished, because they look
/// empty once they are wiped. Only the grants that `counts` selects are considered.
pub(crate) fn refuse_former_writers(
    state: &State,
    domain: DomainId,
    counts: impl Fn(&Grant) -> bool,
) -> Result<(), Refusal> {
    let is_former = |grant: &Grant| grant.domain != domain && !state.domains.contains(&grant.domain);
    match state.grants.values().find(|grant| is_former(grant) && counts(grant)) {
        None => Ok(()),
        Some(grant) => {
            let worker = state.worker_label(grant.worker);
            let device = &grant.location;
            let message = format!("worker {worker} may still write to {device}, the LUN of a former domain");
            Err(Refusal::new(Class::Precondition, Reason::FenceRequired, message)
                .hint(block::release_hint(state, grant.worker)))
        }
    }
}

/// Refuses a disk of a block domain for a host that cannot map it, or cannot extend it because it has no VM.
pub(in crate::plan) fn check_attach(state: &State, host: &Worker, disk: &Disk, access: Access) -> Result<(), Refusal> {
    if state.domain_of(disk).is_none_or(|domain| domain.block.is_none()) {
        return Ok(());
    }
    if !host.runs_vms {
        let message =
            format!("worker {} was started without the option `vms`, so it maps no block volumes", host.identity.name);
        return Err(
            Refusal::new(Class::Precondition, Reason::VmsDisabled, message).hint("run `sdm host prepare` on that host")
        );
    }
    if access == Access::Write && state.chain(disk.id).last().is_some_and(|leaf| block_guests::is_thin(state, leaf)) {
        let message = format!("disk {} is thin, and in a block domain only a VM's disks grow", disk.name);
        return Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message)
            .hint("attach it with --read-only, or give it to a VM: sdm vm attach VM DISK"));
    }
    refuse_guest(state, disk)?;
    block_guests::refuse_unsealed(state, disk)
}

/// Checks the LUNs of a block domain that is to be attached, and returns the lock on them.
pub(in crate::plan) fn plan_attach(
    state: &State,
    attach: &AttachDomain,
    layout: &BlockLayout,
) -> Result<(Resource, Mode), Refusal> {
    let devices: Vec<_> = layout.luns.iter().map(|lun| lun.path.clone()).collect();
    if devices.first() != Some(&attach.path) || attach.adoption.is_none() || attach.more.is_none() {
        return Err(invalid("the attach does not fit the layout of the block domain".to_owned()));
    }
    check_devices(state, attach.domain, 0, &devices).map(|()| empty_luns())
}

pub(in crate::plan) fn plan_fencing(state: &State, id: DomainId, is_on: bool) -> Result<Plan, Refusal> {
    let Domain { name, block, .. } = state.known_domain(id)?;
    if block.is_none() {
        let message = format!("domain {name} is a file domain, and has no LUNs to reserve");
        return Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message)
            .hint(format!("fence its hosts with leases instead: sdm domain sanlock enable {name}")));
    }
    if is_on && reservations::of(state, id).is_some_and(|row| row.is_closing) {
        let message = format!("the reservations of domain {name} are still being cleared");
        return Err(Refusal::new(Class::Precondition, Reason::DomainInUse, message)
            .hint(format!("wait until `sdm domain show {name}` shows no fencing")));
    }
    let mut fenced = state.workers.values().filter(|worker| reservations::depends_on_reservation(state, worker, id));
    if !is_on && let Some(worker) = fenced.next() {
        let host = &worker.identity.name;
        let message = format!("only the reservation keeps the fenced host {host} from writing to domain {name}");
        let hint = if worker.is_live() {
            format!("stop the domain's VMs on {host}, or reboot it")
        } else {
            block::release_hint(state, worker.identity.id)
        };
        return Err(Refusal::new(Class::Precondition, Reason::FenceRequired, message).hint(hint));
    }
    state.plan_domain_state(id, if is_on { "enable fencing for domain" } else { "disable fencing for domain" }, "")
}

/// Refuses while the LUNs are reserved, because their next user could not write to them.
pub(in crate::plan) fn refuse_reserved(state: &State, id: DomainId) -> Result<(), Refusal> {
    if reservations::of(state, id).is_none() {
        return Ok(());
    }
    let Some(Domain { name, .. }) = state.domains.get(&id) else { return Ok(()) };
    let message = format!("the LUNs of domain {name} are reserved for the hosts of this cluster");
    Err(Refusal::new(Class::Precondition, Reason::DomainInUse, message)
        .hint(format!("sdm domain fencing disable {name}, then retry")))
}
