//! Reads LVM's label and text from a LUN, and restores a lost label.
//!
//! `lvm` does not write plain files, so those have the text in sdm's own form: a pointer at 4 KiB selects one of two places.

use std::sync::Arc;

use crate::domain::block::Area;
use crate::domain::block::checksummed;
use crate::domain::block::layout::MIB;
use crate::domain::block::layout::Part;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::StorageError;

const BLOCK_BYTES: u64 = DIRECT_ALIGNMENT as u64;
const SECTOR_BYTES: usize = 512;
const TEXT_BYTES_MAX: u64 = 128 * MIB;
const AREA_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
/// How far after the extents a second metadata area is looked for. oVirt's has 128 MiB.
const SECOND_AREA_SEARCH_BYTES: u64 = 2 << 30;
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
    stated.starts_with(&checksum(bytes))
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
    hasher.update(bytes);
    (!hasher.finalize()).to_le_bytes()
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
        let Some(offset) = read_pointer(lun)? else { return Ok(Vec::new()) };
        let area = Area::new(lun, offset, lun.bytes().saturating_sub(offset).min(TEXT_BYTES_MAX));
        let text: Option<String> = checksummed::read_value(&area, TEXT_KIND)?;
        return Ok(text.into_iter().collect());
    }
    let Some(label) = read_label(lun)? else { return Ok(Vec::new()) };
    let mut texts = Vec::new();
    for start in label.areas {
        if let Some(area) = MetadataArea::read(lun, start)? {
            texts.extend(area.text(lun)?);
        }
    }
    Ok(texts)
}

/// The valid header of a metadata area.
struct MetadataArea {
    start: u64,
    header: Vec<u8>,
}

impl MetadataArea {
    fn read(lun: &Arc<dyn Lun>, start: u64) -> Result<Option<Self>, StorageError> {
        let header = read(lun, start, SECTOR_BYTES as u64)?;
        let is_valid = number(&header, 24) == Some(start)
            && header[4..].starts_with(AREA_MAGIC)
            && has_checksum(&header[4..], &header);
        Ok(is_valid.then_some(Self { start, header }))
    }

    fn bytes(&self) -> u64 {
        number(&self.header, 32).unwrap_or(0)
    }

    /// The flag that `--metadataignore` sets.
    fn is_ignored(&self) -> bool {
        self.header[60] & 1 == 1
    }

    /// `None` unless the area is in use and its text is intact.
    fn text(&self, lun: &Arc<dyn Lun>) -> Result<Option<String>, StorageError> {
        let offset = number(&self.header, 40).unwrap_or(0);
        let bytes = number(&self.header, 48).unwrap_or(0);
        if self.is_ignored() || !(1..=TEXT_BYTES_MAX).contains(&bytes) {
            return Ok(None);
        }
        // The area is a ring buffer after its header.
        let first = bytes.min(self.bytes().saturating_sub(offset));
        let wrapped = read(lun, self.start + SECTOR_BYTES as u64, bytes - first)?;
        let text = [read(lun, self.start.saturating_add(offset), first)?, wrapped].concat();
        Ok(has_checksum(&text, &self.header[56..]).then(|| String::from_utf8_lossy(&text).into_owned()))
    }
}

/// Whether a device has the label of the physical volume with this id, and an intact first metadata area.
pub(super) fn is_intact(device: &Arc<dyn Lun>, id: &str) -> Result<bool, StorageError> {
    let Some(label) = read_label(device)?.filter(|label| label.id == id.replace('-', "")) else { return Ok(false) };
    let Some(start) = label.areas.first() else { return Ok(true) };
    match MetadataArea::read(device, *start)? {
        Some(area) => Ok(area.is_ignored() || area.text(device)?.is_some()),
        None => Ok(false),
    }
}

/// Durably makes a device the physical volume that has this id and these extents, with an empty first metadata area.
/// `pvcreate` cannot do that while a guest has a volume on the device. sdm's own label stays.
pub(super) fn restore_label(device: &Arc<dyn Lun>, id: &str, extents: Part) -> Result<(), StorageError> {
    require_room(device, extents)?;
    let second = find_second_area(device, extents)?;
    // A partition table or a file system has its signature here, which would make LVM refuse the device.
    device.zero(BLOCK_BYTES..extents.offset.min(MIB))?;
    let first_bytes = extents.offset - BLOCK_BYTES;
    let is_ignored = second.as_ref().is_some_and(MetadataArea::is_ignored);
    Area::new(device, BLOCK_BYTES, BLOCK_BYTES).write(&area_header(BLOCK_BYTES, first_bytes, is_ignored))?;
    device.flush()?;

    let mut areas = vec![[BLOCK_BYTES, first_bytes]];
    areas.extend(second.map(|area| [area.start, area.bytes()]));
    let label_block = Area::new(device, 0, BLOCK_BYTES);
    let mut block = label_block.read()?;
    block[..4 * SECTOR_BYTES].fill(0);
    block[SECTOR_BYTES..2 * SECTOR_BYTES].copy_from_slice(&label_sector(id, device.bytes(), extents.offset, &areas));
    label_block.write(&block)?;
    device.flush()
}

