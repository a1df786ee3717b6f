//! What NFS clients remember of names that existed. Until an entry expires or its host revalidates it, `stat` returns
//! the old attributes, and the old path of a placement's directory still works after another host has renamed it.

use sdm_host_io::driver::EntryStat;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

/// The lifetime of an entry in seconds, from the default `acregmin` to the default `acdirmax`.
const LIFETIME_S: std::ops::RangeInclusive<u64> = 3..=60;

#[derive(Debug, Default)]
struct Lookups {
    /// The expiry in nanoseconds, and the attributes if they were read. By worker and full path.
    entries: BTreeMap<(String, String), (u64, Option<EntryStat>)>,
    /// The new full path of each renamed placement directory.
    renamed: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct LookupCache {
    lookups: Arc<Mutex<Lookups>>,
    now_ns: Arc<AtomicU64>,
}

/// The directory directly under `images/` that the path names or passes through.
fn image_directory(path: &str) -> Option<&str> {
    let (_, beneath) = path.split_once("/images/")?;
    Some(&path[..path.len() - beneath.len() + beneath.find('/').unwrap_or(beneath.len())])
}

fn last_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

impl LookupCache {
    pub fn new(now_ns: Arc<AtomicU64>) -> Self {
        Self { lookups: Arc::default(), now_ns }
    }

    fn lookups(&self) -> MutexGuard<'_, Lookups> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn entry(&self, worker: &str, path: &str) -> Option<Option<EntryStat>> {
        let (until, stat) = *self.lookups().entries.get(&(worker.to_owned(), path.to_owned()))?;
        (self.now_ns.load(Ordering::Relaxed) < until).then_some(stat)
    }

    fn insert(&self, worker: &str, path: &str, stat: Option<EntryStat>) {
        let until = self.now_ns.load(Ordering::Relaxed) + rand::random_range(LIFETIME_S) * 1_000_000_000;
        self.lookups().entries.insert((worker.to_owned(), path.to_owned()), (until, stat));
    }

    /// Records a successful lookup of the path, with the attributes that a `stat` returned.
    pub fn found(&self, worker: &str, path: &str, stat: Option<EntryStat>) {
        if stat.is_some() {
            self.insert(worker, path, stat);
        }
        if let Some(directory) = image_directory(path).filter(|directory| self.entry(worker, directory).is_none()) {
            self.insert(worker, directory, None);
        }
    }

    pub fn attributes(&self, worker: &str, path: &str) -> Option<EntryStat> {
        self.entry(worker, path)?
    }

    /// Drops the worker's entries at and under a path that it opened or changed.
    pub fn forget(&self, worker: &str, path: &str) {
        self.lookups().entries.remove(&(worker.to_owned(), path.to_owned()));
        self.forget_beneath(worker, path);
    }

    /// Drops the worker's entries under a directory that it listed.
    pub fn forget_beneath(&self, worker: &str, path: &str) {
        // `0` is the character after `/`.
        let [from, to] = ['/', '0'].map(|end| (worker.to_owned(), format!("{path}{end}")));
        for entry in self.lookups().entries.extract_if(from..to, |_, _| true) {
            drop(entry);
        }
    }

    pub fn renamed(&self, from: &str, to: &str) {
        if image_directory(from) == Some(from) {
            self.lookups().renamed.insert(from.to_owned(), to.to_owned());
        }
    }

    /// A power cut of the storage and of all hosts can undo renames, and no host remembers an old name after it.
    pub fn forget_renames(&self) {
        self.lookups().renamed.clear();
    }

    /// A new directory takes the name.
    pub fn created(&self, path: &str) {
        self.lookups().renamed.remove(path);
    }

    /// The old and the current name of the path's placement directory, if the worker has not noticed its rename.
    pub fn outdated_name(&self, worker: &str, path: &str) -> Option<(String, String)> {
        let old = image_directory(path)?;
        self.entry(worker, old)?;
        let lookups = self.lookups();
        // A directory is renamed at most twice: to publish it, and to delete it.
        let new = lookups.renamed.get(old).map(|new| lookups.renamed.get(new).unwrap_or(new))?;
        Some((last_name(old).to_owned(), last_name(new).to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renamed_directory_keeps_its_old_name_until_a_listing_or_the_expiry() {
        let now_ns = Arc::new(AtomicU64::new(0));
        let (cache, file) = (LookupCache::new(now_ns.clone()), "/d/images/old/file");
        for worker in ["a", "b"] {
            cache.found(worker, file, None);
        }
        cache.renamed("/d/images/old", "/d/images/new");
        assert_eq!(cache.outdated_name("c", file), None, "it never looked the name up");
        cache.forget_beneath("a", "/d/images");
        assert_eq!(cache.outdated_name("a", file), None);
        assert_eq!(cache.outdated_name("b", file), Some(("old".to_owned(), "new".to_owned())));
        now_ns.store(60_000_000_000, Ordering::Relaxed);
        assert_eq!(cache.outdated_name("b", file), None);
    }
}
