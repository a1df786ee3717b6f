//! `sdm vm start`: fills in a definition's disks and starts the VM through a host's libvirt. libvirt's hook then
//! begins the run, as it does for `virsh`.

use super::definitions::stored_xml;
use super::disks::chain_of;
use super::disks::lookup;
use super::local_host;
use super::several;
use super::virsh;
use crate::commands::common::confirm::Confirmation;
use crate::commands::host::installed_qemu;
use crate::commands::worker::admin::worker_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::detail;
use crate::output::is_verbose;
use crate::output::one_line;
use crate::values::parse_duration;
use crate::values::parse_reference;
use clap::Args;
use sdm_client::services;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Libvirt;
use sdm_host_io::hypervisor::paths;
use sdm_host_io::hypervisor::xml;
use sdm_host_io::hypervisor::xml::FilledDisk;
use sdm_host_io::hypervisor::xml::Template;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::text::shell_word;
use sdm_proto::vm::QemuFault;
use sdm_proto::vm::default_ids;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;
use uuid::Uuid;

/// A chain can change while the hook waits for a transaction. A second change in one start is already rare.
const STARTS_MAX: usize = 3;

/// By this time, the cluster has noticed that a host is lost, even if that host had the leader.
const LOSS_NOTICED_WITHIN: Duration = Duration::from_secs(90);

#[derive(Args, Debug, Default)]
#[command(
    after_help = "In a file, name each disk of the catalog like this:\n  <disk><source sdm='web-01'/><target dev='vda' \
    bus='virtio'/></disk>\n\nThe VM is transient: libvirt forgets it when it stops.\n\nExample: sdm vm start web"
)]
pub struct StartVm {
    /// Names or UUIDs of defined VMs; or files with libvirt domain definitions, or - for standard input
    #[arg(required = true, value_name = "VM_OR_FILE")]
    files: Vec<PathBuf>,
    /// Name or id of the host that is to run the VMs; virsh reaches it [default: this host]
    #[arg(long, value_name = "HOST", conflicts_with = "libvirt_socket")]
    host: Option<String>,
    /// How virsh reaches another host; %n stands for its name [default: qemu+ssh://%n/system]
    #[arg(long, value_name = "URI", requires = "host")]
    uri: Option<String>,
    /// Retry this long while the cluster or another host is in the way, and succeed if the VM already runs here
    #[arg(long, value_name = "DURATION")]
    retry: Option<String>,
    /// Print the completed definition instead of starting the VM
    #[arg(long)]
    dry_run: bool,
    /// libvirt's socket [default: virtqemud-sock or libvirt-sock in /run/libvirt]
    #[arg(long, value_name = "FILE")]
    libvirt_socket: Option<PathBuf>,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Serialize)]
pub(super) struct StartResult {
    id: Uuid,
    name: String,
    /// The completed definition after `--dry-run`; otherwise null.
    xml: Option<String>,
}

impl Report for StartResult {
    fn text(&self) -> String {
        match &self.xml {
            Some(xml) => xml.lines().map(|line| format!("{line}\n")).collect(),
            None => format!("started VM {}{}\n", one_line(&self.name), detail(format!("   uuid {}", self.id))),
        }
    }
}

