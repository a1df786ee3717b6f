//! The snapshots directory: loads the newest valid snapshot, publishes new ones and removes old ones.

use super::file::SnapshotFile;
use super::format::Header;
use super::format::SnapshotError;
use super::format::SnapshotWriter;
use super::transfers::Transfers;
use crate::StateView;
use crate::disk::FileWriter;
use crate::disk::Files;
use crate::disk::MemberDisk;
use crate::disk::read_exact_at;
use crate::types::LogId;
use sdm_proto::failpoint;
use sdm_state::State;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

/// The current snapshot, and one to fall back on if it is corrupt and the log reaches back far enough.
const KEPT: usize = 2;

/// Files that are being written; all are removed when a member starts.
const TEMPORARY_SUFFIX: &str = ".tmp";

/// Where a damaged snapshot is put for inspection; the last one replaces the one before.
const DAMAGED: &str = "damaged";

/// Bytes copied at once from another directory.
const COPY_BYTES: usize = 1 << 20;

/// Term, node and index, which order snapshots and form their file names.
type Position = (u64, u64, u64);

fn position(id: Option<&LogId>) -> Position {
    id.map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index))
}

fn name_of((term, node, index): Position) -> String {
    format!("snap-{term}-{node}-{index}")
}

fn parse(name: &str) -> Option<Position> {
    let mut parts = name.strip_prefix("snap-")?.split('-');
    let mut next = || parts.next()?.parse().ok();
    let position = (next()?, next()?, next()?);
    (name_of(position) == name).then_some(position)
}

/// A temporary file that is removed on drop unless it was published.
#[derive(Debug)]
pub(crate) struct Temporary {
    files: Arc<dyn Files>,
    name: String,
}

impl Temporary {
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // The name no longer exists if it was published. If removal fails, the next start removes the file.
        let _ = self.files.remove(&self.name);
    }
}

/// Renaming a snapshot or syncing its directory failed. This is never retried, because a later successful sync would
/// not prove that the name is durable.
#[derive(Debug, thiserror::Error)]
#[error("publishing a snapshot: {0}")]
pub(crate) struct NotPublished(io::Error);

impl NotPublished {
    fn wrap(error: io::Error) -> io::Error {
        io::Error::new(error.kind(), NotPublished(error))
    }

    /// Whether an I/O error wraps `NotPublished`.
    pub(crate) fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<NotPublished>())
    }
}

/// A snapshot and the state in it.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) file: SnapshotFile,
    pub(crate) state: State,
}

#[derive(Debug, Default)]
struct Published {
    positions: Vec<Position>,
    current: Option<SnapshotFile>,
}

#[derive(Debug)]
struct Shared {
    disk: MemberDisk,
    /// Description of the corrupt snapshot, if any.
    damaged: String,
    transfers: Transfers,
    published: Mutex<Published>,
    temporaries: AtomicU64,
}

/// The member's snapshots. Clones share them.
#[derive(Clone, Debug)]
pub struct SnapshotDirectory(Arc<Shared>);

impl SnapshotDirectory {
    /// Loads the newest valid snapshot. Skips corrupt ones, but fails on an unsupported version. Blocks.
    pub(crate) fn open(disk: &MemberDisk) -> Result<(Self, Option<Loaded>), SnapshotError> {
        let mut positions = Vec::new();
        let mut damaged = String::new();
        for name in disk.snapshots.names()? {
            if name.ends_with(TEMPORARY_SUFFIX) {
                disk.snapshots.remove(&name)?;
            }
            if name == DAMAGED {
                damaged = format!("a damaged snapshot is kept as snapshots/{DAMAGED}");
            }
            positions.extend(parse(&name));
        }
        positions.sort_unstable();
        let mut loaded = None;
        let transfers = Transfers::default();
        while let Some(position) = positions.last() {
            let name = name_of(*position);
            match SnapshotFile::open(disk, &name, None, &transfers) {
                Ok(found) => {
                    loaded = Some(found);
                    break;
                }
                Err(error) if error.is_unsupported() || matches!(error, SnapshotError::Io(_)) => return Err(error),
                Err(error) => {
                    tracing::error!(name, %error, "a snapshot is damaged; trying an older one");
                    disk.snapshots.publish(&name, DAMAGED)?;
                    damaged = format!("snapshots/{name}: {error}; it is kept as snapshots/{DAMAGED}");
                    positions.pop();
                }
            }
        }
        let current = loaded.as_ref().map(|loaded| loaded.file.clone());
        let shared = Shared {
            disk: disk.clone(),
            damaged,
            transfers,
            published: Mutex::new(Published { positions, current }),
            temporaries: AtomicU64::new(0),
        };
        Ok((SnapshotDirectory(Arc::new(shared)), loaded))
    }

