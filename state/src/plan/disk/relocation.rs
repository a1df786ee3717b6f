//! Plans a move that keeps shared volumes shared, to another domain or off the draining LUNs of one (docs/adr/0017).
//!
//! A volume does not change while it has several users, so it can have several copies. The first user that moves copies
//! it, and each later one links that copy.

use crate::index::volume_users::VolumeUser;
use crate::plan::Plan;
use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::LayerSource;
use crate::plan::chain_plan::of_disk;
use crate::plan::conditions;
use crate::plan::conditions::Condition;
use crate::plan::conditions::Usage;
use crate::plan::conditions::Use;
use crate::plan::disk_label;
use crate::plan::domain_word;
use crate::plan::plan;
use crate::runs;
use crate::shared_storage::block;
use crate::shared_storage::copies::user_of_other_copy;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::txn::Marker;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Blocker;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;

pub(in crate::plan) fn plan_relocation(state: &State, disk: DiskId, to: DomainId) -> Result<Plan, Refusal> {
    let (disk, from) = state.known_disk(disk)?;
    state.refuse_illegal(disk)?;
    conditions::check_planned_use(state, &Usage::new(state, Use::Relocate, disk))?;
    let to = state.known_domain(to)?;
    let mut locks = vec![
        (Resource::Domain(from.id), Mode::IntentExclusive),
        (Resource::Domain(to.id), Mode::IntentExclusive),
        (Resource::Disk(disk.id), Mode::Exclusive),
    ];
    // Disks that share a volume have the same root. Two of them that moved at once would make two copies.
    if let Some(root) = disk.volumes.first() {
        locks.push((Resource::Name(format!("move/{root}")), Mode::Exclusive));
    }
    for holder in holders(state, disk, to.id).into_values().filter(|holder| holder.id != disk.id) {
        locks.push((Resource::Disk(holder.id), Mode::Shared));
    }
    let mut objects = vec![disk_label(disk), domain_word(from)];
    if from.id == to.id {
        return Ok(plan(locks, format!("move disk {} within {}", disk.name, from.name), &objects));
    }
    objects.push(domain_word(to));
    Ok(plan(locks, format!("move disk {} from {} to {}", disk.name, from.name, to.name), &objects))
}

/// The disk's volumes that need no copy, each with a disk that has it in the target. That may be the disk itself.
fn holders<'s>(state: &'s State, disk: &Disk, to: DomainId) -> BTreeMap<VolumeId, &'s Disk> {
    let block_domain = block::row(state, to);
    let closed = block_domain.map(|row| row.closed_extents()).unwrap_or_default();
    let mut holders = BTreeMap::new();
    let mut previous = None;
    // A disk that has a volume also has those below it, so in a file domain one disk is the holder of all.
    for &volume in disk.volumes.iter().rev() {
        let allocation = |user: &Disk| block::allocation_of(state, user.placement, volume);
        let is_usable = |user: &&Disk| {
            let is_in_place = match allocation(user) {
                Some(allocation) => !allocation.runs.iter().any(|run| closed.overlaps(*run)),
                None => block_domain.is_none(),
            };
            is_in_place && state.is_legal(user) && user.foreign_chain.is_none()
        };
        // All users converge on the newest copy. The lock on a template delays no VM.
        let preference = |user: &&Disk| {
            let copy = allocation(user).map(|allocation| allocation.id);
            (copy, user.id == disk.id, Some(user.id) == previous, user.template)
        };
        let in_trash = || trashed_users(state, volume, to).find(is_usable);
        if let Some(holder) = state.users_in(volume, to).filter(is_usable).max_by_key(preference).or_else(in_trash) {
            previous = Some(holder.id);
            holders.insert(volume, holder);
        }
    }
    holders
}

/// The disks in the trash of a file domain that have the volume. The catalog knows one file of a volume in such a domain,
/// so a move must not add a second one.
fn trashed_users(state: &State, volume: VolumeId, domain: DomainId) -> impl Iterator<Item = &Disk> {
    let applies = state.meta.feature_level >= LEVEL_11 && block::row(state, domain).is_none();
    state.volume_users(volume).take_while(move |_| applies).filter_map(move |user| match user {
        VolumeUser::Disk(_) => None,
        VolumeUser::Trash(id) => {
            let row = state.garbage.get(&id).filter(|row| row.place.domain == domain)?;
            Some(&state.restorable(row).ok()?.disk)
        }
    })
}

/// Refuses to add a second file of a volume to a file domain, unless both are known to be equal.
fn refuse_second_file(state: &State, disk: &Disk, to: &Domain) -> Result<(), Refusal> {
    if state.meta.feature_level < LEVEL_11 || to.block.is_some() {
        return Ok(());
    }
    let linked = holders(state, disk, to.id);
    for volume in state.chain(disk.id).filter(|row| !row.has_equal_copies && !linked.contains_key(&row.id)) {
        let mut users = state.users_in(volume.id, to.id).chain(trashed_users(state, volume.id, to.id));
        let Some(Disk { name: other, .. }) = users.next() else { continue };
        let message = format!(
            "domain {} has another file of volume {} in disk {other}, which cannot be used",
            to.name, volume.id
        );
        return Err(Refusal::new(Class::Precondition, Reason::SharedVolume, message).hint(format!(
            "see `sdm disk show {other}`; or give the moved disk volumes of its own first: sdm disk flatten {}",
            disk.name
        )));
    }
    Ok(())
}

