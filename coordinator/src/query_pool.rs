//! Runs queries on other threads than the one that runs Raft. A query reads an immutable view, and its cost grows with
//! the catalog, while a pause of Raft's thread delays every request and can cause an election.

use futures_util::future::BoxFuture;
use sdm_proto::runtime::BlockingPool;
use std::io;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::task::Wake;
use std::task::Waker;
use tokio::sync::Notify;
use tokio::sync::Semaphore;

/// Queries that compute at the same time. Several, so that a slow one does not hold back the others; few, so that they
/// leave CPU time for Raft.
const THREADS_MAX: usize = 4;

/// Clones share the limit on threads.
#[derive(Clone, Debug)]
pub(crate) struct QueryPool {
    pool: BlockingPool,
    threads: Arc<Semaphore>,
}

#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl QueryPool {
    pub(crate) fn new(pool: BlockingPool) -> Self {
        Self { pool, threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// Polls `query` on the pool. It holds no thread while it waits, and it is cancelled if this future is dropped.
    ///
    /// # Errors
    /// If `query` panics, or the runtime shuts down.
    pub(crate) async fn run<T: Send + 'static>(self, query: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        let mut query: BoxFuture<'static, T> = Box::pin(query);
        if matches!(self.pool, BlockingPool::InPlace) {
            return Ok(query.await);
        }
        let wakeup = Arc::new(Wakeup::default());
        loop {
            let thread = self.threads.clone().acquire_owned().await.map_err(io::Error::other)?;
            let waker = Waker::from(wakeup.clone());
            let polling = self.pool.run(move || {
                let poll = query.as_mut().poll(&mut Context::from_waker(&waker));
                drop(thread);
                (query, poll)
            });
            match polling.await? {
                (_, Poll::Ready(output)) => return Ok(output),
                (waiting, Poll::Pending) => query = waiting,
            }
            wakeup.0.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use tokio::sync::oneshot;
    use tokio::sync::watch;

    #[tokio::test]
    async fn a_query_that_computes_leaves_the_runtime_free() {
        let (started, has_started) = oneshot::channel();
        let (finish, may_finish) = std::sync::mpsc::channel();
        let query = tokio::spawn(QueryPool::new(BlockingPool::Threads).run(async move {
            tokio::task::yield_now().await;
            started.send(()).unwrap();
            may_finish.recv_timeout(std::time::Duration::from_secs(60))
        }));
        has_started.await.unwrap();
        finish.send(7).unwrap();
        assert_eq!(query.await.unwrap().unwrap(), Ok(7));
    }

    #[tokio::test]
    async fn waiting_queries_hold_no_thread() {
        const QUERIES: usize = 3 * THREADS_MAX;
        let pool = QueryPool::new(BlockingPool::Threads);
        let arrived = watch::Sender::new(0);
        let queries = (0..QUERIES).map(|_| {
            let arrived = arrived.clone();
            pool.clone().run(async move {
                arrived.send_modify(|count| *count += 1);
                *arrived.subscribe().wait_for(|count| *count == QUERIES).await.unwrap()
            })
        });
        assert!(join_all(queries).await.into_iter().all(|count| count.unwrap() == QUERIES));
    }

    #[tokio::test]
    async fn an_abandoned_query_is_dropped() {
        let (started, has_started) = oneshot::channel();
        let (held, dropped) = oneshot::channel::<()>();
        let query = tokio::spawn(QueryPool::new(BlockingPool::Threads).run(async move {
            let _held = held;
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        }));
        has_started.await.unwrap();
        query.abort();
        assert!(dropped.await.is_err());
    }
}
