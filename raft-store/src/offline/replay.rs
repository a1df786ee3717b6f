//! Rebuilds the state at a given index from a stopped member's snapshot and log.
//! An operator compares the hashes of the results, which must be the same on all members.

use super::data_dir::StoppedDataDir;
use super::data_dir::StoppedError;
use super::inventory::each_entry;
use super::inventory::log_range;
use crate::StateView;
use crate::backup::Survivor;
use crate::snapshot::SnapshotError;
use crate::snapshot::read_contents;
use crate::types::Payload;
use openraft::storage::RaftLogStorage;
use sdm_state::State;
use std::io;

/// Why a state cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error(transparent)]
    Stopped(#[from] StoppedError),
    /// The index is outside the range that the snapshots and the log cover.
    #[error("cannot replay to entry {wanted}: the data directory holds states from {from} to {to}")]
    OutOfReach {
        /// The requested index.
        wanted: u64,
        /// The earliest available index.
        from: u64,
        /// The latest available index.
        to: u64,
    },
    /// A snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// A rebuilt state.
#[derive(Clone, Debug)]
pub struct Replayed {
    /// Index of the last applied entry.
    pub index: u64,
    pub state: State,
    /// Last index of the snapshot that the replay started from.
    pub from_snapshot: Option<u64>,
    /// Number of entries applied after the snapshot.
    pub entries: u64,
    /// The highest index that the member knew to be committed. Later entries may never have been acknowledged.
    pub committed: Option<u64>,
}

impl StoppedDataDir {
    /// Builds the state after entry `to`, or by default after the last entry known to be committed.
    pub async fn replay(&self, to: Option<u64>) -> Result<Replayed, ReplayError> {
        let mut opened = self.opened().await?;
        let range = log_range(&mut opened.log_store).await.map_err(|source| self.log_read_error(source))?;
        let newest = opened.snapshots.current().and_then(|file| file.meta().last_log_id).map(|id| id.index);
        let committed = range.committed.max(newest);
        let to = to.or(committed).unwrap_or(0);
        let latest = range.last.max(newest).unwrap_or(0);
        let base = self.base(to).await?;
        let next = base.as_ref().map_or(0, |(index, _)| index.saturating_add(1));
        let first_in_log = range.purged.map_or(0, |purged| purged.saturating_add(1));
        let needs_purged_entry = next <= to && next < first_in_log;
        if to > latest || needs_purged_entry {
            return Err(ReplayError::OutOfReach { wanted: to, from: self.earliest_state(first_in_log)?, to: latest });
        }
        let from_snapshot = base.as_ref().map(|(index, _)| *index);
        let mut state = base.map(|(_, state)| state).unwrap_or_default();
        let mut entries = 0;
        let applying = each_entry(&mut opened, next, to, |entry| {
            if let Payload::Normal(command) = &entry.payload {
                state.apply(entry.log_id.index, command);
            }
            entries += 1;
            true
        });
        applying.await.map_err(|source| self.log_read_error(source))?;
        Ok(Replayed { index: to, state, from_snapshot, entries, committed })
    }

    /// Reads the member's name and everything that it holds, for the backup of a member that survived the loss of the quorum.
    pub async fn survivor(&self) -> Result<(String, Survivor), StoppedError> {
        let mut opened = self.opened().await?;
        // This applies the committed entries, as a start of the member does.
        opened.replay().await.map_err(|source| self.log_read_error(source))?;
        let committed = StateView::clone(&opened.view.load());
        let survivor = Survivor::read(committed, opened.log_store.get_log_reader().await).await;
        Ok((opened.identity.name.clone(), survivor.map_err(|source| self.log_read_error(source))?))
    }

    /// The newest snapshot that ends at or before an entry.
    async fn base(&self, to: u64) -> Result<Option<(u64, State)>, ReplayError> {
        let files = self.disk.snapshots.clone();
        let load = move || {
            let mut fitting: Vec<(u64, String)> =
                snapshot_names(&files.names()?).into_iter().filter(|(index, _)| *index <= to).collect();
            fitting.sort_unstable();
            let Some((index, name)) = fitting.pop() else { return Ok(Ok(None)) };
            let reader = files.open(&name)?;
            Ok(read_contents(reader.as_ref()).map(|read| Some((index, read.state))))
        };
        let loaded: Result<Option<(u64, State)>, SnapshotError> =
            self.disk.blocking(load).await.map_err(SnapshotError::Io)?;
        Ok(loaded?)
    }

    /// The lowest index to which the state can be rebuilt.
    fn earliest_state(&self, first_in_log: u64) -> Result<u64, ReplayError> {
        let names = self.disk.snapshots.names().map_err(SnapshotError::Io)?;
        let snapshots = snapshot_names(&names).into_iter().map(|(index, _)| index);
        Ok(snapshots.min().unwrap_or(first_in_log))
    }
}

/// Snapshots among these names, with the index of their last entry: `snap-TERM-NODE-INDEX`.
pub(super) fn snapshot_names(names: &[String]) -> Vec<(u64, String)> {
    let index = |name: &str| -> Option<u64> {
        let mut parts = name.strip_prefix("snap-")?.split('-');
        let (_, _, index) = (parts.next()?, parts.next()?, parts.next()?.parse().ok()?);
        parts.next().is_none().then_some(index)
    };
    names.iter().filter_map(|name| Some((index(name)?, name.clone()))).collect()
}

impl From<io::Error> for ReplayError {
    fn from(error: io::Error) -> Self {
        Self::Snapshot(SnapshotError::Io(error))
    }
}
