//! A directory that delays each call as network storage does, serves many calls at once, and counts its reads and waits.
//! It needs root and /dev/fuse.
//!
//! Threads of this process serve it, so only child processes should use it. It has no page cache, like a LUN.
//!
//! - `meter`: the delays and the counts.
//! - `gate`: serves calls in rounds, for counts that must not depend on the host's speed.
//! - `file_system`: passes each call on to another directory.

mod file_system;
mod gate;
mod meter;

pub use gate::ClosedGate;
pub use meter::HeldCalls;
pub use meter::StoreCounts;

use crate::text;
use crate::try_run;
use file_system::Passthrough;
use meter::Meter;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// More than the calls that any program under test has in flight.
const THREADS: usize = 96;

/// Dropping it unmounts it, even if it is busy.
pub struct SlowStore {
    path: PathBuf,
    meter: Arc<Meter>,
}

impl SlowStore {
    /// Shows the directory `source` at `path`, without a delay so far. The kernel keeps names and attributes for a second,
    /// as an NFS client does for a few.
    pub fn mount(source: &Path, path: &Path) -> Self {
        Self::mount_caching(source, path, Duration::from_secs(1))
    }

    /// With a cache that never expires, the number of calls does not depend on the host's speed.
    pub fn mount_caching(source: &Path, path: &Path, cached: Duration) -> Self {
        std::fs::create_dir_all(path).expect("the mount point is made");
        let meter = Arc::new(Meter::default());
        let file_system = Passthrough::new(source, Arc::clone(&meter), cached).expect("the source opens");
        let mut config = fuser::Config::default();
        config.n_threads = Some(THREADS);
        let session = fuser::Session::new(file_system, path, &config).expect("the store is mounted");
        std::thread::spawn(move || session.run());
        Self { path: path.to_owned(), meter }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs `work` while reads and writes take `data_delay`, and all other calls `metadata_delay`.
    pub fn count(&self, data_delay: Duration, metadata_delay: Duration, work: impl FnOnce()) -> StoreCounts {
        self.meter.restart(data_delay, metadata_delay);
        work();
        self.meter.restart(Duration::ZERO, Duration::ZERO)
    }

    /// Holds these calls from now on, until the gate serves them.
    pub fn close_gate(&self, calls: HeldCalls) -> ClosedGate<'_> {
        ClosedGate::new(&self.meter, calls)
    }
}

impl Drop for SlowStore {
    fn drop(&mut self) {
        try_run("umount", &["--lazy", text(&self.path)]);
    }
}
