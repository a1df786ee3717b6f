//! `sdm vm start`: fills in a definition's disks and starts the VM through this host's libvirt. libvirt's hook then
//! begins the run, as it does for `virsh`.

use super::disks::chain_of;
use super::disks::lookup;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_storage_worker::hypervisor::Hypervisor;
use sdm_storage_worker::hypervisor::HypervisorError;
use sdm_storage_worker::hypervisor::Libvirt;
use sdm_storage_worker::hypervisor::paths;
use sdm_storage_worker::hypervisor::xml;
use sdm_storage_worker::hypervisor::xml::FilledDisk;
use sdm_storage_worker::hypervisor::xml::Template;
use serde::Serialize;
use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

/// A chain can change while the hook waits for a transaction. A second change in one start is already rare.
const STARTS_MAX: usize = 3;

#[derive(Args, Debug)]
#[command(
    after_help = "In FILE, name each disk of the catalog like this:\n  <disk><source sdm='web-01'/><target dev='vda' \
    bus='virtio'/></disk>\n\nThe VM is transient: libvirt forgets it when it stops.\n\nExample: sdm vm start web.xml"
)]
pub struct StartVm {
    /// A libvirt domain definition, or - for standard input
    file: PathBuf,
    /// Print the completed definition instead of starting the VM
    #[arg(long)]
    dry_run: bool,
    /// libvirt's socket [default: virtqemud-sock or libvirt-sock in /run/libvirt]
    #[arg(long, value_name = "FILE")]
    libvirt_socket: Option<PathBuf>,
}

#[derive(Serialize)]
struct StartResult {
    id: Uuid,
    name: String,
    /// The completed definition after `--dry-run`; otherwise null.
    xml: Option<String>,
}

impl Report for StartResult {
    fn text(&self) -> String {
        match &self.xml {
            Some(xml) => xml.lines().map(|line| format!("{line}\n")).collect(),
            None => format!("started VM {}   uuid {}\nnext: sdm vm show {1}\n", one_line(&self.name), self.id),
        }
    }
}

impl StartVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let file = self.file.clone();
        let reading = tokio::task::spawn_blocking(move || read(&file)).await;
        let text = reading.map_err(io::Error::other).flatten().map_err(|error| unreadable(&self.file, &error))?;
        let template = Template::parse(&text).map_err(Refusal::from)?;
        if template.disks().is_empty() {
            let message = format!("the definition of VM {} names no disk of the catalog", quoted(template.name()));
            let hint = "name a disk with <disk><source sdm='DISK'/></disk>, or start this VM with virsh create";
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint).into());
        }
        let mut id = template.id().unwrap_or_else(|| id_of(template.name()));
        let mut xml = fill(context, &template, id).await?;
        if !self.dry_run {
            let libvirt = Libvirt::new(self.libvirt_socket);
            for start in 1.. {
                let Err(error) = libvirt.create(&xml, false).await else { break };
                // libvirt's messages are translated, so it is asked what it knows about the VM.
                let is_refused = matches!(error, HypervisorError::Refused { .. });
                let named = if is_refused { libvirt.id_of(template.name()).await.ok() } else { None };
                // The name may belong to a persistent definition with a UUID of its own.
                let defined = named.filter(|named| template.id().is_none() && *named != id);
                let refusal = refusal_of(error, named == Some(id) && libvirt.state(id).await.is_ok());
                if (refusal.reason != Reason::StaleDefinition && defined.is_none()) || start == STARTS_MAX {
                    return Err(refusal.into());
                }
                id = defined.unwrap_or(id);
                xml = fill(context, &template, id).await?;
            }
        }
        context.printer.print(&StartResult { id, name: template.name().to_owned(), xml: self.dry_run.then_some(xml) })
    }
}

/// Reads the definition, which an editor on Windows may have saved as UTF-16.
fn read(file: &Path) -> io::Result<String> {
    let input: Box<dyn Read> = if file == "-" { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    let mut bytes = Vec::new();
    input.take(xml::BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > xml::BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", xml::BYTES_MAX >> 20)));
    }
    let text = match bytes.strip_prefix(b"\xff\xfe") {
        Some(rest) => {
            String::from_utf16(&Vec::from_iter(rest.as_chunks().0.iter().copied().map(u16::from_le_bytes))).ok()
        }
        None => String::from_utf8(bytes).ok(),
    };
    text.ok_or_else(|| io::Error::other("it is not UTF-8 text"))
}

fn unreadable(file: &Path, error: &io::Error) -> Refusal {
    let message = format!("cannot read a VM's definition from {}: {error}", file.display());
    Refusal::new(Class::Invalid, Reason::BadVmDefinition, message)
        .hint("pass a libvirt XML file, whose root is <domain>")
}

/// A definition without a UUID gets the same one on every host, so that the cluster recognizes a second start.
fn id_of(name: &str) -> Uuid {
    let mut bytes = [0; 16];
    blake3::Hasher::new_derive_key("sdm VM UUID").update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

async fn fill(context: &Context, template: &Template, id: Uuid) -> Result<String, Failure> {
    let named = template.disks();
    let found = lookup(context, named.iter().map(|disk| disk.disk.clone()).collect()).await?;
    let mut filled = Vec::new();
    for (named, found) in named.iter().zip(&found) {
        let (leased, discards) = (found.sanlock && !named.read_only, !found.preallocated && !named.read_only);
        filled.push(FilledDisk { chain: chain_of(found)?, leased, discards });
    }
    Ok(template.fill(&filled, id))
}

/// Finds the cause in libvirt's error, which quotes the hook's output. `is_active` tells whether libvirt runs the VM.
fn refusal_of(error: HypervisorError, is_active: bool) -> Refusal {
    let HypervisorError::Refused { message } = &error else { return error.into() };
    if let Some(refusal) = message.match_indices("sdm: ").find_map(|(at, tag)| hook_refusal(&message[at + tag.len()..]))
    {
        return refusal;
    }
    let (reason, hint) = if message.contains(paths::ROOT) && message.contains("No such file") {
        (
            Reason::HookMissing,
            "run `sdm host prepare` as root, which installs /etc/libvirt/hooks/qemu.d/sdm and restarts libvirtd",
        )
    } else if is_active {
        (Reason::VmRunning, "sdm vm list")
    } else if message
        .split(|letter: char| !letter.is_alphanumeric() && !"-_/".contains(letter))
        .any(|word| word == "kvm")
    {
        (Reason::LibvirtRefused, "enable KVM on this host, or use <domain type='qemu'> for software emulation")
    } else if !error.hint().is_empty() {
        (Reason::LibvirtRefused, error.hint())
    } else {
        (Reason::LibvirtRefused, "add --dry-run to see the definition that libvirt received")
    };
    Refusal::new(Class::Precondition, reason, format!("libvirt did not start the VM: {}", message.trim())).hint(hint)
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
