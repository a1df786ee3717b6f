//! Restarts `sdm demo --vm` in namespaces with a private libvirtd, so that it does not touch the machine's own VMs.

use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::os::unix::process::CommandExt;
use std::process::Command;

const SCRIPT: &str = include_str!("vm_host.sh");

const PROGRAMS: [&str; 3] = ["libvirtd", "qemu-system-x86_64", "unshare"];

const INSTALL_HINT: &str = "on Debian or Ubuntu: apt install libvirt-daemon-system qemu-system-x86; on Fedora or RHEL: \
    dnf install libvirt-daemon libvirt-daemon-kvm; or omit --vm";

/// Replaces this process, and returns only if it cannot.
pub fn enter() -> Failure {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".to_owned()));
    let is_found = |program: &str| std::env::split_paths(&path).any(|directory| directory.join(program).is_file());
    // RHEL keeps QEMU outside the search path.
    let is_installed =
        |program: &str| is_found(program) || (program.starts_with("qemu") && is_found("/usr/libexec/qemu-kvm"));
    let missing: Vec<_> = PROGRAMS.into_iter().filter(|program| !is_installed(program)).collect();
    if !missing.is_empty() {
        let message = format!("the demo with a VM needs these programs: {}", missing.join(", "));
        return Refusal::new(Class::Precondition, Reason::LibvirtUnavailable, message).hint(INSTALL_HINT).into();
    }
    if !rustix::process::geteuid().is_root() {
        let message = "the demo with a VM needs root, to run a private libvirtd";
        return Refusal::new(Class::Precondition, Reason::CannotStart, message).hint("run it with sudo").into();
    }
    let error = match std::env::current_exe() {
        Ok(program) => Command::new("unshare")
            .args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", SCRIPT, "sdm demo"])
            .arg(program)
            .args(std::env::args_os().skip(1))
            .env("PATH", &path)
            .exec(),
        Err(error) => error,
    };
    Failure::new(Class::Internal, Reason::CannotStart, format!("unshare cannot be started: {error}"))
}
