//! The warnings that a real request gets, and not only its dry run.

use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::runs;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::block::LunExtents;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;

/// Fewer holes are not worth a warning.
const HOLE_BYTES_MIN: u64 = 1 << 30;

#[must_use]
pub fn cautions(state: &State, spec: &Spec, intent: Intent) -> Vec<String> {
    let mut warnings = conditions::warnings(state, spec, intent);
    if let Spec::Domain(DomainChange::Drain { domain, lun, is_on: true }) = spec {
        warnings.extend(last_free_space(state, *domain, lun));
    }
    if let Spec::MoveDisk { disk, to } | Spec::RelocateDisk { disk, to } = spec {
        warnings.extend(lost_holes(state, *disk, *to));
    }
    if let Spec::SnapshotVm { vm, .. } = spec
        && let Some(run) = state.runs.get(vm)
    {
        for disk in runs::missing_disks::given_up(state, run) {
            warnings.push(format!("the snapshot lacks disk {}, which the guest has given up", disk.name));
        }
    }
    warnings
}

/// Without discards, QEMU's mirror allocates the holes of a raw leaf. A LUN has no holes in any case.
fn lost_holes(state: &State, disk: DiskId, to: DomainId) -> Option<String> {
    let qemu = runs::run_of_disk(state, disk)?.sides.first()?.qemu.as_ref()?;
    let leaf = state.chain(disk).last()?;
    let hole_bytes = leaf.virtual_size.saturating_sub(leaf.allocated_bytes);
    let is_sparse_raw = leaf.format == Format::Raw && hole_bytes >= HOLE_BYTES_MIN;
    if !is_sparse_raw || !qemu.may_lack_discards() || state.domains.get(&to)?.location.is_block() {
        return None;
    }
    let name = &state.disks.get(&disk)?.name;
    Some(format!(
        "sdm leaves discards off on {qemu}, and the move then allocates all {} of disk {name}; to keep it sparse, first \
         run: sdm snapshot create {name} before-move",
        bytes_text(leaf.virtual_size)
    ))
}

/// Warns if the mark on a LUN leaves its domain without a free extent.
fn last_free_space(state: &State, domain: DomainId, lun: &LunExtents) -> Option<String> {
    let mut row = state.domains.get(&domain)?.clone();
    let name = row.name.clone();
    row.block.as_mut()?.draining.push(lun.clone());
    let mut marked = state.clone();
    marked.put_domain(row);
    let is_full = |state: &State| block::free_room(state, domain).extents == 0;
    (is_full(&marked) && !is_full(state)).then(|| {
        format!("only this LUN has free space, so domain {name} takes no new data, and its thin disks cannot grow")
    })
}
