//! Tells apart the copies of a shared volume, which exist while only some of its users have moved (docs/adr/0017).

use super::block;
use super::luns;
use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Identifies the copy of a volume that a placement has.
fn copy_at(state: &State, placement: PlacementId, volume: VolumeId) -> (Option<DomainId>, Option<Token>) {
    let allocation = block::allocation_of(state, placement, volume);
    (state.domain_of_placement(placement), allocation.map(|allocation| allocation.id))
}

/// A user that has another copy of the volume than the placement has.
pub(crate) fn user_of_other_copy(state: &State, placement: PlacementId, volume: VolumeId) -> Option<VolumeUser> {
    if state.meta.feature_level < LEVEL_10 {
        return None;
    }
    let own = copy_at(state, placement, volume);
    state.volume_users(volume).find(|user| {
        let other = match user {
            VolumeUser::Disk(id) => state.disks.get(id).map(|disk| disk.placement),
            VolumeUser::Trash(id) => state.garbage.get(id).and_then(|garbage| garbage.placement),
        };
        other.is_some_and(|other| copy_at(state, other, volume) != own)
    })
}

/// Whether a checksum of the placement's copy of the volume holds for all of its copies.
pub(crate) fn are_copies_equal(state: &State, placement: PlacementId, volume: &Volume) -> bool {
    state.meta.feature_level < LEVEL_11
        || volume.has_equal_copies
        || user_of_other_copy(state, placement, volume.id).is_none()
}

/// What becomes illegal if one copy of a volume is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Barred {
    Volume(VolumeId),
    /// A template has no volume of its own.
    Template(DiskId),
}

/// The users of another copy must stay legal, so the loss of one of several copies bars the disk's leaf.
pub(crate) fn barred(state: &State, placement: PlacementId, volume: VolumeId) -> Option<Barred> {
    if user_of_other_copy(state, placement, volume).is_none() {
        return Some(Barred::Volume(volume));
    }
    let disk = match state.placements.get(&placement) {
        Some(row) => state.disks.get(&row.disk)?,
        None => &state.trash_at(placement)?.disk,
    };
    if disk.template && state.meta.feature_level >= LEVEL_11 {
        return Some(Barred::Template(disk.id));
    }
    if is_lost_template(state, disk) { None } else { disk.volumes.last().copied().map(Barred::Volume) }
}

/// Whether the disk is a template whose copy is damaged, had data on a lost LUN, or is not on the accepted LUNs.
pub(crate) fn is_lost_template(state: &State, disk: &Disk) -> bool {
    if !disk.template || disk.has_lost_copy {
        return disk.has_lost_copy;
    }
    let Some(domain) = state.domain_of_placement(disk.placement) else { return false };
    let Some(layout) = block::layout(state, domain) else { return false };
    let is_absent = block::acceptance(state, domain).is_some() && !state.extent_maps.contains(&disk.placement);
    is_absent || luns::uses(state, disk.placement, &layout.removed)
}

/// Refuses such a template, once the maps of its domain are known.
pub(crate) fn refuse_lost_template(state: &State, disk: &Disk) -> Result<(), Refusal> {
    let is_unmapped = || state.domain_of(disk).is_some_and(|domain| block::is_unmapped(state, domain.id));
    if !is_lost_template(state, disk) || is_unmapped() {
        return Ok(());
    }
    let name = &disk.name;
    let message = format!("template {name} is illegal: its copy of its volumes is missing or damaged");
    let mut hint = format!("delete it; its clones that have another copy keep working: sdm template delete {name}");
    if let Some(volume) = disk.volumes.last().filter(|_| disk.has_lost_copy) {
        hint += &format!("; or, after its data is back: sdm volume set-legal {volume} --reason TEXT");
    }
    Err(Refusal::new(Class::Precondition, Reason::DiskIllegal, message).hint(hint))
}
