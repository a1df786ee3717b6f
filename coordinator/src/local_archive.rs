//! This member's history archive, with limits on reads and the progress of `background::archiver`, which fills it.

use sdm_raft_store::archive::Archive;
use sdm_raft_store::archive::Series;
use sdm_raft_store::archive::Spans;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::Semaphore;
use tokio::sync::watch;

/// Reads that run at once. If sled hangs, the others must not use up the threads that snapshots need.
const READS_MAX: usize = 4;

/// How long a read waits for the archive to write what has just left the state.
const WRITE_WAIT: Duration = Duration::from_secs(1);

/// The timeout of a read, including that wait. A local and a remote read together fit into a client's call.
pub(crate) const READ_TIME: Duration = Duration::from_secs(4);

/// The entries that no peer had in the last repair.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unobtainable {
    pub entries: Spans,
    pub all_peers_answered: bool,
}

/// A member's archive, and the progress of its archiver.
#[derive(Debug)]
pub(crate) struct LocalArchive {
    pub archive: Arc<Archive>,
    /// The archiver has written or given up the entries up to this one. `None` while the archive is loading.
    pub written: watch::Sender<Option<u64>>,
    /// For each series. `None` before the first repair.
    pub unobtainable: watch::Sender<[Option<Unobtainable>; 2]>,
    /// Starts a repair before it is due.
    pub needs_repair: Notify,
    reads: Arc<Semaphore>,
}

impl LocalArchive {
    pub fn new(archive: Archive) -> Self {
        Self {
            archive: Arc::new(archive),
            written: watch::Sender::default(),
            unobtainable: watch::Sender::default(),
            needs_repair: Notify::new(),
            reads: Arc::new(Semaphore::new(READS_MAX)),
        }
    }

    pub fn unobtainable(&self, series: Series) -> Option<Unobtainable> {
        self.unobtainable.borrow()[series as usize].clone()
    }

    /// Runs `work` on a blocking thread. Returns `None` if it panics.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Archive) -> T + Send + 'static) -> Option<T> {
        let archive = Arc::clone(&self.archive);
        tokio::task::spawn_blocking(move || work(&archive)).await.ok()
    }

    /// Runs a read that needs the entries up to `last`. Returns `None` if the archive is loading or too slow.
    pub async fn read<T: Send + 'static>(
        &self,
        series: Series,
        last: u64,
        work: impl FnOnce(&Archive) -> T + Send + 'static,
    ) -> Option<T> {
        let reading = async {
            let mut written = self.written.subscribe();
            written.wait_for(Option::is_some).await.ok()?;
            if !self.archive.holes(series, last).is_empty() {
                let is_written = async { written.wait_for(|written| *written >= Some(last)).await.is_ok() };
                _ = tokio::time::timeout(WRITE_WAIT, is_written).await;
            }
            let permit = Arc::clone(&self.reads).acquire_owned().await.ok()?;
            let work = move |archive: &Archive| {
                let _permit = permit;
                work(archive)
            };
            self.blocking(work).await
        };
        tokio::time::timeout(READ_TIME, reading).await.ok()?
    }
}
