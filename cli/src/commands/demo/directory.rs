//! The directory that holds the demo's files. A temporary one is removed after a successful run.

use crate::output::Failure;
use crate::output::bytes_text;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::path::PathBuf;

/// Copies of the disk that can exist at once: the image, the source, the target and the export.
const COPIES: u64 = 4;

/// Space for logs, the members' data directories and the minimum that domains keep free.
const OTHER_BYTES: u64 = 512 << 20;

#[derive(Debug)]
pub struct DemoDirectory {
    path: PathBuf,
    temporary: bool,
}

impl DemoDirectory {
    /// Creates the directory. A given directory must be empty or missing.
    pub fn create(given: Option<&Path>) -> Result<Self, Failure> {
        let path = match given {
            Some(path) => path.to_owned(),
            None => std::env::temp_dir().join(format!("sdm-demo-{:08x}", rand::random::<u32>())),
        };
        let to_failure = |error: io::Error| {
            Failure::new(Class::Precondition, Reason::BadFolder, format!("{} cannot be used: {error}", path.display()))
        };
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(to_failure)?;
        if std::fs::read_dir(&path).map_err(to_failure)?.next().is_some() {
            let message = format!("--dir: {} is not empty", path.display());
            return Err(Refusal::new(Class::Precondition, Reason::FolderNotEmpty, message)
                .hint("the demo creates its own cluster; pass an empty or new directory")
                .into());
        }
        let path = std::fs::canonicalize(&path).map_err(to_failure)?;
        let directory = Self { path, temporary: given.is_none() };
        for part in ["logs", "domain-1", "domain-2"] {
            std::fs::create_dir(directory.path.join(part)).map_err(to_failure)?;
        }
        Ok(directory)
    }

    /// Checks that the file system has room for a demo with a disk of `size` bytes.
    pub fn check_space(&self, size: u64) -> Result<(), Failure> {
        let Ok(space) = rustix::fs::statvfs(&self.path) else { return Ok(()) };
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        let needed = size.saturating_mul(COPIES).saturating_add(OTHER_BYTES);
        if free >= needed {
            return Ok(());
        }
        let path = self.path.display();
        let free = bytes_text(free);
        let needed = bytes_text(needed);
        let message = format!("{path} has {free} free, but a demo of this size needs {needed}");
        Err(Refusal::new(Class::Exhausted, Reason::NoSpace, message)
            .hint("pass a smaller --size or another --dir")
            .into())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn logs(&self) -> PathBuf {
        self.path.join("logs")
    }

    /// Removes the directory if it is temporary.
    pub fn remove(self) -> Result<(), Failure> {
        if !self.temporary {
            return Ok(());
        }
        std::fs::remove_dir_all(&self.path).map_err(|error| {
            let message = format!("{} cannot be removed: {error}", self.path.display());
            Failure::new(Class::Internal, Reason::BadFolder, message)
        })
    }
}
