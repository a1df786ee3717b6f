//! Finds the runs of data in a sparse file.

use std::ops::Range;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::StorageError;

/// The first run of data at or after `offset`. Callers take `None` for the end of the file's data.
pub(super) fn next_run(
    offset: u64,
    seek: impl Fn(SeekFrom) -> Result<u64, StorageError>,
    file_bytes: impl Fn() -> Result<u64, StorageError>,
) -> Result<Option<Range<u64>>, StorageError> {
    let rest = |start| Ok(Some(start..file_bytes()?).filter(|range| !range.is_empty()));
    let start = match seek(SeekFrom::Data(offset)) {
        Ok(start) => start,
        Err(error) => match error.source.raw_os_error().map(Errno::from_raw_os_error) {
            Some(Errno::NXIO) => return Ok(None),
            // Without a hole map everything is data.
            Some(Errno::INVAL | Errno::OPNOTSUPP) => return rest(offset),
            _ => return Err(error),
        },
    };
    let end = seek(SeekFrom::Hole(start))?;
    // A preallocated range is data while its pages are cached, so it can become a hole between the two calls.
    if end <= start { rest(start) } else { Ok(Some(start..end)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_becomes_a_hole_does_not_hide_the_later_data() {
        let evicted = |_| Ok(4096);
        assert_eq!(next_run(0, evicted, || Ok(1 << 20)).unwrap(), Some(4096..1 << 20));
    }
}
