//! Changes an image's backing file or its bitmap directory by rewriting the header's first sector.
//!
//! The caller must ensure that the guest data is the same with either backing file. A sector write is atomic, so a
//! power failure leaves the old header or the new one. QEMU's table of feature names is dropped to make everything fit.

use crate::driver::DomainFile;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use crate::volume::qcow2::Qcow2Error;
use crate::volume::qcow2::be::u32_at;
use crate::volume::qcow2::be::u64_at;
use crate::volume::qcow2::encode::BACKING_FORMAT;
use crate::volume::qcow2::encode::BackingFile;
use crate::volume::qcow2::extensions::BITMAPS;
use crate::volume::qcow2::extensions::INCREMENT;
use crate::volume::qcow2::header::AUTOCLEAR_BITMAPS;
use crate::volume::qcow2::image::read_bytes;
use crate::volume::qcow2::in_place::grow::SECTOR_BYTES;
use crate::volume::qcow2::in_place::grow::put_sizes;
use crate::volume::qcow2::in_place::grow::require_unchanged;

const BACKING_OFFSET_AT: usize = 8;
const BACKING_LENGTH_AT: usize = 16;
const AUTOCLEAR_AT: usize = 88;
const HEADER_LENGTH_AT: usize = 100;

/// Names of features, for messages of programs that do not know them.
const FEATURE_NAMES: u32 = 0x6803_F857;

/// Changes the backing file from `from` to `to`. Returns `false` if it already is `to`.
///
/// # Errors
/// The header names another backing file or does not fit in one sector, or the storage fails.
pub fn rebase(file: &dyn DomainFile, from: Backing<'_>, to: Option<&BackingFile>) -> Result<bool, Qcow2Error> {
    // The merged data must be durable before the header changes.
    file.sync()?;
    let Some(sector) = new_sector(file, from, to)? else { return Ok(false) };
    file.write_at(&sector, 0)?;
    file.sync()?;
    Ok(true)
}

/// Refuses whatever `rebase` would refuse, and writes nothing.
pub fn check_rebase(file: &dyn DomainFile, from: Backing<'_>, to: Option<&BackingFile>) -> Result<(), Qcow2Error> {
    new_sector(file, from, to).map(drop)
}

/// Whether the header names `to` as the backing file, even if the image is otherwise invalid.
pub fn names_backing(file: &dyn DomainFile, to: Option<&str>) -> Result<bool, Qcow2Error> {
    let image = FileImage::new(file)?;
    let sector = read_bytes(&image, 0, SECTOR_BYTES)?;
    let offset = u64_at(&sector, BACKING_OFFSET_AT).unwrap_or(0);
    let Some(wanted) = to else { return Ok(offset == 0) };
    let length = u32_at(&sector, BACKING_LENGTH_AT).and_then(|length| usize::try_from(length).ok());
    if offset == 0 || length != Some(wanted.len()) {
        return Ok(false);
    }
    Ok(read_bytes(&image, offset, wanted.len())? == wanted.as_bytes())
}

/// The new header sector; `None` if the change was already made.
fn new_sector(
    file: &dyn DomainFile,
    from: Backing<'_>,
    to: Option<&BackingFile>,
) -> Result<Option<Vec<u8>>, Qcow2Error> {
    let image = FileImage::new(file)?;
    let wanted = to.map_or(Backing::None, |backing| Backing::Named(&backing.name));
    if let Ok(header) = Header::read_layer(&image, wanted) {
        return header.require_clean().map(|_| None);
    }
    let header = Header::read_layer(&image, from)?.require_clean()?;
    if header.version != 3 || header.snapshots > 0 {
        let text = "changing the backing file of a version 2 image, or of an image with internal snapshots,";
        return Err(Qcow2Error::Unsupported(text.to_owned()));
    }
    let header = Header { backing: to.map(|backing| backing.name.clone()), ..header };
    sector(&image, &header, to.map(|backing| backing.format)).map(Some)
}

