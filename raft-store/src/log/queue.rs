//! The bounded queue from the log store to the writer.

use crate::types::IoFlushed;
use crate::types::LogId;
use crate::types::Vote;
use std::io;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::oneshot;

/// Maximum number of queued writes. Each openraft append is one write, and is already batched.
pub(crate) const QUEUE_WRITES_MAX: usize = 1024;

/// KiB of entries that may be queued. Beyond this, appends wait, so that a stalled disk cannot exhaust memory.
pub(crate) const QUEUE_KIB_MAX: usize = 16 << 10;

/// Receives the result of a write once it is durable or has failed.
pub(crate) type Done = oneshot::Sender<io::Result<()>>;

/// An entry that is to be written.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) id: LogId,
    pub(crate) bytes: Vec<u8>,
}

pub(crate) enum Write {
    /// Entries after the last one.
    Append { frames: Vec<Frame>, done: IoFlushed },
    /// A vote.
    Vote { vote: Vote, done: Done },
    /// Removal of all entries after a log id.
    Truncate { after: Option<LogId>, done: Done },
    /// Removes all entries up to a log id. It has no callback.
    Purge { upto: LogId },
}

impl Write {
    /// Reports the result to the caller.
    pub(crate) fn done(self, result: io::Result<()>) {
        match self {
            Write::Append { done, .. } => done.io_completed(result),
            Write::Vote { done, .. } | Write::Truncate { done, .. } => {
                // The caller may have stopped waiting.
                let _ = done.send(result);
            }
            Write::Purge { .. } => {}
        }
    }
}

/// A write in the queue.
pub(crate) struct Queued {
    /// Sequence number, by which tail entries refer to the write that makes them durable.
    pub(crate) number: u64,
    pub(crate) write: Write,
    /// Releases the write's share of the queue's byte limit when dropped.
    pub(crate) _bytes: Option<OwnedSemaphorePermit>,
}
