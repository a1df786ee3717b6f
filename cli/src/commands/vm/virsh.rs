//! Runs virsh, for the commands that need libvirt's own client.

use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::Libvirt;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::vm::QemuBuild;
use sdm_proto::wire::v1;
use std::io;
use std::io::Write;
use tokio::process::Command;

const LOCAL_URI: &str = "qemu:///system";

/// In a URI, `%n` stands for the name of a host's worker.
pub(super) const REMOTE_URI: &str = "qemu+ssh://%n/system";

pub(super) const NOT_CONNECTED: &str = "failed to connect to the hypervisor";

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

pub(super) fn connection_hint(uri: &str) -> String {
    format!("check that `virsh --connect {} list` works, or pass another --uri", shell_word(uri))
}

/// Starts a transient VM. The inner error is virsh's, in English.
pub(super) async fn create(uri: &str, xml: &str) -> Result<Result<(), String>, Refusal> {
    let run = async {
        // Only this user can read the file, which may have passwords.
        let mut file = tempfile::NamedTempFile::new()?;
        file.write_all(xml.as_bytes())?;
        command(uri).args(["create", "--file"]).arg(file.path()).output().await
    };
    let output = run.await.map_err(|error| missing("a start on another host", &error))?;
    let error = String::from_utf8_lossy(&output.stderr);
    let lines = error.lines().map(|line| line.trim_start_matches("error: "));
    let cause: Vec<&str> =
        lines.filter(|line| !line.is_empty() && !line.starts_with("Failed to create domain")).collect();
    Ok(if output.status.success() { Ok(()) } else { Err(cause.join("\n")) })
}

/// The QEMU of another host. libvirt does not name the build, so no backport counts.
pub(super) async fn qemu_at(uri: &str) -> Option<QemuBuild> {
    let output = command(uri).arg("version").output().await.ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let release = text.lines().find_map(|line| line.strip_prefix("Running hypervisor: QEMU "))?;
    Some(QemuBuild::new(release.trim().parse().ok()?, "", &[]))
}

fn command(uri: &str) -> Command {
    let mut virsh = Command::new("virsh");
    virsh.env("LC_ALL", "C.UTF-8").env_remove("LANGUAGE").args(["--quiet", "--connect", uri]);
    virsh
}

/// Asks this host's libvirt, and returns the answer in English.
pub(super) async fn query(arguments: &[&str]) -> Result<String, Refusal> {
    let output = command(LOCAL_URI).args(arguments).output().await.map_err(|error| missing("an adoption", &error))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    let message = format!("virsh {} failed: {}", arguments[0], error.trim().trim_start_matches("error: "));
    Err(Refusal::new(Class::Precondition, Reason::LibvirtRefused, message)
        .hint("run the command as root on the VM's host; `virsh list --all` lists its VMs"))
}
