//! Delays the calls of a slow store, and counts them.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::sync::Mutex;
use std::sync::mpsc;
use std::time::Duration;
use std::time::Instant;

#[derive(Debug, Default, Clone, Copy)]
pub struct StoreCounts {
    pub read_bytes: u64,
    /// The waits for reads and writes, or for the held calls. Calls that begin during one delay, or in one round of a
    /// gate, share a wait.
    pub waits: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldCalls {
    ReadsAndWrites,
    All,
}

#[derive(Default)]
pub(super) struct Meter(Mutex<Period>);

#[derive(Default)]
struct Period {
    data_delay: Duration,
    metadata_delay: Duration,
    counts: StoreCounts,
    wait_began: Option<Instant>,
    /// The calls that wait for `release` instead of a delay.
    holding: Option<HeldCalls>,
    /// A held call continues when its sender is dropped.
    held: Vec<mpsc::Sender<()>>,
    /// The directories in /proc of the threads that have held a call.
    threads: BTreeSet<PathBuf>,
}

/// With `SDM_STORE_TRACE` set, each delayed call is printed with the milliseconds since the first one.
static TRACE_BEGAN: LazyLock<Option<Instant>> =
    LazyLock::new(|| std::env::var_os("SDM_STORE_TRACE").map(|_| Instant::now()));

impl Period {
    fn trace(&self, call: &str, name: &OsStr) {
        if !self.metadata_delay.is_zero()
            && let Some(began) = *TRACE_BEGAN
        {
            eprintln!("{:9.1} {call} {}", began.elapsed().as_secs_f64() * 1e3, name.display());
        }
    }

    /// Adds the calling thread's call to the current round.
    fn hold(&mut self) -> mpsc::Receiver<()> {
        if self.held.is_empty() {
            self.wait_began = Some(Instant::now());
            self.counts.waits += 1;
        }
        let thread = std::fs::read_link("/proc/thread-self").expect("/proc is there");
        self.threads.insert(Path::new("/proc").join(thread));
        let (sender, receiver) = mpsc::channel();
        self.held.push(sender);
        receiver
    }
}

impl Meter {
    /// Returns the counts since the previous call.
    pub fn restart(&self, data_delay: Duration, metadata_delay: Duration) -> StoreCounts {
        let next = Period { data_delay, metadata_delay, ..Period::default() };
        std::mem::replace(&mut *self.0.lock().expect("the meter"), next).counts
    }

    /// Begins a period in which these calls wait for `release`.
    pub fn restart_holding(&self, calls: HeldCalls) {
        *self.0.lock().expect("the meter") = Period { holding: Some(calls), ..Period::default() };
    }

    pub fn held_calls(&self) -> usize {
        self.0.lock().expect("the meter").held.len()
    }

    /// Whether the first of the held calls has waited this long.
    pub fn has_held_for(&self, time: Duration) -> bool {
        self.0.lock().expect("the meter").wait_began.is_some_and(|began| began.elapsed() >= time)
    }

    pub fn threads(&self) -> BTreeSet<PathBuf> {
        self.0.lock().expect("the meter").threads.clone()
    }

    /// Lets the held calls continue.
    pub fn release(&self) {
        self.0.lock().expect("the meter").held.clear();
    }

    pub fn delay_metadata(&self, call: &str, name: &OsStr) {
        let mut period = self.0.lock().expect("the meter");
        let delay = period.metadata_delay;
        period.trace(call, name);
        if period.holding == Some(HeldCalls::All) {
            let released = period.hold();
            drop(period);
            _ = released.recv();
            return;
        }
        drop(period);
        std::thread::sleep(delay);
    }

    pub fn delay_data(&self, read_bytes: u64) {
        let mut period = self.0.lock().expect("the meter");
        let delay = period.data_delay;
        period.counts.read_bytes += read_bytes;
        period.trace(if read_bytes > 0 { "read" } else { "write" }, "".as_ref());
        if period.holding.is_some() {
            let released = period.hold();
            drop(period);
            _ = released.recv();
            return;
        }
        if period.wait_began.is_none_or(|began| began.elapsed() >= delay) {
            period.wait_began = Some(Instant::now());
            period.counts.waits += 1;
        }
        drop(period);
        std::thread::sleep(delay);
    }
}
