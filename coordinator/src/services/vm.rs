//! `VmService`: lists running VMs, and begins the transactions that concern a whole VM.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::disk::description;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;

use sdm_state::runs::find_run;
use sdm_state::tables::runs::RUN_DISKS_MAX;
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
    let (rows, next) = page.take(rows.map(|(id, run)| (*id, run)), state.applied_index());
    Ok(v1::ListVmsResponse { items: rows.into_iter().map(|run| present::vm(state, run)).collect(), page: Some(next) })
}

pub(crate) async fn get_vm(core: &Core, request: v1::GetVmRequest) -> Result<v1::GetVmResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    Ok(v1::GetVmResponse {
        vm: Some(present::vm(state, find_run(state, &request.vm)?)),
        revision: state.applied_index(),
    })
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
    Ok(v1::GetVmDisksResponse { disks: disks.collect::<Result<_, Refusal>>()?, revision: state.applied_index() })
}

pub(crate) async fn stop_vm(core: &Core, request: v1::StopVmRequest) -> Result<MutationResult, Refusal> {
    let v1::StopVmRequest { header, vm, force } = request;
    let hash = RequestHash::of("vm-stop").text("vm", &vm).flag("force", force);
    let spec = |state: &State| Ok(Spec::Vm(VmChange::Stop { vm: find_run(state, &vm)?.id, force }));
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn attach_vm_disk(core: &Core, request: v1::AttachVmDiskRequest) -> Result<MutationResult, Refusal> {
    let v1::AttachVmDiskRequest { header, vm, disk, read_only, device, bus } = request;
    let hash = RequestHash::of("vm-attach")
        .text("vm", &vm)
        .text("disk", &disk)
        .flag("read-only", read_only)
        .text("device", &device)
        .text("bus", &bus);
    let spec = |state: &State| {
        let (vm, disk) = (find_run(state, &vm)?.id, resolve::disk(state, &disk)?.id);
        Ok(Spec::Vm(VmChange::Plug { vm, disk, read_only, device, bus }))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn detach_vm_disk(core: &Core, request: v1::DetachVmDiskRequest) -> Result<MutationResult, Refusal> {
    let v1::DetachVmDiskRequest { header, vm, disk } = request;
    let hash = RequestHash::of("vm-detach").text("vm", &vm).text("disk", &disk);
    let spec = |state: &State| {
        Ok(Spec::Vm(VmChange::Unplug { vm: find_run(state, &vm)?.id, disk: resolve::disk(state, &disk)?.id }))
    };
    Mutation::parse(header, hash)?.begin(core, spec).await
}

pub(crate) async fn snapshot_vm(core: &Core, request: v1::SnapshotVmRequest) -> Result<MutationResult, Refusal> {
    let (name, description) = (resolve::new_name(&request.name)?, description(request.description)?);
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
        Ok(Spec::SnapshotVm { vm: find_run(state, &request.vm)?.id, name, description, freeze, freeze_options })
    };
    Mutation::parse(request.header, hash)?.begin(core, spec).await
}

fn check_freeze(freeze: bool, options: FreezeOptions) -> Result<(), Refusal> {
    let (min, max) = (limits::FREEZE_TIMEOUT_MIN, limits::FREEZE_TIMEOUT_MAX);
    let message = if !freeze && !options.is_default() {
        "a snapshot without a freeze can neither require one nor have a freeze timeout".to_owned()
    } else if options.timeout_ms != 0 && !(min..=max).contains(&Duration::from_millis(options.timeout_ms)) {
        format!("the freeze timeout must be from {} to {} s", min.as_secs(), max.as_secs())
    } else {
        return Ok(());
    };
    Err(Refusal::new(Class::Invalid, Reason::BadRequest, message).hint("sdm vm snapshot --help"))
}
