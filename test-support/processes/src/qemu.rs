//! A qemu-io process that stands in for a running guest: it holds QEMU's image locks until it is dropped.

use crate::start_process;
use crate::text;
use crate::until;
use sdm_demo_support::Process;
use std::path::Path;
use std::process::Command;

/// Starts qemu-io with these options and waits until it has opened the image. Its output goes to `log`.
pub fn open_in_qemu(image: &Path, options: &[&str], log: &Path) -> Process {
    let mut command = Command::new("stdbuf");
    command.args(["-oL", "qemu-io"]).args(options).args(["-c", "read 0 512", "-c", "sleep 300000", text(image)]);
    _ = std::fs::remove_file(log);
    let qemu = start_process(command, log);
    until(
        "qemu-io has opened the image",
        || {
            if qemu.output().contains("read 512") { Ok(()) } else { Err(qemu.output()) }
        },
    );
    qemu
}

/// How a refusal names the process.
pub fn qemu_name(qemu: &Process) -> String {
    format!("qemu-io (pid {})", qemu.pid())
}
