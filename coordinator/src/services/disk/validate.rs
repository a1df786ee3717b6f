//! Validates the fields of disk requests before the state is read or changed.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::tables::catalog::Format;

/// Disk sizes are rounded up to this, the largest storage block size in use.
pub(super) const SIZE_STEP: u64 = 4096;

/// Limits the description, because every member keeps it in memory.
const DESCRIPTION_BYTES_MAX: usize = 200;

/// Parses a required format.
pub(super) fn format_of(format: i32) -> Result<Format, Refusal> {
    match v1::DiskFormat::try_from(format) {
        Ok(v1::DiskFormat::Raw) => Ok(Format::Raw),
        Ok(v1::DiskFormat::Qcow2) => Ok(Format::Qcow2),
        Ok(v1::DiskFormat::Unspecified) | Err(_) => {
            let message =
                if format == 0 { "no format was given".to_owned() } else { format!("unknown format {format}") };
            Err(Refusal::new(Class::Invalid, Reason::BadFormat, message).hint(
                "specify raw or qcow2; the format is never detected from the content, which a guest may have \
                     written",
            ))
        }
    }
}

/// Parses an optional format. `None` keeps the current one.
pub(in crate::services) fn format_if_any(format: i32) -> Result<Option<Format>, Refusal> {
    if format == 0 { Ok(None) } else { format_of(format).map(Some) }
}

pub(super) fn check_size(bytes: u64) -> Result<u64, Refusal> {
    if bytes == 0 {
        return Err(Refusal::new(Class::Invalid, Reason::SizeZero, "a disk cannot have a size of 0 bytes")
            .hint("specify a size of at least 4 KiB, or a file that is not empty"));
    }
    Ok(bytes)
}

/// Validates a size and rounds it up to a multiple of `SIZE_STEP`.
pub(in crate::services) fn rounded(bytes: u64) -> Result<u64, Refusal> {
    check_size(bytes)?.checked_next_multiple_of(SIZE_STEP).ok_or_else(|| {
        let message = format!("{bytes} bytes exceeds the maximum disk size");
        Refusal::new(Class::Invalid, Reason::SizeTooLarge, message).hint("specify a smaller size")
    })
}

/// Validates a description, which must be one line of text.
pub(in crate::services) fn description(text: String) -> Result<String, Refusal> {
    let refusal = |message: String| Refusal::new(Class::Invalid, Reason::BadDescription, message);
    if text.len() > DESCRIPTION_BYTES_MAX {
        let message =
            format!("the description is too long: {} bytes, and the limit is {DESCRIPTION_BYTES_MAX}", text.len());
        return Err(refusal(message).hint("shorten the description"));
    }
    if text.chars().any(char::is_control) {
        return Err(refusal("the description contains control characters".to_owned()).hint("use a single line of text"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_must_be_explicit() {
        assert_eq!(format_of(v1::DiskFormat::Raw as i32), Ok(Format::Raw));
        assert_eq!(format_of(v1::DiskFormat::Qcow2 as i32), Ok(Format::Qcow2));
        for unknown in [0, 3, -1] {
            assert_eq!(format_of(unknown).unwrap_err().reason, "BAD_FORMAT");
        }
        assert_eq!(format_if_any(0), Ok(None));
        assert_eq!(format_if_any(7).unwrap_err().reason, "BAD_FORMAT");
    }

    #[test]
    fn zero_size_is_refused_and_sizes_are_aligned() {
        assert_eq!(check_size(0).unwrap_err().reason, "SIZE_ZERO");
        assert_eq!(rounded(1), Ok(4096));
        assert_eq!(rounded(8192), Ok(8192));
        assert_eq!(rounded(u64::MAX).unwrap_err().reason, "SIZE_TOO_LARGE");
    }

    #[test]
    fn a_description_is_one_line() {
        assert_eq!(description("web server, rack 7".into()).as_deref(), Ok("web server, rack 7"));
        for bad in ["a\nIMAGE=b".to_owned(), "x".repeat(201)] {
            assert_eq!(description(bad).unwrap_err().reason, "BAD_DESCRIPTION");
        }
    }
}