impl StartVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let limit = self.retry.as_deref().map(|text| parse_duration("--retry", text)).transpose()?.unwrap_or_default();
        let names: Vec<String> = self.files.iter().map(|file| file.display().to_string()).collect();
        let start = async |position: usize| self.start_within(context, &self.files[position], limit).await;
        several::for_each(context, &names, start).await
    }

    async fn start_within(&self, context: &Context, file: &Path, limit: Duration) -> Result<StartResult, Failure> {
        let name = vm_name(file);
        let text = if name.is_none() { Some(read_file(file).await?) } else { None };
        let begun = Instant::now();
        let mut last_reason = String::new();
        let name = name.unwrap_or_default();
        loop {
            let failure = match self.start(context, name, text.clone()).await {
                Ok(result) => return Ok(result),
                Err(failure) => failure,
            };
            let Refusal { class, reason, message, .. } = &*failure.refusal;
            let is_temporary = matches!(class, Class::Precondition | Class::Unavailable | Class::Timeout)
                && *reason != Reason::LibvirtRefused;
            // A VM that runs on a live host must not start here when somebody stops it later.
            let runs_elsewhere = async || {
                super::vm_of(context, name).await.is_ok_and(|vm| !["unknown", "stopped"].contains(&vm.state.as_str()))
            };
            if !is_temporary
                || begun.elapsed() >= limit
                || (begun.elapsed() >= LOSS_NOTICED_WITHIN && runs_elsewhere().await)
            {
                return Err(failure);
            }
            if std::mem::replace(&mut last_reason, reason.clone()) != *reason {
                context.printer.warn(&format!("retrying after {reason}: {message}"), "");
            }
            tokio::time::sleep((begun.elapsed() / 20).clamp(Duration::from_secs(1), Duration::from_secs(30))).await;
        }
    }

    /// Starts the definition in `file_text`, or else the stored one.
    pub(super) async fn start(
        &self,
        context: &Context,
        name: &str,
        file_text: Option<String>,
    ) -> Result<StartResult, Failure> {
        let is_stored = file_text.is_none();
        let text = match file_text {
            Some(text) => text,
            None => stored_xml(context, name, true).await.map_err(|failure| {
                if failure.refusal.reason != Reason::VmNotDefined {
                    return failure;
                }
                let message =
                    format!("the cluster has no definition of VM {}, and there is no such file", quoted(name));
                Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(failure.refusal.hint).into()
            })?,
        };
        let template = Template::parse(&text).map_err(Refusal::from)?;
        if template.disks().is_empty() {
            let message = format!("the definition of VM {} names no disk of the catalog", quoted(template.name()));
            let hint = "name a disk with <disk><source sdm='DISK'/></disk>, or start this VM with virsh create";
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint).into());
        }
        let mut id = match template.id() {
            Some(id) => id,
            None => id_for(context, template.name()).await?,
        };
        let remote = self.remote_host(context).await?;
        let qemu = match &remote {
            Some(host) => virsh::qemu_at(&self.uri_of(host)).await,
            None => installed_qemu(&context.qemu_backports),
        };
        let may_discard = qemu.is_some_and(|qemu| qemu.discards_safely());
        let mut xml = fill(context, &template, id, may_discard).await?;
        if super::vm_of(context, &id.to_string()).await.is_ok_and(|vm| vm.saved) {
            self.confirm_loss_of_save(context, template.name()).await?;
        }
        if let Some(host) = &remote
            && !self.dry_run
        {
            self.start_on(context, host, &template, id, may_discard).await?;
        } else if !self.dry_run {
            local_host::refuse_start_in_standalone(context, template.name(), is_stored).await?;
            let libvirt = Libvirt::new(self.libvirt_socket.clone()).with_backports(context.qemu_backports.clone());
            // libvirt continues without this command, also while its hook waits for a locked disk.
            context.in_flight.set(Begun::Change(format!("sdm vm show {}", shell_word(template.name()))));
            for start in 1.. {
                let Err(error) = libvirt.create(&xml, false).await else { break };
                // libvirt's messages are translated, so it is asked what it knows about the VM.
                let is_refused = matches!(error, HypervisorError::Refused { .. });
                let named = if is_refused { libvirt.id_of(template.name()).await.ok() } else { None };
                // The name may belong to a persistent definition with a UUID of its own.
                let defined = named.filter(|named| template.id().is_none() && *named != id);
                let is_active = named == Some(id) && libvirt.state(id).await.is_ok();
                if is_active && self.retry.is_some() {
                    break;
                }
                let refusal = refusal_of(error, is_active);
                if (refusal.reason != Reason::StaleDefinition && defined.is_none()) || start == STARTS_MAX {
                    return Err(refusal.into());
                }
                id = defined.unwrap_or(id);
                xml = fill(context, &template, id, may_discard).await?;
            }
            warn_of_qemu_faults(context, &libvirt, id).await;
        }
        let has_firmware = xml::firmware_files(&text).iter().any(|file| file.path.is_some());
        if has_firmware && !is_stored && !super::vm_of(context, &id.to_string()).await.is_ok_and(|vm| vm.defined) {
            context.printer.warn(
                "the VM's UEFI variables or TPM state do not follow it to other hosts",
                "store its definition in the cluster: sdm vm define FILE",
            );
        }
        Ok(StartResult { id, name: template.name().to_owned(), xml: self.dry_run.then_some(xml) })
    }

    /// Asks at a terminal. Elsewhere it only warns, because systemd and Pacemaker must still start the VM.
    async fn confirm_loss_of_save(&self, context: &Context, name: &str) -> Result<(), Failure> {
        let name = quoted(name);
        if self.dry_run || !self.confirmation.prompts() {
            context.printer.warn(&format!("VM {name} was saved, and a start discards that memory"), "");
            return Ok(());
        }
        let alternative = "to continue the VM instead, run `virsh restore FILE`, or `virsh start` after a managed save";
        let action = format!("boot VM {name} and discard its saved memory");
        self.confirmation.ask(&action, &[alternative.to_owned()]).await
    }

    /// The host in `--host`, unless it is this one.
    async fn remote_host(&self, context: &Context) -> Result<Option<v1::Worker>, Failure> {
        let Some(host) = &self.host else { return Ok(None) };
        let worker = worker_of(context, &parse_reference("--host", host)?).await?.worker;
        Ok(Some(worker).filter(|worker| context.own_worker.as_ref() != Some(&worker.name)))
    }

    fn uri_of(&self, host: &v1::Worker) -> String {
        virsh::uri_of_host(self.uri.as_deref().unwrap_or(virsh::REMOTE_URI), &host.name)
    }

    async fn start_on(
        &self,
        context: &Context,
        host: &v1::Worker,
        template: &Template,
        id: Uuid,
        may_discard: bool,
    ) -> Result<(), Failure> {
        let uri = self.uri_of(host);
        context.in_flight.set(Begun::Change(format!("sdm vm show {}", shell_word(template.name()))));
        for start in 1.. {
            let Err(message) = virsh::create(&uri, &fill(context, template, id, may_discard).await?).await? else {
                break;
            };
            if message.contains(virsh::NOT_CONNECTED) {
                let message = format!("virsh cannot reach host {}: {message}", host.name);
                return Err(Refusal::new(Class::Precondition, Reason::LibvirtRefused, message)
                    .hint(virsh::connection_hint(&uri))
                    .into());
            }
            let vm = super::vm_of(context, &id.to_string()).await;
            let is_active =
                vm.is_ok_and(|vm| vm.worker_id == host.id && !["unknown", "stopped"].contains(&vm.state.as_str()));
            if is_active && self.retry.is_some() {
                break;
            }
            let mut refusal = refusal_of(HypervisorError::Refused { message }, is_active);
            refusal.message = format!("on host {}: {}", host.name, refusal.message).into();
            if refusal.reason != Reason::StaleDefinition || start == STARTS_MAX {
                return Err(refusal.into());
            }
        }
        Ok(())
    }
}

