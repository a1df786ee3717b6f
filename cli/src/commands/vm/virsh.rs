//! Runs virsh, for the commands that need libvirt's own client.

use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::Libvirt;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::io;
use tokio::process::Command;

const LOCAL_URI: &str = "qemu:///system";

/// In a URI, `%n` stands for the name of a host's worker.
pub(super) const REMOTE_URI: &str = "qemu+ssh://%n/system";

pub(super) fn uri_of_host(pattern: &str, worker: &str) -> String {
    pattern.replace("%n", worker)
}

/// The URI of the libvirt that runs the VM.
pub(super) async fn uri_of_vm(pattern: &str, vm: &v1::Vm) -> String {
    let is_here = Libvirt::new(None).state(vm.id.parse().unwrap_or_default()).await.is_ok();
    if is_here { LOCAL_URI.to_owned() } else { uri_of_host(pattern, &vm.worker) }
}

/// `what` is a noun such as "a migration".
pub(super) fn missing(what: &str, error: &io::Error) -> Refusal {
    let message = format!("{what} needs virsh on the machine that runs this command: {error}");
    Refusal::new(Class::Precondition, Reason::LibvirtUnavailable, message)
        .hint("run the command on the VM's host, or install virsh here (Debian's package libvirt-clients)")
}

/// Asks this host's libvirt, and returns the answer in English.
pub(super) async fn query(arguments: &[&str]) -> Result<String, Refusal> {
    let mut virsh = Command::new("virsh");
    virsh.env("LC_ALL", "C.UTF-8").env_remove("LANGUAGE").args(["--quiet", "--connect", LOCAL_URI]).args(arguments);
    let output = virsh.output().await.map_err(|error| missing("an adoption", &error))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    let message = format!("virsh {} failed: {}", arguments[0], error.trim().trim_start_matches("error: "));
    Err(Refusal::new(Class::Precondition, Reason::LibvirtRefused, message)
        .hint("run the command as root on the VM's host; `virsh list --all` lists its VMs"))
}
