//! Test mounts: small file systems, read-only bind mounts, and FUSE file systems whose daemon can be paused.

use crate::poll;
use crate::run_tool;
use crate::start_process;
use crate::text;
use crate::try_run;
use crate::within;
use anyhow::Context;
use anyhow::Result;
use sdm_demo_support::Process;
use sdm_test_support::TIMEOUT;
use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// How long a file system may stay busy after its last process is killed.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates a sparse file with a new file system, such as `ext4`. The options are those of its mkfs.
pub fn format_image(image: &Path, kind: &str, bytes: u64, options: &[&str]) -> Result<()> {
    let file = File::create_new(image).with_context(|| format!("creating {}", image.display()))?;
    file.set_len(bytes)?;
    drop(file);
    let mut arguments = vec![OsStr::new("-q")];
    arguments.extend(options.iter().map(OsStr::new));
    arguments.push(image.as_os_str());
    run_tool(&format!("mkfs.{kind}"), &arguments)
}

/// Mounts an image through a loop device, and creates the mount point if needed.
pub fn mount_image(image: &Path, mount_point: &Path) -> Result<()> {
    std::fs::create_dir_all(mount_point).with_context(|| format!("creating {}", mount_point.display()))?;
    run_tool("mount", &["-o".as_ref(), "loop".as_ref(), image.as_os_str(), mount_point.as_os_str()])
}

/// Unmounts a file system, and retries while it is busy.
pub fn unmount(mount_point: &Path) -> Result<()> {
    poll(UNMOUNT_TIMEOUT, || run_tool("umount", &[mount_point.as_os_str()]))
}

/// A mount. Dropping it unmounts it, even if it is busy.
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
        format_image(&image, kind, bytes, &["-m", "0"]).expect("the file system is made");
        mount_image(&image, path).expect("the image is mounted");
        Self { path: path.to_owned(), daemon: None }
    }

    /// The smallest XFS that its mkfs accepts.
    pub fn xfs(path: &Path) -> Self {
        let image = path.with_extension("xfs");
        format_image(&image, "xfs", 320 << 20, &[]).expect("the file system is made");
        mount_image(&image, path).expect("the image is mounted");
        Self { path: path.to_owned(), daemon: None }
    }

    /// Mounts the file system of a block device. Needs root.
    pub fn device(device: &str, path: &Path) -> Self {
        std::fs::create_dir_all(path).expect("the mount point is made");
        run_tool("mount", &[device.as_ref(), path.as_os_str()]).expect("the device is mounted");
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
        let daemon = start_process(command, log);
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
