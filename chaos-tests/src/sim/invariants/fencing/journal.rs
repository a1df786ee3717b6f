//! Records each change to the storage, and what the rules need to know about earlier changes.

use super::Change;
use super::OrderLabel;
use super::label::DELETE;
use super::place;
use super::rules::check_change;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

const CHANGES_MAX: usize = 4_000;

#[derive(Debug, Default)]
pub(super) struct Entries {
    lines: Vec<String>,
    broken: Vec<String>,
    /// The worker that published each placement.
    pub(super) published: BTreeMap<String, String>,
    pub(super) taken: BTreeSet<String>,
    pub(super) linked: BTreeSet<String>,
    /// Directories whose deletion has begun, and those that an attempt changed afterwards.
    deletion_start: BTreeSet<String>,
    made_late: BTreeSet<String>,
    /// The placements that a deletion could not rename, each with that deletion's temporary names.
    pub(super) not_renamed: BTreeSet<(String, Vec<String>)>,
    /// Directories that were deleted since the last `take_deleted`.
    deleted: Vec<String>,
    /// The latest attempt that opened each volume to write in place.
    pub(super) writers: BTreeMap<(String, String), Token>,
    /// The attempts that have completed a merge in place, or have read its size.
    merged: BTreeSet<Token>,
    changes: u64,
    repairs: u64,
    sent: u64,
    pub(super) late: u64,
    /// The worker that last changed a new placement.
    builder: Option<String>,
}

/// The record of all storage changes, and of those that violate fencing.
#[derive(Clone, Debug)]
pub struct Journal {
    entries: Arc<Mutex<Entries>>,
    now_ns: Arc<AtomicU64>,
}

impl Journal {
    pub fn new(now_ns: Arc<AtomicU64>) -> Self {
        Self { entries: Arc::default(), now_ns }
    }

    pub fn begins(&self, order: &OrderLabel) {
        if order.kind == DELETE {
            let names = order.dots.iter().chain(&order.deletes).cloned();
            self.entries.lock().unwrap_or_else(PoisonError::into_inner).deletion_start.extend(names);
        }
    }

    /// Records that an attempt has opened its volume to write in place. No earlier attempt may write after that.
    pub fn opens_in_place(&self, by: &OrderLabel) {
        if let (Some(volume), Some(attempt)) = (&by.in_place, by.attempt) {
            let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            let latest = entries.writers.entry(volume.clone()).or_insert(attempt);
            *latest = attempt.max(*latest);
        }
    }

    pub fn note_merged(&self, by: &OrderLabel) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).merged.extend(by.attempt);
    }

    pub fn has_merged(&self, attempt: Token) -> bool {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).merged.contains(&attempt)
    }

    pub fn count_repair(&self) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).repairs += 1;
    }

    pub fn repairs(&self) -> u64 {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).repairs
    }

    /// The directories that were deleted since the last call.
    pub fn take_deleted(&self) -> Vec<String> {
        std::mem::take(&mut self.entries.lock().unwrap_or_else(PoisonError::into_inner).deleted)
    }

    /// Whether this directory was created or changed after its deletion began. Only then may it escape the collector.
    pub fn was_made_late(&self, dir: &str) -> bool {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).made_late.contains(dir)
    }

    /// Lets a deletion empty its own placement under the published name. The placement counts as deleted from now on.
    pub fn note_rename_without_space(&self, by: &OrderLabel, from: &str) {
        let Some((dir, "")) = place(from) else { return };
        if by.deletes.as_deref() == Some(dir) {
            let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            entries.not_renamed.insert((dir.to_owned(), by.dots.clone()));
            entries.taken.insert(dir.to_owned());
            entries.deleted.push(dir.to_owned());
        }
    }

    /// Records and checks a change that took effect.
    pub fn note(&self, by: &OrderLabel, change: Change) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.changes += 1;
        if by.publishes.is_some() {
            entries.builder = Some(by.worker.clone());
        }
        note_dir(&mut entries, by, &change);
        let line =
            format!("{} ms {} {} {change:?}", self.now_ns.load(Ordering::Relaxed) / 1_000_000, by.worker, by.kind);
        if let Some(why) = check_change(&mut entries, by, &change) {
            entries.broken.push(format!("{why}: {line} (allowed: {by:?})"));
        }
        if entries.lines.len() < CHANGES_MAX {
            entries.lines.push(line);
        }
    }

    /// Records a write to a LUN, which `lun_writes` checks.
    pub fn note_lun_write(&self, by: &OrderLabel, lun: &str, range: &Range<u64>) {
        self.note(by, Change::Write(format!("{lun} {range:?}")));
    }

    /// Records a violation that the caller has found.
    pub fn report(&self, what: String) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).broken.push(what);
    }

    /// Call after a rollback, which issues the same tokens and names again.
    pub fn forget_attempts(&self) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.published.clear();
        entries.linked.clear();
        entries.writers.clear();
    }

    /// Counts a transfer of a placement between workers.
    pub fn sends(&self) {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).sent += 1;
    }

    pub fn sent(&self) -> u64 {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).sent
    }

    /// The violations since the last call.
    pub fn take_broken(&self) -> Vec<String> {
        std::mem::take(&mut self.entries.lock().unwrap_or_else(PoisonError::into_inner).broken)
    }

    /// The numbers of changes, published placements and deleted placements.
    pub fn counts(&self) -> (u64, u64, u64) {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        (entries.changes, entries.published.len() as u64, entries.taken.len() as u64)
    }

    /// The worker that last changed a new placement since the last call.
    pub fn take_builder(&self) -> Option<String> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).builder.take()
    }

    /// How many placements were published after they had been deleted.
    pub fn late(&self) -> u64 {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).late
    }

    pub fn lines(&self) -> String {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).lines.join("\n")
    }
}

fn note_dir(entries: &mut Entries, by: &OrderLabel, change: &Change) {
    match change {
        Change::Rename(from, to) if by.kind == DELETE => {
            let Some(((from, _), (to, _))) = place(from).zip(place(to)) else { return };
            entries.deleted.push(from.to_owned());
            // A late deletion may leave the directory under the deletion's own temporary name.
            if entries.made_late.contains(from) {
                entries.made_late.insert(to.to_owned());
            }
        }
        Change::Create(path) | Change::Link(path) | Change::Rename(_, path) if by.publishes.is_some() => {
            let deletion_start = place(path).and_then(|(dir, _)| entries.deletion_start.get(dir));
            entries.made_late.extend(deletion_start.cloned());
        }
        _ => {}
    }
}
