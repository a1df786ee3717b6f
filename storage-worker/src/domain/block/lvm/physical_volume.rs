//! Reads LVM's label and text from a LUN.
//!
//! `lvm` does not write plain files, so those have the text in sdm's own form: a pointer at 4 KiB selects one of two places.

use std::sync::Arc;

use crate::domain::block::Area;
use crate::domain::block::layout::MIB;
use crate::domain::block::sealed::read_sealed;
use crate::domain::block::sealed::write_sealed;
use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::Lun;
use crate::driver::StorageError;

const BLOCK_BYTES: u64 = DIRECT_ALIGNMENT as u64;
const SECTOR_BYTES: usize = 512;
const TEXT_BYTES_MAX: u64 = 128 * MIB;
const AREA_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
const POINTER_KIND: &[u8; 8] = b"SDM_VGAT";
const TEXT_KIND: &[u8; 8] = b"SDM_VGTX";

/// What LVM's label says.
pub(super) struct LvmLabel {
    /// Without dashes.
    pub id: String,
    /// The offsets of the metadata areas. A second one is at the end of the LUN.
    pub areas: Vec<u64>,
}

fn number(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Whether the bytes have the checksum that `stated` begins with.
fn has_checksum(bytes: &[u8], stated: &[u8]) -> bool {
    let mut hasher = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
    hasher.update(bytes);
    stated.starts_with(&(!hasher.finalize()).to_le_bytes())
}

/// Empty if the range is not on the LUN.
fn read(lun: &Arc<dyn Lun>, offset: u64, bytes: u64) -> Result<Vec<u8>, StorageError> {
    if offset.saturating_add(bytes) > lun.bytes() || bytes == 0 {
        return Ok(Vec::new());
    }
    let before = offset % BLOCK_BYTES;
    let blocks = Area::new(lun, offset - before, (before + bytes).next_multiple_of(BLOCK_BYTES)).read()?;
    Ok(blocks[before as usize..][..bytes as usize].to_vec())
}

pub(super) fn read_label(lun: &Arc<dyn Lun>) -> Result<Option<LvmLabel>, StorageError> {
    let decode = |sector: &[u8]| {
        if !sector.starts_with(b"LABELONE") || !has_checksum(&sector[20..], &sector[16..]) {
            return None;
        }
        let header = sector.get(number(sector, 20)? as u32 as usize..)?;
        // Two lists of offsets and sizes follow the id and the size, each with a zero at its end: data, then metadata.
        let offsets: Vec<u64> = header.get(40..)?.chunks(16).filter_map(|pair| number(pair, 0)).collect();
        let areas = offsets.split(|offset| *offset == 0).nth(1)?.to_vec();
        Some(LvmLabel { id: String::from_utf8_lossy(&header[..32]).into_owned(), areas })
    };
    Ok(read(lun, 0, 4 * SECTOR_BYTES as u64)?.chunks(SECTOR_BYTES).find_map(decode))
}

/// The committed text of each metadata area that is in use and intact.
pub(super) fn read_texts(lun: &Arc<dyn Lun>) -> Result<Vec<String>, StorageError> {
    if !lun.properties()?.is_device {
        let area = |offset: u64| Area::new(lun, offset, lun.bytes().saturating_sub(offset).min(TEXT_BYTES_MAX));
        let text = read_pointer(lun)?.map(|offset| read_sealed(&area(offset), TEXT_KIND)).transpose()?;
        return Ok(text.flatten().into_iter().collect());
    }
    let mut texts = Vec::new();
    for start in read_label(lun)?.into_iter().flat_map(|label| label.areas) {
        let header = read(lun, start, SECTOR_BYTES as u64)?;
        let [area_bytes, offset, bytes] = [32, 40, 48].map(|at| number(&header, at).unwrap_or(0));
        let is_valid = (1..=TEXT_BYTES_MAX).contains(&bytes)
            && header[4..].starts_with(AREA_MAGIC)
            && has_checksum(&header[4..], &header);
        // The flag is set by `--metadataignore`.
        if !is_valid || header[60] & 1 == 1 {
            continue;
        }
        // The area is a ring buffer after its header.
        let first = bytes.min(area_bytes.saturating_sub(offset));
        let wrapped = read(lun, start + SECTOR_BYTES as u64, bytes - first)?;
        let text = [read(lun, start.saturating_add(offset), first)?, wrapped].concat();
        texts.extend(has_checksum(&text, &header[56..]).then(|| String::from_utf8_lossy(&text).into_owned()));
    }
    Ok(texts)
}

fn read_pointer(file: &Arc<dyn Lun>) -> Result<Option<u64>, StorageError> {
    read_sealed(&Area::new(file, BLOCK_BYTES, BLOCK_BYTES), POINTER_KIND)
}

/// Atomically and durably replaces the text of a plain file whose extents begin at `end`.
pub(super) fn write_to_file(file: &Arc<dyn Lun>, end: u64, text: &str) -> Result<(), StorageError> {
    let first = 2 * BLOCK_BYTES;
    let bytes = (end - first) / first * BLOCK_BYTES;
    let offset = if read_pointer(file)? == Some(first) { first + bytes } else { first };
    // The current pointer may be one that an earlier attempt did not flush.
    file.flush()?;
    write_sealed(&Area::new(file, offset, bytes), TEXT_KIND, &text)?;
    write_sealed(&Area::new(file, BLOCK_BYTES, BLOCK_BYTES), POINTER_KIND, &offset)
}
