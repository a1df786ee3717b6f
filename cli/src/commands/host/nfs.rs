//! The step for the NFS client: it must not take a lost lock again.
//!
//! With `recover_lost_locks`, a QEMU whose host has lost its NFSv4 lease continues to write, even if another host has
//! written the image meanwhile. docs/adr/0041-lost-nfs-locks.md has the measurements.

use super::steps::Steps;
use super::system;
use std::path::Path;

/// It exists only while the module `nfs` is loaded, which the first mount does.
const PARAMETER: &str = "/sys/module/nfs/parameters/recover_lost_locks";

/// The parameter applies to all mounts, and another program may need it, so only the operator changes it.
pub fn check(steps: &mut Steps) {
    let is_loaded = Path::new(PARAMETER).exists();
    let is_on_at_load = system::run("modprobe", &["--showconfig"]).is_ok_and(|options| turns_on(&options));
    if !is_loaded && !is_on_at_load {
        return;
    }
    let is_off = system::attribute(PARAMETER).is_some_and(|value| value == "N") && !is_on_at_load;
    let requirement = "the NFS client stops a QEMU that has lost its image locks (nfs.recover_lost_locks is off)";
    let hint = format!(
        "two hosts can otherwise write one disk; run `echo N >{PARAMETER}`, and remove the option from \
         /etc/modprobe.d and the kernel's command line"
    );
    steps.require("nfs_lost_locks", requirement, is_off, &hint);
}

/// Whether modprobe's configuration, which includes the kernel's command line, sets the parameter.
fn turns_on(configuration: &str) -> bool {
    let options = configuration.lines().filter_map(|line| line.strip_prefix("options nfs "));
    let mut values =
        options.flat_map(str::split_whitespace).filter_map(|option| option.strip_prefix("recover_lost_locks"));
    values.next_back().is_some_and(|value| !["=0", "=N", "=n", "=off"].contains(&value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_option_of_the_module_counts() {
        let configurations = [
            "options nfs a=1 recover_lost_locks=1",
            "options nfs recover_lost_locks",
            "options nfs recover_lost_locks=Y\noptions nfs recover_lost_locks=0",
            "options nfsd recover_lost_locks=1",
        ];
        assert_eq!(configurations.map(turns_on), [true, true, false, false]);
    }
}
