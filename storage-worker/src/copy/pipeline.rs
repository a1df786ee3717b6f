//! A small thread pool that returns results in submission order. With one thread (simulated storage), jobs run on the
//! calling thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread::JoinHandle;

use tokio::sync::oneshot;

use super::CopyError;

/// The most jobs that wait for a thread. Each job in flight holds a buffer.
const QUEUED_MAX: usize = 4;

type Job = Box<dyn FnOnce() + Send>;

/// Dropping the pipeline waits for running jobs and discards queued ones, so no thread touches the files afterwards.
pub(crate) struct Pipeline<R> {
    jobs: Option<mpsc::Sender<Job>>,
    results: VecDeque<oneshot::Receiver<R>>,
    threads: Vec<JoinHandle<()>>,
    stopped: Arc<AtomicBool>,
    depth: usize,
}

impl<R: Send + 'static> Pipeline<R> {
    pub fn new(threads: usize) -> Self {
        let stopped = Arc::new(AtomicBool::new(false));
        let depth = threads.max(1) + threads.clamp(1, QUEUED_MAX);
        if threads <= 1 {
            return Self { jobs: None, results: VecDeque::new(), threads: Vec::new(), stopped, depth };
        }
        let (sender, receiver) = mpsc::channel::<Job>();
        let receiver = Arc::new(Mutex::new(receiver));
        let threads = (0..threads)
            .map(|_| {
                let receiver = receiver.clone();
                let stopped = stopped.clone();
                std::thread::spawn(move || {
                    loop {
                        let job = receiver.lock().unwrap_or_else(PoisonError::into_inner).recv();
                        match job {
                            Ok(_) if stopped.load(Ordering::Acquire) => {}
                            Ok(job) => job(),
                            Err(mpsc::RecvError) => return,
                        }
                    }
                })
            })
            .collect();
        Self { jobs: Some(sender), results: VecDeque::new(), threads, stopped, depth }
    }

    pub fn is_full(&self) -> bool {
        self.results.len() >= self.depth
    }

    pub fn push(&mut self, job: impl FnOnce() -> R + Send + 'static) {
        let (sender, receiver) = oneshot::channel();
        self.results.push_back(receiver);
        // Sending fails only if the result is no longer wanted.
        let job = move || drop(sender.send(job()));
        match &self.jobs {
            // If all threads have died, the result channel reports it.
            Some(jobs) => drop(jobs.send(Box::new(job))),
            None => job(),
        }
    }

    /// The oldest job's result; `None` when no job is left.
    pub async fn next(&mut self) -> Result<Option<R>, CopyError> {
        match self.results.pop_front() {
            None => Ok(None),
            Some(result) => result.await.map(Some).map_err(|_| CopyError::ThreadLost),
        }
    }
}

impl<R> Drop for Pipeline<R> {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Release);
        self.jobs = None;
        for thread in self.threads.drain(..) {
            // A panic was already reported as a lost result.
            let _ = thread.join();
        }
    }
}
