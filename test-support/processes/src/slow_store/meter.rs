//! Delays the calls of a slow store, and counts them.

use std::sync::Mutex;
use std::time::Duration;
use std::time::Instant;

#[derive(Debug, Default, Clone, Copy)]
pub struct StoreCounts {
    pub read_bytes: u64,
    /// The waits for reads and writes. Calls that begin during one delay share a wait.
    pub waits: u64,
}

#[derive(Default)]
pub(super) struct Meter(Mutex<Period>);

#[derive(Default)]
struct Period {
    data_delay: Duration,
    metadata_delay: Duration,
    counts: StoreCounts,
    wait_began: Option<Instant>,
}

impl Meter {
    /// Returns the counts since the previous call.
    pub fn restart(&self, data_delay: Duration, metadata_delay: Duration) -> StoreCounts {
        let next = Period { data_delay, metadata_delay, ..Period::default() };
        std::mem::replace(&mut *self.0.lock().expect("the meter"), next).counts
    }

    pub fn delay_metadata(&self) {
        let delay = self.0.lock().expect("the meter").metadata_delay;
        std::thread::sleep(delay);
    }

    pub fn delay_data(&self, read_bytes: u64) {
        let mut period = self.0.lock().expect("the meter");
        let delay = period.data_delay;
        period.counts.read_bytes += read_bytes;
        if period.wait_began.is_none_or(|began| began.elapsed() >= delay) {
            period.wait_began = Some(Instant::now());
            period.counts.waits += 1;
        }
        drop(period);
        std::thread::sleep(delay);
    }
}
