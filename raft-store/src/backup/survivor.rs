//! Builds the state for a backup of one member without a quorum. A member learns that an entry is committed only after
//! the client may have been told, so all entries of its log are applied, as if it had won an election.

use crate::StateView;
use crate::log::LogReader;
use crate::types::LogEntry;
use openraft::storage::RaftLogReader;
use serde::Deserialize;
use serde::Serialize;
use std::io;

/// What is uncertain about a backup that no quorum has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unconfirmed {
    /// The last entry that the member knew to be committed.
    pub committed_index: u64,
    /// The number of later entries in the backup.
    pub entries: u64,
    /// Raft term of the last entry. Of two survivors, the one with the higher term, then index, has the newer log.
    pub term: u64,
    /// Garbage rows that are held because they depend on those entries.
    pub held_garbage: u64,
}

/// A member's applied state and the rest of its log.
#[derive(Debug)]
pub struct Survivor {
    committed: StateView,
    entries: Vec<LogEntry>,
}

impl Survivor {
    /// Reads the entries after `committed`. Fails if the log was purged past them meanwhile.
    pub async fn read(committed: StateView, mut log: LogReader) -> io::Result<Self> {
        let next = committed.applied_index().map_or(0, |index| index + 1);
        // One read, so that a truncation cannot mix the entries of two leaders.
        let entries = log.try_get_log_entries(next..).await?;
        if entries.first().is_some_and(|entry| entry.log_id.index != next) {
            return Err(io::Error::other(format!("log entry {next} was purged while the log was read")));
        }
        Ok(Self { committed, entries })
    }

    /// Applies the entries to a copy of the state. Blocks.
    #[must_use]
    pub fn into_view(self) -> (StateView, Unconfirmed) {
        let Self { committed, entries } = self;
        let mut view = committed.clone();
        let count = entries.len() as u64;
        for entry in entries {
            view.apply(entry);
        }
        let unconfirmed = Unconfirmed {
            committed_index: committed.applied_index().unwrap_or_default(),
            entries: count,
            term: view.applied.map_or(0, |id| id.leader_id.term),
            held_garbage: view.state.hold_unconfirmed_garbage(&committed.state),
        };
        (view, unconfirmed)
    }
}
