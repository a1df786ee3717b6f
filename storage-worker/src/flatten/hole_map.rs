//! Knows which blocks of a qcow2 file are holes. An image with preallocated metadata maps all of them as data.
//!
//! Each run of data costs two calls, which cannot overlap, because they share the file's position. So the holes of a
//! segment are read only when it is first needed.

use std::ops::Range;

use sdm_host_io::copy::CopyError;
use sdm_host_io::driver::DomainFile;

const SEGMENT_BLOCKS: u64 = 1024;

/// One bit for each block, which takes 2 MiB per TiB with blocks of 64 KiB.
#[derive(Debug)]
pub(super) struct HoleMap {
    file_bytes: u64,
    block_bytes: u64,
    has_data: Vec<u64>,
    is_segment_read: Vec<bool>,
    /// The offset of the last question to the storage, and the next run of data from there. The run is empty at the
    /// file's end if there is none.
    last_answer: (u64, Range<u64>),
}

impl HoleMap {
    /// A block with any data is no hole.
    pub fn new(file_bytes: u64, block_bytes: u64) -> Self {
        let blocks = file_bytes.div_ceil(block_bytes);
        let has_data = vec![0; blocks.div_ceil(64) as usize];
        let is_segment_read = vec![false; blocks.div_ceil(SEGMENT_BLOCKS) as usize];
        Self { file_bytes, block_bytes, has_data, is_segment_read, last_answer: (0, 0..0) }
    }

    /// Whether the synced file has a hole at `offset`, and for how many bytes that stays so, up to `limit`.
    pub fn run_at(&mut self, file: &dyn DomainFile, offset: u64, limit: u64) -> Result<(bool, u64), CopyError> {
        let mut block = offset / self.block_bytes;
        self.read_segment_of(file, block)?;
        let is_hole = self.is_known_hole(block);
        block += 1;
        while block * self.block_bytes - offset < limit {
            self.read_segment_of(file, block)?;
            if self.is_known_hole(block) != is_hole {
                break;
            }
            block += 1;
        }
        Ok((is_hole, limit.min(block * self.block_bytes - offset)))
    }

    /// Whether the range is a hole, as far as the segments that were read show it.
    pub fn covers(&self, range: &Range<u64>) -> bool {
        (range.start / self.block_bytes..range.end.div_ceil(self.block_bytes)).all(|block| self.is_known_hole(block))
    }

    /// Beyond the file's end nothing is a hole, so that a read reports it.
    fn is_known_hole(&self, block: u64) -> bool {
        block * self.block_bytes < self.file_bytes
            && self.is_segment_read[(block / SEGMENT_BLOCKS) as usize]
            && self.has_data[(block / 64) as usize] >> (block % 64) & 1 == 0
    }

    fn read_segment_of(&mut self, file: &dyn DomainFile, block: u64) -> Result<(), CopyError> {
        let segment = block / SEGMENT_BLOCKS;
        if self.is_segment_read.get(segment as usize) != Some(&false) {
            return Ok(());
        }
        let mut at = segment * SEGMENT_BLOCKS * self.block_bytes;
        let end = self.file_bytes.min(at + SEGMENT_BLOCKS * self.block_bytes);
        while at < end {
            let run = self.next_data(file, at)?;
            if run.start >= end {
                break;
            }
            let blocks = run.start.max(at) / self.block_bytes..run.end.min(end).div_ceil(self.block_bytes);
            at = blocks.end * self.block_bytes;
            for block in blocks {
                self.has_data[(block / 64) as usize] |= 1 << (block % 64);
            }
        }
        self.is_segment_read[segment as usize] = true;
        Ok(())
    }

    fn next_data(&mut self, file: &dyn DomainFile, offset: u64) -> Result<Range<u64>, CopyError> {
        let (asked, run) = &self.last_answer;
        if (*asked..run.end).contains(&offset) {
            return Ok(run.clone());
        }
        let run = match file.next_data(offset).map_err(CopyError::Source)? {
            Some(run) => run,
            None => {
                // The lost end of a file that another program has truncated is no hole.
                let at = file.stat().map_err(CopyError::Source)?.bytes;
                if at < self.file_bytes {
                    return Err(CopyError::SourceCut { entry: file.entry().to_owned(), at });
                }
                self.file_bytes..self.file_bytes
            }
        };
        self.last_answer = (offset, run.clone());
        Ok(run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::driver::DomainDriver;
    use sdm_host_io::driver::EntryPath;
    use sdm_host_io::driver::FileStorage;
    use sdm_host_io::driver::OpenHow;
    use sdm_host_io::driver::Storage;
    use std::os::unix::fs::FileExt;

    const BLOCK: u64 = 64 << 10;
    const SEGMENT: u64 = SEGMENT_BLOCKS * BLOCK;

    #[tokio::test]
    async fn segments_are_read_when_they_are_needed_and_a_lost_end_is_no_hole() {
        let directory = tempfile::tempdir().unwrap();
        let image = std::fs::File::create(directory.path().join("image")).unwrap();
        for segment in 0..3 {
            image.write_all_at(&[1; BLOCK as usize], segment * SEGMENT + BLOCK).unwrap();
        }
        image.set_len(3 * SEGMENT).unwrap();
        let driver = FileStorage.open_root(directory.path()).await.unwrap();
        let file = driver.open(&EntryPath::parse("image").unwrap(), OpenHow::READ_VOLUME).await.unwrap();
        let mut map = HoleMap::new(3 * SEGMENT, BLOCK);
        assert_eq!(map.run_at(&file, BLOCK, SEGMENT).unwrap(), (false, BLOCK));
        assert_eq!(map.is_segment_read, [true, false, false]);

        image.set_len(2 * SEGMENT).unwrap();
        let found = map.run_at(&file, 2 * SEGMENT + BLOCK, BLOCK);
        assert!(matches!(found, Err(CopyError::SourceCut { at, .. }) if at == 2 * SEGMENT), "{found:?}");
    }
}
