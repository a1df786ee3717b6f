//! A handle on a verified snapshot file. It stays readable after newer snapshots replace it. A received file that is
//! never installed is removed with its last handle.

use super::contents::Contents;
use super::contents::read_contents;
use super::directory::Loaded;
use super::directory::Temporary;
use super::format::FOOTER_BYTES;
use super::format::SnapshotError;
use super::format::is_footer;
use super::transfers::Transfer;
use super::transfers::Transfers;
use crate::disk::FileReader;
use crate::disk::Files;
use crate::disk::MemberDisk;
use crate::types::SnapshotMeta;
use crate::types::TypeConfig;
use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream;
use sdm_state::State;
use std::io;
use std::sync::Arc;

/// A snapshot as openraft passes it around.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// A snapshot in its file. Clones share it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub(super) disk: MemberDisk,
    pub(super) name: String,
    pub(super) meta: SnapshotMeta,
    pub(super) length: u64,
    pub(super) hash: [u8; 32],
    pub(super) reader: Arc<dyn FileReader>,
    /// Set until it is published under its final name.
    pub(super) temporary: Option<Arc<Temporary>>,
    pub(super) transfers: Transfers,
    /// The decoded state of a received snapshot, kept until it is installed.
    pub(super) arrived: Option<Arc<State>>,
}

impl SnapshotFile {
    /// Verifies a file and loads its state in one pass. Blocks.
    pub(super) fn open(
        disk: &MemberDisk,
        name: &str,
        temporary: Option<Arc<Temporary>>,
        transfers: &Transfers,
    ) -> Result<Loaded, SnapshotError> {
        let reader: Arc<dyn FileReader> = disk.snapshots.open(name)?.into();
        let Contents { header, hash, state } = read_contents(reader.as_ref())?;
        let file = SnapshotFile {
            disk: disk.clone(),
            name: name.to_owned(),
            meta: header.meta,
            length: reader.len()?,
            hash,
            reader,
            temporary,
            transfers: transfers.clone(),
            arrived: None,
        };
        Ok(Loaded { file, state })
    }

    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// The hash from the footer, which identifies the snapshot.
    pub fn hash(&self) -> [u8; 32] {
        self.hash
    }

    pub fn into_snapshot(self) -> Snapshot {
        Snapshot { meta: self.meta.clone(), snapshot: self }
    }

    /// Streams the file in chunks of `size`. The last chunk is sent only if the file's hash is correct; otherwise a new
    /// snapshot is requested. While the stream exists, and briefly afterwards, no newer snapshot is taken, so the log
    /// after this one is kept.
    pub fn chunks(&self, size: usize) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let size = size.max(1);
        let transfer = self.transfers.begin();
        let start = (self.clone(), 0, blake3::Hasher::new(), transfer);
        stream::try_unfold(start, move |(file, offset, hasher, transfer)| async move {
            if offset >= file.length {
                return Ok(None);
            }
            let read = file.chunk(offset, size, hasher).await;
            let (chunk, hasher) = read.inspect_err(|error| file.damaged(&transfer, error))?;
            let next = offset + chunk.len() as u64;
            Ok(Some((chunk, (file, next, hasher, transfer))))
        })
    }

    /// Reads one chunk and updates the hash. At the last chunk, verifies the hash and the footer.
    async fn chunk(&self, offset: u64, size: usize, mut hasher: blake3::Hasher) -> io::Result<(Bytes, blake3::Hasher)> {
        let reader = self.reader.clone();
        let hash = self.hash;
        let length = self.length;
        let rest = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let mut chunk = vec![0; size.min(rest)];
        let covered = length.saturating_sub(FOOTER_BYTES);
        self.disk
            .blocking(move || {
                crate::disk::read_exact_at(reader.as_ref(), &mut chunk, offset)?;
                let ours = usize::try_from(covered.saturating_sub(offset)).unwrap_or(usize::MAX);
                hasher.update(chunk.get(..ours).unwrap_or(&chunk));
                if chunk.len() == rest {
                    let mut footer = [0; FOOTER_BYTES as usize];
                    crate::disk::read_exact_at(reader.as_ref(), &mut footer, covered)?;
                    if *hasher.finalize().as_bytes() != hash || !is_footer(&footer, &hash) {
                        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file's hash is wrong"));
                    }
                }
                Ok((Bytes::from(chunk), hasher))
            })
            .await
    }

    /// Requests a new snapshot. The state in memory is not affected by the corrupt file.
    fn damaged(&self, transfer: &Transfer, error: &io::Error) {
        tracing::error!(
            name = self.name,
            %error,
            "a snapshot on this member's disk is damaged; a new one will be taken from memory. Next: check \
                 the disk of the data directory (dmesg, smartctl), and replace the disk if this happens again"
        );
        transfer.found_damage();
    }

    /// Returns the state. Verifies the file again unless it was just received. Blocks.
    pub(super) fn load(&mut self) -> Result<State, SnapshotError> {
        if let Some(arrived) = self.arrived.take() {
            return Ok(State::clone(&arrived));
        }
        let read = read_contents(self.reader.as_ref())?;
        if read.hash != self.hash {
            return Err(SnapshotError::Damaged("the file changed after it was verified"));
        }
        Ok(read.state)
    }

    pub(super) fn is_in(&self, files: &Arc<dyn Files>) -> bool {
        Arc::ptr_eq(&self.disk.snapshots, files)
    }
}
