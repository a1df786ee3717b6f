//! Clears a placement's mark, and then the records of the allocations that the cluster is about to free.
//!
//! The mark and the volume records go before the data, so a scan never takes a partly discarded volume for a whole one.

use std::collections::BTreeSet;

use sdm_proto::block::Allocation;
use sdm_proto::block::Disposal;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::PlacementMap;
use sdm_proto::reason::Reason;

use super::VolumeError;
use super::disposal::dispose;
use super::disposal::require_unowned;
use super::formats::mark::MarkSlot;
use super::formats::mark::mark_area;
use super::formats::slot::slot_area;
use super::lease::first_block;
use super::records::Records;
use super::records::is_lacking;
use super::records::other_volumes;
use super::records::require_no_other_volume;
use super::volume_context::VolumeContext;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use sdm_host_io::order::DeletionReport;

/// Idempotent.
///
/// # Errors
/// Without `erases_foreign`, it changes nothing if the map's space has valid records of another placement or volume. A
/// LUN that was restored from a snapshot has those.
pub(super) fn delete_placement(
    luns: &Luns,
    volume_context: &VolumeContext,
    map: &PlacementMap,
    erases_foreign: bool,
) -> Result<DeletionReport, DomainError> {
    // Another program may have taken a LUN that has lost its label, and stored its own data in the extents.
    if luns.disposal.erases {
        luns.require_labels()?;
    }
    let disposal = if luns.unlabeled.is_empty() { luns.disposal } else { Disposal::default() };
    if !erases_foreign {
        require_own_space(luns, map).or_else(|error| Err(with_owners(luns, map, error)?))?;
    }
    let mut report = DeletionReport::default();
    let mut areas = Vec::new();
    for allocation in unshared(map) {
        if allocation.slot != NO_SLOT {
            areas.extend([slot_area(luns, allocation.slot)?, first_block(luns, allocation)?]);
        }
        let is_already_empty = Records::read(luns, allocation).is_ok_and(|records| records.is_empty());
        if !is_already_empty {
            report.files += 1;
            report.freed_bytes += luns.layout().bytes_of(allocation.extent_count());
        }
    }
    luns.verify_owner()?;
    if map.slot.is_some() {
        mark_area(luns, map)?.clear()?;
    }
    luns.flush()?;
    areas.iter().try_for_each(Area::clear)?;
    luns.flush()?;
    for allocation in unshared(map) {
        dispose(luns, volume_context, allocation, disposal)?;
    }
    Ok(report)
}

fn unshared(map: &PlacementMap) -> impl Iterator<Item = &Allocation> {
    map.volumes.iter().filter(|mapped| mapped.users <= 1).map(|mapped| &mapped.allocation)
}

fn require_own_space(luns: &Luns, map: &PlacementMap) -> Result<(), DomainError> {
    MarkSlot::read_own(luns, map)?;
    for allocation in unshared(map) {
        require_no_other_volume(luns, allocation)?;
        // The batch of a discard was never a volume, so even a damaged record there may be another disk's.
        let is_batch = allocation.volume == map.placement;
        if is_batch {
            require_unowned(luns, allocation)?;
        }
    }
    Ok(())
}

/// The error names only the first conflict, but the cluster must know every volume that a deletion would erase.
fn with_owners(luns: &Luns, map: &PlacementMap, error: DomainError) -> Result<DomainError, DomainError> {
    let DomainError::Volume(first @ VolumeError::Foreign { .. }) = error else { return Ok(error) };
    let mut volumes = BTreeSet::new();
    for allocation in unshared(map) {
        volumes.extend(other_volumes(luns, allocation)?);
    }
    Ok(VolumeError::InUse { first: first.to_string(), volumes: volumes.into_iter().collect() }.into())
}

pub(super) fn require_successor(luns: &Luns, successor: &PlacementMap) -> Result<(), DomainError> {
    let placement = successor.placement;
    if !is_lacking(MarkSlot::read(luns, successor)?.mark, |mark| mark.origin.placement == placement) {
        return Ok(());
    }
    let message =
        format!("the LUNs lack placement {placement}, which has replaced this garbage, so nothing was deleted");
    let hint = "if the array has restored a LUN, run `sdm domain accept`; otherwise see `sdm domain check`";
    Err(LunError::refused(Reason::PlacementMissing, message, hint).into())
}
