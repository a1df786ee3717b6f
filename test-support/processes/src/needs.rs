//! Checks the prerequisites of a test.

use crate::find_tool;
use crate::libvirt_dir;
use crate::linux_guest_dir;
use crate::python;
use sdm_test_support::skip;
use std::path::Path;

/// What a test needs.
#[derive(Debug, Clone, Copy)]
pub enum Need {
    /// A program in PATH or in an sbin directory.
    Tool(&'static str),
    /// A module of the interpreter that [`python`] starts.
    PythonModule(&'static str),
    /// Root privileges, for mounts, devices and other users.
    Root,
    /// A device of the kernel.
    Device(&'static str),
    /// The packages that `chaos-tests/lab/libvirt.sh prepare` unpacks.
    Libvirt,
    /// The kernel and initramfs that `chaos-tests/lab/linux-guest.sh build` writes.
    LinuxGuest,
}

/// Whether all prerequisites are met. Prints a notice if not, or panics if a tool is missing and `SDM_REQUIRE` is set.
pub fn ready(test: &str, needs: &[Need]) -> bool {
    let missing: Vec<String> = needs.iter().filter_map(missing).collect();
    if missing.is_empty() {
        return true;
    }
    let tools = needs.iter().any(|need| {
        matches!(need, Need::Tool(_) | Need::PythonModule(_) | Need::Libvirt | Need::LinuxGuest)
            && self::missing(need).is_some()
    });
    let report = if tools { skip::missing } else { skip::notice };
    report(&format!("{test}: {}", missing.join(", ")));
    false
}

fn is_libvirt_unpacked() -> bool {
    ["prepared", "fixed-qemu/prepared"].iter().all(|stamp| libvirt_dir().join(stamp).exists())
}

fn missing(need: &Need) -> Option<String> {
    match need {
        Need::Tool(name) => find_tool(name).is_none().then(|| format!("{name} is not installed")),
        Need::PythonModule(name) => {
            let is_found =
                python().args(["-c", &format!("import {name}")]).output().is_ok_and(|run| run.status.success());
            (!is_found).then(|| format!("the Python module {name} is not installed"))
        }
        Need::Root => (!rustix::process::geteuid().is_root()).then(|| "needs root".to_owned()),
        Need::Device(path) => (!Path::new(path).exists()).then(|| format!("{path} is not there")),
        Need::LinuxGuest => (!linux_guest_dir().join("initrd").exists()).then(|| {
            format!(
                "the Linux guest is not built; run: chaos-tests/lab/linux-guest.sh build {}",
                linux_guest_dir().display()
            )
        }),
        Need::Libvirt => (!is_libvirt_unpacked()).then(|| {
            format!("libvirt is not unpacked in {}; run: chaos-tests/lab/libvirt.sh prepare", libvirt_dir().display())
        }),
    }
}
