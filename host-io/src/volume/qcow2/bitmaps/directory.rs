//! Parses and checks persistent bitmaps: their directory, tables and data clusters.

use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::u16_at;
use crate::volume::qcow2::be::u32_at;
use crate::volume::qcow2::be::u64_at;
use crate::volume::qcow2::image::Image;
use crate::volume::qcow2::image::each_entry;
use crate::volume::qcow2::image::read_bytes;

const ENTRY_BYTES: usize = 24;
/// QEMU's limits.
const BITMAPS_MAX: u32 = 65535;
const DIRECTORY_BYTES_MAX: u64 = 64 << 20;
const TABLE_ENTRIES_MAX: u32 = 0x800_0000;

pub(in crate::volume::qcow2) const OFFSET_MASK: u64 = 0x00FF_FFFF_FFFF_FE00;
pub(in crate::volume::qcow2) const ALL_ONES: u64 = 1;

pub(in crate::volume::qcow2) const IN_USE: u32 = 1;
/// QEMU calls this flag `auto`.
pub(in crate::volume::qcow2) const ENABLED: u32 = 1 << 1;
/// The only type of bitmap.
pub(in crate::volume::qcow2) const DIRTY_TRACKING: u8 = 1;

/// An entry of the bitmap directory.
#[derive(Debug)]
pub(in crate::volume::qcow2) struct Bitmap {
    pub name: Vec<u8>,
    pub is_enabled: bool,
    /// Whether the bits can be trusted: QEMU saved them, and the entry has a form that QEMU would load.
    pub is_consistent: bool,
    /// log2 of the guest bytes per bit, 9..=31.
    pub granularity_bits: u8,
    pub table_offset: u64,
    entries: u32,
}

pub(in crate::volume::qcow2) fn require_limits(count: u32, directory_bytes: u64) -> Result<(), Qcow2Error> {
    if count > BITMAPS_MAX || directory_bytes > DIRECTORY_BYTES_MAX {
        return Err(Qcow2Error::Unsupported(format!("a directory of {count} bitmaps")));
    }
    Ok(())
}

pub(in crate::volume::qcow2) fn read_directory<I: Image + ?Sized>(
    image: &I,
    header: &Header,
) -> Result<Vec<Bitmap>, Qcow2Error> {
    let Some(bitmaps) = &header.bitmaps else { return Ok(Vec::new()) };
    let offset = bitmaps.directory_offset;
    let length = bitmaps.directory_bytes;
    if bitmaps.count == 0 {
        return Err(Qcow2Error::Invalid("the bitmaps extension lists no bitmaps".to_owned()));
    }
    require_limits(bitmaps.count, length)?;
    header.table("the bitmap directory", offset, length, image.bytes())?;
    let directory = read_bytes(image, offset, usize::try_from(length).unwrap_or(0))?;
    let mut rest = directory.as_slice();
    let cut = || Qcow2Error::Invalid("the bitmap directory is shorter than its entries".to_owned());
    (0..bitmaps.count).map(|_| take_entry(&mut rest, header).ok_or_else(cut)).collect()
}

fn take_entry(rest: &mut &[u8], header: &Header) -> Option<Bitmap> {
    let table_offset = u64_at(rest, 0)?;
    let entries = u32_at(rest, 8)?;
    let flags = u32_at(rest, 12)?;
    let kind = *rest.get(16)?;
    let stated_bits = *rest.get(17)?;
    let name_at = ENTRY_BYTES.checked_add(usize::try_from(u32_at(rest, 20)?).ok()?)?;
    let end = name_at.checked_add(usize::from(u16_at(rest, 18)?))?;
    let name = rest.get(name_at..end)?.to_vec();
    *rest = rest.get(end.checked_next_multiple_of(8)?..)?;
    let granularity_bits = stated_bits.clamp(9, 31);
    let is_consistent = flags & !ENABLED == 0
        && (kind, stated_bits, name_at) == (DIRTY_TRACKING, granularity_bits, ENTRY_BYTES)
        && u64::from(entries) == header.virtual_bytes.div_ceil((header.cluster_bytes() * 8) << granularity_bits);
    Some(Bitmap { name, is_enabled: flags & ENABLED != 0, is_consistent, granularity_bits, table_offset, entries })
}

/// Calls `each` with the name, offset and length of everything that the image's bitmaps use.
pub(in crate::volume::qcow2) fn each_structure<I: Image + ?Sized>(
    image: &I,
    header: &Header,
    each: &mut impl FnMut(&'static str, u64, u64) -> Result<(), Qcow2Error>,
) -> Result<(), Qcow2Error> {
    let Some(extension) = &header.bitmaps else { return Ok(()) };
    let directory = read_directory(image, header)?;
    each("the bitmap directory", extension.directory_offset, extension.directory_bytes)?;
    for Bitmap { table_offset, entries, .. } in directory.into_iter().filter(|bitmap| bitmap.entries > 0) {
        if entries > TABLE_ENTRIES_MAX {
            return Err(Qcow2Error::Unsupported(format!("a bitmap table of {entries} entries")));
        }
        header.table("a bitmap table", table_offset, u64::from(entries) * 8, image.bytes())?;
        each("a bitmap table", table_offset, u64::from(entries) * 8)?;
        each_entry(image, table_offset, u64::from(entries), |_, entry| {
            let cluster = entry & OFFSET_MASK;
            let reserved = entry & !OFFSET_MASK;
            if reserved & !ALL_ONES != 0 || (cluster != 0 && reserved != 0) {
                return Err(Qcow2Error::Invalid(format!("the bitmap entry {entry:#x} has reserved bits set")));
            }
            if cluster == 0 { Ok(()) } else { each("a bitmap's cluster", cluster, header.cluster_bytes()) }
        })?;
    }
    Ok(())
}
