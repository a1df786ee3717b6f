//! Plans the drain and the removal of a LUN, and the acceptance of changed LUNs.

use super::block_domains::empty_luns;
use super::block_domains::refuse_former_writers;
use super::changes::blocker;
use super::changes::name_of;
use crate::plan::Plan;
use crate::plan::domain_word;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::plan::plan;
use crate::shared_storage::block;
use crate::shared_storage::luns;
use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::txn::domain_spec::AcceptDomain;
use sdm_proto::block::Lun;
use sdm_proto::block::LunExtents;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Blocker;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

fn known_lun<'s>(state: &'s State, id: DomainId, wwid: &str) -> Result<(&'s Domain, &'s Lun), Refusal> {
    let domain = state.known_domain(id)?;
    block::refuse_unmapped(state, id)?;
    let Some(lun) = luns::with_wwid(state, id, wwid) else {
        let message = format!("domain {} has no LUN with the WWID {wwid}", domain.name);
        let hint = format!("sdm domain show {}", domain.name);
        return Err(Refusal::new(Class::NotFound, Reason::LunMissing, message).hint(hint));
    };
    Ok((domain, lun))
}

/// The lock on empty LUNs keeps a drain from ending while its LUN is removed.
pub(super) fn plan_drain(state: &State, id: DomainId, lun: &LunExtents, is_on: bool) -> Result<Plan, Refusal> {
    let (domain, Lun { path, .. }) = known_lun(state, id, &lun.wwid)?;
    let mark = if is_on { "draining" } else { "active" };
    let locks = vec![(Resource::Domain(id), Mode::IntentExclusive), empty_luns()];
    Ok(plan(locks, format!("mark the LUN {path} of domain {} as {mark}", domain.name), &[domain_word(domain)]))
}

pub(super) fn plan_reduce(state: &State, id: DomainId, lun: &LunExtents) -> Result<Plan, Refusal> {
    let (domain, Lun { path, .. }) = known_lun(state, id, &lun.wwid)?;
    let locks = vec![(Resource::Domain(id), Mode::IntentExclusive), empty_luns()];
    let mut summary = format!("remove the LUN {path} from domain {}", domain.name);
    let trash = state.garbage_in(id).filter_map(|row| row.trash.as_ref());
    let trashed = trash.filter(|trash| luns::uses(state, trash.placement.id, &lun.extents)).map(|trash| &trash.disk);
    let lost: Vec<&str> =
        luns::disks_on(state, id, &lun.extents).chain(trashed).map(|disk| disk.name.as_str()).collect();
    if !lost.is_empty() {
        let more = if lost.len() > BLOCKERS_SHOWN { ", ..." } else { "" };
        let names = lost[..lost.len().min(BLOCKERS_SHOWN)].join(", ");
        summary += &format!(", and give up the disks that have data on it ({}): {names}{more}", lost.len());
    }
    Ok(plan(locks, summary, &[domain_word(domain)]))
}

/// The garbage and the reserves on a missing LUN cannot be cleared, so they keep their extents beyond its removal.
pub(super) fn refuse_lun_in_use(state: &State, id: DomainId, lun: &LunExtents, is_lost: bool) -> Result<(), Refusal> {
    let (domain, Lun { path, .. }) = known_lun(state, id, &lun.wwid)?;
    let name = &domain.name;
    let is_missing = domain.block.as_ref().is_some_and(|block| block.is_missing(&lun.wwid));
    block::refuse_outdated(state, id)?;
    if !is_missing {
        luns::require_all(state, id)?;
    }
    refuse_old_workers(state, domain)?;
    if is_missing && is_lost {
        return Ok(());
    }
    let garbage: BTreeMap<_, _> = state.garbage_in(id).filter_map(|row| Some((row.placement?, row))).collect();
    let mut blockers = Vec::new();
    for map in block::maps_in(state, id).filter(|map| luns::uses(state, map.placement, &lun.extents)) {
        if let Some(disk) = state.placements.get(&map.placement).and_then(|row| state.disks.get(&row.disk)) {
            blockers.push(blocker("disk", disk.name.as_str(), "has data on the LUN"));
        } else if let Some(row) = garbage.get(&map.placement) {
            if !is_missing || is_needed(state, row, Threat::LunRemoval) {
                blockers.push(state.garbage_blocker(row));
            }
        } else {
            let words = "is being built (sdm txn list --open), or is undecided (sdm backup reconcile --dry-run)";
            blockers.push(blocker("placement", map.placement.to_string(), words));
        }
    }
    for reserve in block::reserves_in(state, id) {
        if !is_missing && reserve.extents.runs().iter().any(|run| lun.extents.overlaps(*run)) {
            let words =
                "has extents of the LUN in its reserve; a live worker returns those of a draining LUN in seconds";
            blockers.push(blocker("worker", state.worker_label(reserve.worker), words));
        }
    }
    // The list is cut short, and other commands list the disks on a LUN.
    if !is_missing {
        blockers.sort_by_key(|blocker| blocker.kind == "disk");
    }
    let hint = if is_missing {
        format!(
            "if the LUN will never return, give up these disks: sdm domain reduce {name} --device {} --lost",
            shell_word(path)
        )
    } else {
        format!("move its data to the other LUNs: sdm domain drain {name} --device {}", shell_word(path))
    };
    refuse_blocked(blockers, format!("the LUN {path} of domain {name} is in use; nothing was changed"), &hint)
}

