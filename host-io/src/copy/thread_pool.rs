//! The threads of a pipeline. They start when jobs need them, and run as many jobs at once as the depth allows.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::Condvar;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Instant;

use super::queue_depth::QueueDepth;

pub(super) type Job<'j> = Box<dyn FnOnce() + Send + 'j>;

/// Dropping the pool waits for running jobs and discards queued ones.
pub(super) struct ThreadPool<'j> {
    shared: Arc<Shared<'j>>,
    spawn: Box<dyn Fn(Job<'j>) + Send + 'j>,
    threads: usize,
}

struct Shared<'j> {
    queue: Mutex<Queue<'j>>,
    may_start: Condvar,
    job_ended: Condvar,
}

struct Queue<'j> {
    jobs: VecDeque<Job<'j>>,
    running: usize,
    depth: QueueDepth,
    is_stopped: bool,
}

impl<'j> ThreadPool<'j> {
    /// `spawn` runs its argument on a new thread.
    pub fn new(depth: QueueDepth, spawn: impl Fn(Job<'j>) + Send + 'j) -> Self {
        let queue = Mutex::new(Queue { jobs: VecDeque::new(), running: 0, depth, is_stopped: false });
        let shared = Arc::new(Shared { queue, may_start: Condvar::new(), job_ended: Condvar::new() });
        Self { shared, spawn: Box::new(spawn), threads: 0 }
    }

    pub fn depth(&self) -> usize {
        self.shared.queue().depth.current()
    }

    pub fn push(&mut self, job: Job<'j>) {
        let mut queue = self.shared.queue();
        queue.jobs.push_back(job);
        let wanted = queue.depth.current().min(queue.running + queue.jobs.len());
        drop(queue);
        self.shared.may_start.notify_one();
        while self.threads < wanted {
            let shared = Arc::clone(&self.shared);
            (self.spawn)(Box::new(move || shared.serve()));
            self.threads += 1;
        }
    }

    /// Blocks until `poll` returns a value. It is called again after each job.
    pub fn wait_for<T>(&self, mut poll: impl FnMut() -> Option<T>) -> T {
        let mut queue = self.shared.queue();
        loop {
            if let Some(value) = poll() {
                return value;
            }
            queue = self.shared.job_ended.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Drop for ThreadPool<'_> {
    fn drop(&mut self) {
        let mut queue = self.shared.queue();
        queue.is_stopped = true;
        queue.jobs.clear();
        self.shared.may_start.notify_all();
        drop(self.shared.job_ended.wait_while(queue, |queue| queue.running > 0));
    }
}

impl<'j> Shared<'j> {
    fn queue(&self) -> MutexGuard<'_, Queue<'j>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self) {
        let mut queue = self.queue();
        while !queue.is_stopped {
            let depth = queue.depth.current();
            let job = if queue.running < depth { queue.jobs.pop_front() } else { None };
            let Some(job) = job else {
                queue = self.may_start.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            queue.running += 1;
            let running = queue.running;
            drop(queue);
            let begun = Instant::now();
            // The pipeline reports a panic as a lost result.
            let _ = std::panic::catch_unwind(AssertUnwindSafe(job));
            let time = begun.elapsed();
            queue = self.queue();
            queue.running -= 1;
            queue.depth.record(depth, running, time);
            if queue.depth.current() > depth {
                self.may_start.notify_all();
            }
            self.job_ended.notify_one();
        }
    }
}
