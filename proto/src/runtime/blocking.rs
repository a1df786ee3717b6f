//! Runs short blocking work on a process's own files, never on a domain. Simulations have no threads and run it inline.

/// Where blocking closures run.
#[derive(Debug, Clone, Copy, Default)]
pub enum BlockingPool {
    /// On the runtime's threads for blocking work.
    #[default]
    Threads,
    /// At once, on the calling task.
    InPlace,
}

impl BlockingPool {
    /// Runs `work`. Fails if it panics or the runtime is shutting down.
    pub async fn run<T, F>(self, work: F) -> std::io::Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other),
            Self::InPlace => Ok(work()),
        }
    }
}
