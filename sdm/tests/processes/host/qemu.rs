//! A qemu-io process that stands in for a running guest: it holds QEMU's image locks until it is dropped.

use super::Process;
use super::text;
use super::until;
use std::path::Path;
use std::process::Command;

/// Starts qemu-io with these options and waits until it has opened the image. Its output goes to `log`.
pub fn open_in_qemu(image: &Path, options: &[&str], log: &Path) -> Process {
    let mut command = Command::new("stdbuf");
    command.args(["-oL", "qemu-io"]).args(options).args(["-c", "read 0 512", "-c", "sleep 300000", text(image)]);
    _ = std::fs::remove_file(log);
    let qemu = Process::start("qemu-io", command, log);
    until("qemu-io has opened the image", || {
        if qemu.read_log().contains("read 512") { Ok(()) } else { Err(qemu.read_log()) }
    });
    qemu
}

/// How a refusal names the process.
pub fn qemu_name(qemu: &Process) -> String {
    format!("qemu-io (pid {})", qemu.pid())
}
