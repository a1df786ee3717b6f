//! Rebuilds the refcounts of a dirty image in place, from its L1 and L2 tables.
//!
//! ```text
//!  sync; check all tables and count their references
//!  add missing refcount blocks, and a larger refcount table if needed            ──► sync
//!  write refcounts and COPIED flags                                              ──► sync
//!  clear the dirty bit                                                           ──► sync
//! ```
//! No step moves guest data. Readers ignore the refcounts and COPIED flags of a dirty image, so after a
//! crash before the last step either QEMU or another call repairs the image.

use crate::driver::DomainFile;
use crate::driver::StorageError;
use crate::order::CancelFlag;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::u32_at;
use crate::volume::qcow2::be::u64_at;
use crate::volume::qcow2::check::References;
use crate::volume::qcow2::check::count_references;
use crate::volume::qcow2::cluster_usage::ClusterUsage;
use crate::volume::qcow2::header::AUTOCLEAR_BITMAPS;
use crate::volume::qcow2::header::INCOMPATIBLE_DIRTY;
use crate::volume::qcow2::header::MAGIC;
use crate::volume::qcow2::image::each_entry;
use crate::volume::qcow2::image::read_bytes;
use crate::volume::qcow2::in_place::grow::require_unchanged;
use crate::volume::qcow2::in_place::refcount_growth::RefcountGrowth;
use crate::volume::qcow2::refcounts::refcounts_per_block;
use crate::volume::qcow2::refcounts::set_refcount;
use crate::volume::qcow2::tables::COMPRESSED;
use crate::volume::qcow2::tables::COPIED;
use crate::volume::qcow2::tables::OFFSET_MASK;

const VERSION_AT: usize = 4;
const INCOMPATIBLE_AT: usize = 72;
const AUTOCLEAR_AT: usize = 88;

/// Returns whether the header has the dirty bit; false for a file that is not qcow2 version 3.
///
/// # Errors
/// The file cannot be read.
pub fn is_dirty(file: &dyn DomainFile) -> Result<bool, StorageError> {
    let mut head = [0; INCOMPATIBLE_AT + 8];
    let read = file.read_at(&mut head, 0)?;
    let head = head.get(..read).unwrap_or_default();
    Ok(u32_at(head, 0) == Some(MAGIC)
        && u32_at(head, VERSION_AT) == Some(3)
        && u64_at(head, INCOMPATIBLE_AT).is_some_and(|features| features & INCOMPATIBLE_DIRTY != 0))
}

/// Rebuilds the refcounts of a dirty image and marks it clean, durably. Returns false, without writing or syncing, if
/// the image is not marked dirty. The caller must hold the writer's locks.
///
/// # Errors
/// The image is damaged in other ways than stale refcounts, in which case nothing was written; or the storage failed
/// or the call was cancelled, in which case writes may be unsynced.
pub fn rebuild_refcounts(file: &dyn DomainFile, backing: Backing<'_>, cancel: &CancelFlag) -> Result<bool, Qcow2Error> {
    if !is_dirty(file)? {
        return Ok(false);
    }
    // The last writes of the killed process may not be durable, and they decide which clusters are free.
    file.sync()?;
    let image = FileImage::new(file)?;
    let header = Header::read_layer(&image, backing)?;
    let mut references = count_references(&image, &header, cancel)?;
    require_representable(&header, &references.usage)?;

    let mut room = RefcountGrowth::of(file, header)?;
    let added = room.add_missing_blocks(file, references.usage.end_of_used())?;
    let header = room.header();
    let removed = remove_excess_blocks(file, header, &references)?;
    if added || removed {
        references = count_references(&FileImage::new(file)?, header, cancel)?;
    }
    write_refcounts(file, header, &references, cancel)?;
    write_copied_flags(file, header, &references.usage, cancel)?;
    file.sync()?;
    mark_clean(file, header)?;
    file.sync()?;
    Ok(true)
}

/// Refuses an image whose refcounts are too narrow for its references.
fn require_representable(header: &Header, usage: &ClusterUsage) -> Result<(), Qcow2Error> {
    let largest = u64::MAX >> (64 - (1 << header.refcount_order));
    for (cluster, needed) in (0_u64..).zip(usage.references()) {
        if u64::from(*needed) > largest {
            let offset = cluster << header.cluster_bits;
            return Err(Qcow2Error::RefcountTooLow { offset, stored: largest, needed: u64::from(*needed) });
        }
        // The reserve usage saturates, so the exact number is unknown.
        if *needed == u16::MAX {
            return Err(Qcow2Error::Unsupported(format!("repairing a cluster with {needed} or more references")));
        }
    }
    Ok(())
}

