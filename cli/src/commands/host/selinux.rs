//! The steps for a host that enforces SELinux: sdm's policy module, and the booleans. Both ask the kernel.

use super::steps::Steps;
use super::system;
use super::system::Service;
use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;

const KERNEL: &str = "/sys/fs/selinux";
const MODULE: &str = "/usr/share/selinux/packages/sdm.pp";

const SANLOCK_CONTEXT: &str = "system_u:system_r:sanlock_t:s0-s0:c0.c1023";

/// The context of a service without a policy of its own.
const SERVICE_CONTEXT: &str = "system_u:system_r:unconfined_service_t:s0";

pub fn prepare(steps: &mut Steps, worker: &Service, runs_vms: bool, uses_sanlock: bool) {
    if !is_enforcing() {
        return;
    }
    if uses_sanlock {
        load_module(steps, worker);
    }
    let booleans =
        [("virt_use_nfs", runs_vms), ("virt_use_sanlock", runs_vms && uses_sanlock), ("sanlock_use_nfs", uses_sanlock)];
    for (name, _) in booleans.into_iter().filter(|(_, is_needed)| *is_needed) {
        // The file has the current value and the pending one.
        let is_on =
            || system::attribute(format!("{KERNEL}/booleans/{name}")).is_some_and(|values| values.starts_with('1'));
        let turn_on = || system::run("setsebool", &["-P", name, "on"]).map(drop);
        steps.ensure("selinux_boolean", &format!("the SELinux boolean {name} is on"), is_on, turn_on);
    }
}

/// Otherwise the watchdog resets the host, with all its VMs, when a worker with a lease loses its storage.
fn load_module(steps: &mut Steps, worker: &Service) {
    let requirement = "SELinux lets sanlock end the worker (the policy module sdm)";
    let context = worker.context().unwrap_or_else(|| SERVICE_CONTEXT.to_owned());
    steps.ensure(
        "selinux_module",
        requirement,
        || may_sanlock_end(&context) == Some(true),
        || {
            if !Path::new(MODULE).exists() {
                return Err(io::Error::other(format!("{MODULE} is missing; install sdm's RPM")));
            }
            system::run("semodule", &["-X", "200", "-i", MODULE]).map(drop)
        },
    );
}

fn is_enforcing() -> bool {
    let file = format!("{KERNEL}/enforce");
    Path::new(&file).exists() && system::attribute(file).as_deref() != Some("0")
}

/// `None` if the kernel does not answer, for example because its policy lacks one of the contexts.
fn may_sanlock_end(context: &str) -> Option<bool> {
    let number = |name: &str| system::attribute(format!("{KERNEL}/class/process/{name}"))?.parse::<u32>().ok();
    let mut wanted = 0_u32;
    for permission in ["signal", "sigkill", "signull"] {
        wanted |= 1_u32.checked_shl(number(&format!("perms/{permission}"))?.checked_sub(1)?)?;
    }
    // One write asks the question. The answer begins with the mask of the allowed permissions.
    let mut access = File::options().read(true).write(true).open(format!("{KERNEL}/access")).ok()?;
    access.write_all(format!("{SANLOCK_CONTEXT} {context} {} {wanted:x}", number("index")?).as_bytes()).ok()?;
    let mut answer = String::new();
    access.read_to_string(&mut answer).ok()?;
    let allowed = u32::from_str_radix(answer.split_whitespace().next()?, 16).ok()?;
    Some(allowed & wanted == wanted)
}
