//! Writes the clusters of a merge. Adjacent ones share a call, and the calls overlap, so they end in any order.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::flatten::FlattenError;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;

/// A write that the next cluster may extend.
struct OpenWrite {
    offset: u64,
    bytes: Bytes,
    part: Range<usize>,
}

/// Dropping it waits for the running writes, and discards the others.
pub(super) struct ClusterWriter {
    file: Arc<dyn DomainFile>,
    pipeline: Pipeline<'static, Result<(), StorageError>>,
    /// At most one sync.
    syncing: Pipeline<'static, Result<(), StorageError>>,
    open: Option<OpenWrite>,
    /// A range to free, which the next cluster may extend.
    freed: Range<u64>,
}

impl ClusterWriter {
    pub fn new(file: &Arc<dyn DomainFile>) -> Self {
        Self {
            file: Arc::clone(file),
            pipeline: Pipeline::new(file.io_threads()),
            syncing: Pipeline::new(file.io_threads()),
            open: None,
            freed: 0..0,
        }
    }

    /// Writes a part of `bytes` at a file offset.
    pub fn write(&mut self, offset: u64, bytes: &Bytes, part: Range<usize>) -> Result<(), FlattenError> {
        if let Some(open) = &mut self.open {
            let follows_in_memory = open.bytes.as_ptr() == bytes.as_ptr() && open.part.end == part.start;
            if follows_in_memory && open.offset + open.part.len() as u64 == offset {
                open.part.end = part.end;
                return Ok(());
            }
        }
        self.submit_open()?;
        self.open = Some(OpenWrite { offset, bytes: bytes.clone(), part });
        Ok(())
    }

    /// Frees the blocks of a range of the file, if the storage can.
    pub fn free(&mut self, range: Range<u64>) -> Result<(), FlattenError> {
        if range.start != self.freed.end {
            self.submit_freed()?;
            self.freed.start = range.start;
        }
        self.freed.end = range.end;
        Ok(())
    }

    /// Runs another change of the file beside the writes.
    pub fn submit(
        &mut self,
        change: impl FnOnce(&dyn DomainFile) -> Result<(), StorageError> + Send + 'static,
    ) -> Result<(), FlattenError> {
        while self.pipeline.is_full() {
            self.take_result()?;
        }
        let file = Arc::clone(&self.file);
        self.pipeline.push(move || change(file.as_ref()));
        Ok(())
    }

    /// Begins a sync that no later write depends on, and that only bounds the dirty pages. The writes go on meanwhile.
    pub fn sync_behind(&mut self) -> Result<(), FlattenError> {
        self.finish_sync()?;
        let file = Arc::clone(&self.file);
        self.syncing.push(move || file.sync());
        Ok(())
    }

    fn finish_sync(&mut self) -> Result<(), FlattenError> {
        self.syncing.wait()?.transpose().map(drop).map_err(FlattenError::target)
    }

    /// Waits for all writes. A sync covers only those that have ended.
    pub fn drain(&mut self) -> Result<(), FlattenError> {
        self.submit_open()?;
        self.submit_freed()?;
        while !self.pipeline.is_empty() {
            self.take_result()?;
        }
        // Only one sync learns of a failed write.
        self.finish_sync()
    }

    fn submit_open(&mut self) -> Result<(), FlattenError> {
        let Some(OpenWrite { offset, bytes, part }) = self.open.take() else { return Ok(()) };
        self.submit(move |file| file.write_at(&bytes[part], offset))
    }

    fn submit_freed(&mut self) -> Result<(), FlattenError> {
        let range = std::mem::take(&mut self.freed);
        if range.is_empty() { Ok(()) } else { self.submit(move |file| file.punch_hole(range).map(drop)) }
    }

    fn take_result(&mut self) -> Result<(), FlattenError> {
        self.pipeline.wait()?.transpose().map(drop).map_err(FlattenError::target)
    }
}

impl Drop for ClusterWriter {
    fn drop(&mut self) {
        // The merge has failed for another reason, and a later sync would not learn of this one.
        if let Err(error) = self.finish_sync() {
            tracing::warn!(file = self.file.entry(), %error, "a sync has failed during a merge");
        }
    }
}
