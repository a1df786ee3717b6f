//! Reads the backing file name of an image that another program made, and gives the same backing file another name.

use super::FileImage;
use super::Header;
use super::Qcow2Error;
use super::be::u32_at;
use super::be::u64_at;
use super::extensions::extension_in;
use super::header::BACKING_NAME_BYTES_MAX;
use super::header::Backing;
use super::image::read_bytes;
use super::in_place::grow::SECTOR_BYTES;
use crate::driver::DomainFile;

/// The name's offset (8 bytes) and length (4 bytes) in the header.
const OFFSET_AT: usize = 8;
const LENGTH_AT: usize = 16;

/// The extension that names the backing file's format.
const FORMAT_EXTENSION: u32 = 0xE279_2ACA;

/// Reads and validates a header, whichever backing file it names. The name is untrusted.
pub fn read_foreign_header(file: &dyn DomainFile) -> Result<Header, Qcow2Error> {
    let image = FileImage::new(file)?;
    let sector = read_bytes(&image, 0, SECTOR_BYTES)?;
    let length = u32_at(&sector, LENGTH_AT).unwrap_or(0).min(BACKING_NAME_BYTES_MAX);
    match u64_at(&sector, OFFSET_AT).filter(|offset| (1..super::Image::bytes(&image)).contains(offset)) {
        Some(offset) => {
            let name = read_bytes(&image, offset, length as usize)?;
            Header::read_layer(&image, Backing::Named(&String::from_utf8_lossy(&name)))
        }
        None => Header::read_layer(&image, Backing::None),
    }
}

/// The format in which QEMU opens the backing file of a validated header. QEMU probes the file if there is none.
pub fn read_backing_format(file: &dyn DomainFile, header: &Header) -> Result<Option<String>, Qcow2Error> {
    let image = FileImage::new(file)?;
    let bytes = header.cluster_bytes().min(super::Image::bytes(&image));
    let cluster = read_bytes(&image, 0, usize::try_from(bytes).unwrap_or(0))?;
    Ok(extension_in(&cluster, FORMAT_EXTENSION).map(|format| String::from_utf8_lossy(format).into_owned()))
}

/// Durably changes the backing file name, and nothing else. The caller holds the write lock, and ensures that both
/// names lead to the same data. A sector write is atomic, so a power failure leaves the old name or the new one.
pub fn rename_backing(file: &dyn DomainFile, to: &str) -> Result<(), Qcow2Error> {
    let header = read_foreign_header(file)?;
    let Some(old) = header.backing.as_deref().filter(|old| *old != to) else { return Ok(file.sync()?) };
    let mut sector = read_bytes(&FileImage::new(file)?, 0, SECTOR_BYTES)?;
    let mut offset = u64_at(&sector, OFFSET_AT).unwrap_or(0);
    let start = usize::try_from(offset).unwrap_or(usize::MAX);
    if let Some(place) = sector.get_mut(start..).and_then(|rest| rest.get_mut(..to.len())) {
        place.copy_from_slice(to.as_bytes());
    } else {
        // The name is not in the header's sector. Write the new one behind it, where the cluster is unused.
        offset = offset.saturating_add(old.len() as u64);
        if offset.saturating_add(to.len() as u64) > header.cluster_bytes() {
            return Err(Qcow2Error::Unsupported("a backing file name at the end of the first cluster".to_owned()));
        }
        file.write_at(to.as_bytes(), offset)?;
        file.sync()?;
    }
    let fields = offset.to_be_bytes().into_iter().chain((to.len() as u32).to_be_bytes());
    for (byte, new) in sector.iter_mut().skip(OFFSET_AT).zip(fields) {
        *byte = new;
    }
    file.write_at(&sector, 0)?;
    Ok(file.sync()?)
}
