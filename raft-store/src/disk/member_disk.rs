//! The handle on a member's log database and directories, which also decides where blocking I/O runs.

use super::Files;
use super::LogDatabase;
use super::OpenDataDirError;
use super::real;
use sdm_proto::runtime::BlockingPool;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::sync::watch;

/// Nice value of background work, which gets a third of the CPU share of a client-serving thread. With a smaller share,
/// a large snapshot could not keep up with log growth.
const BACKGROUND_NICE: i32 = 5;

/// Where work runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Execution {
    /// The log writer and the witness have dedicated threads. Blocking work runs in tokio's blocking pool.
    Threads,
    /// The log writer and its witness are tasks and blocking work runs in place: a simulation has one thread, and
    /// its disk never blocks.
    Tasks,
}

/// A member's disk. Clones share it; the directory stays locked until the last clone is gone.
#[derive(Clone, Debug)]
pub struct MemberDisk {
    pub(crate) log: Arc<dyn LogDatabase>,
    pub(crate) root: Arc<dyn Files>,
    pub(crate) snapshots: Arc<dyn Files>,
    pub(crate) execution: Execution,
    pub(crate) closed: Closed,
}

impl MemberDisk {
    /// Opens and locks a data directory, creating it if needed, and recovers the log database. Fails if the directory
    /// is in use or contains foreign files other than `lost+found`.
    pub async fn open(dir: impl Into<PathBuf>) -> Result<MemberDisk, OpenDataDirError> {
        let dir = dir.into();
        let shown = dir.clone();
        match tokio::task::spawn_blocking(move || real::open(&dir)).await {
            Ok(opened) => opened,
            Err(panic) => Err(OpenDataDirError::Log { dir: shown, source: io::Error::other(panic) }),
        }
    }

    /// Assembles a disk from parts that never block, such as those of a simulation. All its work runs in tasks.
    pub fn without_threads(
        log: Arc<dyn LogDatabase>,
        root: Arc<dyn Files>,
        snapshots: Arc<dyn Files>,
        closed: Closed,
    ) -> Self {
        Self { log, root, snapshots, execution: Execution::Tasks, closed }
    }

    /// Runs blocking work off the async runtime. A panic becomes an error.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.execution.blocking(work).await
    }

    /// Where [`Self::blocking`] runs its work.
    pub fn pool(&self) -> BlockingPool {
        match self.execution {
            Execution::Threads => BlockingPool::Threads,
            Execution::Tasks => BlockingPool::InPlace,
        }
    }

    /// Runs long CPU-bound work at a low priority, so that client requests come first.
    pub(crate) async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.execution.in_background(work).await
    }

    /// The data directory itself, for small files. Their names must start with `identity.json.`, or a directory left by
    /// a crash during the first start would be refused as foreign.
    pub fn root(&self) -> Arc<dyn Files> {
        self.root.clone()
    }

    /// Resolves once every handle on this disk is gone and the directory can be opened again.
    pub fn closed(&self) -> Closed {
        self.closed.clone()
    }
}

impl Execution {
    pub(crate) async fn blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Execution::Tasks => work(),
            Execution::Threads => match tokio::task::spawn_blocking(work).await {
                Ok(result) => result,
                Err(error) => Err(io::Error::other(error)),
            },
        }
    }

    async fn in_background<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if self == Execution::Tasks {
            return work();
        }
        on_background_thread(work).await
    }

    /// Starts a log task that may block: the writer or the witness.
    pub(crate) fn start(self, name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        match self {
            Execution::Tasks => {
                tokio::spawn(work);
            }
            Execution::Threads => {
                // No I/O driver: it waits only for its queue and for time.
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
                std::thread::Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(work))?;
            }
        }
        Ok(())
    }
}

/// Runs blocking work on a new thread with a low priority. Nothing waits for that thread when the process exits.
pub async fn on_background_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (end, ended) = oneshot::channel();
    // Use a dedicated thread, because an unprivileged thread cannot restore its priority.
    std::thread::Builder::new().name("background".to_owned()).spawn(move || {
        if let Err(error) = rustix::process::nice(BACKGROUND_NICE) {
            tracing::debug!(%error, "cannot lower the priority of a background thread");
        }
        let _ = end.send(work());
    })?;
    ended.await.unwrap_or_else(|_| Err(io::Error::other("a background thread panicked")))
}

/// Signals that all handles on a disk have been dropped.
#[derive(Clone, Debug)]
pub struct Closed(watch::Receiver<()>);

impl Closed {
    /// Returns a guard, and the handle that signals when the guard is dropped.
    pub fn pair() -> (watch::Sender<()>, Closed) {
        let (sender, receiver) = watch::channel(());
        (sender, Closed(receiver))
    }

    /// Waits until the last handle is gone.
    pub async fn wait(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}
