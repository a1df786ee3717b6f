//! Starts the task that clones a VM: finds the definition, the disks and the firmware state that each clone gets.

use super::new_disks;
use crate::consensus::core::Core;
use crate::present;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::services::disk::choose_kind;
use crate::services::disk::clone_kind;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::SEED_BYTES;
use sdm_proto::vm::UEFI_PART;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::tasks::Build;
use sdm_state::tables::tasks::CLONES_MAX;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::NewDisk;
use sdm_state::tables::tasks::Origin;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;
use sdm_vm_xml::Omission;
use std::collections::BTreeSet;
use uuid::Uuid;

pub(crate) async fn clone_vm(core: &Core, mut request: v1::CloneVmRequest) -> Result<MutationResult, Refusal> {
    let header = request.header.take();
    check_names(&request.names)?;
    if request.vm.is_empty() == request.xml.is_empty() {
        return Err(Refusal::new(Class::Invalid, Reason::BadRequest, "a clone needs either a VM or a definition")
            .hint("set one of the fields vm and xml"));
    }
    let spec = |state: &State| Ok(Spec::Task(Box::new(Goal::Build(build(state, &request)?))));
    Mutation::parse(header, RequestHash::of("vm-clone").message(&request))?.begin(core, spec).await
}

fn check_names(names: &[String]) -> Result<(), Refusal> {
    if !(1..=CLONES_MAX).contains(&names.len()) {
        let message = format!("one request makes 1 to {CLONES_MAX} clones, not {}", names.len());
        return Err(
            Refusal::new(Class::Invalid, Reason::BadRequest, message).hint("split the names over several commands")
        );
    }
    let mut seen = BTreeSet::new();
    for name in names {
        if !seen.insert(resolve::new_name(name)?) {
            let message = format!("the name {name} is given twice");
            return Err(Refusal::new(Class::Invalid, Reason::BadName, message).hint("give each clone its own name"));
        }
    }
    Ok(())
}

/// What is cloned.
#[derive(Default)]
struct Source<'s> {
    /// `None` for a definition in the request.
    vm: Option<Uuid>,
    xml: String,
    firmware: Firmware,
    /// The writable disks.
    disks: Vec<SourceDisk<'s>>,
    notes: Vec<String>,
}

struct SourceDisk<'s> {
    /// How the XML names it.
    reference: String,
    disk: &'s Disk,
    /// `None` for the current content.
    snapshot: Option<&'s str>,
}

fn build(state: &State, request: &v1::CloneVmRequest) -> Result<Build, Refusal> {
    let snapshot = request.snapshot.trim();
    let mut source = match request.vm.as_str() {
        "" => Source { xml: request.xml.clone(), ..Source::default() },
        vm => Source::of_vm(state, vm, snapshot)?,
    };
    source.find_disks(state, snapshot)?;
    for replacement in &request.templates {
        source.use_template(state, replacement)?;
    }
    let settings = request.settings.clone().unwrap_or_default();
    let kept_macs = given_macs(&settings);
    if !kept_macs.is_empty() && request.names.len() > 1 {
        let hint = "leave out the MAC address, and each clone gets its own";
        return Err(
            Refusal::new(Class::Invalid, Reason::BadRequest, "all clones would have one MAC address").hint(hint)
        );
    }
    source.xml = xml::with_settings(&source.xml, &settings)?;
    let firmware = source.choose_firmware(request.keep_tpm);
    source.note_omissions();

    let to = if request.to_domain.is_empty() { None } else { Some(resolve::domain(state, &request.to_domain)?.id) };
    let kind = clone_kind(request.kind)?;
    let boot_disk = xml::boot_disk(&source.xml);
    let mut disks = Vec::new();
    for (number, own) in (1..).zip(&source.disks) {
        let mut new =
            cloned_disk(state, (own.disk, own.snapshot.unwrap_or_default()), format!("-disk{number}"), to, kind)?;
        if boot_disk.as_ref() == Some(&own.reference) {
            new_disks::set_size(state, &mut new, request.disk_size)?;
        }
        disks.push(NewDisk { reference: own.reference.clone(), ..new });
    }
    let Some(seed_domain) = disks.first().map(|disk| disk.domain) else {
        let message = "the VM writes no disk of the catalog, so there is nothing to clone";
        let hint = "name a disk with <disk><source sdm='DISK'/></disk>";
        return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint));
    };
    let mut seed = request.seed.clone();
    // With the original's seed, the guest would keep the original's host name and SSH host keys.
    if xml::seed_disk(&source.xml).is_some() {
        source.notes.push("not cloned: the cloud-init seed; each clone has a new one".to_owned());
        seed.get_or_insert_default();
    }
    let seed = seed.map(|seed| new_disks::add_seed(&mut disks, seed_domain, seed));
    let origin = Origin::Clone {
        source: xml::Template::parse(&source.xml)?.name().to_owned(),
        stopped: source.vm.filter(|vm| source.reads_current_content(state, *vm)),
    };
    let notes = source.notes.into_iter().map(Into::into).collect();
    Ok(Build { origin, vms: request.names.clone(), xml: source.xml.into(), kept_macs, firmware, disks, seed, notes })
}

