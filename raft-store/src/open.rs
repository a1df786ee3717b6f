//! Opens a member's data directory. The identity, the log and the snapshots are all verified before Raft sees them.

use crate::StateView;
use crate::ViewHandle;
use crate::disk::Closed;
use crate::disk::MemberDisk;
use crate::fatal::Fatal;
use crate::fatal::REPLACE_MEMBER;
use crate::identity::Identity;
use crate::identity::IdentityError;
use crate::identity::IdentityFile;
use crate::log::FirstEntry;
use crate::log::LogReader;
use crate::log::LogStore;
use crate::log::Recovered;
use crate::log::RecoveryError;
use crate::log::Witness;
use crate::log::recover;
use crate::raft::StateMachine;
use crate::snapshot::Loaded;
use crate::snapshot::SnapshotDirectory;
use crate::snapshot::SnapshotError;
use crate::snapshot::SnapshotTrigger;
use crate::types::LogEntry;
use openraft::storage::RaftLogReader;
use openraft::storage::RaftLogStorage;
use std::io;

/// Number of entries that are applied between yields to other tasks.
const ENTRIES_PER_YIELD: usize = 128;

/// The parts of an opened store. `log_store` and `state_machine` are passed to `Raft::new`.
#[derive(Debug)]
pub struct Opened {
    pub log_store: LogStore,
    pub state_machine: StateMachine,
    pub identity: Identity,
    /// The applied state.
    pub view: ViewHandle,
    pub snapshots: SnapshotDirectory,
    /// Decides when to take a snapshot; see `raft::drive_snapshots`.
    pub snapshot_trigger: SnapshotTrigger,
    /// The first disk failure. The member must stop when it fires.
    pub fatal: Fatal,
    /// Resolves once all of the above are dropped and the data directory can be opened again.
    pub closed: Closed,
}

impl Opened {
    /// Applies the entries that were committed after the snapshot. Call it before Raft starts: openraft would do the
    /// same, but in batches of 64, which takes more than twice as long. On error, `fatal` has fired.
    pub async fn replay(&mut self) -> io::Result<()> {
        let end = self.log_store.read_committed().await?.map_or(0, |id| id.index + 1);
        let mut reader = self.log_store.get_log_reader().await;
        let mut view = StateView::clone(&self.view.load());
        let begin = view.applied_index().map_or(0, |applied| applied + 1);
        let mut entries = read_until(&mut reader, begin, end).await?;
        while let Some(last) = entries.last().map(|entry| entry.log_id.index) {
            // Polled first, so that the next read overlaps with applying this batch.
            let following = read_until(&mut reader, last + 1, end);
            let applying = async {
                for (number, entry) in entries.into_iter().enumerate() {
                    if number % ENTRIES_PER_YIELD == 0 {
                        tokio::task::yield_now().await;
                    }
                    view.apply(entry);
                }
                // There are no row watchers yet.
                view.state.take_touched();
            };
            let (following, ()) = futures_util::join!(following, applying);
            entries = following?;
        }
        self.view.publish_replacement(view);
        Ok(())
    }
}

/// Reads the next batch of entries before `end`. Returns an empty batch at the end.
async fn read_until(reader: &mut LogReader, next: u64, end: u64) -> io::Result<Vec<LogEntry>> {
    if next < end { reader.limited_get_log_entries(next, end).await } else { Ok(Vec::new()) }
}

/// Why a member cannot start from its disk.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "the data directory has no identity ({}); a new member writes one when it bootstraps or joins a cluster \
             (--bootstrap, --join); if this was a member and you moved its directory, complete the move; \
             otherwise replace the member",
        crate::disk::IDENTITY_FILE
    )]
    NoIdentity,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Log(#[from] RecoveryError),
    #[error("cannot read the snapshots directory: {0}{hint}", hint = snapshots_hint(.0))]
    Snapshots(#[from] SnapshotError),
    /// The newest valid snapshot ends before the log begins.
    #[error(
        "the state cannot be restored: the newest valid snapshot ends at entry {snapshot}, but the log \
             begins after entry {purged}{damaged}; {REPLACE_MEMBER}"
    )]
    Gap {
        /// The last entry in the snapshot, or that there is none.
        snapshot: String,
        /// The last entry that is gone from the log.
        purged: u64,
        /// Which snapshot is damaged, in parentheses, if one is.
        damaged: String,
    },
    /// Snapshots exist, but the log does not.
    #[error(
        "log/ contains no log, but snapshots/ shows that there was one; its entries and the vote are lost; \
             {REPLACE_MEMBER}"
    )]
    LogMissing,
    #[error("cannot start the log writer: {0}; the machine may be out of threads or memory")]
    Writer(io::Error),
}