/// Replaces the header's sizes, tables and bitmap directory at once, if the old header is unchanged.
pub(in crate::volume::qcow2) fn replace_header(
    file: &dyn DomainFile,
    old: &Header,
    new: &Header,
) -> Result<(), Qcow2Error> {
    let sector = sector(&FileImage::new(file)?, new, None)?;
    require_unchanged(file, old)?;
    Ok(file.write_at(&sector, 0)?)
}

/// Refuses a header that `replace_header` cannot rewrite, and writes nothing.
pub(in crate::volume::qcow2) fn check_replace_header(file: &dyn DomainFile, header: &Header) -> Result<(), Qcow2Error> {
    sector(&FileImage::new(file)?, header, None).map(drop)
}

/// Encodes `header` over the stored one. The backing file's format is kept unless `format` gives a new one.
fn sector(image: &FileImage<'_>, header: &Header, format: Option<&str>) -> Result<Vec<u8>, Qcow2Error> {
    let too_long = || Qcow2Error::Unsupported("a header that does not fit into one sector".to_owned());
    let old = read_bytes(image, 0, usize::try_from(header.cluster_bytes()).unwrap_or(0))?;
    let length = u32_at(&old, HEADER_LENGTH_AT).and_then(|length| usize::try_from(length).ok()).unwrap_or(usize::MAX);
    let stored_format = backing_format(&old, length)?;
    let mut sector = old.get(..length).ok_or_else(too_long)?.to_vec();
    if header.backing.is_some()
        && let Some(format) = format.map(str::as_bytes).or(stored_format)
    {
        sector.extend(BACKING_FORMAT.to_be_bytes().iter().skip(4));
        sector.extend(u32::try_from(format.len()).unwrap_or(0).to_be_bytes());
        sector.extend(format);
        sector.resize(sector.len().next_multiple_of(8), 0);
    }
    if let Some(bitmaps) = &header.bitmaps {
        sector.extend([BITMAPS, 24, bitmaps.count, 0].into_iter().flat_map(u32::to_be_bytes));
        sector.extend([bitmaps.directory_bytes, bitmaps.directory_offset].into_iter().flat_map(u64::to_be_bytes));
    }
    sector.extend([0; 8]); // no more extensions
    let name_at = if header.backing.is_some() { sector.len() as u64 } else { 0 };
    let name = header.backing.as_deref().unwrap_or_default();
    sector.extend(name.as_bytes());
    if sector.len() > SECTOR_BYTES {
        return Err(too_long());
    }
    sector.resize(SECTOR_BYTES, 0);
    let mut put = |at: usize, bytes: &[u8]| {
        if let Some(place) = sector.get_mut(at..at + bytes.len()) {
            place.copy_from_slice(bytes);
        }
    };
    put(BACKING_OFFSET_AT, &name_at.to_be_bytes());
    put(BACKING_LENGTH_AT, &u32::try_from(name.len()).unwrap_or(0).to_be_bytes());
    // A writer must clear the autoclear features that it does not know.
    put(AUTOCLEAR_AT, &if header.bitmaps.is_some() { AUTOCLEAR_BITMAPS } else { 0 }.to_be_bytes());
    put_sizes(&mut sector, header);
    Ok(sector)
}

/// Returns the backing format among the stored extensions. Refuses an unknown extension, which would be dropped.
fn backing_format(header: &[u8], length: usize) -> Result<Option<&[u8]>, Qcow2Error> {
    let mut at = length;
    let mut format = None;
    while let Some(kind) = u32_at(header, at).filter(|kind| *kind != 0) {
        if u64::from(kind) != BACKING_FORMAT && ![FEATURE_NAMES, BITMAPS, INCREMENT].contains(&kind) {
            return Err(Qcow2Error::Unsupported(format!(
                "changing the backing file or the bitmaps of an image with the header extension {kind:#x}"
            )));
        }
        let bytes = u64_at(header, at).map_or(0, |both| both & u64::from(u32::MAX));
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        if u64::from(kind) == BACKING_FORMAT {
            format = header.get(at + 8..).and_then(|content| content.get(..bytes));
        }
        let bytes = bytes.checked_next_multiple_of(8);
        at = bytes.and_then(|bytes| at.checked_add(8)?.checked_add(bytes)).unwrap_or(usize::MAX);
    }
    Ok(format)
}
