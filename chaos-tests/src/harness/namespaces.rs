//! Gives a run its own namespaces, so that the kernel removes its mounts, loop devices and networks with its last process.

use rustix::thread::UnshareFlags;
use sdm_test_processes::run_tool;

/// Moves this process into a new mount namespace. Must be called before any thread is started.
pub fn own_mounts() -> anyhow::Result<()> {
    // SAFETY: a new mount namespace touches no memory; no other thread exists that would keep the old one.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
    run_tool("mount", &["--make-rprivate".as_ref(), "/".as_ref()])
}

/// Moves this process into a new network namespace. Must be called before any thread is started.
pub fn own_network() -> anyhow::Result<()> {
    // SAFETY: as with the mounts.
    Ok(unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }?)
}