/// Like `restore_label`, but it also drops the text of the second metadata area.
pub(super) fn replace_label(device: &Arc<dyn Lun>, id: &str, extents: Part) -> Result<(), StorageError> {
    require_room(device, extents)?;
    if let Some(area) = find_second_area(device, extents)? {
        Area::new(device, area.start, BLOCK_BYTES).write(&area_header(area.start, area.bytes(), area.is_ignored()))?;
    }
    restore_label(device, id, extents)
}

/// The offset of the extents comes from the group's text, which may be damaged.
fn require_room(device: &Arc<dyn Lun>, extents: Part) -> Result<(), StorageError> {
    if extents.offset >= 2 * BLOCK_BYTES {
        return Ok(());
    }
    let why = format!("LVM's extents begin at byte {}, which leaves no room for its metadata", extents.offset);
    Err(StorageError::new("write", device.path(), std::io::Error::other(why)))
}

fn find_second_area(device: &Arc<dyn Lun>, extents: Part) -> Result<Option<MetadataArea>, StorageError> {
    for start in (extents.end()..extents.end() + SECOND_AREA_SEARCH_BYTES).step_by(MIB as usize) {
        if let Some(area) = MetadataArea::read(device, start)? {
            return Ok(Some(area));
        }
    }
    Ok(None)
}

/// LVM's `mda_header`, without a text.
fn area_header(start: u64, bytes: u64, is_ignored: bool) -> Vec<u8> {
    let mut sector = [&[0; 4], AREA_MAGIC, &1_u32.to_le_bytes(), &start.to_le_bytes(), &bytes.to_le_bytes()].concat();
    sector.resize(SECTOR_BYTES, 0);
    sector[60] = u8::from(is_ignored);
    let checksum = checksum(&sector[4..]);
    sector[..4].copy_from_slice(&checksum);
    sector
}

/// LVM's `label_header` for sector 1, its `pv_header`, and the extension which says that a group uses the volume.
fn label_sector(id: &str, device_bytes: u64, extents_offset: u64, areas: &[[u64; 2]]) -> Vec<u8> {
    let mut sector = [&b"LABELONE"[..], &1_u64.to_le_bytes(), &[0; 4], &32_u32.to_le_bytes(), b"LVM2 001"].concat();
    sector.extend(id.bytes().filter(|byte| *byte != b'-'));
    sector.extend(device_bytes.to_le_bytes());
    // The lists of data areas and of metadata areas each end with zeros.
    for pair in [&[[extents_offset, 0], [0, 0]], areas, &[[0, 0]]].concat() {
        sector.extend(pair.map(u64::to_le_bytes).concat());
    }
    let version = 2_u32;
    let used_flag = 1_u32;
    sector.extend([version, used_flag].map(u32::to_le_bytes).concat());
    sector.resize(SECTOR_BYTES, 0);
    let checksum = checksum(&sector[20..]);
    sector[16..20].copy_from_slice(&checksum);
    sector
}

fn read_pointer(file: &Arc<dyn Lun>) -> Result<Option<u64>, StorageError> {
    checksummed::read_value(&Area::new(file, BLOCK_BYTES, BLOCK_BYTES), POINTER_KIND)
}

/// Atomically and durably replaces the text of a plain file whose extents begin at `end`.
pub(super) fn write_to_file(file: &Arc<dyn Lun>, end: u64, text: &str) -> Result<(), StorageError> {
    let first = 2 * BLOCK_BYTES;
    let bytes = (end - first) / first * BLOCK_BYTES;
    let offset = if read_pointer(file)? == Some(first) { first + bytes } else { first };
    // The current pointer may be one that an earlier attempt did not flush.
    file.flush()?;
    checksummed::write_value(&Area::new(file, offset, bytes), TEXT_KIND, &text)?;
    checksummed::write_value(&Area::new(file, BLOCK_BYTES, BLOCK_BYTES), POINTER_KIND, &offset)
}
