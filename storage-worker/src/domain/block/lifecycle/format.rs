//! Deletes a block domain that holds no volume, so that its LUNs can be used again. It does not erase the extents.
//!
//! The first LUN is wiped last, because its header names the others. Each label first records that the domain is
//! deleted, and is erased last, so that a retry can finish a LUN that has nothing else left.

use crate::domain::block::lvm::VolumeGroup;
use sdm_proto::reason::Reason;
use std::sync::Arc;

use super::emptiness::make_empty;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::LunError;
use crate::domain::block::checksummed::is_filled_with;
use crate::domain::block::header::Header;
use crate::domain::block::header::Owner;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Layout;
use crate::domain::block::layout::MARK_BYTES;
use crate::domain::block::layout::MIB;
use crate::domain::block::layout::RECORD_BYTES;
use crate::domain::block::lun_paths::open_first;
use crate::domain::block::lun_paths::open_member;
use crate::domain::block::luns::geometry_of;
use crate::domain::block::luns::read_in_pool;
use crate::domain::block::luns::require_original;
use crate::domain::block::luns::require_owner;
use crate::domain::block::luns::require_size;
use crate::domain::live_hosts::TIMEOUTS_WATCHED;
use crate::domain::live_hosts::find_live_hosts;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::FormatDomain;

/// Idempotent. Writes nothing if the first LUN has no label of this domain.
///
/// # Errors
/// Changes nothing if the domain has another owner, a host is still in its lockspace, or it has an owner record or a mark
/// without `order.unknown_names_too`.
pub async fn format_domain<S: Storage>(storage: &S, order: &FormatDomain) -> Result<(), DomainError> {
    let root = &order.domain;
    let is_own = |label: &Label| label.domain == root.domain;
    let first = open_first(storage, root).await?;
    // An earlier attempt may have erased the label without a flush.
    let Some(label) = Label::read(&first)?.filter(is_own) else { return Ok(first.flush()?) };
    require_original(&*first, &label.wwid)?;
    if label.is_deleted && label.position == 0 {
        return wipe(&first, label);
    }
    let (layout, owner) = read_in_pool(&first, Some(label.clone()), root)?;
    require_owner(root.domain, owner, Owner::of(root))?;
    let mut labeled = vec![(Arc::clone(&first), label)];
    for (position, known) in layout.summary.luns.iter().enumerate().skip(1) {
        let lun = open_member(storage, root, &known.path, &known.wwid).await?;
        if lun.wwid() != known.wwid {
            return Err(LunError::Replaced { path: known.path.clone(), wwid: known.wwid.clone() }.into());
        }
        match Label::read(&lun)?.filter(is_own) {
            Some(label) => labeled.push((lun, Label { position, ..label })),
            None => lun.flush()?,
        }
    }
    if !order.unknown_names_too {
        for (lun, label) in labeled.iter().filter(|(_, label)| !label.is_deleted) {
            require_unused(&layout, lun, label.position)?;
        }
    }
    // An attached group can have logical volumes that sdm does not know. An interrupted deletion leaves no group.
    let group = VolumeGroup::read(std::slice::from_ref(&first)).ok();
    if !order.unknown_names_too
        && let Some(name) = group.as_ref().and_then(VolumeGroup::unknown_volume)
    {
        let message = format!(
            "the volume group has the logical volume {}, which is not sdm's; nothing was changed",
            name.escape_debug()
        );
        let hint = "the deletion will be retried; remove that volume with `lvremove`, on a host that lists the group's system id in \
                    `extra_system_ids` of lvmlocal.conf";
        return Err(LunError::refused(Reason::UnexpectedEntry, message, hint).into());
    }
    // A host that leaves the lockspace writes its record once more, which must not hit the LUN's next user.
    let lockspace = Area::new(&first, layout.summary.lockspace_offset, MIB);
    if let Some(who) = find_live_hosts(geometry_of(&layout)?, TIMEOUTS_WATCHED, || lockspace.read()).await? {
        return Err(LunError::LiveHosts { who }.into());
    }
    labeled.into_iter().rev().try_for_each(|(lun, label)| wipe(&lun, label))
}

/// The catalog has no disk in a domain that is being deleted, so any record or mark is of a disk that it does not know.
fn require_unused(layout: &Layout, lun: &Arc<dyn Lun>, position: usize) -> Result<(), DomainError> {
    require_size(&**lun, layout.summary.luns.get(position).map_or(0, |known| known.bytes))?;
    let mut records = 0;
    let mut marks = 0;
    for segment in layout.segments.iter().filter(|segment| segment.records_lun() == position) {
        records += count_used(lun, segment.records_offset, segment.extents, RECORD_BYTES)?;
    }
    if position == layout.marks_lun {
        marks = count_used(lun, layout.marks_offset, layout.summary.mark_slots, MARK_BYTES)?;
    }
    if records + marks > 0 {
        return Err(LunError::HoldsDisks { path: lun.path().to_owned(), records, marks }.into());
    }
    Ok(())
}

/// Counts the slots of a table whose first block is not empty.
pub(super) fn count_used(lun: &Arc<dyn Lun>, offset: u64, slots: u32, slot_bytes: u64) -> Result<u64, StorageError> {
    let end = offset + u64::from(slots) * slot_bytes;
    let mut used = 0;
    for start in (offset..end).step_by(MIB as usize) {
        let bytes = Area::new(lun, start, MIB.min(end - start)).read()?;
        used += bytes.chunks(slot_bytes as usize).filter(|slot| !is_filled_with(&slot[..DIRECT_ALIGNMENT], 0)).count();
    }
    Ok(used as u64)
}

pub(super) fn wipe(lun: &Arc<dyn Lun>, label: Label) -> Result<(), DomainError> {
    // A header that stayed would be found as that of a domain which has only lost its label.
    let header = Header::area(lun, label.header_offset);
    let has_header = label.position == 0 && header.offset.saturating_add(header.bytes) <= lun.bytes();
    Label { is_deleted: true, ..label }.write(lun)?;
    if has_header {
        header.zero()?;
    }
    Ok(make_empty(&**lun)?)
}
