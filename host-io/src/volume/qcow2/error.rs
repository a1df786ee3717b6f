//! The reasons why a qcow2 image is refused, with their reason codes and hints.

use crate::driver::StorageError;
use sdm_proto::reason::Reason;

#[derive(Debug, thiserror::Error)]
pub enum Qcow2Error {
    /// The file could not be read. This is the only transient error.
    #[error("the image cannot be read")]
    Storage(#[from] StorageError),
    #[error("the check was stopped")]
    Cancelled,
    #[error("the image is empty")]
    Empty,
    #[error("the file does not start with a qcow2 header")]
    NotQcow2,
    /// A version that is neither 2 nor 3.
    #[error("qcow2 version {0} is not supported")]
    Version(u32),
    /// The header or a table breaks the format's rules.
    #[error("{0}")]
    Invalid(String),
    /// A virtual size past the limit.
    #[error("the image's virtual size of {bytes} bytes is larger than the limit of {limit} bytes")]
    TooLarge { bytes: u64, limit: u64 },
    /// A feature that cannot be verified.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// A layout that can be read, but not changed by a merge in place.
    #[error("{0} is not supported")]
    NotInPlace(String),
    #[error("the image is encrypted ({0})")]
    Encrypted(&'static str),
    #[error("the image keeps its data in another file{0}")]
    DataFile(String),
    #[error("the image names a backing file: `{0}`")]
    BackingFile(String),
    /// The header has the corrupt bit.
    #[error("the image is marked as corrupt")]
    MarkedCorrupt,
    /// The image was not closed cleanly.
    #[error("the image was not closed properly: its refcounts are not up to date")]
    Dirty,
    /// The file ends before something that it refers to.
    #[error("{what} at byte {offset} with {length} bytes is outside the file, which ends at byte {file_bytes}")]
    OutsideFile {
        what: &'static str,
        offset: u64,
        length: u64,
        /// The size of the file.
        file_bytes: u64,
    },
    /// An offset that is not a cluster's beginning.
    #[error("{what} at byte {offset} is not aligned to a cluster")]
    Misaligned { what: &'static str, offset: u64 },
    /// Two structures share a cluster.
    #[error("{what} at byte {offset} overlaps other tables of the image")]
    Overlap { what: &'static str, offset: u64 },
    /// A write would destroy what another reference needs.
    #[error("the cluster at byte {offset} has {needed} references, but a refcount of {stored}")]
    RefcountTooLow {
        offset: u64,
        stored: u64,
        /// The number of references.
        needed: u64,
    },
    /// A compressed cluster that does not decompress.
    #[error("the compressed cluster at byte {offset} does not decompress")]
    Compressed {
        /// Where its bytes begin.
        offset: u64,
    },
    /// A feature that a byte copy keeps, but this operation would lose.
    #[error("the image holds {what}, which would be lost")]
    WouldBeLost {
        /// The feature, with its count or names.
        what: String,
        hint: &'static str,
    },
    /// A write would go into a shared cluster.
    #[error("the cluster at byte {offset} is marked as unshared, but has {needed} references")]
    SharedButCopied {
        offset: u64,
        /// The number of references.
        needed: u64,
    },
    /// Another process changed the image.
    #[error("another process changed the image during this operation")]
    ChangedMeanwhile,
}

/// Formats a count with a noun that takes a regular plural.
pub fn counted(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl Qcow2Error {
    /// The reason code; `None` for a storage error or a cancellation, which are not the image's fault.
    pub fn code(&self) -> Option<Reason> {
        Some(match self {
            Self::Storage(_) | Self::Cancelled => return None,
            Self::Empty => Reason::ImageEmpty,
            Self::NotQcow2 | Self::Invalid(_) | Self::Misaligned { .. } => Reason::Qcow2Invalid,
            Self::TooLarge { .. } => Reason::SizeInvalid,
            Self::Version(_) | Self::Unsupported(_) | Self::NotInPlace(_) | Self::WouldBeLost { .. } => {
                Reason::Qcow2Unsupported
            }
            Self::Encrypted(_) => Reason::Qcow2Encrypted,
            Self::DataFile(_) => Reason::Qcow2DataFile,
            Self::BackingFile(_) => Reason::Qcow2BackingFile,
            Self::OutsideFile { .. } => Reason::Qcow2Truncated,
            Self::Dirty => Reason::Qcow2Dirty,
            Self::ChangedMeanwhile => Reason::VolumeInUse,
            Self::MarkedCorrupt
            | Self::Overlap { .. }
            | Self::RefcountTooLow { .. }
            | Self::Compressed { .. }
            | Self::SharedButCopied { .. } => Reason::Qcow2Corrupt,
        })
    }

    /// What to do about it.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Storage(_) | Self::Cancelled => "",
            Self::Empty => "specify a file that contains an image",
            Self::NotQcow2 => "import it without --format, so that sdm detects its format and converts it if needed",
            Self::TooLarge { .. } => "shrink a copy of it first: `qemu-img resize --shrink`",
            Self::Version(_) | Self::Unsupported(_) => {
                "convert it first: `qemu-img convert -O qcow2 OLD NEW`, with `-B PARENT -F FORMAT` if it has a backing file"
            }
            Self::NotInPlace(_) => "delete the snapshot without --in-place",
            Self::Encrypted(_) => "decrypt it first: `qemu-img convert` with the secret writes a plain copy",
            Self::DataFile(_) => {
                "import it with --with-backing, or make it one file first: `qemu-img convert -O qcow2 OLD NEW`"
            }
            Self::BackingFile(_) => {
                "import it with --with-backing, or collapse the chain first: `qemu-img convert -O qcow2 OLD NEW`"
            }
            Self::OutsideFile { .. } => {
                "the file is truncated or was not copied completely; copy it again from its origin"
            }
            Self::MarkedCorrupt | Self::Dirty | Self::RefcountTooLow { .. } | Self::SharedButCopied { .. } => {
                "repair a copy with `qemu-img check -r all`, and verify its content before use"
            }
            Self::ChangedMeanwhile => "find out which other process has the image open",
            Self::WouldBeLost { hint, .. } => hint,
            Self::Invalid(_) | Self::Misaligned { .. } | Self::Overlap { .. } | Self::Compressed { .. } => {
                "inspect the image with `qemu-img check`, and use an intact copy"
            }
        }
    }
}
