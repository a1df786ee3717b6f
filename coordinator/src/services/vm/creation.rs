//! Starts the task that creates a VM from a cloud image or a disk, or for an installer. It is a clone of a default definition.

use super::cloning::cloned_disk;
use super::cloning::given_macs;
use super::new_disks;
use crate::consensus::core::Core;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::services::disk::rounded;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::DRIVERS_SUFFIX;
use sdm_proto::vm::Firmware;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::tasks::Build;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::NewDisk;
use sdm_state::tables::tasks::Origin;
use sdm_state::tables::tasks::Upload;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;

/// As in virt-install.
const INSTALLATION_BYTES: u64 = 20 << 30;

// They follow the VM's name in the names of the new disks, and stand for those in the definition.
const DISK_SUFFIX: &str = "-disk1";
const ISO_SUFFIX: &str = "-iso";

const BUSES: [&str; 3] = ["virtio", "scsi", "sata"];

pub(crate) async fn create_vm(core: &Core, mut request: v1::CreateVmRequest) -> Result<MutationResult, Refusal> {
    let header = request.header.take();
    resolve::new_name(&request.name)?;
    check(&request)?;
    let spec = |state: &State| Ok(Spec::Task(Box::new(Goal::Build(build(state, &request)?))));
    Mutation::parse(header, RequestHash::of("vm-create").message(&request))?.begin(core, spec).await
}

fn check(request: &v1::CreateVmRequest) -> Result<(), Refusal> {
    let (message, hint) = if request.disk.is_empty() && request.image.is_some() == request.cdrom.is_some() {
        ("a new VM needs an image, an installer or a disk", "set one of the fields image, cdrom and disk")
    } else if !request.disk.is_empty() && (request.image.is_some() || request.disk_size > 0) {
        ("a VM uses an existing disk as it is", "leave out the fields image and disk_size")
    } else if !request.disk_bus.is_empty() && !BUSES.contains(&request.disk_bus.as_str()) {
        ("the bus of the disk is unknown", "use virtio, scsi or sata")
    } else {
        return Ok(());
    };
    Err(Refusal::new(Class::Invalid, Reason::BadRequest, message).hint(hint))
}

fn build(state: &State, request: &v1::CreateVmRequest) -> Result<Build, Refusal> {
    let mut disks = Vec::new();
    let (disk, domain) = if request.disk.is_empty() {
        let system = system_disk(state, request)?;
        let domain = system.domain;
        disks.push(NewDisk { reference: DISK_SUFFIX.to_owned(), ..system });
        (DISK_SUFFIX.to_owned(), domain)
    } else {
        existing_disk(state, request)?
    };
    let mut medium = |suffix: &str, image: &v1::VmImage| {
        if !image.disk.is_empty() {
            return resolve::disk(state, &image.disk).map(|disk| disk.id.to_string());
        }
        disks.push(NewDisk { reference: suffix.to_owned(), ..uploaded(suffix, domain, image) });
        Ok(suffix.to_owned())
    };
    let installer = request.cdrom.as_ref().map(|image| medium(ISO_SUFFIX, image)).transpose()?;
    let drivers = request.drivers.as_ref().map(|image| medium(DRIVERS_SUFFIX, image)).transpose()?;
    let boot = match (request.secure_boot, request.uefi) {
        (true, _) => xml::Boot::Secure,
        (false, true) => xml::Boot::Uefi,
        (false, false) => xml::Boot::Bios,
    };
    let model = xml::new_definition(&xml::NewVm {
        name: &request.name,
        disk: &disk,
        bus: if request.disk_bus.is_empty() { "virtio" } else { &request.disk_bus },
        installer: installer.as_deref(),
        drivers: drivers.as_deref(),
        boot,
        has_tpm: request.tpm,
        is_emulated: request.emulated,
    });
    new_disks::label_media(state, &model, &mut disks, |disk| &disk.reference)?;
    let settings = request.settings.clone().unwrap_or_default();
    // Without a seed, a cloud image configures no network and makes no SSH host keys.
    let seed = request.seed.clone().or_else(|| request.image.as_ref().map(|_| Default::default()));
    Ok(Build {
        origin: Origin::Create,
        vms: vec![request.name.clone()],
        xml: xml::with_settings(&model, &settings)?.into(),
        kept_macs: given_macs(&settings),
        firmware: Firmware::reset(),
        seed: seed.map(|seed| new_disks::add_seed(&mut disks, domain, seed)),
        disks,
        notes: Vec::new(),
    })
}

/// Its id, and the domain for the VM's new disks.
fn existing_disk(state: &State, request: &v1::CreateVmRequest) -> Result<(String, DomainId), Refusal> {
    let disk = resolve::disk(state, &request.disk)?;
    // The deletion of either VM would have to leave the disk, and only one of them could run.
    if let Some(other) = runs::definitions_of(state, disk.id).next() {
        let vm = runs::definition_word(state, other);
        let message = format!("disk {} belongs to VM {}", disk.name, runs::vm_label(&other.name));
        let hint =
            format!("for a copy, pass it with --image; to take it: sdm vm detach {vm} {} --persistent", disk.name);
        return Err(Refusal::new(Class::Precondition, Reason::DiskInDefinition, message).hint(hint));
    }
    let domain = if request.domain.is_empty() {
        resolve::domain_of(state, disk)
    } else {
        resolve::domain(state, &request.domain)
    };
    Ok((disk.id.to_string(), domain?.id))
}

fn system_disk(state: &State, request: &v1::CreateVmRequest) -> Result<NewDisk, Refusal> {
    let domain = || resolve::domain(state, &request.domain).map(|domain| domain.id);
    let Some(image) = &request.image else {
        let size = if request.disk_size == 0 { INSTALLATION_BYTES } else { rounded(request.disk_size)? };
        return Ok(NewDisk::new(DISK_SUFFIX.to_owned(), domain()?, DiskSource::Empty { size }));
    };
    let mut new = if image.disk.is_empty() {
        uploaded(DISK_SUFFIX, domain()?, image)
    } else {
        let disk = resolve::disk(state, &image.disk)?;
        let own = resolve::domain_of(state, disk)?.id;
        let to = if request.domain.is_empty() { own } else { domain()? };
        cloned_disk(state, (disk, ""), DISK_SUFFIX.to_owned(), (to != own).then_some(to), v1::CloneKind::Unspecified)?
    };
    new_disks::set_size(state, &mut new, request.disk_size)?;
    Ok(new)
}

fn uploaded(suffix: &str, domain: DomainId, image: &v1::VmImage) -> NewDisk {
    let upload = Upload { file_size: image.file_size, allocated_bytes: image.allocated_bytes, ..Upload::default() };
    NewDisk::new(suffix.to_owned(), domain, DiskSource::Upload(upload))
}
