//! Discards or erases extents, and then clears their owner records (docs/adr/0039).
//!
//! ```text
//! owner record ──▶ verify the domain's owner ──▶ erase ──▶ discard ──▶ flush ──▶ clear the record
//! ```
//!
//! An extent without a record is never touched. So a cluster that is restored meanwhile does not take the extent for
//! free, and a retry continues where the last attempt ended.

use sdm_proto::block::Allocation;
use sdm_proto::block::Disposal;
use sdm_proto::order::DiscardExtents;
use sdm_proto::reason::Reason;

use super::formats::owner_record::Creator;
use super::formats::owner_record::chunks;
use super::formats::owner_record::record_areas;
use super::formats::owner_record::runs_at;
use super::formats::owner_record::write_records;
use super::records::Claim;
use super::records::read_claims;
use super::volume_context::VolumeContext;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use sdm_host_io::order::DeletionReport;

/// After this much, the records are cleared and the order can be cancelled.
const CHUNK_BYTES: u64 = 1 << 30;

/// Idempotent, and durable when it returns. Returns the bytes that it discarded.
pub(super) fn dispose(
    luns: &Luns,
    volume_context: &VolumeContext,
    allocation: &Allocation,
    disposal: Disposal,
) -> Result<u64, DomainError> {
    let count = allocation.extent_count();
    let keeps_data = disposal == Disposal::default();
    let chunk_extents = if keeps_data { u32::MAX } else { luns.layout().extents_for(CHUNK_BYTES) };
    let mut discarded_bytes = 0;
    for start in (0..count).step_by(chunk_extents as usize) {
        volume_context.check_in()?;
        let positions = start..count.min(start.saturating_add(chunk_extents));
        let claims = read_claims(luns, allocation, positions.clone())?;
        if claims.iter().all(|claim| *claim == Claim::Empty) {
            continue;
        }
        luns.verify_owner()?;
        if !keeps_data {
            let areas = data_areas(luns, allocation, start, &claims, disposal);
            discarded_bytes += dispose_of_data(luns, &areas, disposal)?;
        }
        record_areas(luns, allocation, positions)?.iter().try_for_each(Area::clear)?;
    }
    luns.flush()?;
    Ok(discarded_bytes)
}

/// Locates the extents whose data may be destroyed. `claims` begin at the position `start`.
fn data_areas(luns: &Luns, allocation: &Allocation, start: u32, claims: &[Claim], disposal: Disposal) -> Vec<Area> {
    let is_selected = |claim: &Claim| match claim {
        Claim::Empty => false,
        Claim::Own(_) | Claim::Misplaced => true,
        // Saving space is no reason to destroy data whose owner is uncertain.
        Claim::Damaged | Claim::Foreign(_) => disposal.erases,
    };
    let mut runs = Vec::new();
    let mut position = start;
    for group in claims.chunk_by(|claim, next| is_selected(claim) == is_selected(next)) {
        let end = position + group.len() as u32;
        if group.iter().all(is_selected) {
            runs.extend(runs_at(allocation, position..end));
        }
        position = end;
    }
    let parts = runs.into_iter().flat_map(|run| luns.layout.parts_of(run));
    parts.map(|part| Area::new(&luns.all[part.lun], part.offset, part.bytes)).collect()
}

fn dispose_of_data(luns: &Luns, areas: &[Area], disposal: Disposal) -> Result<u64, DomainError> {
    if disposal.erases {
        // Zeroing only the chunks that hold data does not fill a thin array.
        for chunk in areas.iter().cloned().flat_map(chunks) {
            chunk.clear()?;
        }
        // A discard may drop writes that are still in the array's cache.
        luns.flush()?;
    }
    let mut discarded_bytes = 0;
    if disposal.discards {
        for area in areas {
            if area.discard()? {
                discarded_bytes += area.bytes;
            }
        }
        luns.flush()?;
    }
    Ok(discarded_bytes)
}

/// # Errors
/// Discards nothing of an allocation if one of its extents has another volume's record, as on a restored LUN.
pub(super) fn discard_free_extents(
    luns: &Luns,
    volume_context: &VolumeContext,
    order: &DiscardExtents,
) -> Result<DeletionReport, DomainError> {
    luns.require_labels()?;
    require_discards(luns)?;
    let creator = Creator { placement: order.placement, token: order.attempt, cluster: order.domain.cluster };
    let maps = order.domain.extents.iter().flat_map(|extents| &extents.maps);
    let mut report = DeletionReport::default();
    for mapped in maps.flat_map(|map| &map.volumes) {
        let allocation = &mapped.allocation;
        require_unowned(luns, allocation)?;
        luns.verify_owner()?;
        write_records(luns, allocation, 0..allocation.extent_count(), creator)?;
        report.freed_bytes += dispose(luns, volume_context, allocation, Disposal { discards: true, erases: false })?;
    }
    Ok(report)
}

pub(super) fn require_unowned(luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
    let claims = read_claims(luns, allocation, 0..allocation.extent_count())?;
    let Some((extent, _)) = allocation.extents().zip(claims).find(|(_, claim)| claim.is_stray()) else { return Ok(()) };
    let message =
        format!("extent {extent} is free in the catalog but has an owner record on the LUN, so it was not discarded");
    let hint =
        "the extent may hold a disk's data; run `sdm gc run`, follow the hint of `sdm status`, and repeat the discard";
    Err(LunError::refused(Reason::EvidenceMismatch, message, hint).into())
}

fn require_discards(luns: &Luns) -> Result<(), DomainError> {
    for lun in luns.all.iter() {
        if lun.properties()?.can_discard {
            return Ok(());
        }
    }
    let message = "no LUN of the domain supports discards".to_owned();
    let hint =
        "if the LUNs are thin, turn UNMAP on at the array and rescan them; `lsblk --discard` shows what a host sees";
    Err(LunError::refused(Reason::StorageUnsupported, message, hint).into())
}
