//! Syncs a running copy periodically and reports the durable offset. The cluster decides whether a copy is resumed.

use std::sync::Arc;

use sdm_proto::failpoint;

use crate::driver::DomainFile;
use crate::driver::StorageError;
use crate::order::Prefix;

use super::CopyContext;
use super::CopyError;
use super::Pipeline;

/// A resumed copy repeats at most about this many bytes of data.
const CHECKPOINT_BYTES: u64 = 1 << 30;

/// The interval is this fraction of the time so far, within the bounds below. Each checkpoint takes a log entry.
const INTERVAL_DIVISOR: u64 = 16;
const INTERVAL_MIN_MS: u64 = 1_000;
const INTERVAL_MAX_MS: u64 = 30_000;

/// Counts towards the next checkpoint. A sync runs on a thread of its own, so that the copy goes on meanwhile.
pub struct Checkpoints<'p> {
    context: CopyContext<'p>,
    target: Arc<dyn DomainFile>,
    /// At most one sync.
    syncing: Pipeline<'static, Result<Prefix, StorageError>>,
    start_ms: u64,
    last_bytes: u64,
    last_ms: u64,
}

impl<'p> Checkpoints<'p> {
    pub fn new(target: &Arc<dyn DomainFile>, context: CopyContext<'p>, data_bytes: u64) -> Self {
        let start_ms = (context.now_ms)();
        let syncing = Pipeline::new(target.io_threads());
        Self { context, target: Arc::clone(target), syncing, start_ms, last_bytes: data_bytes, last_ms: start_ms }
    }

    pub fn is_syncing(&self) -> bool {
        !self.syncing.is_empty()
    }

    /// `data_bytes` counts what is written and not a hole.
    pub fn is_due(&self, data_bytes: u64) -> bool {
        // During a sync only the limits count, because the next checkpoint must wait for that sync.
        let least_ms = if self.is_syncing() { INTERVAL_MAX_MS } else { INTERVAL_MIN_MS };
        let interval_ms = ((self.last_ms - self.start_ms) / INTERVAL_DIVISOR).clamp(least_ms, INTERVAL_MAX_MS);
        data_bytes.saturating_sub(self.last_bytes) >= CHECKPOINT_BYTES
            || (self.context.now_ms)().saturating_sub(self.last_ms) >= interval_ms
    }

    /// Begins to sync a prefix whose writes have all ended.
    pub async fn begin(&mut self, prefix: Prefix) -> Result<(), CopyError> {
        self.finish().await?;
        self.last_bytes = prefix.data_bytes;
        self.last_ms = (self.context.now_ms)().max(self.last_ms);
        if failpoint::skips("plant.checkpoint-sync") {
            self.syncing.push_result(Ok(prefix));
        } else {
            let target = Arc::clone(&self.target);
            self.syncing.push(move || target.sync().map(|()| prefix));
        }
        Ok(())
    }

    /// Waits for the running sync, if any, and reports its prefix. The future may be dropped and the call repeated.
    ///
    /// Call it before any other sync of the target, because only one sync learns of a failed write.
    pub async fn finish(&mut self) -> Result<(), CopyError> {
        let Some(synced) = self.syncing.next().await? else { return Ok(()) };
        (self.context.checkpoint)(synced.map_err(|error| CopyError::target(error, 0))?);
        // Read the clock after the sync, which may have been slow.
        self.last_ms = (self.context.now_ms)().max(self.last_ms);
        Ok(())
    }

    /// The pipeline's next result. A checkpoint whose sync ends earlier is reported at once, also while the job is paused.
    pub async fn next_of<R: Send + 'static>(
        &mut self,
        pipeline: &mut Pipeline<'static, R>,
    ) -> Result<Option<R>, CopyError> {
        if self.is_syncing() {
            tokio::select! {
                biased;
                synced = self.finish() => synced?,
                result = pipeline.next() => return result,
            }
        }
        pipeline.next().await
    }
}
