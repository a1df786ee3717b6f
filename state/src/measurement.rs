//! Decides which leaves need measuring, and which measurements the catalog takes. A guest changes a leaf's allocation,
//! and QEMU can grow it, so a leaf is measured while its disk is attached for writing and once more afterwards.
//!
//! A measurement changes nothing on the storage, so it needs no attempt: any member asks a worker and proposes the result.
//! `apply` drops it if the attachment or the leaf has changed since it began, or while a transaction holds the disk.

use crate::command::Leaf;
use crate::command::Measurement;
use crate::plan::shared_storage::block_guests;
use crate::shared_storage::records::may_include_headroom;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::CHANGE_BYTES_MIN;
use crate::tables::catalog::Format;
use crate::tables::catalog::RAW_BLOCK_BYTES;
use crate::tables::catalog::Volume;
use crate::tables::locks::LockSet;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use std::collections::BTreeSet;

/// The disk's leaf, if it needs measuring and its sizes may be changed now.
#[must_use]
pub fn leaf_to_measure(state: &State, id: DiskId) -> Option<Leaf> {
    let disk = state.disks.get(&id)?;
    let domain = state.domain_of(disk)?;
    let attachment = state.attachments_of(id).find(|attachment| attachment.access == Access::Write);
    let since_index = attachment.map(|attachment| attachment.token.index).or(disk.unmeasured_since)?;
    if block_guests::unsealed(state, id).is_some() {
        return None;
    }
    if state.is_level_7() || state.is_suspended() || domain.state.is_hidden() || is_in_transaction(state, id, domain.id)
    {
        return None;
    }
    let Volume { id: volume, format, virtual_size, .. } = *state.volumes.get(disk.volumes.last()?)?;
    let writer = attachment.map(|attachment| attachment.worker);
    Some(Leaf {
        disk: id,
        domain: domain.id,
        placement: disk.placement,
        volume,
        format,
        virtual_size,
        writer,
        since_index,
    })
}

/// Whether a running transaction has locked the disk or its whole domain. Its orders derive from the rows, which
/// therefore must not change. A task has no orders, and each of its steps has its own locks.
pub(crate) fn is_in_transaction(state: &State, disk: DiskId, domain: DomainId) -> bool {
    let queues = &state.index.lock_queues;
    let locks = queues.at(&Resource::Disk(disk));
    let mut held = locks.iter().filter_map(|id| state.locks.get(id)).filter(|lock| lock.granted.is_some());
    let has_orders = |lock: &LockSet| match lock.owner {
        Owner::Txn(id) => state.txns.get(&id).is_none_or(|txn| txn.spec.goal().is_none()),
        Owner::Session(_) => lock.txn.is_some(),
    };
    queues.is_held_exclusively(&Resource::Domain(domain)) || held.any(has_orders)
}

/// All leaves that need measuring, by rising disk id.
#[must_use]
pub fn leaves_to_measure(state: &State) -> Vec<Leaf> {
    let attached = state.attachments.values().map(|attachment| attachment.disk);
    let disks: BTreeSet<DiskId> = attached.chain(state.index.unmeasured_disks.iter().copied()).collect();
    disks.into_iter().filter_map(|disk| leaf_to_measure(state, disk)).collect()
}

/// Whether any disk has not been measured since its write attachment ended.
#[must_use]
pub fn has_unmeasured_disks(state: &State) -> bool {
    !state.index.unmeasured_disks.is_empty()
}

/// The volume's new virtual size, if `found` means that it has grown.
pub(crate) fn grown_size(volume: &Volume, found: u64) -> Option<u64> {
    // A raw file is padded to whole blocks, and the padding is not growth.
    let block = if volume.format == Format::Raw { RAW_BLOCK_BYTES } else { 1 };
    Some(found - found % block).filter(|found| *found > volume.virtual_size.next_multiple_of(block))
}

/// The leaf's row with the measured sizes, or `None` if the measurement is void.
pub(crate) fn measured_volume(state: &State, measurement: &Measurement) -> Option<Volume> {
    let Measurement { leaf, virtual_size: found, file_size, allocated_bytes } = *measurement;
    let row = state.volumes.get(&leaf.volume)?;
    if leaf_to_measure(state, leaf.disk) != Some(leaf) {
        return None;
    }
    // A leaf that has shrunk keeps its recorded size, so that checks report the loss.
    let grown = grown_size(row, found).filter(|size| *size <= state.meta.settings.disk_bytes_max);
    Some(Volume { virtual_size: grown.unwrap_or(row.virtual_size), file_size, allocated_bytes, ..row.clone() })
}

/// Whether to propose a measurement: it is the last one of an attachment, or it differs enough from the catalog.
#[must_use]
pub fn is_worth_recording(state: &State, measurement: &Measurement) -> bool {
    let Some(new) = measured_volume(state, measurement) else { return false };
    let differs = |old: &Volume| {
        old.virtual_size != new.virtual_size || old.allocated_bytes.abs_diff(new.allocated_bytes) >= CHANGE_BYTES_MIN
    };
    measurement.leaf.writer.is_none() || state.volumes.get(&new.id).is_some_and(differs)
}

/// Whether a guest's writes, a merge or a seal explain the sizes that a restored cluster has found for a volume.
#[must_use]
pub fn was_written_since_backup(state: &State, volume: &Volume, file_size: u64, allocated_bytes: u64) -> bool {
    if volume.has_checksum() {
        return false;
    }
    if file_size < volume.file_size {
        return may_include_headroom(state, volume);
    }
    let differs = file_size > volume.file_size || volume.allocated_bytes.abs_diff(allocated_bytes) >= CHANGE_BYTES_MIN;
    // A snapshot keeps its sizes, because a later reconcile needs them to detect a commit into it.
    differs && volume.snapshot.is_none()
}
