//! A clock that a test moves.

use futures_util::future::BoxFuture;
use sdm_proto::runtime::Clock;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub struct SimulatedClock {
    now_ms: Arc<AtomicU64>,
    moved: watch::Sender<u64>,
}

impl Default for SimulatedClock {
    fn default() -> Self {
        Self { now_ms: Arc::default(), moved: watch::Sender::new(0) }
    }
}

impl SimulatedClock {
    /// Advances the clock and wakes the sleepers that are due.
    pub fn advance(&self, by_ms: u64) {
        let now = self.now_ms.fetch_add(by_ms, Ordering::SeqCst) + by_ms;
        self.moved.send_replace(now);
    }
}

impl Clock for SimulatedClock {
    fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::SeqCst)
    }

    fn sleep_until(&self, at_ms: u64) -> BoxFuture<'static, ()> {
        let mut moved = self.moved.subscribe();
        let now_ms = Arc::clone(&self.now_ms);
        Box::pin(async move {
            // Once every clone of the clock is dropped, time cannot advance, so the sleep never ends.
            if moved.wait_for(|_| now_ms.load(Ordering::SeqCst) >= at_ms).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn simulated_sleep_ends_exactly_at_deadline() {
        let clock = SimulatedClock::default();
        let mut sleep = tokio::spawn(clock.sleep_until(100));
        clock.advance(99);
        assert!(futures_util::poll!(&mut sleep).is_pending());
        clock.advance(1);
        assert!(sleep.await.is_ok());
    }
}
