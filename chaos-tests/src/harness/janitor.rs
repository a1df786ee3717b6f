//! Cleans up after killed runs. It only touches directories that have the run prefix and whose lock is free.
//!
//! Each run has its own mount namespace, so the kernel removes its mounts and loop devices with its last process.
//! Usually only the directory is left.

use crate::harness::loop_fs;
use crate::harness::run_dir::LOCK;
use crate::harness::run_dir::PREFIX;
use rustix::fs::FlockOperation;
use rustix::fs::flock;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// Moves this process into a new mount namespace. Must be called before any thread is started.
pub fn own_mounts() -> anyhow::Result<()> {
    // SAFETY: a new mount namespace touches no memory; no other thread exists that would keep the old one.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }?;
    loop_fs::tool("mount", &["--make-rprivate".as_ref(), "/".as_ref()])
}

/// Moves this process into a new network namespace. Must be called before any thread is started.
pub fn own_network() -> anyhow::Result<()> {
    // SAFETY: as with the mounts.
    Ok(unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }?)
}

pub fn clean(base: &Path) {
    let Ok(entries) = std::fs::read_dir(base) else { return };
    for entry in entries.flatten() {
        let ours = entry.file_name().to_string_lossy().starts_with(PREFIX);
        if ours && entry.path().is_dir() && is_dead(&entry.path()) {
            eprintln!("chaos-tests: removing {}, which a killed run left behind", entry.path().display());
            remove(&entry.path());
        }
    }
}

fn is_dead(dir: &Path) -> bool {
    match File::open(dir.join(LOCK)) {
        Ok(lock) => flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok(),
        // A run that was killed before creating its lock left an empty directory.
        Err(_) => std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none()),
    }
}

/// Unmounts everything under a run directory, and removes it.
pub fn remove(dir: &Path) {
    for mount_point in mounted_beneath(dir) {
        if let Err(error) = loop_fs::unmount(&mount_point) {
            eprintln!("chaos-tests: cannot unmount {}: {error:#}", mount_point.display());
            return;
        }
    }
    if let Err(error) = std::fs::remove_dir_all(dir) {
        eprintln!("chaos-tests: cannot remove {}: {error}", dir.display());
    }
}

/// The mount points under a directory, innermost first.
fn mounted_beneath(dir: &Path) -> Vec<PathBuf> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let points = table.lines().filter_map(|line| line.split(' ').nth(4)).map(unescaped);
    let mut found: Vec<PathBuf> = points.filter(|point| point.starts_with(dir)).collect();
    found.reverse();
    found
}

/// mountinfo escapes whitespace and backslashes as octal.
fn unescaped(text: &str) -> PathBuf {
    let mut plain = text.to_owned();
    for (code, character) in [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")] {
        plain = plain.replace(code, character);
    }
    PathBuf::from(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_or_foreign_run_directory_is_kept() {
        let base = std::env::temp_dir().join(format!("janitor-{}", std::process::id()));
        for name in ["sdm-chaos-1", "sdm-chaos-2", "other"] {
            std::fs::create_dir_all(base.join(name)).expect("a directory");
            std::fs::write(base.join(name).join(LOCK), "").expect("a lock");
        }
        let held = File::open(base.join("sdm-chaos-1").join(LOCK)).expect("the lock");
        flock(&held, FlockOperation::NonBlockingLockExclusive).expect("locked");
        clean(&base);
        let left = |name: &str| base.join(name).exists();
        assert_eq!((left("sdm-chaos-1"), left("sdm-chaos-2"), left("other")), (true, false, true));
        std::fs::remove_dir_all(&base).expect("removed");
    }

    #[test]
    fn spaces_in_the_mount_table_are_parsed() {
        assert_eq!(unescaped("/a\\040b/c"), PathBuf::from("/a b/c"));
    }
}
