//! Habits of storage that is reached over NFS, an option of a run: a reply gets lost, and the call that is sent again finds
//! its own success in the way; a client believes for a while that a name is missing, which somebody else has made since;
//! what a dead process had sent takes effect later (`late_call`), and so do bytes that its kernel had taken (`late_write`).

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

/// One reply of so many gets lost.
const REPLIES_PER_LOST: u32 = 30;

/// One write of so many gets no answer, nor does anything after it for a while.
const WRITES_PER_SILENCE: u32 = 400;

/// How long that lasts, in milliseconds.
const SILENT_MS: std::ops::RangeInclusive<u64> = 500..=20_000;

/// How long a client believes that a name is missing, in seconds: from mounts with short attribute caches to `acdirmin`,
/// which is 30 unless somebody chose otherwise.
const MISSING_S: std::ops::RangeInclusive<u64> = 1..=30;

#[derive(Debug)]
struct Kept {
    random: StdRng,
    /// By worker and full path: until when, in nanoseconds since the start.
    missing: BTreeMap<(String, String), u64>,
    late: Vec<(String, LateCall)>,
    /// Workers, and what the paths of domains begin with, to whom the storage says nothing.
    silent: BTreeSet<String>,
    /// Workers to whom it says nothing until then, in nanoseconds since the start.
    silent_until: BTreeMap<String, u64>,
    /// Whether that befalls nobody any more.
    is_calm: bool,
    writes: Vec<(String, LateWrite)>,
    /// Files into which such a write could not be made. Whoever syncs them is told once.
    lost: BTreeSet<String>,
    /// A worker whose next call that changes names gets no answer, and whether it has made that call.
    unanswered: Option<(String, bool)>,
    counts: BTreeMap<&'static str, u64>,
}

