//! NFS semantics, enabled in some runs:
//!
//! - A reply is lost, and the retransmitted call fails because the first one succeeded.
//! - A client caches a name as missing after another host has created it.
//! - Calls (`late_call`) and cached writes (`late_write`) take effect after their process has died.

use super::late_call::LateCall;
use super::late_call::NameCall;
use super::late_write::LateWrite;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

/// One reply in this many is lost.
const REPLIES_PER_LOST: u32 = 30;

/// One write in this many starts an outage for its worker.
const WRITES_PER_SILENCE: u32 = 400;

const SILENT_MS: std::ops::RangeInclusive<u64> = 500..=20_000;

/// The lifetime of a negative cache entry in seconds, up to the default `acdirmin` of 30.
const MISSING_S: std::ops::RangeInclusive<u64> = 1..=30;

#[derive(Debug)]
struct NfsState {
    random: StdRng,
    /// The expiry of each negative cache entry in nanoseconds, by worker and full path.
    missing: BTreeMap<(String, String), u64>,
    late: Vec<(String, LateCall)>,
    /// The workers and domain paths for which the server does not respond.
    silent: BTreeSet<String>,
    /// The end of each worker's write-triggered outage, in nanoseconds.
    silent_until: BTreeMap<String, u64>,
    /// Writes trigger no more outages.
    is_calm: bool,
    writes: Vec<(String, LateWrite)>,
    /// Files with a failed late write. The next sync reports it once.
    lost: BTreeSet<String>,
    /// A worker whose next namespace call gets no response, and whether it has made that call.
    unanswered: Option<(String, bool)>,
    counts: BTreeMap<&'static str, u64>,
}

