//! The database trait of the log: ordered keys, atomic durable batches and range reads.

use super::Batch;
use futures_util::future::BoxFuture;
use std::io;
use std::ops::ControlFlow;

/// Visits a key and its value, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// The database that stores the log. It allows one writer and concurrent readers.
pub trait LogDatabase: Send + Sync + std::fmt::Debug + 'static {
    /// Writes a batch and makes it durable. When it returns Ok, the batch and everything committed
    /// before it survive a power cut; until then a crash keeps all of the batch or nothing.
    ///
    /// The future may block its thread, so only the log's writer awaits it.
    ///
    /// # Errors
    /// After an error, the contents on disk are unknown and the caller must stop using the database.
    fn commit(&self, batch: Batch) -> BoxFuture<'_, io::Result<()>>;

    /// Visits the pairs in `from..to` in order until `visit` breaks. Blocks. A concurrent commit may be partly visible.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> io::Result<()>;
}
