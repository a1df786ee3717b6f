//! Temporary directories that are removed when the test ends, even if the test process is killed.
//!
//! A janitor shell waits for the end of a pipe, unmounts everything in the directory and removes it.

use crate::target::temporary_dir;
use anyhow::Context;
use anyhow::Result;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Child;
use std::process::Command;
use std::process::Stdio;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering;

/// Environment variable that keeps the directories.
const KEEP: &str = "SDM_TEST_KEEP";

/// `$1` is the directory. mountinfo has octal escapes. Removal is tried twice, because a killed process may still be writing.
const JANITOR: &str = r#"
cat >/dev/null
cut -d' ' -f5 /proc/self/mountinfo | sed 's/\\040/ /g; s/\\011/\t/g; s/\\134/\\/g' | sort -r | while IFS= read -r mount; do
  case $mount in "$1"/*) umount -l "$mount" ;; esac
done
rm -rf --one-file-system "$1" 2>/dev/null || { sleep 1; rm -rf --one-file-system "$1"; }
"#;

/// A temporary directory.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    janitor: Option<Child>,
}

impl Scratch {
    /// Creates a directory beside the build output, so that it is on a real disk and not on tmpfs.
    pub fn new(name: &str) -> Self {
        Self::create_in(&temporary_dir(), name).expect("a temporary directory is created")
    }

    /// Creates a new directory in `base`. Its name starts with `name` and the process id.
    pub fn create_in(base: &Path, name: &str) -> Result<Self> {
        std::fs::create_dir_all(base).with_context(|| format!("creating {}", base.display()))?;
        let path = create_numbered_dir(&base.canonicalize()?, name)?;
        let is_kept = std::env::var_os(KEEP).is_some();
        let janitor = if is_kept { None } else { Some(start_janitor(&path)?) };
        Ok(Self { path, janitor })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Returns a subdirectory, creating it if needed.
    pub fn dir(&self, name: &str) -> PathBuf {
        let path = self.join(name);
        std::fs::create_dir_all(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        path
    }
}

fn create_numbered_dir(base: &Path, name: &str) -> Result<PathBuf> {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = base.join(format!("{name}-{}-{number}", std::process::id()));
        match std::fs::create_dir(&path) {
            Ok(()) => return Ok(path),
            // An earlier process with the same id kept its directory.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error).with_context(|| format!("creating {}", path.display())),
        }
    }
}

fn start_janitor(path: &Path) -> Result<Child> {
    let mut command = Command::new("/bin/sh");
    // The tests also run with nothing but Rust in PATH.
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.args(["-c", JANITOR, "sh"]).arg(path).stdin(Stdio::piped());
    command.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    command.spawn().context("starting the janitor")
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let Some(mut janitor) = self.janitor.take() else {
            eprintln!("kept: {}", self.path.display());
            return;
        };
        // Closing the pipe starts the cleanup.
        drop(janitor.stdin.take());
        _ = janitor.wait();
        if self.path.exists() {
            eprintln!("cannot remove {}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Need;
    use crate::ready;
    use crate::run;
    use crate::text;

    #[test]
    fn only_the_own_directory_is_removed() {
        let base = Scratch::new("janitor");
        let foreign = base.dir("other");
        let live = Scratch::create_in(base.path(), "run").unwrap();
        let ended = Scratch::create_in(base.path(), "run").unwrap();
        let removed = ended.dir("logs");
        drop(ended);
        assert!(foreign.exists() && live.path().exists());
        assert!(!removed.exists());
    }

    #[test]
    fn a_mount_with_a_space_in_its_path_is_undone() {
        if !ready("a_mount_with_a_space_in_its_path_is_undone", &[Need::Root]) {
            return;
        }
        let scratch = Scratch::new("with space");
        let mount_point = scratch.dir("mount point");
        run("mount", &["-t", "tmpfs", "none", text(&mount_point)]);
        drop(scratch);
        assert!(!mount_point.exists());
    }
}