fn is_at_or_above(dir: &str, path: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[derive(Clone, Debug)]
pub struct Nfs {
    state: Arc<Mutex<NfsState>>,
    now_ns: Arc<AtomicU64>,
}

impl Nfs {
    pub fn new(seed: u64, now_ns: Arc<AtomicU64>) -> Self {
        let random = StdRng::seed_from_u64(seed ^ 0x006e_6673);
        let state = NfsState {
            random,
            missing: BTreeMap::new(),
            late: Vec::new(),
            silent: BTreeSet::new(),
            silent_until: BTreeMap::new(),
            is_calm: false,
            writes: Vec::new(),
            lost: BTreeSet::new(),
            unanswered: None,
            counts: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), now_ns }
    }

    fn state(&self) -> MutexGuard<'_, NfsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.state().counts.clone()
    }

    /// Whether this worker has cached the name, or a directory above it, as missing.
    pub fn is_cached_missing(&self, worker: &str, path: &str) -> bool {
        let now = self.now_ns.load(Ordering::Relaxed);
        self.state()
            .missing
            .iter()
            .any(|((by, name), until)| by == worker && now < *until && is_at_or_above(name, path))
    }

    /// Drops this worker's negative cache entries for the name and the directories above it.
    pub fn revalidate(&self, worker: &str, path: &str) {
        self.state().missing.retain(|(by, name), _| by != worker || !is_at_or_above(name, path));
    }

    /// Counts a stale negative cache entry.
    pub fn count_stale_entry(&self) {
        *self.state().counts.entry("nfs-believed-missing").or_default() += 1;
    }

    pub fn forget_missing(&self) {
        self.state().missing.clear();
    }

    /// Adds a negative cache entry.
    pub fn cache_missing(&self, worker: &str, path: &str) {
        let mut state = self.state();
        let seconds = state.random.random_range(MISSING_S);
        let until = self.now_ns.load(Ordering::Relaxed) + seconds * 1_000_000_000;
        state.missing.insert((worker.to_owned(), path.to_owned()), until);
    }

    /// Drops this worker's negative cache entries at and under a path that it changed or listed.
    pub fn invalidate_missing(&self, worker: &str, path: &str) {
        let beneath = format!("{path}/");
        let stays = |of: &(String, String)| of.0 != worker || (of.1 != path && !of.1.starts_with(&beneath));
        self.state().missing.retain(|of, _| stays(of));
    }

    /// The error of a retransmitted call whose first reply was lost, or `None` if the reply arrived.
    pub fn retransmission_error(&self, call: &NameCall) -> Option<Errno> {
        let mut state = self.state();
        if state.random.random_range(0..REPLIES_PER_LOST) != 0 {
            return None;
        }
        *state.counts.entry("nfs-lost-replies").or_default() += 1;
        Some(match call {
            NameCall::MakeDir(..) | NameCall::Link(..) => Errno::EXIST,
            NameCall::Rename(..) | NameCall::Unlink(_) | NameCall::RemoveDir(_) => Errno::NOENT,
        })
    }

    /// Withholds the response to this worker's next namespace call. `None` answers all calls.
    pub fn answer_all_but(&self, worker: Option<&str>) {
        self.state().unanswered = worker.map(|worker| (worker.to_owned(), false));
    }

    /// Whether the response to this worker's call is withheld.
    pub fn keeps_waiting(&self, worker: &str) -> bool {
        let mut state = self.state();
        let waits = state.unanswered.as_mut().filter(|(waits, _)| waits == worker);
        waits.map(|(_, calls)| *calls = true).is_some()
    }

    /// Whether a call is waiting for a withheld response.
    pub fn has_caller(&self) -> bool {
        self.state().unanswered.as_ref().is_some_and(|(_, calls)| *calls)
    }

    /// Queues a call whose process died.
    pub fn keep(&self, worker: &str, call: LateCall) {
        self.state().late.push((worker.to_owned(), call));
    }

    /// Takes the queued calls for which `arrives` is true.
    pub fn arriving(&self, arrives: impl Fn(&str, &LateCall) -> bool) -> Vec<LateCall> {
        let mut state = self.state();
        let (now, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut state.late).into_iter().partition(|(worker, call)| arrives(worker, call));
        state.late = later;
        now.into_iter().map(|(_, call)| call).collect()
    }

    /// Stops or resumes responding to a worker, or to all workers for a path.
    pub fn silence(&self, of: &str, silent: bool) {
        let mut state = self.state();
        if silent {
            state.silent.insert(of.to_owned());
        } else {
            state.silent.remove(of);
        }
    }

    /// Sometimes starts an outage at this very write. Random faults never begin between a file's open and its sync.
    pub fn maybe_start_outage(&self, worker: &str) {
        let mut state = self.state();
        if !state.is_calm && state.random.random_range(0..WRITES_PER_SILENCE) == 0 {
            let until = self.now_ns.load(Ordering::Relaxed) + state.random.random_range(SILENT_MS) * 1_000_000;
            state.silent_until.insert(worker.to_owned(), until);
        }
    }

    /// Ends write-triggered outages for the rest of the run.
    pub fn end_outages(&self) {
        let mut state = self.state();
        state.silent_until.clear();
        state.is_calm = true;
    }

    pub fn is_silent(&self, worker: &str, path: &str) -> bool {
        let (state, now) = (self.state(), self.now_ns.load(Ordering::Relaxed));
        state.silent_until.get(worker).is_some_and(|until| now < *until)
            || state.silent.iter().any(|of| of == worker || path.starts_with(of.as_str()))
    }

    pub fn keep_write(&self, worker: &str, write: LateWrite) {
        self.state().writes.push((worker.to_owned(), write));
    }

    /// Takes the cached writes that can be sent now, in their original order.
    pub fn writes_arriving(&self) -> Vec<LateWrite> {
        let writes = std::mem::take(&mut self.state().writes);
        let (later, now): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|(worker, write)| self.is_silent(worker, &write.at));
        self.state().writes = later;
        now.into_iter().map(|(_, write)| write).collect()
    }

    pub fn lost_write(&self, path: String) {
        self.state().lost.insert(path);
    }

    /// Whether a late write to this file failed and has not been reported yet.
    pub fn take_lost_write(&self, path: &str) -> bool {
        self.state().lost.remove(path)
    }

    /// Counts a write that arrived after its order had ended.
    pub fn wrote_late(&self) {
        *self.state().counts.entry("nfs-late-writes").or_default() += 1;
    }

    /// Counts a late call that took effect.
    pub fn arrived(&self) {
        *self.state().counts.entry("nfs-late-calls").or_default() += 1;
    }
}
