//! The calls of `VmService` that read and change stored definitions.

use crate::consensus::core::Core;
use crate::present::WITHHELD_FIRMWARE;
use crate::request::call::Call;
use crate::request::disk_files::require_no_writer;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use futures_util::future::try_join_all;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::tls;
use sdm_proto::tls::Role;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::OWNER_LABEL;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::runs::Medium;
use sdm_state::runs::parsing;
use sdm_state::runs::vm_label;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::runs::Uuid;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;

pub(crate) async fn define_vm(core: &Core, request: v1::DefineVmRequest) -> Result<MutationResult, Refusal> {
    let v1::DefineVmRequest { header, xml: text, only_new, firmware } = request;
    let template = xml::Template::parse(&text)?;
    let firmware = Firmware::new(firmware)?;
    let hash = RequestHash::of("vm-define")
        .text("xml", &text)
        .flag("only-new", only_new)
        .text("firmware", &serde_json::to_string(&firmware).unwrap_or_default());
    let spec = |state: &State| {
        let vm = parsing::choose_id(state, &template, only_new);
        // This comes first, so that a dry run can check the name before the disks exist.
        sdm_state::check_vm_name(state, vm, template.name(), only_new)?;
        let definition = parse(state, &text, vm)?;
        Ok(Spec::Definition { vm, change: DefinitionChange::Define { definition, firmware, only_new } })
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(in crate::services) fn parse(state: &State, text: &str, vm: Uuid) -> Result<Box<Definition>, Refusal> {
    parsing::parse(state, text, vm, &|disk| Ok(resolve::disk(state, disk)?.id))
}

pub(crate) async fn edit_vm(core: &Core, request: v1::EditVmRequest) -> Result<MutationResult, Refusal> {
    let v1::EditVmRequest { header, vm, xml: text, version } = request;
    let template = xml::Template::parse(&text)?;
    let hash = RequestHash::of("vm-edit").text("vm", &vm).text("xml", &text).text("version", &version);
    let spec = |state: &State| {
        let old = runs::find_definition(state, &vm)?;
        sdm_state::check_vm_version(state, old, &version)?;
        if template.name() != old.name || template.id().is_some_and(|id| id != old.id) {
            let word = runs::definition_word(state, old);
            return Err(Refusal::new(
                Class::Invalid,
                Reason::BadVmDefinition,
                "an edit cannot change the name or the UUID",
            )
            .hint(format!("to rename the VM: sdm vm rename {word} NAME; to copy it: sdm vm clone {word} NAME")));
        }
        let definition = parse(state, &text, old.id)?;
        Ok(Spec::Definition { vm: old.id, change: DefinitionChange::Edit { definition, version } })
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn set_vm(core: &Core, mut request: v1::SetVmRequest) -> Result<MutationResult, Refusal> {
    let header = request.header.take();
    let spec = |state: &State| {
        let row = runs::find_defined(state, &request.vm)?;
        let text = xml::render(&row.definition, |disk| disk.to_string());
        let text = xml::with_settings(&text, &request.settings.clone().unwrap_or_default())?;
        let definition = parse(state, &text, row.definition.id)?;
        Ok(Spec::Definition {
            vm: definition.id,
            change: DefinitionChange::Edit { definition, version: row.version() },
        })
    };
    Mutation::parse(header, RequestHash::of("vm-set").message(&request))?.begin(core, spec).await
}

pub(crate) async fn rename_vm(core: &Core, request: v1::RenameVmRequest) -> Result<MutationResult, Refusal> {
    let v1::RenameVmRequest { header, vm, name } = request;
    let hash = RequestHash::of("vm-rename").text("vm", &vm).text("name", &name);
    let spec = |state: &State| {
        let old = runs::find_definition(state, &vm)?;
        sdm_state::check_vm_rename(state, old, &name)?;
        parsing::refuse_shared_firmware(state, &Definition { name: name.clone(), ..old.clone() })?;
        Ok(Spec::Definition { vm: old.id, change: DefinitionChange::Rename(name) })
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

fn change_of(state: &State, vm: &str, change: DefinitionChange) -> Result<Spec, Refusal> {
    Ok(Spec::Definition { vm: runs::find_definition(state, vm)?.id, change })
}

pub(crate) async fn undefine_vm(core: &Core, request: v1::UndefineVmRequest) -> Result<MutationResult, Refusal> {
    let spec = |state: &State| change_of(state, &request.vm, DefinitionChange::Undefine);
    Mutation::parse(request.header, RequestHash::of("vm-undefine").text("vm", &request.vm))?.begin(core, spec).await
}

pub(crate) async fn acknowledge_vm(core: &Core, request: v1::AcknowledgeVmRequest) -> Result<MutationResult, Refusal> {
    let spec = |state: &State| change_of(state, &request.vm, DefinitionChange::Acknowledge);
    Mutation::parse(request.header, RequestHash::of("vm-acknowledge").text("vm", &request.vm))?.begin(core, spec).await
}

pub(crate) async fn delete_vm(core: &Core, request: v1::DeleteVmRequest) -> Result<MutationResult, Refusal> {
    let v1::DeleteVmRequest { header, vm, keep } = request;
    let mutation = Mutation::parse(header, RequestHash::of("vm-delete").text("vm", &vm).text("keep", &keep.join(" ")))?;
    let view = Call::begin(core).read().await?;
    if !mutation.is_known(&view.state) {
        let disks = deleted_disks(&view.state, &vm, &keep)?;
        let spec = change_of(&view.state, &vm, DefinitionChange::Delete(disks.clone()))?;
        let tests: Vec<_> = disks.iter().map(|disk| require_no_writer(core, &view.state, &spec, *disk, None)).collect();
        try_join_all(tests).await?;
    }
    let spec = |state: &State| change_of(state, &vm, DefinitionChange::Delete(deleted_disks(state, &vm, &keep)?));
    mutation.begin(core, spec).await
}

/// Whether the disk was created as a medium of this VM, and nothing else uses it.
fn is_own_medium(state: &State, disk: &Disk, vm: &Definition) -> bool {
    let is_shared = runs::definitions_of(state, disk.id).any(|other| other.id != vm.id)
        || state.attachments_of(disk.id).next().is_some();
    // An import of release 0.4 did not label the disk with an appliance's properties.
    let is_own =
        disk.labels.get(OWNER_LABEL) == Some(&vm.id.to_string()) || disk.name.as_str() == format!("{}-env", vm.name);
    is_own && !disk.template && !is_shared
}

/// The writable disks and the VM's own media, without those in `keep`.
fn deleted_disks(state: &State, vm: &str, keep: &[String]) -> Result<Vec<DiskId>, Refusal> {
    let definition = runs::find_definition(state, vm)?;
    let mut disks = Vec::new();
    for (drive, medium) in runs::drives(state, definition) {
        match medium {
            Medium::Present(disk) if !drive.read_only && !disk.template => disks.push(disk.id),
            Medium::Present(disk) if drive.is_cdrom && is_own_medium(state, disk, definition) => disks.push(disk.id),
            // The plan names the disks that stay.
            Medium::Present(_) | Medium::Absent(_) => {}
        }
    }
    for text in keep {
        let kept = resolve::disk(state, text)?;
        if definition.drive_of(kept.id).is_none() {
            let message =
                format!("cannot keep disk {}, which VM {} does not have", kept.name, vm_label(&definition.name));
            let hint = format!("sdm vm show {}", runs::definition_word(state, definition));
            return Err(Refusal::new(Class::Precondition, Reason::NotAttached, message).hint(hint));
        }
        disks.retain(|disk| *disk != kept.id);
    }
    Ok(disks)
}

pub(crate) async fn get_vm_definition(
    core: &Core,
    request: v1::GetVmDefinitionRequest,
) -> Result<v1::GetVmDefinitionResponse, Refusal> {
    if request.with_firmware && tls::caller().is_some_and(|caller| caller.principal.role != Role::Admin) {
        let message = "reading a VM's firmware state needs the role admin, because a TPM's state has its keys";
        return Err(Refusal::new(Class::Denied, Reason::RoleDenied, message).hint("use an identity with that role"));
    }
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let row = runs::find_defined(state, &request.vm)?;
    let current = &row.definition;
    let missing = |what: &str| format!("the cluster has no {what} of VM {}", vm_label(&current.name));
    let (definition, firmware) = if request.previous {
        let previous = row.previous.as_ref().ok_or_else(|| {
            Refusal::new(Class::NotFound, Reason::VmNotDefined, missing("previous definition"))
                .hint(format!("for the current one: sdm vm xml {}", runs::definition_word(state, current)))
        })?;
        (previous, &row.firmware)
    } else if request.snapshot.is_empty() {
        (current, &row.firmware)
    } else {
        let version = runs::version_at(state, current.id, &request.snapshot).ok_or_else(|| {
            let message = missing(&format!("definition for a snapshot {}", quoted(&request.snapshot)));
            let word = runs::definition_word(state, current);
            Refusal::new(Class::NotFound, Reason::SnapshotNotFound, message)
                .hint(format!("only a snapshot of the whole VM has one: sdm vm snapshots {word}"))
        })?;
        (&version.definition, &version.firmware)
    };
    let disk_name = |disk: DiskId| if request.disk_ids { disk.to_string() } else { runs::disk_name_or_id(state, disk) };
    let xml = xml::render(&Definition { name: current.name.clone(), ..definition.clone() }, disk_name);
    let mut notes: Vec<String> = xml::omissions(&xml).iter().map(|omission| format!("left out: {omission}")).collect();
    if row.is_firmware_outdated {
        notes.push(format!("left out: {WITHHELD_FIRMWARE}"));
    }
    for disk in runs::unrecorded_disks(state, definition, &request.snapshot) {
        notes.push(format!("left out: disk {}, which was not in the VM's definition", disk.name));
    }
    if !request.snapshot.is_empty() {
        for disk in current.writable_disks().filter(|disk| definition.drive_of(*disk).is_none()) {
            let name = runs::disk_name_or_id(state, disk);
            notes.push(format!("left out: disk {name}, which the VM did not have at that snapshot"));
        }
    }
    Ok(v1::GetVmDefinitionResponse {
        firmware: if request.with_firmware { firmware.to_wire() } else { Default::default() },
        notes,
        version: row.version(),
        xml,
    })
}
