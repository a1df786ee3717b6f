//! The step for the NFS client: it must not take a lost lock again.
//!
//! With `recover_lost_locks`, a QEMU whose host has lost its NFSv4 lease continues to write, even if another host has
//! written the image meanwhile. docs/adr/0041-lost-nfs-locks.md has the measurements.

use super::steps::Steps;
use std::fs;

/// It exists only while the module `nfs` is loaded, which the first mount does.
const PARAMETER: &str = "/sys/module/nfs/parameters/recover_lost_locks";

/// The parameter applies to all mounts, and another program may need it, so only the operator changes it.
pub fn check(steps: &mut Steps) {
    let Ok(value) = fs::read_to_string(PARAMETER) else { return };
    let requirement = "the NFS client stops a QEMU that has lost its image locks (nfs.recover_lost_locks is off)";
    let hint = format!(
        "two hosts can otherwise write one disk; run `echo N >{PARAMETER}`, and remove the option from \
         /etc/modprobe.d and the kernel's command line"
    );
    steps.require("nfs_lost_locks", requirement, value.trim() == "N", &hint);
}
