//! Decides whether a directory below a mount point is on mounted storage, or on a file system that shows through a
//! missing mount.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Mount points of the operating system's own file systems.
const SYSTEM_MOUNTS: &[&str] =
    &["/", "/dev/shm", "/home", "/opt", "/root", "/run", "/tmp", "/usr", "/var", "/var/lib", "/var/tmp"];

pub(super) fn is_on_mounted_storage(path: &Path) -> io::Result<bool> {
    let path = path.canonicalize()?;
    // Only another device counts. systemd's sandbox bind-mounts plain directories over themselves.
    let device = path.metadata()?.dev();
    let mut mount = path.as_path();
    for above in path.ancestors().skip(1) {
        if above.metadata()?.dev() != device {
            break;
        }
        mount = above;
    }
    let fstab = std::fs::read("/etc/fstab").unwrap_or_default();
    Ok(is_storage(&path, mount, &String::from_utf8_lossy(&fstab)))
}

/// `mount` is the mount point of the file system that holds `path`. A mount that `fstab` lists between them is missing.
fn is_storage(path: &Path, mount: &Path, fstab: &str) -> bool {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut targets = entries.filter_map(|line| line.split_whitespace().nth(1)).map(|text| text.replace(r"\040", " "));
    let is_missing = targets.any(|target| path.starts_with(&target) && !mount.starts_with(&target));
    path == mount || !(is_missing || SYSTEM_MOUNTS.iter().any(|system| mount == Path::new(system)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_file_systems_and_missing_mounts_are_not_storage() {
        let fstab = "/dev/a / ext4\n/dev/b /data ext4\nnas:/x /data/my\\040nfs/ nfs\n# nas:/y /data/old nfs\n";
        for (path, mount, expected) in [
            ("/data/my nfs/images", "/data/my nfs", true),
            ("/data/old/images", "/data", true),
            ("/var", "/var", true),
            ("/data/my nfs/images", "/data", false),
            ("/data/my nfs", "/data", false),
            ("/mnt/nfs/images", "/", false),
            ("/var/mnt/nfs", "/var", false),
        ] {
            assert_eq!(is_storage(Path::new(path), Path::new(mount), fstab), expected, "{path} on {mount}");
        }
    }
}
