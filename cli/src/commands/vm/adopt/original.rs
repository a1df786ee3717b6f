//! Reads and checks a VM of this host's libvirt, and guards it against a start.

use crate::commands::host::HOOK;
use crate::commands::host::is_hook_loaded;
use crate::commands::vm::import::firmware::read_all;
use crate::commands::vm::virsh;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use sdm_host_io::runs::adoption;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::vm::UEFI_PART;
use sdm_vm_xml as xml;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use uuid::Uuid;

pub const NEEDED_BY_HOSTS: &str = "not copied, so each host that runs the VM needs it";

pub struct Original {
    pub id: Uuid,
    pub name: String,
    pub xml: String,
}

impl Original {
    pub async fn read(vm: &str) -> Result<Self, Refusal> {
        let text = virsh::query(&["dumpxml", "--inactive", "--security-info", "--domain", vm]).await?;
        let template = xml::Template::parse(&text)?;
        let original = Self { id: template.id().unwrap_or_default(), name: template.name().to_owned(), xml: text };
        let name = shell_word(&original.name);
        if !template.disks().is_empty() {
            let hint = format!("store its definition instead: virsh dumpxml --security-info {name} | sdm vm define -");
            let message = format!("VM {name} already has disks of sdm");
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint));
        }
        if let Some(file) = xml::writable_firmware(&original.xml) {
            let message =
                format!("VM {name} writes its UEFI variables into its firmware {file}, which sdm cannot store");
            let hint = format!(
                "give it a read-only <loader> and an <nvram>, which resets its variables, and test it: virsh edit {name}"
            );
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint));
        }
        original.require_stopped().await?;
        require_hook()?;
        Ok(original)
    }

    async fn is_listed(&self, filter: &str) -> Result<bool, Refusal> {
        Ok(virsh::query(&["list", "--all", "--uuid", filter]).await?.contains(&self.id.to_string()))
    }

    async fn require_stopped(&self) -> Result<(), Refusal> {
        let name = shell_word(&self.name);
        let (cause, hint) = if !self.is_listed("--state-shutoff").await? {
            ("is running", format!("shut it down: virsh shutdown {name}"))
        } else if self.is_listed("--with-managed-save").await? {
            ("has saved memory, so its disks lack data", format!("virsh start {name} && virsh shutdown {name}"))
        } else {
            return Ok(());
        };
        Err(Refusal::new(Class::Precondition, Reason::VmRunning, format!("VM {name} {cause}")).hint(hint))
    }

    /// The VM could start until it was guarded.
    pub async fn require_unchanged(&self, firmware: &BTreeMap<&'static str, Vec<u8>>) -> Result<(), Refusal> {
        if Self::read(&self.id.to_string()).await?.xml == self.xml && self.firmware(&mut Vec::new())? == *firmware {
            return Ok(());
        }
        let message = format!("VM {} has changed since it was read", shell_word(&self.name));
        Err(Refusal::new(Class::Conflict, Reason::DefinitionChanged, message).hint("repeat the command"))
    }

    /// What libvirt has beside the definition.
    pub async fn notes(&self) -> Result<Vec<String>, Refusal> {
        let mut notes = Vec::new();
        for kind in ["snapshot", "checkpoint"] {
            let names = virsh::query(&[&format!("{kind}-list"), "--name", "--domain", &self.id.to_string()]).await?;
            notes.extend(names.lines().map(|name| format!("left out: libvirt's {kind} {}", shell_word(name))));
        }
        if !notes.is_empty() {
            notes.push(format!(
                "libvirt may refuse to migrate the copy from this host until you undefine the original: virsh undefine {} \
                 --keep-nvram --keep-tpm --snapshots-metadata --checkpoints-metadata",
                self.id
            ));
        }
        notes.extend(xml::host_files(&self.xml).iter().map(|part| format!("{NEEDED_BY_HOSTS}: {part}")));
        if self.is_listed("--autostart").await? {
            notes.push(format!(
                "left out: its start at boot; for the copy: systemctl enable {}",
                shell_word(&format!("sdm-vm@{}", self.id))
            ));
        }
        Ok(notes)
    }

    /// The file of each part of the firmware state.
    pub fn firmware(&self, notes: &mut Vec<String>) -> Result<BTreeMap<&'static str, Vec<u8>>, Refusal> {
        let mut parts = BTreeMap::new();
        for file in xml::firmware_files(&self.xml) {
            let part = file.part;
            let Some(path) = self.firmware_path(file) else {
                let message = format!("cannot copy the {part} state, which is not where libvirt keeps it by default");
                let hint = "give <nvram> a local file, or remove the <source> of <tpm> and move its state to \
                    /var/lib/libvirt/swtpm/UUID";
                return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint));
            };
            // QEMU's user owns the directory, and must not make root read another file.
            match rustix::fs::open(&path, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty())
                .map_err(io::Error::from)
                .map(File::from)
                .and_then(read_all)
            {
                Ok(content) => _ = parts.insert(part, content),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    notes.push(format!("the VM gets a new {part} state, because {} does not exist", path.display()));
                }
                Err(error) => return Err(needs_root(format!("cannot read {}: {error}", path.display()))),
            }
        }
        Ok(parts)
    }

    fn firmware_path(&self, file: xml::FirmwareFile) -> Option<PathBuf> {
        let location = file.location?;
        if file.part == UEFI_PART {
            return Some(location);
        }
        if file.path.is_none() {
            // A TPM's own <source> is a directory, or a file in another format.
            let name = if file.part == "tpm2" { "tpm2-00.permall" } else { "tpm-00.permall" };
            return location.is_dir().then(|| location.join(name));
        }
        // An earlier copy has run on this host.
        let aside = adoption::original_tpm(self.id);
        Some(if aside.exists() { aside.join(file.part).join(location.file_name()?) } else { location })
    }

    /// Returns whether the guard is new.
    pub fn guard(&self) -> Result<bool, Refusal> {
        let path = adoption::guard_path(self.id);
        let is_new = !path.exists();
        adoption::create_guard(self.id)
            .map_err(|error| needs_root(format!("cannot create {}: {error}", path.display())))?;
        Ok(is_new)
    }
}

fn needs_root(message: String) -> Refusal {
    Refusal::new(Class::Precondition, Reason::FolderUnusable, message).hint("run the command as root")
}

/// Only the hook keeps the original from starting.
fn require_hook() -> Result<(), Refusal> {
    let (cause, hint) = match std::fs::read_to_string(HOOK) {
        Ok(script) if !script.contains(adoption::GUARD_DIRECTORY) => {
            ("is of an earlier release".to_owned(), format!("rm {HOOK} && sdm host prepare"))
        }
        Ok(_) if !is_hook_loaded() => ("is not loaded by libvirt".to_owned(), "sdm host prepare".to_owned()),
        Ok(_) => return Ok(()),
        Err(error) => (format!("cannot be read: {error}"), "run `sdm host prepare` as root".to_owned()),
    };
    let message = format!("nothing would keep the original from starting, because {HOOK} {cause}");
    Err(Refusal::new(Class::Precondition, Reason::HookMissing, message).hint(hint))
}
