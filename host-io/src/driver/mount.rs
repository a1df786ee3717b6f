//! The mount that holds an open file or directory, as `/proc/self/mountinfo` describes it.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::fd::BorrowedFd;
use std::path::Path;

use sdm_proto::storage::Mount;

/// Reads only `/proc`, so it returns even if the storage hangs.
pub(super) fn mount_of(file: BorrowedFd<'_>) -> io::Result<Mount> {
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    describe(mount_line(file), &path)
}

/// In a chroot, the mount table omits the file system that holds the root. A domain can be there all the same.
fn describe(line: io::Result<String>, path: &Path) -> io::Result<Mount> {
    match line {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Ok(Mount { file_system: "unknown".to_owned(), ..Mount::default() })
        }
        line => parse(&line?, path).ok_or_else(|| io::Error::other("the mount table has an unknown format")),
    }
}

fn parse(line: &str, path: &Path) -> Option<Mount> {
    let (mount, file_system) = line.split_once(" - ")?;
    let mut mount = mount.split(' ').skip(4);
    let mut file_system = file_system.split(' ');
    let mount_point = unescape(mount.next()?);
    let mount_options = mount.next()?;
    let kind = file_system.next()?;
    let source = unescape(file_system.next()?);
    let own_options = file_system.next()?;
    let kind = if kind == "nfs4" { "nfs" } else { kind };
    let mut options: Vec<String> = mount_options.split(',').chain(own_options.split(',')).map(unescape).collect();
    // Each list starts with `rw` or `ro`, and either one can make the mount read-only.
    let read_only = options.iter().any(|option| option == "ro");
    options.retain(|option| option != "ro" && option != "rw");
    options.insert(0, if read_only { "ro" } else { "rw" }.to_owned());
    // The source of a bind mount on NFS already includes the bound directory.
    let path_in_nfs_mount = if kind == "nfs" { path.strip_prefix(&mount_point).ok() } else { None };
    let remote_path = path_in_nfs_mount.map(|rest| {
        if rest.as_os_str().is_empty() {
            source
        } else {
            format!("{}/{}", source.trim_end_matches('/'), rest.display())
        }
    });
    Some(Mount { file_system: kind.to_owned(), options, read_only, remote_path })
}

/// The line of `/proc/self/mountinfo` for the file's mount.
pub(super) fn mount_line(file: BorrowedFd<'_>) -> io::Result<String> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(str::trim);
    let mounts = fs::read("/proc/self/mountinfo")?;
    let mounts = String::from_utf8_lossy(&mounts);
    let line = mounts.lines().find(|line| line.split(' ').next() == id);
    line.map(str::to_owned)
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the mount table does not list its file system"))
}

/// The server's address, if the file is on an NFS 4.2 mount. With older versions, `copy_file_range` silently copies
/// through the client.
pub(super) fn server_of(file: BorrowedFd<'_>) -> Option<String> {
    rustix::fs::fstatfs(file).ok().filter(|found| found.f_type == rustix::fs::NFS_SUPER_MAGIC)?;
    let mount = mount_of(file).ok().filter(|mount| mount.nfs_version() == Some("4.2"))?;
    mount.option("addr").map(str::to_owned)
}

/// The kernel writes these characters in octal. The backslash comes last, so that no result is decoded again.
fn unescape(field: &str) -> String {
    [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\043", "#"), (r"\134", r"\")]
        .iter()
        .fold(field.to_owned(), |text, (code, character)| text.replace(code, character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nfs_mount_has_a_version_and_a_remote_path() {
        let line = r"31 1 0:41 / /mnt/my\040nfs rw,relatime shared:5 - nfs4 nas:/a/ rw,vers=4.2,clientaddr=192.0.2.2,addr=192.0.2.1";
        let mount = parse(line, Path::new("/mnt/my nfs/d1")).expect("a mount");
        assert_eq!((mount.nfs_version(), mount.option("addr")), (Some("4.2"), Some("192.0.2.1")));
        assert_eq!((mount.remote_path.as_deref(), mount.read_only), (Some("nas:/a/d1"), false));
        let mount = parse("32 1 0:42 / /b rw - nfs nas:/ rw,vers=3", Path::new("/b")).expect("a mount");
        assert_eq!((mount.nfs_version(), mount.remote_path.as_deref()), (Some("3"), Some("nas:/")));
    }

    #[test]
    fn a_file_system_that_is_not_listed_is_unknown() {
        let mount = describe(Err(io::ErrorKind::NotFound.into()), Path::new("/d")).expect("a mount");
        assert_eq!((mount.file_system.as_str(), mount.read_only), ("unknown", false));
    }

    #[test]
    fn either_list_of_options_makes_a_mount_read_only() {
        for line in ["9 1 8:1 /x /b ro,noatime - ext4 /dev/a rw", "9 1 8:1 / /b rw,noatime - ext4 /dev/a ro"] {
            let mount = parse(line, Path::new("/b")).expect("a mount");
            assert_eq!(
                (mount.read_only, mount.options.join(","), mount.remote_path),
                (true, "ro,noatime".into(), None)
            );
        }
    }
}
