//! A file system in an image file, mounted through a loop device. Shutting it down without a flush discards all
//! unsynced data, like a power cut.
//!
//! The image must be on a real disk.

use anyhow::Context;
use anyhow::Result;
use sdm_test_processes::format_image;
use sdm_test_processes::mount_image;
use sdm_test_processes::run_tool;
use sdm_test_processes::unmount;
use std::fmt;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN, which are the same number: _IOR('X', 125, __u32).
const SHUTDOWN: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(b'X', 125);

/// The shutdown flag that flushes neither data nor the journal.
const NO_LOG_FLUSH: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FsKind {
    Ext4,
    Xfs,
}

impl FsKind {
    pub const fn bytes_min(self) -> u64 {
        match self {
            FsKind::Ext4 => 16 << 20,
            FsKind::Xfs => 300 << 20,
        }
    }
}

impl fmt::Display for FsKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FsKind::Ext4 => "ext4",
            FsKind::Xfs => "xfs",
        })
    }
}

/// A mounted image. Dropping it unmounts it.
#[derive(Debug)]
pub struct LoopFs {
    image: PathBuf,
    mount_point: PathBuf,
    mounted: bool,
}

impl LoopFs {
    /// Creates a file system in `DIR/NAME.img` and mounts it at `DIR/NAME`.
    pub fn make(dir: &Path, name: &str, kind: FsKind, bytes: u64) -> Result<Self> {
        let image = dir.join(format!("{name}.img"));
        let mount_point = dir.join(name);
        format_image(&image, &kind.to_string(), bytes.max(kind.bytes_min()), &[])?;
        let mut fs = Self { image, mount_point, mounted: false };
        fs.mount()?;
        Ok(fs)
    }

    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    pub fn image(&self) -> &Path {
        &self.image
    }

    /// A handle that can cut the power later, from any thread.
    pub fn switch(&self) -> Result<PowerSwitch> {
        let root = File::open(&self.mount_point).with_context(|| format!("opening {}", self.mount_point.display()))?;
        Ok(PowerSwitch { root })
    }

    /// Blocks all writes until the result is dropped.
    pub fn freeze(&self) -> Result<Frozen<'_>> {
        run_tool("fsfreeze", &["--freeze".as_ref(), self.mount_point.as_os_str()])?;
        Ok(Frozen(self))
    }

    /// Mounts it, which replays its journal.
    pub fn mount(&mut self) -> Result<()> {
        if !self.mounted {
            mount_image(&self.image, &self.mount_point)?;
            self.mounted = true;
        }
        Ok(())
    }

    pub fn unmount(&mut self) -> Result<()> {
        if self.mounted {
            unmount(&self.mount_point)?;
            self.mounted = false;
        }
        Ok(())
    }

    /// Copies the image sparsely. It must not be mounted.
    pub fn copy_image(&self, target: &Path) -> Result<()> {
        let arguments = ["--sparse=always".as_ref(), self.image.as_os_str(), target.as_os_str()];
        run_tool("cp", &arguments)
    }
}

impl Drop for LoopFs {
    fn drop(&mut self) {
        if let Err(error) = self.unmount() {
            eprintln!("chaos-tests: cannot unmount {}: {error:#}", self.mount_point.display());
        }
    }
}

/// A frozen file system.
#[derive(Debug)]
pub struct Frozen<'a>(&'a LoopFs);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = run_tool("fsfreeze", &["--unfreeze".as_ref(), self.0.mount_point.as_os_str()]) {
            eprintln!("chaos-tests: cannot thaw {}: {error:#}", self.0.mount_point.display());
        }
    }
}

#[derive(Debug)]
pub struct PowerSwitch {
    root: File,
}

impl PowerSwitch {
    /// Shuts the file system down without flushing anything. From then on every write fails.
    pub fn cut(self) -> Result<()> {
        // SAFETY: the opcode is the kernel's for both file systems, and it reads one u32 through the
        // pointer, whatever the direction bits in its number say.
        let request = unsafe { rustix::ioctl::Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH) };
        // SAFETY: as above; the descriptor is open for the whole call.
        unsafe { rustix::ioctl::ioctl(&self.root, request) }.context("shutting the file system down")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shutdown_call_has_the_number_of_the_kernel_headers() {
        assert_eq!(SHUTDOWN, 0x8004_587d);
    }
}
