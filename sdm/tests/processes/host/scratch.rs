//! Temporary directories that are removed when the test ends, even if the test process is killed.
//!
//! A janitor shell waits for the end of a pipe, unmounts everything in the directory and removes it.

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

/// `$1` is the directory. Removal is tried twice, because a killed process may still be writing.
const JANITOR: &str = r#"
cat >/dev/null
cut -d' ' -f5 /proc/self/mountinfo | grep -F "$1/" | sort -r | while read -r mount; do umount -l "$mount"; done
rm -rf --one-file-system "$1" 2>/dev/null || { sleep 1; rm -rf --one-file-system "$1"; }
"#;

/// A temporary directory.
pub struct Scratch {
    path: PathBuf,
    janitor: Option<Child>,
}

impl Scratch {
    /// Creates a directory beside the build output, so that it is on a real disk and not on tmpfs.
    pub fn new(name: &str) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let path = path.canonicalize().expect("a new directory has a path");
        let janitor = std::env::var_os(KEEP).is_none().then(|| janitor(&path));
        Self { path, janitor }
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

fn janitor(path: &Path) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", JANITOR, "sh"]).arg(path).stdin(Stdio::piped());
    command.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    command.spawn().expect("a shell starts")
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
    }
}
