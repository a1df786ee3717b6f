//! The speed limit that the cluster sets for an order, and the token buckets that hold the order to it.

use super::SpeedLimit;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Unused allowance is kept for this long, so that waking late costs no throughput.
const BURST: Duration = Duration::from_millis(100);

/// A waiting order checks its speed limit and its cancel flag this often.
const RECHECK: Duration = Duration::from_millis(100);

/// The most that an order reads without a sign of life: zeros that a pull's source sends as one hole.
const SILENT_BYTES_MAX: u64 = 8 << 30;

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Completes when an order has been silent for `timeout`, plus the time that its speed limit explains. It never completes
/// during a pause, and a new speed limit restarts it.
pub async fn silence<F: Future<Output = ()>>(
    mut speed_limit: watch::Receiver<SpeedLimit>,
    timeout: Duration,
    sleep: impl Fn(Duration) -> F,
) {
    loop {
        let SpeedLimit { paused, bytes_per_second } = *speed_limit.borrow_and_update();
        let explained = Duration::from_secs(SILENT_BYTES_MAX.checked_div(bytes_per_second).unwrap_or(0));
        tokio::select! {
            biased;
            Ok(()) = speed_limit.changed() => {}
            () = sleep(timeout + explained), if !paused => return,
            else => return std::future::pending().await,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Read,
    Write,
}

/// The buckets of one order. I/O is paid for when it starts, and the next I/O waits until that debt is gone, so a call
/// may be larger than the limit. Clones share the buckets.
#[derive(Debug, Clone, Default)]
pub struct Throttle(Arc<Mutex<Buckets>>);

#[derive(Debug, Default)]
struct Buckets {
    speed_limit: SpeedLimit,
    /// In billionths of a byte, by direction. A negative debt is unused allowance.
    debts: [i128; 2],
    refilled: Option<Instant>,
    /// The bytes of completed I/O, by direction.
    io_bytes: [u64; 2],
    /// The order applies the speed limit itself, so its own I/O never waits.
    is_exempt: bool,
}

impl Buckets {
    fn allowance(&self, time: Duration) -> i128 {
        i128::try_from(time.as_nanos()).unwrap_or(i128::MAX).saturating_mul(self.speed_limit.bytes_per_second.into())
    }

    fn wait(&self, debt: i128) -> Option<Duration> {
        let nanos = debt.checked_div(self.speed_limit.bytes_per_second.into()).filter(|nanos| *nanos > 0);
        let wait = nanos.map(|nanos| Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)).min(RECHECK));
        let wait = if self.speed_limit.paused { Some(RECHECK) } else { wait };
        if self.is_exempt { None } else { wait }
    }

    fn charge(&mut self, direction: Direction, bytes: i128) {
        if self.speed_limit.bytes_per_second > 0 {
            self.debts[direction as usize] += bytes * NANOS_PER_SECOND;
        }
    }
}

impl Throttle {
    /// The buckets, refilled up to now. The clock is tokio's, which the simulation controls.
    fn buckets(&self) -> MutexGuard<'_, Buckets> {
        let mut buckets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let elapsed = buckets.refilled.replace(now).map_or(Duration::ZERO, |then| now.saturating_duration_since(then));
        let earned = buckets.allowance(elapsed);
        let most = buckets.allowance(BURST);
        buckets.debts = buckets.debts.map(|debt| debt.saturating_sub(earned).max(-most));
        buckets
    }

    pub fn set(&self, speed_limit: SpeedLimit) {
        let mut buckets = self.buckets();
        // A pause keeps the debts. A job without a limit has none.
        if speed_limit == SpeedLimit::default() {
            buckets.debts = [0; 2];
        }
        buckets.speed_limit = speed_limit;
    }

    pub fn speed_limit(&self) -> SpeedLimit {
        self.buckets().speed_limit
    }

    /// Lets the order's own I/O pass from now on. For an order that passes the speed limit on to another program.
    pub fn exempt_storage(&self) {
        self.buckets().is_exempt = true;
    }

    /// Pays for this I/O if it may start now. Otherwise returns how long to wait before asking again.
    pub fn try_start(&self, direction: Direction, bytes: usize) -> Option<Duration> {
        let mut buckets = self.buckets();
        let wait = buckets.wait(buckets.debts[direction as usize]);
        if wait.is_none() {
            buckets.charge(direction, bytes as i128);
        }
        wait
    }

    /// Pays for I/O without waiting. A negative number returns the payment for I/O that did not happen.
    pub fn charge(&self, direction: Direction, bytes: i128) {
        self.buckets().charge(direction, bytes);
    }

    /// Counts completed I/O, for the metrics.
    pub fn count(&self, direction: Direction, bytes: usize) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).io_bytes[direction as usize] += bytes as u64;
    }

    /// The bytes that the order has read, and those that it has written.
    pub fn io_bytes(&self) -> [u64; 2] {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).io_bytes
    }

    /// How long to wait before asking again, if the order is paused or in debt.
    pub fn unsettled(&self) -> Option<Duration> {
        let buckets = self.buckets();
        buckets.wait(buckets.debts[0].max(buckets.debts[1]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn limited(bytes_per_second: usize) -> SpeedLimit {
        SpeedLimit { paused: false, bytes_per_second: bytes_per_second as u64 }
    }

    /// The simulated seconds that it takes to copy this many MiB.
    async fn seconds_to_copy(throttle: &Throttle, mib: usize) -> u64 {
        let begun = Instant::now();
        for direction in [Direction::Read, Direction::Write].repeat(mib) {
            while let Some(wait) = throttle.try_start(direction, MIB) {
                tokio::time::sleep(wait).await;
            }
        }
        while let Some(wait) = throttle.unsettled() {
            tokio::time::sleep(wait).await;
        }
        begun.elapsed().as_secs_f64().round() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_runs_at_the_limit_and_saves_nothing_up() {
        let throttle = Throttle::default();
        assert_eq!(seconds_to_copy(&throttle, 100).await, 0);
        throttle.set(limited(10 * MIB));
        assert_eq!(seconds_to_copy(&throttle, 100).await, 10);
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert_eq!(seconds_to_copy(&throttle, 100).await, 10);
        throttle.set(limited(MIB / 16));
        assert_eq!(seconds_to_copy(&throttle, 2).await, 32);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_limit_applies_to_the_debt_of_the_old_one() {
        let throttle = Throttle::default();
        for (next, seconds) in [(limited(MIB), 4), (SpeedLimit::default(), 0), (limited(usize::MAX), 0)] {
            throttle.set(limited(1024));
            assert_eq!(throttle.try_start(Direction::Write, 4 * MIB), None);
            throttle.set(next);
            assert_eq!(seconds_to_copy(&throttle, 0).await, seconds, "{next:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_a_hang_only_if_the_speed_limit_does_not_explain_it() {
        let (minute, hour) = (Duration::from_secs(60), Duration::from_secs(3600));
        let (speed_limit, seen) = watch::channel(SpeedLimit { paused: true, bytes_per_second: 0 });
        let mut silent = std::pin::pin!(silence(seen, minute, tokio::time::sleep));
        assert!(tokio::time::timeout(100 * hour, &mut silent).await.is_err());
        speed_limit.send_replace(limited(MIB));
        assert!(tokio::time::timeout(2 * hour, &mut silent).await.is_err());
        speed_limit.send_replace(SpeedLimit::default());
        assert!(tokio::time::timeout(2 * minute, &mut silent).await.is_ok());
    }
}
