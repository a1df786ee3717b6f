//! Recognizes image formats by their magic bytes. A guest controls those bytes of a raw disk, so `--format` always wins.

use clap::ValueEnum;
use std::fmt;
use strum::IntoStaticStr;

/// Enough bytes to contain every magic number.
pub const HEAD_BYTES: usize = 512;

/// The offset of the VDI magic number.
const VDI_AT: usize = 0x40;

/// Starts the footer of a VHD, and the copy of the footer at the start of a dynamic VHD.
pub const VHD_MAGIC: &[u8] = b"conectix";

/// Starts the delta of a snapshot on VMFS 6.
pub const SESPARSE_MAGIC: &[u8] = &0xcafe_babe_u64.to_le_bytes();

/// What a server often sends instead of an image.
pub const HTML_PAGE: &str = "an HTML page";

/// The text of an error, a listing or a pointer file.
pub const TEXT: &str = "text";

pub const TAR_ARCHIVE: &str = "a tar archive";

pub const VMA_BACKUP: &str = "a VMA backup of Proxmox";

/// A format that can be imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ImageFormat {
    /// Raw image
    Raw,
    /// QEMU copy-on-write image
    Qcow2,
    /// VMware image, converted to raw
    Vmdk,
    /// Virtual PC or Azure image, converted to raw
    #[value(alias = "vpc")]
    Vhd,
    /// Hyper-V image, converted to raw
    Vhdx,
    /// VirtualBox image, converted to raw
    Vdi,
}

impl ImageFormat {
    /// The value of `--format`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// QEMU's name of the format.
    pub fn driver(self) -> &'static str {
        if self == Self::Vhd { "vpc" } else { self.as_str() }
    }
}

impl fmt::Display for ImageFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raw | Self::Qcow2 => f.write_str(self.as_str()),
            _ => f.write_str(&self.as_str().to_uppercase()),
        }
    }
}

/// What the first bytes show, if it is not plain guest data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    Image(ImageFormat),
    /// A raw disk if the guest encrypted it.
    Luks,
    /// A file that cannot be imported.
    Other(&'static str),
}

/// Returns what the magic number in `head` stands for.
#[must_use]
pub fn known_image(head: &[u8]) -> Option<Known> {
    const MARKS: &[(usize, &[u8], Known)] = &[
        (0, b"QFI\xfb", Known::Image(ImageFormat::Qcow2)),
        (0, b"KDMV", Known::Image(ImageFormat::Vmdk)),
        (0, b"COWD", Known::Image(ImageFormat::Vmdk)),
        (0, SESPARSE_MAGIC, Known::Image(ImageFormat::Vmdk)),
        (0, b"# Disk DescriptorFile", Known::Image(ImageFormat::Vmdk)),
        (0, b"vhdxfile", Known::Image(ImageFormat::Vhdx)),
        (0, VHD_MAGIC, Known::Image(ImageFormat::Vhd)),
        (VDI_AT, &[0x7f, 0x10, 0xda, 0xbe], Known::Image(ImageFormat::Vdi)),
        (0, b"LUKS\xba\xbe", Known::Luks),
        (0, b"QED\0", Known::Other("a QED image")),
        (257, b"ustar", Known::Other(TAR_ARCHIVE)),
        (0, b"PK\x03\x04", Known::Other("a zip archive")),
        (0, b"7z\xbc\xaf\x27\x1c", Known::Other("a 7z archive")),
        (4, b"1AY&SY", Known::Other("a bzip2 file")),
        (0, b"\x04\x22\x4d\x18", Known::Other("an lz4 file")),
        (0, b"\x89LZO\0\r\n\x1a\n", Known::Other("an lzop file")),
        (0, b"Rar!\x1a\x07", Known::Other("a RAR archive")),
        (0, b"VMA\0\0\0\0\x01", Known::Other(VMA_BACKUP)),
        (0, b"MSWIM\0\0\0", Known::Other("a WIM archive")),
        (0, b"WithoutFreeSpace", Known::Other("a Parallels image")),
        (0, b"WithouFreSpacExt", Known::Other("a Parallels image")),
        (0, b"partclone-image", Known::Other("a Partclone image")),
    ];
    let has = |at: usize, mark: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(mark));
    let text = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head).trim_ascii_start().to_ascii_lowercase();
    let page = (text.starts_with(b"<!doctype html") || text.starts_with(b"<html")).then_some(Known::Other(HTML_PAGE));
    MARKS.iter().find(|(at, mark, _)| has(*at, mark)).map(|(_, _, known)| *known).or(page)
}

/// Whether `bytes` are UTF-8, or mostly ASCII, without control characters. They may end within a character.
pub fn is_text(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace())
        && (std::str::from_utf8(bytes).err().is_none_or(|error| error.error_len().is_none())
            || bytes.iter().filter(|byte| byte.is_ascii()).count() * 4 > bytes.len() * 3)
}

/// Whether text starts like JSON, XML or a Git LFS pointer.
pub fn is_document(text: &[u8]) -> bool {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text).trim_ascii_start();
    matches!(text.first(), Some(b'{' | b'[' | b'<')) || text.starts_with(b"version https://git-lfs")
}

/// Returns the extension of a file name if it promises a signature, also before that of a compression.
pub fn promised_format(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let name = [".gz", ".xz", ".zst"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(&name);
    // The extent of a flat VMDK is raw data.
    if name.ends_with("-flat.vmdk") {
        return None;
    }
    let (_, extension) = name.rsplit_once('.')?;
    ["qcow2", "vmdk", "vhd", "vhdx", "vdi", "ova"].into_iter().find(|known| *known == extension)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_detected_only_by_their_magic() {
        let mut vdi = [0; HEAD_BYTES];
        vdi[VDI_AT..][..4].copy_from_slice(&0xbeda_107f_u32.to_le_bytes());
        assert_eq!(known_image(&vdi), Some(Known::Image(ImageFormat::Vdi)));
        assert_eq!(known_image(b"QFI\xfb\0\0\0\x03"), Some(Known::Image(ImageFormat::Qcow2)));
        assert_eq!(known_image(b"VMA\0\0\0\0\x01"), Some(Known::Other(VMA_BACKUP)));
        assert_eq!(known_image(b"LUKS\xba\xbe"), Some(Known::Luks));
        assert_eq!(known_image(b"\xef\xbb\xbf\n<!DOCTYPE HTML>"), Some(Known::Other(HTML_PAGE)));
        for head in [&[][..], b"QFI", &[0; HEAD_BYTES], b"\xeb\x63\x90", b" QFI\xfb"] {
            assert_eq!(known_image(head), None);
        }
    }
}
