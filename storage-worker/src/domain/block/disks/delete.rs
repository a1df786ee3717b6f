//! Clears a placement's mark, and then the records of the allocations that the cluster is about to free.
//!
//! The data stays, because the next owner of an extent never reads it.

use sdm_proto::block::NO_SLOT;
use sdm_proto::block::PlacementMap;

use super::lease::first_block;
use super::mark::mark_area;
use super::owner_record::record_areas;
use super::records::Records;
use super::slot::slot_area;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::order::DeletionReport;

/// Idempotent. It also clears a record that names another allocation: the cluster gave the extent to this one, and a
/// record that stayed would make the extent useless for its next owner. Such records come from a fenced host's late
/// write, or from a conflict that a restore found.
pub(super) fn delete_placement(luns: &Luns, map: &PlacementMap) -> Result<DeletionReport, DomainError> {
    let (mut report, mut areas) = (DeletionReport::default(), Vec::new());
    for allocation in map.volumes.iter().filter(|mapped| mapped.users <= 1).map(|mapped| &mapped.allocation) {
        if allocation.slot != NO_SLOT {
            areas.extend([slot_area(luns, allocation.slot)?, first_block(luns, allocation)?]);
        }
        areas.extend(record_areas(luns, allocation, 0..allocation.extent_count())?);
        if !Records::read(luns, allocation).is_ok_and(|records| records.is_empty()) {
            report.files += 1;
            report.freed_bytes += luns.layout().bytes_of(allocation.extent_count());
        }
    }
    luns.verify_owner()?;
    if map.slot.is_some() {
        mark_area(luns, map)?.zero()?;
    }
    luns.flush()?;
    areas.iter().try_for_each(Area::zero)?;
    luns.flush()?;
    Ok(report)
}
