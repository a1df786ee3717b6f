//! The step that compares the installed QEMU with the table of known faults.

use super::steps::Steps;
use super::system;
use crate::configuration::Configuration;
use sdm_proto::vm::QemuBuild;

const STEP: &str = "qemu";

/// `sdm status` reports the QEMU of each running VM, which can be older.
pub fn check(steps: &mut Steps, configuration: &Configuration) {
    let programs = [format!("/usr/bin/qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm".to_owned()];
    let output = programs.iter().find_map(|program| system::run(program, &["--version"]).ok());
    let qemu = output.and_then(|output| QemuBuild::from_version_output(&output, &configuration.qemu_backports()));
    let Some(qemu) = qemu else {
        let risk = format!(
            "QEMU was not checked for known faults, because neither {} told its version",
            programs.join(" nor ")
        );
        return steps.warn(STEP, risk, "on Debian: apt install qemu-system-x86".to_owned());
    };
    if qemu.faults.is_empty() {
        steps.require(STEP, &format!("{qemu} has no fault that is known to damage data"), true, "");
    }
    for fault in &qemu.faults {
        steps.warn(STEP, qemu.warning(*fault), qemu.hint(*fault));
    }
}