impl OpenError {
    /// Whether the data is corrupt, so that a restart cannot help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Gap { .. } | Self::LogMissing => true,
            Self::Identity(error) => error.is_damage(),
            Self::Log(RecoveryError::Owner { .. } | RecoveryError::Io(_)) => false,
            Self::Log(_) => !self.is_newer() && !self.is_older(),
            Self::NoIdentity | Self::Snapshots(_) | Self::Writer(_) => false,
        }
    }

    /// Whether a newer version of sdm wrote what is on the disk.
    #[must_use]
    pub fn is_newer(&self) -> bool {
        match self {
            Self::Log(RecoveryError::Record(error)) => error.is_newer(),
            Self::Snapshots(error) => error.is_newer(),
            Self::Identity(error) => error.is_newer(),
            _ => false,
        }
    }

    /// Whether an unsupported development build wrote what is on the disk.
    #[must_use]
    pub fn is_older(&self) -> bool {
        match self {
            Self::Log(RecoveryError::Record(error)) => error.is_older(),
            other => {
                matches!(other, Self::Snapshots(SnapshotError::Older(_)) | Self::Identity(IdentityError::Older(_)))
            }
        }
    }
}

fn snapshots_hint(error: &SnapshotError) -> &'static str {
    // A version error carries its own advice.
    if error.is_unsupported() { "" } else { "; check the disk of the data directory (dmesg, smartctl)" }
}

/// Opens the log and the snapshots of a member that has an identity. Fails if starting would be unsafe.
pub async fn open(disk: &MemberDisk) -> Result<Opened, OpenError> {
    open_with(disk, FirstEntry::Zero).await
}

/// Like [`open`], with a choice of the index at which an empty log may start.
pub async fn open_with(disk: &MemberDisk, first_entry: FirstEntry) -> Result<Opened, OpenError> {
    let identity = IdentityFile::of(disk).read().await?.ok_or(OpenError::NoIdentity)?;
    let (snapshots, loaded, recovered, witness) = read(disk, identity.owner()).await?;

    let trigger = SnapshotTrigger::new(snapshots.transfers().clone());
    let covered = loaded.as_ref().and_then(|loaded| loaded.file.meta().last_log_id);
    if let Some(loaded) = &loaded {
        trigger.installed(loaded.file.length());
    }
    let later = recovered.sizes.iter().filter(|(index, _)| covered.is_none_or(|id| *index > id.index));
    trigger.appended(later.map(|(_, bytes)| *bytes as u64).sum());

    let fatal = Fatal::default();
    let view = ViewHandle::new(loaded.map_or_else(StateView::default, StateMachine::view_of));
    let log_store = LogStore::start(disk, &recovered, witness, fatal.clone(), trigger.clone(), first_entry)
        .map_err(OpenError::Writer)?;
    tracing::info!(
        event = "store_opened",
        node = identity.node_id,
        name = identity.name,
        snapshot = covered.map(|id| id.index),
        log_end = recovered.metadata.last.map(|id| id.index),
        "opened the data directory"
    );
    Ok(Opened {
        log_store,
        state_machine: StateMachine::new(view.clone(), snapshots.clone(), trigger.clone(), fatal.clone()),
        identity,
        view,
        snapshots,
        snapshot_trigger: trigger,
        fatal,
        closed: disk.closed(),
    })
}

type Read = (SnapshotDirectory, Option<Loaded>, Recovered, Witness);

async fn read(disk: &MemberDisk, owner: String) -> Result<Read, OpenError> {
    let reading = disk.clone();
    let read = move || {
        let recovered = recover(reading.log.as_ref(), &owner)?;
        let (snapshots, loaded) = SnapshotDirectory::open(&reading)?;
        refuse_lost_log(loaded.as_ref(), &recovered, snapshots.damaged())?;
        refuse_gap(loaded.as_ref(), &recovered, snapshots.damaged())?;
        // Last, because it may write: a refusal above must leave the log unchanged.
        let witness = recovered.witness(reading.root.as_ref())?;
        Ok::<_, OpenError>((snapshots, loaded, recovered, witness))
    };
    match disk.blocking(move || Ok(read())).await {
        Ok(read) => read,
        Err(error) => Err(RecoveryError::from(error).into()),
    }
}

/// A vote is always saved before any snapshot. A member with a snapshot but no log has lost its vote, and could vote
/// twice in one term.
fn refuse_lost_log(loaded: Option<&Loaded>, recovered: &Recovered, damaged: &str) -> Result<(), OpenError> {
    let had_one = loaded.is_some() || !damaged.is_empty();
    if recovered.is_new() && had_one { Err(OpenError::LogMissing) } else { Ok(()) }
}

/// Fails if entries are missing between the snapshot and the start of the log.
fn refuse_gap(loaded: Option<&Loaded>, recovered: &Recovered, damaged: &str) -> Result<(), OpenError> {
    let Some(purged) = recovered.metadata.purged else { return Ok(()) };
    let covered = loaded.and_then(|loaded| loaded.file.meta().last_log_id);
    if covered.is_some_and(|covered| covered.index >= purged.index) {
        return Ok(());
    }
    let snapshot = covered.map_or("none".to_owned(), |covered| covered.index.to_string());
    let damaged = if damaged.is_empty() { String::new() } else { format!(" ({damaged})") };
    Err(OpenError::Gap { snapshot, purged: purged.index, damaged })
}