    pub(crate) fn disk(&self) -> &MemberDisk {
        &self.0.disk
    }

    /// Describes the corrupt snapshot that was found, if any.
    pub(crate) fn damaged(&self) -> &str {
        &self.0.damaged
    }

    pub(crate) fn transfers(&self) -> &Transfers {
        &self.0.transfers
    }

    fn published(&self) -> MutexGuard<'_, Published> {
        self.0.published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest snapshot.
    pub fn current(&self) -> Option<SnapshotFile> {
        self.published().current.clone()
    }

    /// Creates a file with a unique temporary name. Blocks.
    pub(super) fn create_temporary(&self) -> io::Result<(Arc<Temporary>, Box<dyn FileWriter>)> {
        let number = self.0.temporaries.fetch_add(1, Ordering::Relaxed);
        let name = format!("snap-{number}{TEMPORARY_SUFFIX}");
        let file = self.0.disk.snapshots.create(&name)?;
        let files = self.0.disk.snapshots.clone();
        Ok((Arc::new(Temporary { files, name }), file))
    }

    /// Writes and publishes a snapshot of a view, without blocking `apply`.
    ///
    /// # Errors
    /// Any error other than [`NotPublished`] changes nothing and can be retried.
    pub(crate) async fn build(&self, view: Arc<StateView>) -> io::Result<SnapshotFile> {
        let dir = self.clone();
        self.0.disk.in_background(move || dir.write(&view)).await
    }

    fn write(&self, view: &StateView) -> io::Result<SnapshotFile> {
        failpoint::hit("snapshot.write.before")?;
        let header = Header::of(view);
        let meta = header.meta.clone();
        let (temporary, file) = self.create_temporary()?;
        let mut writer = SnapshotWriter::begin(file, &header)?;
        for row in view.state.to_rows() {
            writer.row(&row)?;
        }
        let (length, hash) = writer.finish()?;
        failpoint::hit("snapshot.write.after")?;
        let reader = self.0.disk.snapshots.open(temporary.name())?.into();
        let written = SnapshotFile {
            disk: self.0.disk.clone(),
            name: temporary.name().to_owned(),
            meta,
            length,
            hash,
            reader,
            temporary: Some(temporary),
            transfers: self.0.transfers.clone(),
            arrived: None,
        };
        self.publish(written)
    }

    /// Publishes a received or local snapshot and loads its state.
    pub(crate) async fn adopt(&self, file: SnapshotFile) -> Result<Loaded, SnapshotError> {
        let dir = self.clone();
        let adopt = move || {
            let mut file = file;
            let Loaded { file, state } = if file.is_in(&dir.0.disk.snapshots) {
                let state = file.load()?;
                Loaded { file, state }
            } else {
                dir.copy(&file)?
            };
            Ok(Loaded { file: dir.publish(file)?, state })
        };
        self.0.disk.blocking(move || Ok(adopt())).await?
    }

    fn copy(&self, from: &SnapshotFile) -> Result<Loaded, SnapshotError> {
        let (temporary, mut file) = self.create_temporary()?;
        let mut offset = 0;
        while offset < from.length {
            let rest = usize::try_from(from.length - offset).unwrap_or(usize::MAX);
            let mut chunk = vec![0; COPY_BYTES.min(rest)];
            read_exact_at(from.reader.as_ref(), &mut chunk, offset)?;
            file.append(&chunk)?;
            offset += chunk.len() as u64;
        }
        file.sync()?;
        SnapshotFile::open(&self.0.disk, &temporary.name, Some(temporary.clone()), &self.0.transfers)
    }

    /// Renames a synced file to its final name and removes the oldest snapshots.
    fn publish(&self, mut file: SnapshotFile) -> io::Result<SnapshotFile> {
        let mut published = self.published();
        let position = position(file.meta.last_log_id.as_ref());
        if file.temporary.is_some() {
            failpoint::hit("snapshot.rename.before")?;
            let name = name_of(position);
            let named = self.0.disk.snapshots.publish(&file.name, &name);
            named.and_then(|()| failpoint::hit("snapshot.rename.after")).map_err(NotPublished::wrap)?;
            file.name = name;
            file.temporary = None;
        }
        published.positions.push(position);
        published.positions.sort_unstable();
        published.positions.dedup();
        if published.positions.last() == Some(&position) {
            published.current = Some(file.clone());
        }
        while published.positions.len() > KEPT {
            let oldest = published.positions.remove(0);
            // An extra file is harmless. The next start or snapshot retries the removal.
            if let Err(error) = self.0.disk.snapshots.remove(&name_of(oldest)) {
                tracing::warn!(name = name_of(oldest), %error, "cannot remove an old snapshot");
            }
        }
        Ok(file)
    }
}