/// The LUNs of a deleted domain are wiped after it has left the catalog, so only at their recorded paths.
pub(super) fn refuse_changed_paths(state: &State, id: DomainId) -> Result<(), Refusal> {
    let domain = state.known_domain(id)?;
    let mut all = domain.block.iter().flat_map(|block| &block.layout.luns);
    let Some(lun) = all.find(|lun| luns::workers_with_other_path(state, id, &lun.wwid).next().is_some()) else {
        return Ok(());
    };
    let message = format!("the LUN with the WWID {} is no longer at {}; nothing was changed", lun.wwid, lun.path);
    let hint = format!(
        "record the present paths first, with one --device for each LUN: sdm domain accept {} --device PATH",
        domain.name
    );
    Err(Refusal::new(Class::Precondition, Reason::LunUnsuitable, message).hint(hint))
}

fn refuse_blocked(blockers: Vec<Blocker>, message: String, hint: &str) -> Result<(), Refusal> {
    if blockers.is_empty() {
        return Ok(());
    }
    let mut refusal = Refusal::new(Class::Precondition, Reason::DomainInUse, message).hint(hint);
    for blocker in blockers.into_iter().take(BLOCKERS_SHOWN) {
        refusal = refusal.blocker(&blocker.kind, blocker.id, blocker.description);
    }
    Err(refusal)
}

/// A worker of release 0.3 would no longer reach the domain.
fn refuse_old_workers(state: &State, domain: &Domain) -> Result<(), Refusal> {
    let Some(old) = state.workers_reaching(domain.id).find(|row| !row.supports(LEVEL_10)) else { return Ok(()) };
    let message = format!("worker {} is too old for a change of the LUNs of domain {}", old.identity.name, domain.name);
    Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade the worker"))
}

pub(super) fn plan_accept(state: &State, accept: &AcceptDomain) -> Result<Plan, Refusal> {
    let id = accept.domain;
    let name = if state.domains.contains(&id) {
        &state.known_domain(id)?.name
    } else {
        state.refuse_forgotten_luns(id)?;
        state.plan_create_domain(&accept.name, accept.location().path(), false)?;
        if state.garbage_in(id).next().is_some() {
            let message = format!("domain {id} was deleted, and its LUNs are being wiped");
            return Err(Refusal::new(Class::Precondition, Reason::DomainDeleted, message).hint("sdm gc list"));
        }
        &accept.name
    };
    for other in state.domains.values().filter(|other| other.id != id) {
        let is_given = |own: &&Lun| accept.found.luns.iter().any(|lun| lun.wwid == own.wwid || lun.path == own.path);
        if let Some(lun) = other.block.iter().flat_map(|block| &block.layout.luns).find(is_given) {
            let message = format!("domain {} already uses the LUN {}", other.name, lun.path);
            return Err(Refusal::new(Class::Conflict, Reason::DomainPathTaken, message)
                .hint("a clone needs a copy of every LUN, each at a path of its own"));
        }
    }
    let paths: Vec<&str> = accept.found.luns.iter().map(|lun| lun.path.as_str()).collect();
    let locks = vec![(Resource::Domain(id), Mode::Exclusive), name_of(name), empty_luns()];
    Ok(plan(locks, format!("accept {} as domain {name}", paths.join(", ")), &[format!("domain/{name}")]))
}

/// The acceptance drops all maps, so no host may still use one. A live host releases its closed grants in moments.
pub(super) fn refuse_accept(state: &State, accept: &AcceptDomain, own_lock: Option<u64>) -> Result<(), Refusal> {
    let id = accept.domain;
    let Some(domain) = state.domains.get(&id) else {
        let is_given = |path: &str| accept.found.luns.iter().any(|lun| lun.path == path);
        return refuse_former_writers(state, id, |grant| is_given(grant.location.path()));
    };
    let name = &domain.name;
    let is_healthy = state.workers_reaching(id).next().is_some() && luns::require_all(state, id).is_ok();
    if is_healthy && domain.state.is_active() {
        let message = format!("domain {name} is active, and no fault of its present LUNs is known");
        let hint = format!(
            "a copy beside the original needs a new name and --clone; to continue domain {name} with what the given LUNs \
             hold, first run: sdm domain maintenance {name}"
        );
        return Err(Refusal::new(Class::Precondition, Reason::DomainActive, message).hint(hint));
    }
    refuse_old_workers(state, domain)?;
    let is_current =
        |worker: &Worker| worker.takes_work() && worker.supports(LEVEL_11) && worker.owns(&accept.location());
    if accept.found.renaming.is_some() && !state.workers.values().any(is_current) {
        let message = format!("no live worker is new enough to give volumes of domain {name} new ids");
        return Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade the workers"));
    }
    let mut blockers = state.domain_locks(id, own_lock, &[]);
    blockers.extend(state.attachments_in(id).take(BLOCKERS_SHOWN).map(|row| state.attachment_blocker(row)));
    let grants = state.grants.values().filter(|grant| grant.domain == id && !luns::is_fenced(state, grant));
    let hosts: BTreeSet<_> = grants.map(|grant| grant.worker).collect();
    for worker in hosts.into_iter().filter(|worker| state.workers.get(worker).is_some_and(|row| !row.is_live())) {
        let words = format!("may still use extents of the domain; {}", block::release_hint(state, worker));
        blockers.push(blocker("worker", state.worker_label(worker), &words));
    }
    let message = format!("domain {name} cannot accept LUNs while it is in use; nothing was changed");
    refuse_blocked(blockers, message, "clear the listed blockers, then retry")
}