/// Fixes what is linked, so that the order stays the same if a LUN's state changes.
pub(crate) fn marker(state: &State, disk: DiskId, to: DomainId, new_leaf: VolumeId) -> Option<Marker> {
    let disk = state.disks.get(&disk)?;
    let mut marker = Marker::new(disk.id, disk.volumes.clone());
    for (volume, holder) in holders(state, disk, to) {
        marker.links.insert(volume, holder.placement);
    }
    // QEMU changes to other frozen volumes only by a mirror of the leaf. Within one domain, the mirror's target needs
    // a stable path and a lease of its own, and both derive from the volume's id.
    if runs::run_of_disk(state, disk.id).is_some() && state.domain_of_disk(disk.id) == Some(to) {
        let old_leaf = marker.volumes.pop()?;
        marker.links.remove(&old_leaf);
        marker.volumes.push(new_leaf);
    }
    Some(marker)
}

/// The disk's chain in the target. It has copies of all volumes that the marker does not link.
pub(in crate::plan) fn chain_plan(state: &State, marker: &Marker, to: DomainId) -> Option<ChainPlan> {
    let disk = state.disks.get(&marker.disk?)?;
    let source = state.source_of(disk)?;
    let mut layers = Vec::new();
    for row in &source.volumes {
        let from = match marker.links.get(&row.id) {
            None => LayerSource::Bytes(row.id),
            Some(placement) if *placement == disk.placement => LayerSource::Link,
            Some(placement) => LayerSource::LinkCopy(*placement),
        };
        layers.push(Layer { volume: row.clone(), from });
    }
    Some(ChainPlan { target: to, ..of_disk(disk, source, layers) })
}

/// Whether the transaction is a relocation that the worker's release cannot run.
pub(in crate::plan) fn is_too_old(txn: &Txn, worker: &Worker) -> bool {
    matches!(txn.spec, Spec::RelocateDisk { .. }) && !worker.supports(LEVEL_10)
}

/// The checks that must not abort a relocation whose copy is complete.
pub(crate) fn check_start(state: &State, txn: &Txn) -> Result<(), Refusal> {
    let Spec::RelocateDisk { disk, to } = txn.spec else { return Ok(()) };
    let (disk, from) = state.known_disk(disk)?;
    let to = state.known_domain(to)?;
    if txn.live().is_none() {
        check_workers(state, disk, from, to)?;
    }
    if from.id != to.id {
        let usage = Usage { target: Some(to.id), ..Usage::new(state, Use::Relocate, disk) };
        if !txn.discards_saves {
            conditions::require_absent(state, Condition::Saved, &usage)?;
        }
        refuse_second_file(state, disk, to)?;
        return conditions::require_absent(state, Condition::BesideBackup, &usage);
    }
    let kept = holders(state, disk, to.id).into_values().filter(|holder| holder.id == disk.id);
    if kept.count() < disk.volumes.len() {
        return Ok(());
    }
    let luns = if to.block.is_some() { ", and has no data on a draining LUN" } else { "" };
    let message = format!("disk {} is already in {}{luns}", disk.name, to.name);
    Err(Refusal::new(Class::Precondition, Reason::AlreadyThere, message).hint("no move is needed"))
}

fn check_workers(state: &State, disk: &Disk, from: &Domain, to: &Domain) -> Result<(), Refusal> {
    state.check_reachable(from.id)?;
    state.check_reachable(to.id)?;
    let common = state.workers_reaching(from.id).filter(|worker| worker.takes_work() && worker.reaches(to.id));
    let Some(newest) = common.max_by_key(|worker| worker.supports(LEVEL_10)) else {
        let message = format!("no live worker reaches both {} and {}", from.name, to.name);
        return Err(Refusal::new(Class::Precondition, Reason::NoCommonWorker, message).hint(format!(
            "start a worker that reaches both domains; a disk that shares no volume needs none: sdm disk move {} --to {}",
            disk.name, to.name
        )));
    };
    if newest.supports(LEVEL_10) {
        return Ok(());
    }
    let message = format!("worker {} is too old for a move that keeps sharing", newest.identity.name);
    Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade the workers: sdm worker list"))
}

const JOIN_HINT: &str =
    "move both to one domain, even if they are there: sdm disk move DISK --to DOMAIN --keep-sharing";

/// Refuses to record new contents for a volume that has several copies, because they would describe only one.
pub(super) fn refuse_several_copies(state: &State, disk: &Disk, volume: VolumeId) -> Result<(), Refusal> {
    let Some(other) = user_of_other_copy(state, disk.placement, volume) else { return Ok(()) };
    let message = format!("disk {} and {} have separate copies of volume {volume}", disk.name, state.user_word(&other));
    let hint = format!("restore the changed copy from the other one; or {JOIN_HINT}");
    Err(state.add_user_blocker(Refusal::new(Class::Precondition, Reason::SharedVolume, message).hint(hint), &other))
}

/// The disks of the domain that have one of several copies of a volume. A volume's row cannot both leave with the domain
/// and stay, and LVM has one logical volume for each id.
pub(in crate::plan) fn detach_blockers(state: &State, domain: DomainId) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    for volume in state.index.volume_users.shared() {
        let Some(disk) = state.users_in(volume, domain).next() else { continue };
        let Some(other) = user_of_other_copy(state, disk.placement, volume) else { continue };
        let description = format!("has another copy of volume {volume} than {}; {JOIN_HINT}", state.user_word(&other));
        blockers.push(Blocker { kind: "disk".to_owned(), id: disk.name.to_string(), description: description.into() });
        if blockers.len() == BLOCKERS_SHOWN {
            break;
        }
    }
    blockers
}
