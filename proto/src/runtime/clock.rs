//! Monotonic clocks. The real one uses `CLOCK_BOOTTIME`, because leases also expire while a machine is suspended.
//! Wall-clock time is only displayed and never compared.

use futures_util::future::BoxFuture;
use std::time::Duration;

/// A monotonic clock in milliseconds from an arbitrary start.
pub trait Clock: Send + Sync + std::fmt::Debug + 'static {
    /// Milliseconds since the clock's start; never goes back.
    fn now_ms(&self) -> u64;
    /// Completes when the clock has reached this time.
    fn sleep_until(&self, at_ms: u64) -> BoxFuture<'static, ()>;
}

/// The kernel's boot-time clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootClock;

/// Timers do not run during a suspend, so a long sleep checks the clock again this long before its end.
const RECHECK: Duration = Duration::from_secs(1);

impl Clock for BootClock {
    fn now_ms(&self) -> u64 {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanoseconds = u64::try_from(now.tv_nsec).unwrap_or(0);
        seconds * 1000 + nanoseconds / 1_000_000
    }

    fn sleep_until(&self, at_ms: u64) -> BoxFuture<'static, ()> {
        let clock = *self;
        Box::pin(async move {
            loop {
                let left = Duration::from_millis(at_ms.saturating_sub(clock.now_ms()));
                if left.is_zero() {
                    return;
                }
                tokio::time::sleep(if left > 2 * RECHECK { left - RECHECK } else { left }).await;
            }
        })
    }
}

/// The wall clock in milliseconds since 1970, for display only. An earlier time is 0, which is shown as absent.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn boot_clock_reaches_future_deadline() {
        let at = BootClock.now_ms() + 20;
        BootClock.sleep_until(at).await;
        assert!(BootClock.now_ms() >= at);
    }
}