pub(super) fn given_macs(settings: &v1::VmSettings) -> Vec<String> {
    settings.networks.iter().map(|network| network.mac.clone()).filter(|mac| !mac.is_empty()).collect()
}

/// An empty `snapshot` means the current content. A clone in another domain is a full one.
pub(super) fn cloned_disk(
    state: &State,
    (disk, snapshot): (&Disk, &str),
    suffix: String,
    to: Option<DomainId>,
    kind: v1::CloneKind,
) -> Result<NewDisk, Refusal> {
    let snapshot = resolve::snapshot_if_any(state, disk, snapshot)?;
    let is_linked = to.is_none() && choose_kind(kind, disk, snapshot.is_some()).0 == v1::CloneKind::Linked;
    let source = if is_linked {
        DiskSource::Link { disk: disk.id, snapshot }
    } else {
        DiskSource::Copy { disk: disk.id, snapshot, format: None, preallocated: false }
    };
    Ok(NewDisk::new(suffix, to.unwrap_or(resolve::domain_of(state, disk)?.id), source))
}

/// Whether a medium has the name or the size of another program's seed.
fn is_foreign_seed(state: &State, disk: &Disk) -> bool {
    let is_small = state.chain(disk.id).last().is_some_and(|leaf| leaf.virtual_size <= SEED_BYTES);
    is_small || xml::is_seed_name(disk.name.as_str())
}

impl<'s> Source<'s> {
    fn of_vm(state: &State, vm: &str, snapshot: &str) -> Result<Self, Refusal> {
        let row = runs::find_defined(state, vm)?;
        let id = row.definition.id;
        let mut definition = &row.definition;
        let mut firmware = &row.firmware;
        let mut notes = Vec::new();
        if !snapshot.is_empty() {
            // A disk whose domain is detached may have the snapshot.
            runs::VmParts::of(state, id).whole()?;
            let shown = present::whole_vm(state, id).unwrap_or_default();
            let found = shown.snapshot_named(snapshot)?;
            notes = found.notes(state.meta.feature_level);
            if let Some(version) = runs::version_at(state, id, &found.name) {
                definition = &version.definition;
                firmware = &version.firmware;
            }
            for disk in runs::unrecorded_disks(state, definition, &found.name) {
                notes.push(format!("not cloned: disk {}, which was not in the VM's definition", disk.name));
            }
        }
        if row.is_firmware_outdated {
            notes.push(format!("not cloned: {}", present::WITHHELD_FIRMWARE));
        }
        // Unlike a name, the id of a shared disk cannot change while the task runs.
        let xml = xml::render(&Definition { name: row.definition.name.clone(), ..definition.clone() }, |disk| {
            disk.to_string()
        });
        Ok(Self { vm: Some(id), xml, firmware: firmware.clone(), disks: Vec::new(), notes })
    }

