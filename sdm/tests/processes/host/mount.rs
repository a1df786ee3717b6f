//! Test mounts: small file systems, read-only bind mounts, and FUSE file systems whose daemon can be paused.

use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

use super::Process;
use super::TIMEOUT;
use super::run;
use super::text;
use super::try_run;
use super::within;

/// A mount. Dropping it unmounts.
pub struct Mount {
    path: PathBuf,
    daemon: Option<Process>,
}

impl Mount {
    /// Mounts a new ext4 without reserved blocks, backed by a file beside `path`. Needs root and loop devices.
    pub fn small_ext4(path: &Path, bytes: u64) -> Self {
        Self::small(path, "ext4", bytes)
    }

    /// Like `small_ext4`, for `ext3` too.
    pub fn small(path: &Path, kind: &str, bytes: u64) -> Self {
        let image = path.with_extension(kind);
        let file = std::fs::File::create_new(&image).expect("the image is new");
        file.set_len(bytes).expect("the image gets its size");
        run(&format!("mkfs.{kind}"), &["-q", "-m", "0", text(&image)]);
        std::fs::create_dir_all(path).expect("the mount point is made");
        run("mount", &["-o", "loop", text(&image), text(path)]);
        Self { path: path.to_owned(), daemon: None }
    }

    /// Bind-mounts a directory read-only over itself. Returns `None` if the host does not allow it.
    pub fn read_only(path: &Path) -> Option<Self> {
        std::fs::create_dir_all(path).expect("the mount point is made");
        let mounted = try_run("mount", &["--bind", text(path), text(path)]);
        let mount = mounted.status.success().then(|| Self { path: path.to_owned(), daemon: None })?;
        try_run("mount", &["-o", "remount,bind,ro", text(path)]).status.success().then_some(mount)
    }

    /// Mounts `source` at `path` through a FUSE daemon. Needs root, bindfs and /dev/fuse.
    pub fn served(source: &Path, path: &Path, log: &Path) -> Self {
        std::fs::create_dir_all(source).expect("the source is made");
        std::fs::create_dir_all(path).expect("the mount point is made");
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "bindfs", "-f", text(source), text(path)]);
        let daemon = Process::start("bindfs", command, log);
        let mount = Self { path: path.to_owned(), daemon: Some(daemon) };
        within(TIMEOUT, "bindfs serves", || if is_mounted(path) { Ok(()) } else { Err("no mount yet".to_owned()) });
        mount
    }

    /// The pid of the FUSE daemon. Panics for other mounts.
    pub fn daemon(&self) -> u32 {
        self.daemon.as_ref().expect("a mount with a process").pid()
    }
}

fn is_mounted(path: &Path) -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("/proc is there");
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(text(path)))
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Kill the daemon first, so that it cannot block the unmount.
        drop(self.daemon.take());
        try_run("umount", &["-l", text(&self.path)]);
    }
}
