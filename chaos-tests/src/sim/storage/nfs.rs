//! NFS semantics, enabled in some runs:
//!
//! - A reply is lost, and the retransmitted call fails because the first one succeeded.
//! - A client caches a name as missing after another host has created it. It also caches names that
//!   existed (`lookup_cache`).
//! - Calls (`late_call`) and cached writes (`late_write`) take effect after their process has died.
//! - Version 3 has no `fallocate` and no hole map, and a file that another host removed gives `ESTALE`.
//! - When the server is silent, a call of version 3 fails with `EIO` and takes effect later. With version 4.2 a call
//!   waits, and the writes before a failed sync may be lost, although the next sync succeeds.

use super::late_call::LateCall;
use super::late_call::NameCall;
use super::late_write::LateWrite;
use super::lookup_cache::LookupCache;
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NfsVersion {
    V3,
    V4_2,
}

#[derive(Debug)]
struct NfsState {
    random: StdRng,
    /// The expiry of each negative cache entry in nanoseconds, by worker and full path.
    missing: BTreeMap<(String, String), u64>,
    late: Vec<(String, LateCall)>,
    /// The worker that last removed or replaced each path.
    removers: BTreeMap<String, String>,
    removals: u64,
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
    pub version: NfsVersion,
    pub lookups: LookupCache,
    state: Arc<Mutex<NfsState>>,
    now_ns: Arc<AtomicU64>,
}

impl Nfs {
    pub fn new(version: NfsVersion, seed: u64, now_ns: Arc<AtomicU64>) -> Self {
        let random = StdRng::seed_from_u64(seed ^ 0x006e_6673);
        let state = NfsState {
            random,
            missing: BTreeMap::new(),
            late: Vec::new(),
            removers: BTreeMap::new(),
            removals: 0,
            silent_until: BTreeMap::new(),
            is_calm: false,
            writes: Vec::new(),
            lost: BTreeSet::new(),
            unanswered: None,
            counts: BTreeMap::new(),
        };
        Self { version, lookups: LookupCache::new(now_ns.clone()), state: Arc::new(Mutex::new(state)), now_ns }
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

    /// Counts a coverage point.
    pub fn count(&self, what: &'static str) {
        *self.state().counts.entry(what).or_default() += 1;
    }

    /// Drops all that a host had cached or queued when it lost power.
    pub fn forget_host(&self, worker: &str) {
        self.lookups.forget_beneath(worker, "");
        let mut state = self.state();
        state.missing.retain(|(by, _), _| by != worker);
        state.late.retain(|(by, _)| by != worker);
        state.writes.retain(|(by, _)| by != worker);
    }

    /// Records that a worker unlinked a file or renamed another over it.
    pub fn removed(&self, worker: &str, path: &str) {
        let mut state = self.state();
        state.removals += 1;
        state.removers.insert(path.to_owned(), worker.to_owned());
    }

    pub fn removals(&self) -> u64 {
        self.state().removals
    }

    /// Whether an open file stays usable after its last name is gone. Version 4 keeps it for every host. With version
    /// 3 only the host that removed it does so, by a silly rename.
    pub fn keeps_removed(&self, worker: &str, path: &str) -> bool {
        self.version != NfsVersion::V3 || self.state().removers.get(path).is_some_and(|by| by == worker)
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
        let subdirectory = format!("{path}/");
        let stays = |of: &(String, String)| of.0 != worker || (of.1 != path && !of.1.starts_with(&subdirectory));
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
        // `arrives` may lock the state.
        let calls = std::mem::take(&mut self.state().late);
        let (now, later): (Vec<_>, Vec<_>) = calls.into_iter().partition(|(worker, call)| arrives(worker, call));
        self.state().late = later;
        now.into_iter().map(|(_, call)| call).collect()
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

    /// Whether this worker is in a write-triggered outage.
    pub fn has_outage(&self, worker: &str) -> bool {
        self.state().silent_until.get(worker).is_some_and(|until| self.now_ns.load(Ordering::Relaxed) < *until)
    }

    /// Whether this worker has cached a write to the volume with this file name.
    pub fn is_writing(&self, worker: &str, volume: &str) -> bool {
        self.state().writes.iter().any(|(by, write)| by == worker && write.at.ends_with(volume))
    }

    pub fn keep_write(&self, worker: &str, write: LateWrite) {
        self.state().writes.push((worker.to_owned(), write));
    }

    /// Takes the cached writes for whose worker and path `reaches` is true, in their original order.
    pub fn writes_arriving(&self, reaches: impl Fn(&str, &str) -> bool) -> Vec<LateWrite> {
        let writes = std::mem::take(&mut self.state().writes);
        let (now, later): (Vec<_>, Vec<_>) = writes.into_iter().partition(|(worker, write)| reaches(worker, &write.at));
        self.state().writes = later;
        now.into_iter().map(|(_, write)| write).collect()
    }

    /// Sometimes drops the cached writes of a file whose sync failed, as version 4.2 does once its lease has expired.
    pub fn sync_failed(&self, worker: &str, path: &str) {
        let mut state = self.state();
        if self.version == NfsVersion::V4_2 && state.random.random() {
            state.writes.retain(|(by, write)| by != worker || write.at != path);
        }
    }

    pub fn lost_write(&self, path: String) {
        self.state().lost.insert(path);
    }

    /// Whether a late write to this file failed and has not been reported yet.
    pub fn take_lost_write(&self, path: &str) -> bool {
        self.state().lost.remove(path)
    }
}