    fn find_disks(&mut self, state: &'s State, snapshot: &'s str) -> Result<(), Refusal> {
        let seed = xml::seed_disk(&self.xml);
        let snapshot = Some(snapshot).filter(|name| !name.is_empty());
        for used in xml::Template::parse(&self.xml)?.disks() {
            if Some(&used.disk) == seed.as_ref() {
                continue;
            }
            match resolve::disk(state, &used.disk) {
                Ok(disk) if used.read_only => {
                    self.notes.push(format!("shared with the original: disk {}, which the VM only reads", disk.name));
                    if is_foreign_seed(state, disk) {
                        self.notes.push(format!(
                            "if disk {} is a cloud-init seed, each clone takes the original's identity from it; eject \
                             it, and pass --cloud-init",
                            disk.name
                        ));
                    }
                }
                Ok(disk) => self.disks.push(SourceDisk { reference: used.disk, disk, snapshot }),
                Err(refusal) if refusal.reason == Reason::DiskNotFound && snapshot.is_some() => {
                    self.notes.push(format!("not cloned: disk {}, which is no longer in the catalog", used.disk));
                    self.xml =
                        xml::copy_definition(&self.xml, "", |disk| (disk != used.disk).then(|| disk.to_owned()))?;
                }
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(())
    }

    /// `replacement` is `DISK=TEMPLATE`, or only the template if the VM writes one disk.
    fn use_template(&mut self, state: &'s State, replacement: &str) -> Result<(), Refusal> {
        let name_of = |own: &SourceDisk<'_>| resolve::disk(state, &own.reference).map(|disk| disk.name.to_string());
        let names = self.disks.iter().map(name_of).collect::<Result<Vec<_>, _>>()?;
        let (position, template) = match replacement.split_once('=') {
            Some((disk, template)) => {
                let is_named =
                    |(name, own): (&String, &SourceDisk<'_>)| name == disk.trim() || own.reference == disk.trim();
                (names.iter().zip(&self.disks).position(is_named), template)
            }
            None => ((names.len() == 1).then_some(0), replacement),
        };
        let Some(position) = position else {
            let message = format!("--template: {} does not name a disk that the VM writes", quoted(replacement));
            let hint = format!("write DISK=TEMPLATE, with one of these disks: {}", names.join(", "));
            return Err(Refusal::new(Class::Invalid, Reason::BadRequest, message).hint(hint));
        };
        self.disks[position].disk = resolve::disk(state, template.trim())?;
        self.disks[position].snapshot = None;
        Ok(())
    }

    /// A clone needs the boot entries in the UEFI variables, but a TPM identifies one machine. Any other part is reset,
    /// because a host may have the files of an earlier VM with the clone's name.
    fn choose_firmware(&mut self, keeps_tpm: bool) -> Firmware {
        let mut firmware = Firmware::reset();
        for xml::FirmwareFile { part, .. } in
            xml::firmware_files(&self.xml).into_iter().filter(|file| file.path.is_some())
        {
            if part != UEFI_PART && !keeps_tpm {
                self.notes
                    .push("not cloned: the TPM's state; pass --keep-tpm if the guest's disk key is in it".to_owned());
            } else if let Some(content) = self.firmware.0.get(part) {
                firmware.0.insert(part.to_owned(), content.clone());
            } else {
                self.notes.push(format!("not cloned: the {part} state, which the cluster does not have"));
            }
        }
        firmware
    }

    fn note_omissions(&mut self) {
        for omission in xml::omissions(&self.xml) {
            self.notes.push(match omission {
                Omission::QemuArguments | Omission::Medium(_) | Omission::Directory(_) => {
                    format!("shared with the original: {omission}")
                }
                Omission::Disk(_) | Omission::HostDevice(_) | Omission::Firmware(_) => {
                    format!("not cloned: {omission}")
                }
            });
        }
        for part in [xml::shared_endpoints(&self.xml), xml::shared_settings(&self.xml)].concat() {
            self.notes.push(format!("shared with the original: {part}; change it with `sdm vm edit`"));
        }
    }

    /// Whether the VM would write what is cloned.
    fn reads_current_content(&self, state: &State, vm: Uuid) -> bool {
        let written = runs::VmParts::of(state, vm).written_now();
        self.disks.iter().any(|own| own.snapshot.is_none() && written.contains(&own.disk.id))
    }
}
