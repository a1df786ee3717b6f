//! `VmService`: lists VMs, and begins the transactions that concern a whole VM.
//!
//! - `addresses`: asks a host for the IP addresses of a guest.
//! - `definitions`: reads and changes stored definitions.
//! - `new_disks`: what the disks of all new VMs have in common.
//! - `cloning`, `creation`, `tasks`: the tasks that clone a VM; that create one; that import, move or merge one.

mod addresses;
mod cloning;
mod creation;
mod definitions;
mod new_disks;
mod tasks;

pub(crate) use cloning::clone_vm;
pub(crate) use creation::create_vm;
pub(crate) use definitions::*;
pub(crate) use tasks::*;

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;
use crate::request::stamps;
use crate::services::disk::description;
use sdm_proto::ids::DiskId;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::vm::Definition;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::runs::Run;
use sdm_state::tables::tasks::Goal;
use sdm_vm_xml as xml;
use std::collections::BTreeSet;

use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_state::runs::find_run;
use sdm_state::tables::runs::Uuid;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::FreezeOptions;
use std::time::Duration;

pub(crate) async fn list_vms(core: &Core, request: v1::ListVmsRequest) -> Result<v1::ListVmsResponse, Refusal> {
    let page = Page::<Uuid>::parse("vms", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let host = match request.worker.as_str() {
        "" => None,
        text => Some(resolve::worker(state, text)?.identity.id),
    };
    let first = page.first_key();
    let rows = state.runs.from_key(&first).filter(|(_, run)| host.is_none_or(|host| run.side_at(host).is_some()));
    let defined = state.definitions.from_key(&first).take_while(|_| request.include_stopped && host.is_none());
    let ids: BTreeSet<Uuid> = rows.map(|(id, _)| *id).chain(defined.map(|(id, _)| *id)).collect();
    let vms = ids.into_iter().filter_map(|id| Some((id, present::any_vm(state, id)?)));
    let (items, next) = page.take(vms, state.applied_index(), |vm| vm);
    Ok(v1::ListVmsResponse { items, page: Some(next) })
}

pub(crate) async fn get_vm(core: &Core, request: v1::GetVmRequest) -> Result<v1::GetVmResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let id = runs::find_vm(state, &request.vm)?;
    let mut vm = present::whole_vm(state, id);
    if request.with_addresses
        && let Some(vm) = &mut vm
    {
        match addresses::of_guest(core, state, id).await {
            Ok(addresses) => vm.addresses = addresses,
            Err(note) => vm.addresses_note = note,
        }
    }
    Ok(v1::GetVmResponse { vm, revision: state.applied_index() })
}

pub(crate) async fn get_vm_disks(
    core: &Core,
    request: v1::GetVmDisksRequest,
) -> Result<v1::GetVmDisksResponse, Refusal> {
    if request.disks.len() > RUN_DISKS_MAX {
        let message = format!("the VM has {} disks; the limit is {RUN_DISKS_MAX}", request.disks.len());
        return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint("use fewer, larger disks"));
    }
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let disks = request.disks.iter().map(|text| Ok(present::vm_disk(state, resolve::disk(state, text)?)));
    let vm_id = match request.vm_name.as_str() {
        "" => String::new(),
        name => runs::parsing::id_for_file(state, name).to_string(),
    };
    Ok(v1::GetVmDisksResponse { disks: disks.collect::<Result<_, Refusal>>()?, revision: state.applied_index(), vm_id })
}

