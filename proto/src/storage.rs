//! What workers find out about a domain's storage: how it is mounted, and which features it has.

use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

/// The directory of all stable paths. It is the same on every host.
pub const STABLE_ROOT: &str = "/run/sdm";

/// The symbolic link to the placement of an attached disk.
#[must_use]
pub fn stable_path(domain: Uuid, disk: Uuid) -> String {
    format!("{STABLE_ROOT}/{domain}/{disk}")
}

/// File systems that only one host can mount.
const LOCAL_FILE_SYSTEMS: &[&str] = &["btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"];

/// How a host has mounted a file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The kernel's name for the type, such as `ext4` or `fuse.glusterfs`. Every NFS version is `nfs`.
    pub file_system: String,
    /// The options of the mount point, followed by those of the file system.
    pub options: Vec<String>,
    pub read_only: bool,
    /// On NFS, where the server keeps the directory: `server:/export/dir`.
    pub remote_path: Option<String>,
}

impl Mount {
    #[must_use]
    pub fn is_nfs(&self) -> bool {
        self.file_system == "nfs"
    }

    /// Such as `3` or `4.2`.
    #[must_use]
    pub fn nfs_version(&self) -> Option<&str> {
        if self.is_nfs() { self.option("vers") } else { None }
    }

    /// The value of the option `name=value`.
    #[must_use]
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }

    /// The first of `options` that the mount has.
    #[must_use]
    pub fn any_of<'o>(&self, options: &[&'o str]) -> Option<&'o str> {
        options.iter().copied().find(|wanted| self.options.iter().any(|option| option == wanted))
    }

    /// The option that keeps QEMU's image locks from reaching the NFS server. `local_lock=flock` does not affect them.
    #[must_use]
    pub fn local_lock_option(&self) -> Option<&'static str> {
        self.any_of(&["nolock", "local_lock=all", "local_lock=posix"])
    }

    /// Whether other hosts may miss the locks of this host. A FUSE daemon need not forward locks.
    #[must_use]
    pub fn may_hide_locks(&self) -> bool {
        self.local_lock_option().is_some() || self.file_system.starts_with("fuse")
    }

    /// Whether other hosts see the locks of this host, if the mount shows that.
    #[must_use]
    pub fn shares_locks(&self) -> Option<bool> {
        if self.is_nfs() {
            return Some(self.local_lock_option().is_none());
        }
        LOCAL_FILE_SYSTEMS.contains(&self.file_system.as_str()).then_some(false)
    }
}

/// The result of testing a domain's storage from one host. A feature that could not be tested is `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageProbe {
    pub mount: Mount,
    pub hard_links: Option<bool>,
    /// Byte-range locks, as QEMU takes them.
    pub locks: Option<bool>,
    /// `SEEK_DATA` finds holes.
    pub hole_map: Option<bool>,
    pub fallocate: Option<bool>,
    pub reflink: Option<bool>,
    /// The first error that prevented a test. Empty if there was none.
    pub incomplete: String,
}

#[cfg(feature = "grpc")]
mod conversion {
    use super::Mount;
    use super::StorageProbe;
    use crate::wire::v1;

    /// The state stores a mount for each worker and domain, and 128 of them must fit in one log entry.
    const OPTIONS_BYTES_MAX: usize = 768;
    const TEXT_BYTES_MAX: usize = 256;
    /// Longer options are lists of paths or security labels.
    const OPTION_BYTES_MAX: usize = 64;

    fn cut(mut text: String) -> String {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text
    }

    impl From<v1::Mount> for Mount {
        fn from(mount: v1::Mount) -> Self {
            let mut bytes = 0;
            let fits = |option: &String| {
                bytes += option.len() + 2;
                bytes <= OPTIONS_BYTES_MAX
            };
            let options = mount.options.into_iter().filter(|option| option.len() <= OPTION_BYTES_MAX);
            Self {
                file_system: cut(mount.file_system),
                options: options.take_while(fits).collect(),
                read_only: mount.read_only,
                remote_path: Some(cut(mount.remote_path)).filter(|path| !path.is_empty()),
            }
        }
    }

    impl From<Mount> for v1::Mount {
        fn from(mount: Mount) -> Self {
            Self {
                nfs_version: mount.nfs_version().unwrap_or_default().to_owned(),
                shares_locks: mount.shares_locks(),
                file_system: mount.file_system,
                options: mount.options,
                read_only: mount.read_only,
                remote_path: mount.remote_path.unwrap_or_default(),
            }
        }
    }

    impl From<v1::StorageProbe> for StorageProbe {
        fn from(probe: v1::StorageProbe) -> Self {
            let v1::StorageProbe { hard_links, locks, hole_map, fallocate, reflink, .. } = probe;
            let mount = probe.mount.unwrap_or_default().into();
            let incomplete = cut(probe.incomplete);
            Self { mount, hard_links, locks, hole_map, fallocate, reflink, incomplete }
        }
    }

    impl From<StorageProbe> for v1::StorageProbe {
        fn from(probe: StorageProbe) -> Self {
            let StorageProbe { mount, hard_links, locks, hole_map, fallocate, reflink, incomplete } = probe;
            let mount = Some(mount.into());
            Self { mount, hard_links, locks, hole_map, fallocate, reflink, incomplete, ..Self::default() }
        }
    }
}
