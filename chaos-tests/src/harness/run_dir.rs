//! The directory of one run, for images, mount points and logs. The janitor recognizes it by its prefix, and its lock
//! shows whether the run is alive. It is removed with the run, so evidence is moved out first.

use crate::harness::janitor;
use anyhow::Context;
use anyhow::Result;
use rustix::fs::FlockOperation;
use rustix::fs::flock;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

pub const PREFIX: &str = "sdm-chaos-";

/// The file whose lock a living run holds.
pub const LOCK: &str = "lock";

/// A run's directory. Dropping it removes it.
#[derive(Debug)]
pub struct RunDir {
    path: PathBuf,
    _lock: File,
}

impl RunDir {
    /// Cleans up after dead runs in `base`, and creates the directory of this run.
    pub fn make(base: &Path) -> Result<Self> {
        std::fs::create_dir_all(base).with_context(|| format!("creating {}", base.display()))?;
        let base = base.canonicalize()?;
        janitor::clean(&base);
        let path = base.join(format!("{PREFIX}{}", std::process::id()));
        std::fs::create_dir(&path).with_context(|| format!("creating {}", path.display()))?;
        let lock = File::create_new(path.join(LOCK))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Self { path, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn dir(&self, name: &str) -> Result<PathBuf> {
        let path = self.path.join(name);
        std::fs::create_dir_all(&path)?;
        Ok(path)
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        janitor::remove(&self.path);
    }
}
