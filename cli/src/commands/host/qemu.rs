//! Examines the installed QEMU: its known faults, and its devices.

use super::steps::Steps;
use super::system;
use crate::configuration::Configuration;
use sdm_proto::vm::Backport;
use sdm_proto::vm::QemuBuild;
use std::collections::BTreeSet;

const STEP: &str = "qemu";

/// Debian's program, and that of Enterprise Linux.
fn programs() -> [String; 2] {
    [format!("/usr/bin/qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm".to_owned()]
}

/// The names of the devices that this host's QEMU can emulate. `None` if it has no QEMU.
pub fn installed_devices() -> Option<BTreeSet<String>> {
    let list = programs().iter().find_map(|program| system::run(program, &["-device", "help"]).ok())?;
    Some(device_names(&list)).filter(|names| !names.is_empty())
}

fn device_names(list: &str) -> BTreeSet<String> {
    let names = list.lines().filter_map(|line| line.strip_prefix("name \"")?.split('"').next());
    names.map(str::to_owned).collect()
}

/// The QEMU that a VM gets if it starts on this host now. `None` if it has no QEMU.
pub fn installed_qemu(backports: &[Backport]) -> Option<QemuBuild> {
    let output = programs().iter().find_map(|program| system::run(program, &["--version"]).ok())?;
    QemuBuild::from_version_output(&output, backports)
}

/// `sdm status` reports the QEMU of each running VM, which can be older.
pub fn check(steps: &mut Steps, configuration: &Configuration) {
    let Some(qemu) = installed_qemu(&configuration.qemu_backports()) else {
        let requirement =
            format!("{} tells its version, so that its known faults can be checked", programs().join(" or "));
        steps.require(STEP, &requirement, false, &system::install_hint("qemu-system-x86", "qemu-kvm"));
        return;
    };
    if qemu.faults.is_empty() {
        steps.require(STEP, &format!("{qemu} has no fault that is known to damage data"), true, "");
    }
    for fault in &qemu.faults {
        steps.warn(STEP, qemu.warning(*fault), qemu.hint(*fault));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_devices_are_listed() {
        let list = "Network devices:\nname \"e1000\", bus PCI, alias \"e1000-82540em\", desc \"Intel\"\nname \"pvscsi\", bus PCI\n";
        assert_eq!(device_names(list), ["e1000", "pvscsi"].map(str::to_owned).into());
    }
}