/// The VM has started, so an error here must not fail the command. `sdm status` has the same warnings.
async fn warn_of_qemu_faults(context: &Context, libvirt: &Libvirt, vm: Uuid) {
    let (Ok(qemu), Ok(described)) = (libvirt.qemu(vm).await, libvirt.describe(vm).await) else { return };
    let qemu = qemu.for_disks(&described.disks);
    for fault in &qemu.faults {
        let is_guarded = *fault == QemuFault::MirrorMissesWrites;
        if !is_guarded || is_verbose() {
            context.printer.warn(&qemu.warning(*fault), &qemu.hint(*fault));
        }
    }
}

/// The argument as the name of a VM, unless it is a file.
pub(super) fn vm_name(argument: &Path) -> Option<&str> {
    let name = argument.to_str()?;
    let looks_like_file = name == "-" || name.contains('/') || name.ends_with(".xml");
    let is_file = argument.exists() && !argument.is_dir();
    (!looks_like_file && !is_file).then_some(name)
}

/// The UUID for a file that has none.
async fn id_for(context: &Context, name: &str) -> Result<Uuid, Failure> {
    let request = v1::GetVmDisksRequest { disks: Vec::new(), vm_name: name.to_owned() };
    let answer = context.cluster.call(async |link| services::vms(link).get_vm_disks(request.clone()).await).await?;
    if let Ok(id) = answer.vm_id.parse() {
        return Ok(id);
    }
    // A member of release 0.4 does not choose it.
    for id in default_ids(None, name) {
        match super::vm_of(context, &id.to_string()).await {
            Ok(vm) if vm.name != name => {}
            Err(failure) if failure.refusal.class != Class::NotFound => return Err(failure),
            Ok(_) | Err(_) => return Ok(id),
        }
    }
    unreachable!("there are more UUIDs than VMs")
}

pub(super) async fn read_file(file: &Path) -> Result<String, Refusal> {
    let path = file.to_owned();
    let reading = tokio::task::spawn_blocking(move || read(&path)).await;
    reading.map_err(io::Error::other).flatten().map_err(|error| unreadable(file, &error))
}