/// Removes the refcount blocks that count only clusters past the end of the file, which the check refuses in a clean
/// image. Returns whether there were any.
fn remove_excess_blocks(file: &dyn DomainFile, header: &Header, references: &References) -> Result<bool, Qcow2Error> {
    let needed = file.stat()?.bytes.div_ceil(header.cluster_bytes()).div_ceil(refcounts_per_block(header) as u64);
    let mut removed = false;
    for block in references.blocks.iter().filter(|block| block.index >= needed) {
        file.write_at(&[0; 8], header.refcount_table_offset + block.index * 8)?;
        removed = true;
    }
    Ok(removed)
}

fn write_refcounts(
    file: &dyn DomainFile,
    header: &Header,
    references: &References,
    cancel: &CancelFlag,
) -> Result<(), Qcow2Error> {
    for block in &references.blocks {
        let index = usize::try_from(block.index).unwrap_or(usize::MAX);
        let counts = references.usage.references().chunks(refcounts_per_block(header)).nth(index).unwrap_or_default();
        update(file, block.offset, header.cluster_bytes(), cancel, |bytes| {
            bytes.fill(0);
            for (within, count) in counts.iter().enumerate() {
                set_refcount(bytes, within, header.refcount_order, u64::from(*count));
            }
        })?;
    }
    Ok(())
}

/// Sets the COPIED flag in the active tables exactly where the refcount is 1. The flags of snapshots have no meaning.
fn write_copied_flags(
    file: &dyn DomainFile,
    header: &Header,
    usage: &ClusterUsage,
    cancel: &CancelFlag,
) -> Result<(), Qcow2Error> {
    let update_table = |offset: u64, length: u64, entry_bytes: usize| {
        update(file, offset, length, cancel, |table| {
            for place in table.chunks_exact_mut(entry_bytes).filter_map(<[u8]>::first_chunk_mut::<8>) {
                let entry = u64::from_be_bytes(*place);
                if entry & COMPRESSED == 0 && entry & OFFSET_MASK != 0 {
                    let flag = if usage.references_at(entry & OFFSET_MASK) == 1 { COPIED } else { 0 };
                    *place = (entry & !COPIED | flag).to_be_bytes();
                }
            }
        })
    };
    let l1_entries = u64::from(header.l1_entries);
    update_table(header.l1_offset, l1_entries * 8, 8)?;
    each_entry(&FileImage::new(file)?, header.l1_offset, l1_entries, |_, entry| match entry & OFFSET_MASK {
        0 => Ok(()),
        table => update_table(table, header.cluster_bytes(), if header.extended_l2 { 16 } else { 8 }),
    })
}

/// Reads a table, applies `change`, and writes the table only if it differs.
fn update(
    file: &dyn DomainFile,
    offset: u64,
    length: u64,
    cancel: &CancelFlag,
    change: impl FnOnce(&mut [u8]),
) -> Result<(), Qcow2Error> {
    if cancel.is_set() {
        return Err(Qcow2Error::Cancelled);
    }
    let image = FileImage::of_size(file, offset + length);
    let old = read_bytes(&image, offset, usize::try_from(length).unwrap_or(0))?;
    let mut new = old.clone();
    change(&mut new);
    if new != old {
        file.write_at(&new, offset)?;
    }
    Ok(())
}

/// Clears the dirty bit. Also clears unknown autoclear bits, as the format requires: their clusters were not counted.
fn mark_clean(file: &dyn DomainFile, header: &Header) -> Result<(), Qcow2Error> {
    let mut sector = require_unchanged(file, header)?;
    for (at, kept) in [(INCOMPATIBLE_AT, !INCOMPATIBLE_DIRTY), (AUTOCLEAR_AT, AUTOCLEAR_BITMAPS)] {
        if let Some(place) = sector.get_mut(at..).and_then(<[u8]>::first_chunk_mut::<8>) {
            *place = (u64::from_be_bytes(*place) & kept).to_be_bytes();
        }
    }
    Ok(file.write_at(&sector, 0)?)
}
