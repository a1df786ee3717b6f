//! Reads and decompresses the bytes of a layer's file.

use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

use bytes::Bytes;
use sdm_proto::digest::BLOCK_BYTES;

use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::filled_buffer;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::FileHash;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Compression;

use super::FlattenError;
use super::hole_map::HoleMap;

/// Reads a layer's bytes from any thread.
#[derive(Debug)]
pub(super) struct LayerBytes {
    pub file: Arc<dyn DomainFile>,
    pub file_bytes: u64,
    /// The digest that the flatten verifies.
    pub digest: Option<FileHash>,
    pub compression: Compression,
    pub cluster_bytes: usize,
    /// Set at the first lookup of data in a qcow2 file that maps many holes.
    pub holes: Mutex<Option<HoleMap>>,
}

impl LayerBytes {
    /// Whether earlier lookups have shown that a range of the file is a hole.
    pub fn is_known_hole(&self, range: &Range<u64>) -> bool {
        self.holes.lock().unwrap_or_else(PoisonError::into_inner).as_ref().is_some_and(|holes| holes.covers(range))
    }

    /// Fills `buffer` from an offset of the file.
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), FlattenError> {
        let wanted = buffer.len();
        let read = self.file.read_at(buffer, offset).map_err(CopyError::Source)?;
        if read < wanted {
            let at = offset.saturating_add(read as u64);
            return Err(CopyError::SourceCut { entry: self.file.entry().to_owned(), at }.into());
        }
        Ok(())
    }

    /// Reads compressed clusters with one aligned call, which bypasses the page cache.
    pub fn read_compressed(&self, range: Range<u64>) -> Result<CompressedRun, FlattenError> {
        // Whole blocks can be verified without another read.
        let alignment =
            if range.end - range.start >= BLOCK_BYTES as u64 { BLOCK_BYTES } else { DIRECT_ALIGNMENT } as u64;
        let start = range.start - range.start % alignment;
        let end = range.end.next_multiple_of(alignment).min(self.file_bytes);
        let length = usize::try_from(end.saturating_sub(start)).unwrap_or(0);
        let bytes = filled_buffer(length, |buffer| self.read(buffer, start))?;
        Ok(CompressedRun { start, bytes })
    }

    /// Fills `buffer` from the compressed cluster at `host`, starting `within` bytes into the cluster.
    pub fn decompress(
        &self,
        buffer: &mut [u8],
        run: &CompressedRun,
        host: Range<u64>,
        within: u64,
    ) -> Result<(), FlattenError> {
        let place = |offset: u64| usize::try_from(offset.saturating_sub(run.start)).unwrap_or(usize::MAX);
        let stored = run.bytes.get(place(host.start)..place(host.end).min(run.bytes.len())).unwrap_or_default();
        let is_valid = if buffer.len() == self.cluster_bytes {
            qcow2::decompress(self.compression, stored, buffer)
        } else {
            let mut cluster = vec![0; self.cluster_bytes];
            let is_valid = qcow2::decompress(self.compression, stored, &mut cluster);
            let part =
                cluster.get(usize::try_from(within).unwrap_or(usize::MAX)..).and_then(|rest| rest.get(..buffer.len()));
            part.map(|part| buffer.copy_from_slice(part)).is_some() && is_valid
        };
        let invalid =
            || FlattenError::of_layer(self.file.entry(), qcow2::Qcow2Error::Compressed { offset: host.start });
        is_valid.then_some(()).ok_or_else(invalid)
    }
}

/// Bytes of a layer's file that hold compressed clusters.
#[derive(Debug, Default)]
pub(super) struct CompressedRun {
    /// The offset in the file of the first byte.
    start: u64,
    bytes: Bytes,
}

impl CompressedRun {
    /// The whole blocks of the digest that the run holds, with their offsets.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, &[u8; BLOCK_BYTES])> {
        let first = self.start.next_multiple_of(BLOCK_BYTES as u64);
        let bytes = self.bytes.get((first - self.start) as usize..).unwrap_or_default();
        (first..).step_by(BLOCK_BYTES).zip(bytes.as_chunks().0)
    }
}
