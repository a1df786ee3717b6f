//! Receives a snapshot from a peer into a temporary file. The file is used only once it is complete, synced and
//! verified; otherwise it is removed.

use super::directory::Loaded;
use super::directory::SnapshotDirectory;
use super::directory::Temporary;
use super::file::SnapshotFile;
use super::format::SnapshotError;
use crate::disk::FileWriter;
use bytes::Bytes;
use std::io;
use std::sync::Arc;

/// A snapshot that is arriving.
#[derive(Debug)]
pub struct SnapshotReceiver {
    dir: SnapshotDirectory,
    /// `None` only while a chunk is being written.
    file: Option<Box<dyn FileWriter>>,
    temporary: Arc<Temporary>,
    announced: u64,
    received: u64,
}

impl SnapshotReceiver {
    /// Makes the temporary file for a snapshot of `length` bytes.
    pub async fn begin(dir: &SnapshotDirectory, length: u64) -> io::Result<Self> {
        let directory = dir.clone();
        let (temporary, file) = dir.disk().blocking(move || directory.create_temporary()).await?;
        Ok(SnapshotReceiver { dir: dir.clone(), file: Some(file), temporary, announced: length, received: 0 })
    }

    /// Writes the next chunk. Fails if the announced length is exceeded. Any error ends the transfer.
    pub async fn append(&mut self, chunk: Bytes) -> Result<(), SnapshotError> {
        self.received += chunk.len() as u64;
        let Some(mut file) = self.file.take() else { return Err(SnapshotError::Other) };
        if self.received > self.announced {
            return Err(SnapshotError::Other);
        }
        let written = self
            .dir
            .disk()
            .blocking(move || {
                file.append(&chunk)?;
                Ok(file)
            })
            .await?;
        self.file = Some(written);
        Ok(())
    }

    /// Syncs and verifies the file, and loads its state. A wrong length or hash, corruption or a newer version is
    /// refused here, before Raft discards any of its log.
    pub async fn finish(mut self, hash: [u8; 32]) -> Result<SnapshotFile, SnapshotError> {
        let Some(mut file) = self.file.take() else { return Err(SnapshotError::Other) };
        if self.received != self.announced {
            return Err(SnapshotError::Other);
        }
        let dir = self.dir.clone();
        let temporary = self.temporary.clone();
        let received = self
            .dir
            .disk()
            .blocking(move || {
                file.sync()?;
                let disk = dir.disk();
                let transfers = dir.transfers();
                Ok(SnapshotFile::open(disk, temporary.name(), Some(temporary.clone()), transfers))
            })
            .await?;
        let Loaded { mut file, state } = received?;
        if file.hash != hash {
            return Err(SnapshotError::Other);
        }
        file.arrived = Some(Arc::new(state));
        Ok(file)
    }
}
