//! Clears a placement's mark, and then the records of the allocations that the cluster is about to free.
//!
//! The data stays, because the next owner of an extent never reads it.

use sdm_proto::block::PlacementMap;

use super::lease::first_block;
use super::mark::MarkSlot;
use super::mark::mark_area;
use super::owner_record::record_areas;
use super::records::Records;
use super::slot::slot_area;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::sealed::Sealed;
use crate::order::DeletionReport;

/// Idempotent. Clears nothing if a record names another allocation.
pub(super) fn delete_placement(luns: &Luns, map: &PlacementMap) -> Result<DeletionReport, DomainError> {
    let (mut report, mut areas) = (DeletionReport::default(), Vec::new());
    for allocation in map.volumes.iter().filter(|mapped| mapped.users <= 1).map(|mapped| &mapped.allocation) {
        let records = Records::read(luns, allocation)?;
        areas.extend([slot_area(luns, allocation.slot)?, first_block(luns, allocation)?]);
        areas.extend(record_areas(luns, allocation, 0..records.recorded())?);
        if !records.is_empty() {
            report.files += 1;
            report.freed_bytes += luns.layout().bytes_of(allocation.extent_count());
        }
    }
    let is_own = match MarkSlot::read(luns, map)?.mark {
        Sealed::Valid(mark) => mark.origin.placement == map.placement,
        Sealed::Damaged => true,
        Sealed::Empty => false,
    };
    luns.verify_owner()?;
    if is_own {
        mark_area(luns, map)?.zero()?;
    }
    // Also if the mark looks empty: an earlier run may have died before its flush.
    luns.flush()?;
    areas.iter().try_for_each(Area::zero)?;
    luns.flush()?;
    Ok(report)
}
