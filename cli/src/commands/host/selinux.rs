//! The steps for a host that enforces SELinux: sdm's policy modules, the booleans, and the label of a new domain.

use super::steps::Steps;
use super::system;
use super::system::Service;
use super::vms;
use sdm_host_io::runs::apparmor::literal_pattern;
use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;

const KERNEL: &str = "/sys/fs/selinux";
const MODULE: &str = "/usr/share/selinux/packages/sdm.pp";

const VM_MODULE: &str = include_str!("../../../../packaging/selinux/sdm-vms.cil");

const QEMU_CONTEXT: &str = "system_u:system_r:svirt_t:s0";

/// The context of the worker's files in `/run/sdm` under the reference policy. Enterprise Linux lacks it.
const LINK_CONTEXT: &str = "system_u:object_r:initrc_runtime_t:s0";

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
    if runs_vms {
        load_vm_module(steps);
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
        || is_allowed(SANLOCK_CONTEXT, &context, "process", &["signal", "sigkill", "signull"]) == Some(true),
        || {
            if !Path::new(MODULE).exists() {
                return Err(io::Error::other(format!("{MODULE} is missing; install sdm's RPM")));
            }
            system::run("semodule", &["-X", "200", "-i", MODULE]).map(drop)
        },
    );
}

/// Otherwise libvirt cannot run the hook, and starts no VM.
fn load_vm_module(steps: &mut Steps) {
    if may_follow_links().is_none() {
        return;
    }
    let load = || {
        // The file's name becomes that of the module.
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("sdm-vms.cil");
        std::fs::write(&file, VM_MODULE)?;
        system::run("semodule", &["-X", "200", "-i", &file.to_string_lossy()]).map(drop)
    };
    let requirement = "SELinux lets libvirt and QEMU use the hook and /run/sdm (the policy module sdm-vms)";
    steps.ensure("selinux_vm_module", requirement, || may_follow_links() == Some(true), load);
}

/// `None` under a policy other than the reference policy.
fn may_follow_links() -> Option<bool> {
    is_allowed(QEMU_CONTEXT, LINK_CONTEXT, "lnk_file", &["read"])
}

/// Under the reference policy, libvirt can relabel a volume only if its default type is that of images.
pub fn label_images(directory: &Path) -> io::Result<()> {
    if !is_enforcing() || may_follow_links().is_none() {
        return Ok(());
    }
    let directory = directory.canonicalize()?;
    let pattern = format!("{}(/.*)?", literal_pattern(&directory));
    system::run("semanage", &["fcontext", "--add", "--type", "virt_image_t", &pattern])?;
    system::run("restorecon", &[&directory.to_string_lossy()])?;
    // libvirt reads the default types only when it starts.
    vms::daemon().map_or(Ok(()), |daemon| daemon.control("try-restart"))
}

fn is_enforcing() -> bool {
    let file = format!("{KERNEL}/enforce");
    Path::new(&file).exists() && system::attribute(file).as_deref() != Some("0")
}

/// `None` if the kernel does not answer, for example because its policy lacks one of the contexts.
fn is_allowed(source: &str, target: &str, class: &str, permissions: &[&str]) -> Option<bool> {
    let number = |name: &str| system::attribute(format!("{KERNEL}/class/{class}/{name}"))?.parse::<u32>().ok();
    let mut wanted = 0_u32;
    for permission in permissions {
        wanted |= 1_u32.checked_shl(number(&format!("perms/{permission}"))?.checked_sub(1)?)?;
    }
    // One write asks the question. The answer begins with the mask of the allowed permissions.
    let mut access = File::options().read(true).write(true).open(format!("{KERNEL}/access")).ok()?;
    access.write_all(format!("{source} {target} {} {wanted:x}", number("index")?).as_bytes()).ok()?;
    let mut answer = String::new();
    access.read_to_string(&mut answer).ok()?;
    let allowed = u32::from_str_radix(answer.split_whitespace().next()?, 16).ok()?;
    Some(allowed & wanted == wanted)
}
