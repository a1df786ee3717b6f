//! Remembers where the probes have found the first LUN of each block domain, because sanlock opens a LUN by its path.

use sdm_host_io::lease::Lockspace;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use uuid::Uuid;

/// By domain and recorded path.
#[derive(Clone, Default)]
pub(crate) struct FirstLuns(Arc<Mutex<BTreeMap<(Uuid, PathBuf), PathBuf>>>);

impl FirstLuns {
    pub(super) fn record(&self, domain: Uuid, recorded: PathBuf, found: PathBuf) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert((domain, recorded), found);
    }

    /// The lockspace with the path that its LUN has now.
    pub(super) fn located(&self, lockspace: &Lockspace) -> Lockspace {
        let paths = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let path = paths.get(&(lockspace.domain, lockspace.path.clone())).unwrap_or(&lockspace.path).clone();
        Lockspace { path, ..lockspace.clone() }
    }
}
