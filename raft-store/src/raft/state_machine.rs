//! openraft's state machine. It applies entries, publishes the new view, and only then replies, so that a client can
//! read its own write on this member. The state is in memory; the log and the snapshots make it durable.

use crate::fatal::Fatal;
use crate::snapshot::Loaded;
use crate::snapshot::NotPublished;
use crate::snapshot::Snapshot;
use crate::snapshot::SnapshotDirectory;
use crate::snapshot::SnapshotFile;
use crate::snapshot::SnapshotTrigger;
use crate::types::LogId;
use crate::types::SnapshotMeta;
use crate::types::StoredMembership;
use crate::types::TypeConfig;
use crate::view::StateView;
use crate::view::ViewHandle;
use futures_util::Stream;
use futures_util::StreamExt;
use openraft::OptionalSend;
use openraft::storage::ApplyResponder;
use openraft::storage::EntryResponder;
use openraft::storage::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use sdm_state::Reply;
use sdm_state::Touched;
use std::io;
use std::time::Duration;
use tokio::sync::watch;

/// Entries applied before the view is published and their proposers are answered. Publishing each
/// one would cost more than applying it; publishing thousands at once would make the first wait.
const PUBLISH_ENTRIES: usize = 128;

/// Backoff before a failed snapshot is retried. It starts short, because a full disk may recover quickly.
const REBUILD_FIRST: Duration = Duration::from_millis(250);
const REBUILD_MAX: Duration = Duration::from_secs(30);

/// The member's copy of the replicated state.
#[derive(Debug)]
pub struct StateMachine {
    view: ViewHandle,
    snapshots: SnapshotDirectory,
    trigger: SnapshotTrigger,
    fatal: Fatal,
    /// Dropped with the state machine, which ends the snapshot retries.
    running: watch::Sender<()>,
}

impl StateMachine {
    pub(crate) fn new(view: ViewHandle, snapshots: SnapshotDirectory, trigger: SnapshotTrigger, fatal: Fatal) -> Self {
        StateMachine { view, snapshots, trigger, fatal, running: watch::Sender::new(()) }
    }

    /// Creates a view from a loaded snapshot.
    pub(crate) fn view_of(loaded: Loaded) -> StateView {
        StateView {
            applied: loaded.file.meta().last_log_id,
            state: loaded.state,
            membership: loaded.file.meta().last_membership.clone(),
        }
    }

    fn publish(&self, view: &StateView, applied: &mut Applied) {
        self.view.publish(view.clone(), applied.touched.drain(..));
        for (responder, reply) in applied.replies.drain(..) {
            responder.send(reply);
        }
        applied.entries = 0;
    }
}

/// Entries that are applied but not yet published.
#[derive(Default)]
struct Applied {
    entries: usize,
    replies: Vec<(ApplyResponder<TypeConfig>, Reply)>,
    touched: Vec<Touched>,
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let view = self.view.load();
        Ok((view.applied, view.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut view = StateView::clone(&self.view.load());
        let mut applied = Applied::default();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item.map_err(|error| self.fatal.fail("applying the log", error))?;
            let reply = view.apply(entry);
            applied.touched.append(&mut view.state.take_touched());
            applied.replies.extend(responder.map(|responder| (responder, reply)));
            applied.entries += 1;
            if applied.entries == PUBLISH_ENTRIES {
                self.publish(&view, &mut applied);
            }
        }
        if applied.entries > 0 {
            self.publish(&view, &mut applied);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            view: self.view.clone(),
            snapshots: self.snapshots.clone(),
            trigger: self.trigger.clone(),
            fatal: self.fatal.clone(),
            running: self.running.subscribe(),
        }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let bytes = snapshot.length();
        let loaded = self
            .snapshots
            .adopt(snapshot)
            .await
            .map_err(|error| self.fatal.fail("installing a snapshot", error.into()))?;
        self.trigger.installed(bytes);
        tracing::info!(
            event = "snapshot_installed",
            applied = loaded.file.meta().last_log_id.map(|id| id.index),
            bytes,
            "snapshot installed"
        );
        let old = self.view.load();
        self.view.publish_replacement(Self::view_of(loaded));
        // Dropping a large state is slow, so do it on another thread.
        let dropped = self.snapshots.disk().blocking(move || {
            drop(old);
            Ok(())
        });
        dropped.await.map_err(|error| self.fatal.fail("releasing the old state before installing a snapshot", error))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.current().map(SnapshotFile::into_snapshot))
    }
}

/// Writes the newest view to a snapshot while `apply` continues.
///
/// A failed write is logged and retried, and does not stop the member, because the log still holds the data.
#[derive(Debug)]
pub struct SnapshotBuilder {
    view: ViewHandle,
    snapshots: SnapshotDirectory,
    trigger: SnapshotTrigger,
    fatal: Fatal,
    running: watch::Receiver<()>,
}

impl SnapshotBuilder {
    /// Logs the failure and waits before the retry. Fails if the member is stopping.
    async fn pause(&mut self, error: &io::Error, pause: Duration) -> io::Result<()> {
        tracing::error!(
            event = "snapshot_write_failed",
            %error,
            again_in_ms = pause.as_millis(),
            "a snapshot could not be written; the member keeps running, and its log grows until a retry \
                 succeeds. Next: free space on the file system of the data directory, or check its disk (dmesg, \
                 smartctl)"
        );
        self.fatal.check()?;
        match tokio::time::timeout(pause, self.running.changed()).await {
            Err(_) => Ok(()),
            Ok(_) => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the member is shutting down")),
        }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let building = self.trigger.building();
        let mut pause = REBUILD_FIRST;
        let file = loop {
            match self.snapshots.build(self.view.load()).await {
                Ok(file) => break file,
                Err(error) if NotPublished::is(&error) => return Err(self.fatal.fail("building a snapshot", error)),
                Err(error) => self.pause(&error, pause).await?,
            }
            pause = REBUILD_MAX.min(pause * 2);
        };
        tracing::info!(
            event = "snapshot_taken",
            applied = file.meta().last_log_id.map(|id| id.index),
            bytes = file.length(),
            "snapshot taken"
        );
        building.published(file.length());
        Ok(file.into_snapshot())
    }
}
