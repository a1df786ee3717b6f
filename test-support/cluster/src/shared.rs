//! Shares one cluster between the independent tests of a module, because startup is the slowest step.

use super::Cluster;
use super::Topology;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::panic::Location;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::OnceLock;
use std::sync::PoisonError;

/// One module's cluster; empty until it has started.
type OfModule = Arc<OnceLock<Cluster>>;

/// A test's handle on the shared cluster.
pub struct Shared(OfModule);

impl Shared {
    /// Returns the calling module's cluster of one member. The first caller starts it.
    #[track_caller]
    pub fn cluster() -> Self {
        let shared = Self(of_module(Location::caller().file()));
        shared.0.get_or_init(|| Cluster::start(&Topology::standard()));
        shared
    }
}

fn of_module(module: &'static str) -> OfModule {
    static CLUSTERS: Mutex<BTreeMap<&'static str, OfModule>> = Mutex::new(BTreeMap::new());
    let mut clusters = CLUSTERS.lock().unwrap_or_else(PoisonError::into_inner);
    // Modules run sequentially, so another module's unused cluster can be dropped.
    let over = clusters.extract_if(.., |of, cluster| *of != module && Arc::strong_count(cluster) == 1);
    let over: Vec<_> = over.collect();
    for (of, _) in &over {
        eprintln!("the cluster of {of} ends, whose tests are over");
    }
    let found = Arc::clone(clusters.entry(module).or_default());
    drop(clusters);
    // Stopping processes is slow, so do it outside the lock.
    drop(over);
    found
}

impl Deref for Shared {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.0.get().expect("it was started")
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // The cluster's startup may be what panicked.
        let Some(cluster) = self.0.get() else { return };
        if std::thread::panicking() {
            cluster.print_logs();
        } else {
            cluster.assert_no_panics();
        }
    }
}
