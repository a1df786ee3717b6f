//! Finds the volumes on changed LUNs that must get new ids, so that one id never has two contents (docs/adr/0040).

use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::txn::domain_spec::AcceptDomain;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Renaming;
use sdm_proto::order::StoredDisk;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

/// The volumes that a disk outside the LUNs uses too, and that are not known to have the same data there.
///
/// # Errors
/// `TOO_MANY_CLONES` if one acceptance cannot rename the frozen ones. A leaf can wait, because its disk is not adopted.
pub fn unproven_volumes(
    state: &State,
    accept: &AcceptDomain,
    stored: &[StoredDisk],
) -> Result<BTreeSet<Uuid>, Refusal> {
    let arriving: Vec<&StoredDisk> =
        stored.iter().filter(|found| may_become_disk(state, accept.domain, found)).collect();
    let on_luns: BTreeSet<DiskId> = arriving.iter().filter_map(|found| found.disk).map(DiskId::from_uuid).collect();
    // Only a new placement completes a change of a frozen volume.
    let recorded = stored.iter().filter(|found| is_recorded(state, accept, found));
    let recorded: BTreeSet<&Uuid> = recorded.flat_map(|found| &found.volumes).collect();
    let is_used_outside = |volume: Uuid| {
        let mut users = state.volume_users(VolumeId::from_uuid(volume)).filter_map(|user| disk_of(state, user));
        users.any(|disk| !on_luns.contains(&disk.id))
    };
    let mut unproven: BTreeSet<Uuid> = BTreeSet::new();
    let mut leaves: BTreeSet<Uuid> = BTreeSet::new();
    for found in arriving {
        let first_changed = (0..found.volumes.len())
            .find(|at| !recorded.contains(&found.volumes[*at]) && !is_unchanged(state, accept, found, *at));
        // A layer names its parent, so it changes with each one below it.
        let changed = found.volumes.iter().skip(first_changed.unwrap_or(usize::MAX));
        unproven.extend(changed.filter(|volume| !recorded.contains(volume) && is_used_outside(**volume)));
        leaves.extend(found.volumes.last().filter(|_| !found.is_template));
    }
    let (leaves, frozen): (Vec<Uuid>, Vec<Uuid>) = unproven.into_iter().partition(|volume| leaves.contains(volume));
    if frozen.len() > Renaming::VOLUMES_MAX {
        let message = format!(
            "{} snapshots need new ids, but an acceptance renames at most {}",
            frozen.len(),
            Renaming::VOLUMES_MAX
        );
        return Err(Refusal::new(Class::Exhausted, Reason::TooManyClones, message)
            .hint("flatten or delete the linked clones that are newer than the LUNs, and purge them from the trash"));
    }
    Ok(frozen.into_iter().chain(leaves).take(Renaming::VOLUMES_MAX).collect())
}

fn disk_of(state: &State, user: VolumeUser) -> Option<&Disk> {
    match user {
        VolumeUser::Disk(id) => state.disks.get(&id),
        VolumeUser::Trash(id) => Some(&state.garbage.get(&id)?.trash.as_ref()?.disk),
    }
}

/// The placement of a disk that has left the domain since becomes garbage.
fn may_become_disk(state: &State, domain: DomainId, found: &StoredDisk) -> bool {
    let Some(disk) = found.disk.map(DiskId::from_uuid) else { return false };
    let in_trash = state.index.trashed_disks.get(&disk).and_then(|id| state.garbage.get(id));
    state.domain_of_disk(disk).or(in_trash.map(|row| row.place.domain)).is_none_or(|home| home == domain)
}

fn is_recorded(state: &State, accept: &AcceptDomain, found: &StoredDisk) -> bool {
    let home = state.domain_of_placement(PlacementId::from_uuid(found.placement));
    accept.found.signature.is_none() && home == Some(accept.domain)
}

/// Whether the volume was frozen when the LUNs were copied, and nothing has written it since. The catalog knows that
/// only for LUNs of this very cluster.
fn is_unchanged(state: &State, accept: &AcceptDomain, found: &StoredDisk, at: usize) -> bool {
    let Some(known) = state.volumes.get(&VolumeId::from_uuid(found.volumes[at])) else { return false };
    let parent = at.checked_sub(1).map(|below| VolumeId::from_uuid(found.volumes[below]));
    let is_frozen = at + 1 < found.volumes.len() || found.is_template;
    accept.found.cluster == state.cluster_id().uuid() && is_frozen && !known.overwritten && known.parent == parent
}