fn is_at_or_above(folder: &str, path: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The habits; a storage without them has none of this.
#[derive(Clone, Debug)]
pub struct Nfs {
    kept: Arc<Mutex<Kept>>,
    now_ns: Arc<AtomicU64>,
}

impl Nfs {
    /// Habits that this seed decides over.
    pub fn new(seed: u64, now_ns: Arc<AtomicU64>) -> Self {
        let random = StdRng::seed_from_u64(seed ^ 0x006e_6673);
        let kept = Kept {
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
        Self { kept: Arc::new(Mutex::new(kept)), now_ns }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How often each of them showed.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.kept().counts.clone()
    }

    /// Whether this worker takes the name for missing, or a folder above it, without asking.
    pub fn takes_for_missing(&self, worker: &str, path: &str) -> bool {
        let now = self.now_ns.load(Ordering::Relaxed);
        self.kept().missing.iter().any(|((by, name), until)| by == worker && now < *until && is_at_or_above(name, path))
    }

    /// The worker's host has looked at the folders above this name anew.
    pub fn looked_anew(&self, worker: &str, path: &str) {
        self.kept().missing.retain(|(by, name), _| by != worker || !is_at_or_above(name, path));
    }

    /// It did so, and was wrong.
    pub fn was_wrong(&self) {
        *self.kept().counts.entry("nfs-believed-missing").or_default() += 1;
    }

    /// All hosts were started anew.
    pub fn forget_missing(&self) {
        self.kept().missing.clear();
    }

    /// It asked, and there was no such name.
    pub fn was_missing(&self, worker: &str, path: &str) {
        let mut kept = self.kept();
        let seconds = kept.random.random_range(MISSING_S);
        let until = self.now_ns.load(Ordering::Relaxed) + seconds * 1_000_000_000;
        kept.missing.insert((worker.to_owned(), path.to_owned()), until);
    }

    /// The worker changed names itself, or read the folder that this is: it knows better now of all that lies there.
    pub fn knows(&self, worker: &str, path: &str) {
        let beneath = format!("{path}/");
        let stays = |of: &(String, String)| of.0 != worker || (of.1 != path && !of.1.starts_with(&beneath));
        self.kept().missing.retain(|of, _| stays(of));
    }

    /// What a call that was done answers when its reply was lost and it was sent again; None: the reply arrived.
    pub fn answer_again(&self, call: &NameCall) -> Option<Errno> {
        let mut kept = self.kept();
        if kept.random.random_range(0..REPLIES_PER_LOST) != 0 {
            return None;
        }
        *kept.counts.entry("nfs-lost-replies").or_default() += 1;
        Some(match call {
            NameCall::MakeFolder(..) | NameCall::Link(..) => Errno::EXIST,
            NameCall::Rename(..) | NameCall::Unlink(_) | NameCall::RemoveFolder(_) => Errno::NOENT,
        })
    }

    /// From now on the next call of this worker that changes names gets no answer; None: all get theirs.
    pub fn answer_all_but(&self, worker: Option<&str>) {
        self.kept().unanswered = worker.map(|worker| (worker.to_owned(), false));
    }

    /// Whether this call of a worker waits for such an answer.
    pub fn keeps_waiting(&self, worker: &str) -> bool {
        let mut kept = self.kept();
        let waits = kept.unanswered.as_mut().filter(|(waits, _)| waits == worker);
        waits.map(|(_, calls)| *calls = true).is_some()
    }

    /// Whether that worker has made its call.
    pub fn has_caller(&self) -> bool {
        self.kept().unanswered.as_ref().is_some_and(|(_, calls)| *calls)
    }

    /// A call of this worker whose process died.
    pub fn keep(&self, worker: &str, call: LateCall) {
        self.kept().late.push((worker.to_owned(), call));
    }

    /// Calls of dead processes that arrive now: those for which this says so.
    pub fn arriving(&self, arrives: impl Fn(&str, &LateCall) -> bool) -> Vec<LateCall> {
        let mut kept = self.kept();
        let (now, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut kept.late).into_iter().partition(|(worker, call)| arrives(worker, call));
        kept.late = later;
        now.into_iter().map(|(_, call)| call).collect()
    }

    /// From now on the storage says nothing to this worker, or to anybody about what lies beneath this path; or it does
    /// again.
    pub fn silence(&self, of: &str, silent: bool) {
        let mut kept = self.kept();
        if silent {
            kept.silent.insert(of.to_owned());
        } else {
            kept.silent.remove(of);
        }
    }

    /// Now and then the storage says nothing to this worker from this very write on, for a while: by chance a fault never
    /// begins between the opening of a file and its sync.
    pub fn may_fall_silent(&self, worker: &str) {
        let mut kept = self.kept();
        if !kept.is_calm && kept.random.random_range(0..WRITES_PER_SILENCE) == 0 {
            let until = self.now_ns.load(Ordering::Relaxed) + kept.random.random_range(SILENT_MS) * 1_000_000;
            kept.silent_until.insert(worker.to_owned(), until);
        }
    }

    /// It answers whoever did nothing else but write, and goes on doing so.
    pub fn answer_writers(&self) {
        let mut kept = self.kept();
        kept.silent_until.clear();
        kept.is_calm = true;
    }

    /// Whether it says nothing to this worker about this path.
    pub fn is_silent(&self, worker: &str, path: &str) -> bool {
        let (kept, now) = (self.kept(), self.now_ns.load(Ordering::Relaxed));
        kept.silent_until.get(worker).is_some_and(|until| now < *until)
            || kept.silent.iter().any(|of| of == worker || path.starts_with(of.as_str()))
    }

    /// A write that this worker's host sends later.
    pub fn keep_write(&self, worker: &str, write: LateWrite) {
        self.kept().writes.push((worker.to_owned(), write));
    }

    /// Writes that hosts can send now, in the order in which they took them.
    pub fn writes_arriving(&self) -> Vec<LateWrite> {
        let writes = std::mem::take(&mut self.kept().writes);
        let (later, now): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|(worker, write)| self.is_silent(worker, &write.at));
        self.kept().writes = later;
        now.into_iter().map(|(_, write)| write).collect()
    }

    /// The storage did not take one of them.
    pub fn lost_write(&self, path: String) {
        self.kept().lost.insert(path);
    }

    /// Whether that is so of this file, and nobody was told yet.
    pub fn take_lost_write(&self, path: &str) -> bool {
        self.kept().lost.remove(path)
    }

    /// One of them came after its order was over.
    pub fn wrote_late(&self) {
        *self.kept().counts.entry("nfs-late-writes").or_default() += 1;
    }

    /// One of the calls took effect.
    pub fn arrived(&self) {
        *self.kept().counts.entry("nfs-late-calls").or_default() += 1;
    }
}