fn read(file: &Path) -> io::Result<String> {
    let input: Box<dyn Read> = if file == "-" { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    let mut bytes = Vec::new();
    input.take(xml::BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > xml::BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", xml::BYTES_MAX >> 20)));
    }
    decode(bytes).ok_or_else(|| io::Error::other("it is not UTF-8 text"))
}

/// Decodes text, which an editor on Windows may have saved as UTF-16.
pub(super) fn decode(bytes: Vec<u8>) -> Option<String> {
    match bytes.strip_prefix(b"\xff\xfe") {
        Some(rest) => {
            String::from_utf16(&Vec::from_iter(rest.as_chunks().0.iter().copied().map(u16::from_le_bytes))).ok()
        }
        None => String::from_utf8(bytes).ok(),
    }
}

fn unreadable(file: &Path, error: &io::Error) -> Refusal {
    let message = format!("cannot read a VM's definition from {}: {error}", file.display());
    Refusal::new(Class::Invalid, Reason::BadVmDefinition, message)
        .hint("pass a libvirt XML file, whose root is <domain>")
}

async fn fill(context: &Context, template: &Template, id: Uuid, may_discard: bool) -> Result<String, Failure> {
    let named = template.disks();
    let found = lookup(context, named.iter().map(|disk| disk.disk.clone()).collect()).await?;
    let mut filled = Vec::new();
    for (named, found) in named.iter().zip(&found) {
        let leased = found.sanlock && !named.read_only;
        let discards = may_discard && !found.preallocated && !named.read_only;
        filled.push(FilledDisk { chain: chain_of(found)?, leased, discards });
    }
    Ok(template.fill(&filled, id))
}

/// Finds the cause in libvirt's error, which quotes the hook's output. `is_active` tells whether libvirt runs the VM.
fn refusal_of(error: HypervisorError, is_active: bool) -> Refusal {
    let HypervisorError::Refused { message } = &error else { return error.into() };
    if let Some(refusal) = refusal_by_hook(message) {
        return refusal;
    }
    let (reason, hint) = if message.contains(paths::ROOT) && message.contains("No such file") {
        (
            Reason::HookMissing,
            "on that host, run `sdm host prepare` as root, which installs /etc/libvirt/hooks/qemu.d/sdm and restarts libvirtd",
        )
    } else if message.contains("nesting too deep") {
        (
            Reason::LibvirtRefused,
            "libvirt cannot run so long a chain; delete snapshots until each disk has at most 24 volumes",
        )
    } else if is_active {
        (Reason::VmRunning, "sdm vm list")
    } else if message
        .split(|letter: char| !letter.is_alphanumeric() && !"-_/".contains(letter))
        .any(|word| word == "kvm")
    {
        (
            Reason::LibvirtRefused,
            "enable KVM on this host, or set <domain type='qemu'> for software emulation with `sdm vm edit VM`",
        )
    } else if message.contains("'efi'") {
        (
            Reason::LibvirtRefused,
            "install the UEFI firmware (the package ovmf or edk2-ovmf), and check that the host has KVM",
        )
    } else if !error.hint().is_empty() {
        (Reason::LibvirtRefused, error.hint())
    } else {
        (Reason::LibvirtRefused, "`sdm vm start VM --dry-run` shows the definition that libvirt received")
    };
    Refusal::new(Class::Precondition, reason, format!("libvirt did not start the VM: {}", message.trim())).hint(hint)
}

pub(super) fn refusal_by_hook(message: &str) -> Option<Refusal> {
    message.match_indices("sdm: ").find_map(|(at, tag)| hook_refusal(&message[at + tag.len()..]))
}

/// Parses `REASON: message; hint: text`.
fn hook_refusal(output: &str) -> Option<Refusal> {
    let (code, text) = output.lines().next()?.split_once(": ")?;
    let (reason, (message, hint)) = (code.parse().ok()?, text.split_once("; hint: ").unwrap_or((text, "")));
    let class = match reason {
        Reason::BadVmDefinition => Class::Invalid,
        Reason::DiskNotFound => Class::NotFound,
        Reason::NoQuorum => Class::Unavailable,
        _ => Class::Precondition,
    };
    Some(Refusal::new(class, reason, message).hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_refusal_is_found_in_libvirts_error() {
        let message = "Hook script execution failed: internal error: Child process (LC_ALL=C /etc/libvirt/hooks/qemu.d/sdm \
            'sdm: x' prepare begin -) unexpected exit status 1: sdm: VM_RUNNING: VM a runs: on h1; hint: sdm vm show a\n";
        let refusal = refusal_of(HypervisorError::Refused { message: message.to_owned() }, false);
        assert_eq!(refusal.reason, "VM_RUNNING");
        assert_eq!((refusal.message.as_str(), refusal.hint.as_str()), ("VM a runs: on h1", "sdm vm show a"));
    }

    #[test]
    fn causes_are_found_in_translated_errors() {
        let refusal = |text: &str, is_active| refusal_of(HypervisorError::Refused { message: text.into() }, is_active);
        assert_eq!(refusal("Domain 'web' ist bereits aktiv", true).reason, "VM_RUNNING");
        assert!(refusal("Emulator unterstützt den Typ »kvm« nicht", false).hint.as_str().contains("enable KVM"));
        assert!(!refusal("/usr/libexec/qemu-kvm: Fehler", false).hint.as_str().contains("enable KVM"));
    }

    #[test]
    fn definition_is_read_as_utf8_or_utf16_and_within_the_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read_back = |bytes: &[u8]| std::fs::write(&file, bytes).and_then(|()| read(file.path()));
        assert_eq!(read_back(b"\xff\xfe<\0a\0").unwrap(), "<a");
        assert!(read_back(b"QFI\xfb").unwrap_err().to_string().contains("UTF-8"));
        assert!(read(Path::new("/dev/zero")).unwrap_err().to_string().contains("larger than 4 MiB"));
    }
}
