//! Finds the processes of this host that hold a lock on a file, so that a refusal can name them.
//!
//! Open file description locks have no pid in `/proc/locks`, so this reads `/proc/*/fdinfo`. It never follows another
//! process's descriptors: one of them may lead to a mount that hangs.

use std::fs;
use std::os::fd::BorrowedFd;
use std::path::Path;

/// Limits that keep a message short.
const HOLDERS_MAX: usize = 4;
const NAME_CHARS_MAX: usize = 64;

/// Returns some of the other processes that hold a lock on the file, such as `qemu-system-x86 (pid 4711, guest
/// web-01)`. Processes of other hosts, other users and other PID namespaces are usually not visible.
#[must_use]
pub fn holders(file: BorrowedFd<'_>) -> Vec<String> {
    let (Some(key), Ok(processes)) = (lock_key(file), fs::read_dir("/proc")) else { return Vec::new() };
    processes
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| *pid != std::process::id() && holds_lock(*pid, &key))
        .filter_map(describe)
        .take(HOLDERS_MAX)
        .collect()
}

/// Names the holders of a lock that is known to exist, or says why none is visible.
#[must_use]
pub fn holders_text(file: BorrowedFd<'_>) -> String {
    let holders = holders(file);
    if holders.is_empty() { "a process on another host or of another user".to_owned() } else { holders.join(", ") }
}

/// The file as a `lock:` line names it: `major:minor:inode`.
fn lock_key(file: BorrowedFd<'_>) -> Option<String> {
    let stat = rustix::fs::fstat(file).ok()?;
    let (major, minor) =
        mount_device(file).unwrap_or_else(|| (rustix::fs::major(stat.st_dev), rustix::fs::minor(stat.st_dev)));
    Some(format!("{major:02x}:{minor:02x}:{}", stat.st_ino))
}

/// The device of the file's mount. Locks use this one; on btrfs `fstat` reports another.
fn mount_device(file: BorrowedFd<'_>) -> Option<(u32, u32)> {
    let line = super::mount::mount_line(file).ok()?;
    let (major, minor) = line.split(' ').nth(2)?.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn holds_lock(pid: u32, key: &str) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fdinfo")) else { return false };
    let is_match = |line: &str| line.starts_with("lock:") && line.split_whitespace().any(|field| field == key);
    descriptors.filter_map(|entry| read_text(entry.ok()?.path())).any(|info| info.lines().any(is_match))
}

/// Returns `None` if the process has ended.
fn describe(pid: u32) -> Option<String> {
    let program = printable(read_text(format!("/proc/{pid}/comm"))?.trim_end_matches('\n'));
    // The arguments of other programs mean something else, and may be private.
    let arguments = if program.starts_with("qemu") { read_text(format!("/proc/{pid}/cmdline")) } else { None };
    Some(match arguments.as_deref().and_then(guest_name) {
        Some(guest) => format!("{program} (pid {pid}, guest {})", printable(guest)),
        None => format!("{program} (pid {pid})"),
    })
}

/// The name in QEMU's `-name NAME` or `-name guest=NAME,...`.
fn guest_name(arguments: &str) -> Option<&str> {
    let value = arguments.split('\0').skip_while(|argument| !matches!(*argument, "-name" | "--name")).nth(1)?;
    let named = value.split(',').find_map(|option| option.strip_prefix("guest="));
    named.or_else(|| value.split(',').next().filter(|first| !first.contains('='))).filter(|name| !name.is_empty())
}

fn printable(name: &str) -> String {
    name.chars().take(NAME_CHARS_MAX).flat_map(char::escape_debug).collect()
}

fn read_text(path: impl AsRef<Path>) -> Option<String> {
    fs::read(path).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn the_guest_name_is_read_from_both_forms_of_the_option() {
        assert_eq!(guest_name("qemu\0-name\0guest=web-01,debug-threads=on\0-S\0"), Some("web-01"));
        assert_eq!(guest_name("qemu\0--name\0web-01,process=vm\0"), Some("web-01"));
        assert_eq!(guest_name("qemu\0-name\0process=vm\0"), None);
        assert_eq!(guest_name("qemu\0-name\0"), None);
        assert_eq!(guest_name("qemu\0-S\0"), None);
    }

    #[test]
    fn names_are_escaped_and_bounded() {
        assert_eq!(printable("a\n\u{1b}[2J"), "a\\n\\u{1b}[2J");
        assert_eq!(printable(&"a".repeat(1000)).len(), NAME_CHARS_MAX);
    }

    #[test]
    fn a_lock_is_found_by_device_and_inode() {
        let (locked, other) = (tempfile::tempfile().expect("a file"), tempfile::tempfile().expect("a file"));
        crate::driver::lock_against_writers(locked.as_fd()).expect("the lock");
        let is_held = |file: &fs::File| holds_lock(std::process::id(), &lock_key(file.as_fd()).expect("its key"));
        assert_eq!((is_held(&locked), is_held(&other)), (true, false));
    }
}
