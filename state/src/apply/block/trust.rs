//! Carries out the operator's verdict that the catalog is right, and that another program has overwritten records on the
//! LUNs (docs/adr/0040).

use super::former_maps;
use super::luns::change_row;
use crate::apply::ApplyContext;
use crate::apply::gc::proofs;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::extents::put_allocation;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalMark;
use crate::tables::catalog::IllegalReason;
use crate::tables::cluster::restore::DAMAGED_RECORDS;
use crate::tables::cluster::restore::LOST_COPY;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::Suspicion;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;

/// A lost label implies the verdict only for the disks that the domain had until then.
fn is_explicit(state: &State, domain: DomainId) -> bool {
    block::row(state, domain).is_some_and(|block| block.suspicion != Suspicion::Overwritten)
}

/// Requests a rewrite of all records. The program may have overwritten data too, so every volume is unconfirmed.
pub(super) fn begin(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    if is_explicit(state, domain) {
        former_maps::give_back(state, domain);
    }
    for map in block::maps_in(state, domain).cloned().collect::<Vec<_>>() {
        for id in &map.allocations {
            let Some(row) = state.allocations.get(id).cloned() else { continue };
            let volume = state.volumes.get(&VolumeId::from_uuid(row.allocation.volume));
            if let Some(volume) = volume.filter(|volume| volume.has_known_data()).cloned() {
                state.put_volume(volume.without_assurances());
            }
            put_allocation(state, DomainAllocation { is_unconfirmed: true, ..row });
        }
        state.retry_projection(map.placement);
    }
    state.assign_projections(context, usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX));
}

fn is_pending(state: &State, disk: &Disk) -> bool {
    state.projections.get(&disk.placement).is_some_and(|row| !state.rests(&row.work))
}

/// Makes the disk legal again if a reading of the LUNs has barred it for its records, and a worker has rewritten them all.
fn lift_bars(state: &mut State, context: &mut ApplyContext, id: DiskId) {
    let Some(disk) = state.disks.get(&id).cloned() else { return };
    if is_pending(state, &disk)
        || !disk.volumes.iter().all(|volume| block::allocation_of(state, disk.placement, *volume).is_some())
    {
        return;
    }
    let is_for_records = |mark: &IllegalMark| match &mark.reason {
        IllegalReason::Missing => true,
        IllegalReason::Superseded => false,
        IllegalReason::Other(words) => [DAMAGED_RECORDS, LOST_COPY].contains(&words.to_string().as_str()),
    };
    for row in state.chain(id).cloned().collect::<Vec<_>>() {
        if row.illegal_mark.as_deref().is_some_and(|mark| mark.by.is_empty() && is_for_records(mark)) {
            state.put_legality(row, true, "", IllegalReason::Missing);
        }
    }
    state.set_lost_copy(id, false);
    state.project(context, disk.placement);
}

/// Opens the domain again, if workers have rewritten the records of all legal disks.
pub(in crate::apply) fn end(state: &mut State, context: &mut ApplyContext, domain: DomainId) {
    let disks = || state.disks_in_from(domain, DiskId::default());
    let is_finished = !disks().any(|disk| state.is_legal(disk) && is_pending(state, disk));
    let may_return = is_explicit(state, domain) && !block::follows_restore(state, domain);
    let barred: Vec<DiskId> = disks().filter(|disk| may_return && !state.is_legal(disk)).map(|disk| disk.id).collect();
    if is_finished && block::row(state, domain).is_some_and(|block| block.suspicion != Suspicion::Restored) {
        change_row(state, domain, BlockDomain::clear_outdated);
    }
    for disk in barred {
        lift_bars(state, context, disk);
    }
    proofs::renew(state);
}
