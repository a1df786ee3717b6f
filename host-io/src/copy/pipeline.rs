//! Runs jobs on several threads, and returns their results in the order of submission. Every loop over guest data or
//! over qcow2 tables uses it, so that the waits for the storage overlap.
//!
//! With one thread (simulated storage), a job runs on the calling thread, and only when its result is taken. A
//! simulation therefore finds a caller that relies on a job that it has not waited for.

use std::collections::VecDeque;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::CopyError;
use super::queue_depth::QueueDepth;
use super::thread_pool::ThreadPool;

/// The most jobs that wait for a thread or for the caller. Each job in flight holds a buffer.
const QUEUED_MAX: usize = 4;

enum Pending<'j, R> {
    Deferred(Box<dyn FnOnce() -> R + Send + 'j>),
    Submitted(oneshot::Receiver<R>),
}

/// Dropping the pipeline waits for running jobs and discards queued ones, so no thread touches the files afterwards.
pub struct Pipeline<'j, R> {
    pool: Option<ThreadPool<'j>>,
    results: VecDeque<Pending<'j, R>>,
}

impl<R: Send + 'static> Pipeline<'static, R> {
    /// A pipeline that runs up to `threads` jobs at once, if the storage gains from that.
    pub fn new(threads: usize) -> Self {
        let spawn = |serve| drop(std::thread::spawn(serve));
        let pool = (threads > 1).then(|| ThreadPool::new(QueueDepth::growing(threads), spawn));
        Self { pool, results: VecDeque::new() }
    }
}

impl<'j, R: Send + 'j> Pipeline<'j, R> {
    pub fn is_full(&self) -> bool {
        self.results.len() >= self.pool.as_ref().map_or(2, |pool| pool.depth() + QUEUED_MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    pub fn push(&mut self, job: impl FnOnce() -> R + Send + 'j) {
        let Some(pool) = &mut self.pool else { return self.results.push_back(Pending::Deferred(Box::new(job))) };
        let (sender, receiver) = oneshot::channel();
        self.results.push_back(Pending::Submitted(receiver));
        // Sending fails only if the result is no longer wanted.
        pool.push(Box::new(move || drop(sender.send(job()))));
    }

    /// Adds a result that needs no work, and keeps its place in the order.
    pub fn push_result(&mut self, result: R) {
        self.results.push_back(Pending::Deferred(Box::new(move || result)));
    }

    /// The oldest job's result; `None` when no job is left. The future may be dropped and the call repeated.
    pub async fn next(&mut self) -> Result<Option<R>, CopyError> {
        let Some(Pending::Submitted(receiver)) = self.results.front_mut() else { return self.wait() };
        let result = receiver.await;
        self.results.pop_front();
        result.map(Some).map_err(|_| CopyError::ThreadLost)
    }

    /// Like `next`, but blocks the thread.
    pub fn wait(&mut self) -> Result<Option<R>, CopyError> {
        let mut receiver = match self.results.pop_front() {
            None => return Ok(None),
            Some(Pending::Deferred(job)) => return Ok(Some(job())),
            Some(Pending::Submitted(receiver)) => receiver,
        };
        self.pool.as_ref().ok_or(CopyError::ThreadLost)?.wait_for(|| match receiver.try_recv() {
            Ok(result) => Some(Ok(Some(result))),
            Err(TryRecvError::Closed) => Some(Err(CopyError::ThreadLost)),
            Err(TryRecvError::Empty) => None,
        })
    }
}

/// Runs `job` for each item in a pipeline whose jobs may borrow, and passes the results to `take` in order. Blocks.
pub(crate) fn run_together<T: Send, R: Send, E>(
    depth: QueueDepth,
    mut items: impl Iterator<Item = T>,
    job: impl Fn(T) -> R + Sync,
    mut take: impl FnMut(R) -> Result<(), E>,
) -> Result<(), E> {
    let has_several = items.size_hint().1.is_none_or(|most| most > 1);
    let uses_threads = has_several && depth.current() > 1;
    let job = &job;
    std::thread::scope(|scope| {
        let pool = uses_threads.then(|| ThreadPool::new(depth, move |serve| drop(scope.spawn(serve))));
        let mut pipeline = Pipeline { pool, results: VecDeque::new() };
        loop {
            while !pipeline.is_full() {
                let Some(item) = items.next() else { break };
                pipeline.push(move || job(item));
            }
            let Some(result) = pipeline.wait().expect("no job panics") else { return Ok(()) };
            take(result)?;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::Barrier;

    #[test]
    fn jobs_run_at_once_and_their_results_keep_their_order() {
        let barrier = Barrier::new(8);
        let job = |number| {
            barrier.wait();
            number
        };
        let mut found = Vec::new();
        let take = |number| {
            found.push(number);
            Ok::<_, ()>(())
        };
        run_together(QueueDepth::fixed(8), 0..8, job, take).unwrap();
        assert_eq!(found, Vec::from_iter(0..8));
    }

    #[test]
    fn no_job_outlives_its_pipeline() {
        for threads in [1, 16] {
            let file = Arc::new(());
            let mut pipeline = Pipeline::new(threads);
            while !pipeline.is_full() {
                let file = Arc::clone(&file);
                pipeline.push(move || {
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    drop(file);
                });
            }
            pipeline.wait().unwrap();
            drop(pipeline);
            assert_eq!(Arc::strong_count(&file), 1);
        }
    }

    #[tokio::test]
    async fn a_panic_loses_only_its_own_result() {
        let mut pipeline = Pipeline::new(4);
        pipeline.push(|| panic!("planted"));
        pipeline.push(|| 7);
        assert!(matches!(pipeline.next().await, Err(CopyError::ThreadLost)));
        assert_eq!(pipeline.next().await.unwrap(), Some(7));
    }
}
