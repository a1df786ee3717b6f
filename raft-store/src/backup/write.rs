//! Streams a backup of an immutable view in one pass, without blocking `apply`.

use super::END;
use super::FORMAT;
use super::header;
use super::header::BackupHeader;
use super::survivor::Unconfirmed;
use crate::StateView;
use crate::disk::FileWriter;
use crate::snapshot::SnapshotHeader;
use crate::snapshot::SnapshotWriter;
use sdm_proto::human::hex;
use std::fs::File;
use std::io;
use std::io::Write;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;

/// Header fields that are not part of the view.
#[derive(Clone, Debug)]
pub struct BackupFacts {
    /// The member that writes the backup.
    pub member: String,
    pub sdm_version: String,
    /// Creation time in Unix milliseconds.
    pub created_unix_ms: u64,
    pub unconfirmed: Option<Unconfirmed>,
}

impl BackupFacts {
    /// The facts of a backup that this build writes now.
    #[must_use]
    pub fn now(member: String, unconfirmed: Option<Unconfirmed>) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let created_unix_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        Self { member, sdm_version: env!("CARGO_PKG_VERSION").to_owned(), created_unix_ms, unconfirmed }
    }
}

impl FileWriter for File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_all()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenBackup {
    pub header: BackupHeader,
    pub bytes: u64,
    /// BLAKE3 of the file, excluding the last 32 bytes, which store this hash.
    pub blake3: [u8; 32],
}

#[derive(Debug)]
struct Hashed {
    out: Box<dyn FileWriter>,
    hash: blake3::Hasher,
    bytes: u64,
}

/// Hashes and forwards the bytes of several consecutive writers.
#[derive(Clone, Debug)]
struct Sink(Arc<Mutex<Hashed>>);

impl Sink {
    fn inner(&self) -> MutexGuard<'_, Hashed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FileWriter for Sink {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut inner = self.inner();
        inner.hash.update(bytes);
        inner.bytes += bytes.len() as u64;
        inner.out.append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.inner().out.sync()
    }
}

/// Writes a backup of the view. Blocks. Fails if the view has no cluster.
pub fn write_backup(view: &StateView, facts: BackupFacts, out: Box<dyn FileWriter>) -> io::Result<WrittenBackup> {
    let meta = &view.state.meta;
    let (Some(cluster_id), Some(last)) = (meta.cluster_id, view.applied) else {
        return Err(io::Error::other("there is no cluster yet"));
    };
    let snapshot_header = SnapshotHeader::of(view);
    let header = BackupHeader {
        format: FORMAT,
        cluster_id,
        pool_id: meta.pool_id,
        epoch: meta.epoch,
        index: last.index,
        feature_level: meta.feature_level,
        state_hash: hex(&snapshot_header.state_hash),
        created_unix_ms: facts.created_unix_ms,
        member: facts.member,
        sdm_version: facts.sdm_version,
        unconfirmed: facts.unconfirmed,
    };
    let mut sink = Sink(Arc::new(Mutex::new(Hashed { out, hash: blake3::Hasher::new(), bytes: 0 })));
    sink.append(&header::encode(&header)?)?;
    let mut writer = SnapshotWriter::begin(Box::new(sink.clone()), &snapshot_header)?;
    for row in view.state.to_rows() {
        writer.row(&row)?;
    }
    let (snapshot_bytes, _) = writer.finish()?;
    sink.append(END)?;
    sink.append(&snapshot_bytes.to_le_bytes())?;
    let blake3 = *sink.inner().hash.finalize().as_bytes();
    sink.append(&blake3)?;
    sink.sync()?;
    let bytes = sink.inner().bytes;
    Ok(WrittenBackup { header, bytes, blake3 })
}