pub(crate) async fn stop_vm(core: &Core, request: v1::StopVmRequest) -> Result<MutationResult, Refusal> {
    let v1::StopVmRequest { header, vm, force } = request;
    let hash = RequestHash::of("vm-stop").text("vm", &vm).flag("force", force);
    let spec = |state: &State| Ok(Spec::Vm(VmChange::Stop { vm: find_run(state, &vm)?.id, force }));
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn attach_vm_disk(core: &Core, request: v1::AttachVmDiskRequest) -> Result<MutationResult, Refusal> {
    let v1::AttachVmDiskRequest { header, vm, disk, read_only, device, bus, persistent, cdrom } = request;
    let mut hash = RequestHash::of("vm-attach")
        .text("vm", &vm)
        .text("disk", &disk)
        .flag("read-only", read_only)
        .text("device", &device)
        .text("bus", &bus);
    // A request without them keeps the hash that release 0.2 gave it.
    if persistent || cdrom {
        hash = hash.flag("persistent", persistent).flag("cdrom", cdrom);
    }
    let spec = |state: &State| {
        let vm = runs::find_vm(state, &vm)?;
        let disk = resolve::disk(state, &disk)?.id;
        let run = state.runs.get(&vm);
        let read_only = read_only || cdrom;
        let (device, bus) = (device.clone(), bus.clone());
        if run.is_some() && !persistent {
            return Ok(Spec::Vm(VmChange::Plug { vm, disk, read_only, device, bus, cdrom, persistent }));
        }
        let plugged = run.and_then(|run| run.disks.get(&disk));
        let read_only = read_only || plugged == Some(&Access::Read);
        let (device, bus) = choose_device(runs::known_definition(state, vm)?, run, disk, (device, &bus), cdrom)?;
        let plug = VmChange::Plug { vm, disk, read_only, device, bus, cdrom, persistent: true };
        Ok(live_or_stored(plug, run.is_some() && plugged.is_none()))
    };
    let view = core.view();
    if let Ok(Spec::Vm(VmChange::Plug { vm, disk, .. })) = spec(&view.state)
        && let Some(run) = view.state.runs.get(&vm)
    {
        stamps::require_current(core, &view.state, run.worker(), &[disk]).await?;
    }
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn detach_vm_disk(core: &Core, request: v1::DetachVmDiskRequest) -> Result<MutationResult, Refusal> {
    let v1::DetachVmDiskRequest { header, vm, disk, persistent } = request;
    let mut hash = RequestHash::of("vm-detach").text("vm", &vm).text("disk", &disk);
    if persistent {
        hash = hash.flag("persistent", true);
    }
    let spec = |state: &State| {
        let vm = runs::find_vm(state, &vm)?;
        let drives = state.definitions.get(&vm).into_iter().flat_map(|row| &row.definition.drives);
        let absent =
            drives.filter_map(|drive| drive.disk).find(|id| id.to_string() == disk && !state.disks.contains(id));
        let disk = match absent {
            Some(id) => id,
            None => resolve::disk(state, &disk)?.id,
        };
        let is_live = state
            .runs
            .get(&vm)
            .is_some_and(|run| !persistent || run.disks.contains_key(&disk) || run.missing_disks.contains(&disk));
        let persistent = !is_live || (persistent && runs::known_definition(state, vm)?.drive_of(disk).is_some());
        Ok(live_or_stored(VmChange::Unplug { vm, disk, persistent }, is_live))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

/// Changes only the definition if QEMU has nothing to do.
fn live_or_stored(change: VmChange, is_live: bool) -> Spec {
    match change.definition_change() {
        Some(stored) if !is_live => Spec::Definition { vm: change.vm(), change: stored },
        _ => Spec::Vm(change),
    }
}

/// Completes the device and the bus of a disk, so that they suit both the definition and the running VM.
fn choose_device(
    definition: &Definition,
    run: Option<&Run>,
    disk: DiskId,
    (device, bus): (String, &str),
    cdrom: bool,
) -> Result<(String, String), Refusal> {
    let known = run.and_then(|run| run.devices.get(&disk)).cloned().or((!device.is_empty()).then_some(device));
    let bus = xml::plug_bus(known.as_deref().unwrap_or_default(), bus);
    let defined = xml::used_devices(definition);
    let is_plugged = |name: &str| run.is_some_and(|run| run.devices.values().any(|used| used == name));
    let device = match known {
        Some(device) if !cdrom && defined.contains(&device) && definition.drive_of(disk).is_none() => {
            let message = format!("the VM's definition already has a device named {}", resolve::short(&device));
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint("choose another --device"));
        }
        Some(device) => device,
        None if cdrom => definition
            .drives
            .iter()
            .find(|drive| drive.disk.is_none() && !is_plugged(&drive.device))
            .map(|drive| drive.device.clone())
            .unwrap_or_default(),
        None => {
            let reserved = xml::reserved_devices(definition, bus);
            xml::free_name(bus, |name| defined.contains(name) || reserved.contains(name) || is_plugged(name))
        }
    };
    Ok((device, bus.to_owned()))
}

pub(crate) async fn resume_vm(core: &Core, request: v1::ResumeVmRequest) -> Result<MutationResult, Refusal> {
    let spec = |state: &State| Ok(Spec::Vm(VmChange::Resume { vm: find_run(state, &request.vm)?.id }));
    Mutation::parse(request.header, RequestHash::of("vm-resume").text("vm", &request.vm))?.begin(core, spec).await
}

pub(crate) async fn reboot_vm(core: &Core, request: v1::RebootVmRequest) -> Result<MutationResult, Refusal> {
    let spec = |state: &State| Ok(Spec::Vm(VmChange::Reboot { vm: find_run(state, &request.vm)?.id }));
    Mutation::parse(request.header, RequestHash::of("vm-reboot").text("vm", &request.vm))?.begin(core, spec).await
}

pub(crate) async fn revert_vm(core: &Core, request: v1::RevertVmRequest) -> Result<MutationResult, Refusal> {
    let v1::RevertVmRequest { header, vm, snapshot, discard_newer, stop } = request;
    // `stop` is not hashed, because the command line of earlier releases repeats the same command without it.
    let hash =
        RequestHash::of("vm-revert").text("vm", &vm).text("snapshot", &snapshot).flag("discard-newer", discard_newer);
    let spec = |state: &State| {
        let definition = runs::find_definition(state, &vm)?;
        let find = |disk: DiskId| {
            let row = resolve::disk(state, &disk.to_string())?;
            let volume = resolve::snapshot(state, row, &snapshot)
                .map_err(|refusal| refusal.hint(missing_snapshot_hint(state, definition, row, &snapshot)))?;
            Ok((disk, volume.snapshot_id().unwrap_or(volume.id)))
        };
        let (disks, snapshots) = definition.writable_disks().map(find).collect::<Result<_, Refusal>>()?;
        let vm = definition.id;
        if stop && state.runs.contains(&vm) {
            return Ok(Spec::Task(Box::new(Goal::RevertVm { vm, disks, snapshots, discard_newer })));
        }
        Ok(Spec::RevertVm { vm, disks, snapshots, discard_newer })
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

fn missing_snapshot_hint(state: &State, definition: &Definition, disk: &Disk, snapshot: &str) -> String {
    let vm = runs::definition_word(state, definition);
    let mut disks = definition.writable_disks().filter_map(|id| state.disks.get(&id));
    if !disks.any(|other| resolve::snapshot(state, other, snapshot).is_ok()) {
        if runs::version_at(state, definition.id, snapshot).is_some() {
            let export = format!("sdm vm export {vm} vm.ova --snapshot {}", shell_word(snapshot));
            return format!(
                "only disks that the VM no longer has, as after a restore, have that snapshot; to use it: {export}"
            );
        }
        return format!("sdm vm snapshots {vm}");
    }
    format!(
        "to revert the other disks, remove this one from the VM first: sdm vm detach {vm} {} --persistent",
        disk.name
    )
}

pub(crate) async fn snapshot_vm(core: &Core, request: v1::SnapshotVmRequest) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(&request.name)?;
    let description = description(request.description)?;
    let freeze = !request.no_freeze;
    let freeze_options = FreezeOptions { required: request.require_freeze, timeout_ms: request.freeze_timeout_ms };
    check_freeze(freeze, freeze_options)?;
    let mut hash = RequestHash::of("vm-snapshot")
        .text("vm", &request.vm)
        .text("name", name.as_str())
        .text("description", &description)
        .flag("freeze", freeze);
    // A request without them keeps the hash that release 0.2 gave it.
    if !freeze_options.is_default() {
        hash = hash.flag("require-freeze", freeze_options.required).number("freeze-timeout", freeze_options.timeout_ms);
    }
    let spec = |state: &State| {
        let vm = runs::find_vm(state, &request.vm)?;
        // A stopped VM may have crashed, so it cannot meet a required freeze.
        Ok(if state.runs.contains(&vm) || freeze_options.required {
            Spec::SnapshotVm { vm, name, description, freeze, freeze_options }
        } else {
            Spec::SnapshotDisks { disks: runs::VmParts::of(state, vm).written_now(), name, description, vm: Some(vm) }
        })
    };
    Mutation::parse(request.header, hash)?.begin(core, spec).await
}

fn check_freeze(freeze: bool, options: FreezeOptions) -> Result<(), Refusal> {
    let min = limits::FREEZE_TIMEOUT_MIN;
    let max = limits::FREEZE_TIMEOUT_MAX;
    let message = if !freeze && !options.is_default() {
        "a snapshot without a freeze can neither require one nor have a freeze timeout".to_owned()
    } else if options.timeout_ms != 0 && !(min..=max).contains(&Duration::from_millis(options.timeout_ms)) {
        format!("the freeze timeout must be from {} to {} s", min.as_secs(), max.as_secs())
    } else {
        return Ok(());
    };
    Err(Refusal::new(Class::Invalid, Reason::BadRequest, message).hint("sdm vm snapshot --help"))
}
