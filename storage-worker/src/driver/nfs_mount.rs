//! Finds the NFS 4.2 server of a file. With older versions, `copy_file_range` silently copies through the client.

use std::os::fd::BorrowedFd;

/// The server's address, if the file is on an NFS 4.2 mount.
pub(super) fn server_of(file: BorrowedFd<'_>) -> Option<String> {
    rustix::fs::fstatfs(file).ok().filter(|found| found.f_type == rustix::fs::NFS_SUPER_MAGIC)?;
    let device = rustix::fs::fstat(file).ok()?.st_dev;
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    server_in(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").ok()?), &device)
}

fn server_in(mounts: &str, device: &str) -> Option<String> {
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(device))?;
    let options = mount.rsplit(' ').next()?.split(',');
    options.clone().find(|option| *option == "vers=4.2")?;
    options.into_iter().find_map(|option| option.strip_prefix("addr=")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nfs_4_2_has_a_server() {
        let mounts = "\
            31 1 0:41 / /mnt/a rw,relatime - nfs4 nas:/a rw,vers=4.2,soft,clientaddr=192.0.2.2,addr=192.0.2.1\n\
            32 1 0:42 / /mnt/b rw,relatime - nfs nas:/b rw,vers=3,mountaddr=192.0.2.1,addr=192.0.2.1\n";
        assert_eq!(server_in(mounts, "0:41").as_deref(), Some("192.0.2.1"));
        assert_eq!((server_in(mounts, "0:42"), server_in(mounts, "0:4")), (None, None));
    }
}
