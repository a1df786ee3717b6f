//! Decides whether a directory below a mount point is on mounted storage, or on a file system that shows through a
//! missing mount.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;

/// Mount points of the operating system's own file systems.
const SYSTEM_MOUNTS: &[&str] =
    &["/", "/dev/shm", "/home", "/opt", "/root", "/run", "/tmp", "/usr", "/var", "/var/lib", "/var/tmp"];

/// The file system that holds a directory.
#[derive(Debug, PartialEq, Eq)]
pub enum Holder {
    MountedStorage,
    /// One of the operating system's own.
    System,
    /// `/etc/fstab` lists this mount point, but nothing is mounted there.
    MissingMount(PathBuf),
}

/// # Errors
/// The directory or one of its parents cannot be read.
pub fn holder_of(directory: &Path) -> io::Result<Holder> {
    let path = directory.canonicalize()?;
    let fstab = std::fs::read("/etc/fstab").unwrap_or_default();
    Ok(classify(&path, mount_point(&path)?, &String::from_utf8_lossy(&fstab)))
}

/// The highest directory of the path that is on the same file system as its lowest existing one. Only another device
/// counts, because systemd's sandbox bind-mounts plain directories over themselves.
///
/// # Errors
/// A directory of the path cannot be read.
pub fn mount_point(path: &Path) -> io::Result<&Path> {
    let mut lowest = None;
    let mut highest = path;
    for directory in path.ancestors() {
        let device = match directory.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?.dev(),
        };
        if *lowest.get_or_insert(device) != device {
            break;
        }
        highest = directory;
    }
    Ok(highest)
}

/// `mount` is the mount point of the file system that holds `path`. A mount that `fstab` lists between them is missing.
fn classify(path: &Path, mount: &Path, fstab: &str) -> Holder {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut targets = entries.filter_map(|line| line.split_whitespace().nth(1)).map(|text| text.replace(r"\040", " "));
    if let Some(missing) = targets.find(|target| path.starts_with(target) && !mount.starts_with(target)) {
        Holder::MissingMount(missing.into())
    } else if path != mount && SYSTEM_MOUNTS.iter().any(|system| mount == Path::new(system)) {
        Holder::System
    } else {
        Holder::MountedStorage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_file_systems_and_missing_mounts_are_not_storage() {
        let fstab = "/dev/a / ext4\n/dev/b /data ext4\nnas:/x /data/my\\040nfs/ nfs\n# nas:/y /data/old nfs\n";
        for (path, mount, expected) in [
            ("/data/my nfs/images", "/data/my nfs", Holder::MountedStorage),
            ("/data/old/images", "/data", Holder::MountedStorage),
            ("/var", "/var", Holder::MountedStorage),
            ("/data/my nfs/images", "/data", Holder::MissingMount("/data/my nfs".into())),
            ("/data/my nfs", "/data", Holder::MissingMount("/data/my nfs".into())),
            ("/mnt/nfs/images", "/", Holder::System),
            ("/var/mnt/nfs", "/var", Holder::System),
        ] {
            assert_eq!(classify(Path::new(path), Path::new(mount), fstab), expected, "{path} on {mount}");
        }
    }
}
