//! `ReplicaService`: incremental backups of disks.
//!
//! - `backups`: the replicas of a VM, and the policy for all VMs.
//! - `restore`: starts the task that restores a point.
//! - `naming`: the names of what a restore creates.
//! - `point_vm`: the definition that a restored or promoted VM gets.

mod backups;
mod naming;
mod point_vm;
mod restore;
mod selection;

pub(crate) use backups::get_vm_backups;
pub(crate) use backups::record_mirror;
pub(crate) use backups::set_backup_policy;
pub(crate) use restore::restore_replica;

use crate::request::replicas::begin;
use crate::request::replicas::start_sync;
use jiff::tz::TimeZone;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::coverage::foreign_devices;
use sdm_state::replicas::known_replica;
use sdm_state::replicas::vm_at;
use sdm_state::runs;
use sdm_state::tables::replicas::Exclusion;
use sdm_state::tables::replicas::Policy;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::replicas::ReplicaDisk;
use sdm_state::tables::replicas::Subject;

use crate::consensus::core::Core;
use crate::present;
use crate::present::local_seconds;
use crate::request::call::Call;
use crate::request::disk_files::require_files;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;

pub(crate) async fn create_replica(core: &Core, request: v1::CreateReplicaRequest) -> Result<MutationResult, Refusal> {
    let policy = policy_change(request.settings.unwrap_or_default())?;
    let hash = hash_of("replica-create", &request.name, &policy)
        .text("disks", &request.disks.join(","))
        .text("vm", &request.vm)
        .text("to", &request.to_domain);
    let hash = with_list(hash, "exclude", &request.exclude);
    if request.disks.is_empty() == request.vm.is_empty() {
        return Err(Refusal::new(Class::Invalid, Reason::BadReplica, "a replica needs either disks or a VM")
            .hint("pass --disks or --vm"));
    }
    let change = |state: &State, _: &Name| {
        let vm = if request.vm.is_empty() { None } else { Some(runs::find_vm(state, &request.vm)?) };
        let disks = match vm {
            None => {
                request.disks.iter().map(|disk| Ok(resolve::disk(state, disk)?.id)).collect::<Result<_, Refusal>>()?
            }
            Some(vm) => runs::VmParts::of(state, vm).written_now(),
        };
        let exclude = request.exclude.iter().map(|text| excluded(state, vm, &[], text)).collect::<Result<_, _>>()?;
        let policy = PolicyChange { exclude, ..policy };
        let local_s = local_seconds(&Policy::default().with(&policy));
        Ok(ReplicaChange::Create { disks, vm, domain: resolve::domain(state, &request.to_domain)?.id, policy, local_s })
    };
    begin(core, request.header, hash, &request.name, change).await
}

pub(crate) async fn set_replica(core: &Core, request: v1::SetReplicaRequest) -> Result<MutationResult, Refusal> {
    let policy = policy_change(request.settings.unwrap_or_default())?;
    let hash = hash_of("replica-set", &request.replica, &policy).flag("prune", request.prune);
    let hash = with_list(hash, "exclude", &request.exclude);
    let hash = with_list(hash, "include", &request.include);
    let hash = with_list(hash, "hold", &request.hold);
    let hash = with_list(hash, "unhold", &request.unhold);
    let hash = with_list(hash, "drop", &request.drop);
    let hash = if request.vm.is_empty() { hash } else { hash.text("vm", &request.vm) };
    let hash = if request.no_vm { hash.flag("no_vm", true) } else { hash };
    let change = |state: &State, name: &Name| {
        let replica = known_replica(state, name)?;
        let mut policy = policy;
        policy.subject = subject(state, &request.vm, request.no_vm)?;
        let vm = policy.subject.map_or(replica.vm, Subject::vm);
        for text in &request.exclude {
            policy.exclude.push(excluded(state, vm, &replica.disks, text)?);
        }
        for text in &request.include {
            policy.include.push(included(state, replica, text)?);
        }
        policy.hold = request.hold.iter().map(|text| resolve::new_name(text)).collect::<Result<_, _>>()?;
        policy.unhold = request.unhold.iter().map(|text| resolve::new_name(text)).collect::<Result<_, _>>()?;
        policy.drop = request.drop.iter().map(|text| resolve::new_name(text)).collect::<Result<_, _>>()?;
        Ok(ReplicaChange::Set { local_s: local_seconds(&replica.policy.with(&policy)), policy, prune: request.prune })
    };
    begin(core, request.header, hash, &request.replica, change).await
}

pub(crate) async fn sync_replica(core: &Core, request: v1::SyncReplicaRequest) -> Result<MutationResult, Refusal> {
    start_sync(core, request, false).await
}

pub(crate) async fn promote_replica(
    core: &Core,
    request: v1::PromoteReplicaRequest,
) -> Result<v1::PromoteReplicaResponse, Refusal> {
    // `define_vm` is not hashed, because the command line of earlier releases repeats the same command without it.
    let hash = RequestHash::of("replica-promote").text("replica", &request.replica);
    let view = core.view();
    if let Some(replica) = view.state.replicas.get(&resolve::new_name(&request.replica)?) {
        for disk in replica.points.last().map(|point| replica.targets_of(point)).unwrap_or_default() {
            Box::pin(require_files(core, &view.state, disk, None, "the replica was not promoted")).await?;
        }
    }
    let change = |state: &State, name: &Name| {
        let vm = if request.define_vm { point_vm::promoted(state, known_replica(state, name)?)? } else { None };
        Ok(vm.map_or(ReplicaChange::Promote, |vm| ReplicaChange::PromoteVm(Box::new(vm))))
    };
    let MutationResult { transaction, plan, .. } = begin(core, request.header, hash, &request.replica, change).await?;
    let view = core.view();
    let txn = transaction.as_ref().and_then(|txn| view.state.txns.get(&txn.id.parse().ok()?));
    let disks = txn.map(|txn| present::promoted_disks(&view.state, txn)).unwrap_or_default();
    Ok(v1::PromoteReplicaResponse { transaction, plan, disks })
}

pub(crate) async fn delete_replica(core: &Core, request: v1::DeleteReplicaRequest) -> Result<MutationResult, Refusal> {
    let hash = RequestHash::of("replica-delete").text("replica", &request.replica);
    begin(core, request.header, hash, &request.replica, |_, _| Ok(ReplicaChange::Delete)).await
}

pub(crate) async fn get_replica(
    core: &Core,
    request: v1::GetReplicaRequest,
) -> Result<v1::GetReplicaResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let name = resolve::new_name(&request.replica)?;
    let replica = present::replica_detail(&view.state, known_replica(&view.state, &name)?);
    Ok(v1::GetReplicaResponse { replica: Some(replica), revision: view.state.applied_index() })
}

pub(crate) async fn get_replica_vm(
    core: &Core,
    request: v1::GetReplicaVmRequest,
) -> Result<v1::GetReplicaVmResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let replica = known_replica(&view.state, &resolve::new_name(&request.replica)?)?;
    let point = replica.points.iter().find(|point| point.name.as_str() == request.point);
    let vm = point.and_then(|point| vm_at(&view.state, replica, point)).ok_or_else(|| {
        let message = format!("replica {} has no such point with the definition of a VM", replica.name);
        Refusal::new(Class::NotFound, Reason::PointNotFound, message).hint(format!("sdm replica show {}", replica.name))
    })?;
    Ok(v1::GetReplicaVmResponse { xml: vm.xml, firmware: vm.firmware.to_wire() })
}

pub(crate) async fn list_replicas(
    core: &Core,
    request: v1::ListReplicasRequest,
) -> Result<v1::ListReplicasResponse, Refusal> {
    let page = Page::<String>::parse("replicas", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let rows = state.replicas.values().map(|row| (row.name.to_string(), row));
    let (items, next) = page.take(rows, state.applied_index(), |row| present::replica(state, row));
    Ok(v1::ListReplicasResponse { items, page: Some(next) })
}

fn hash_of(kind: &str, name: &str, policy: &PolicyChange) -> RequestHash {
    RequestHash::of(kind).text("replica", name).text("policy", &serde_json::to_string(policy).unwrap_or_default())
}

/// An empty list adds nothing, so that a request of an older release keeps its hash.
fn with_list(hash: RequestHash, key: &'static str, items: &[String]) -> RequestHash {
    if items.is_empty() { hash } else { hash.text(key, &items.join(",")) }
}

fn subject(state: &State, vm: &str, no_vm: bool) -> Result<Option<Subject>, Refusal> {
    match (vm, no_vm) {
        ("", false) => Ok(None),
        ("", true) => Ok(Some(Subject::Disks)),
        (vm, false) => Ok(Some(Subject::Vm(runs::find_vm(state, vm)?))),
        (_, true) => Err(Refusal::new(Class::Invalid, Reason::BadReplica, "the request both sets and removes the VM")
            .hint("pass either --vm or --no-vm")),
    }
}

/// The VM's device of this name.
fn device(state: &State, vm: Option<Uuid>, text: &str) -> Option<Exclusion> {
    let vm = vm?;
    if foreign_devices(state, vm).contains(text) {
        return Some(Exclusion::Device(text.to_owned()));
    }
    let mut drives = state.definitions.get(&vm).into_iter().flat_map(|row| &row.definition.drives);
    let defined = drives.find(|drive| drive.device == text).and_then(|drive| drive.disk);
    let running = || Some(*state.runs.get(&vm)?.devices.iter().find(|(_, device)| *device == text)?.0);
    defined.or_else(running).map(Exclusion::Disk)
}

/// Resolves a disk of the replica, which may be deleted, or a disk or a device of its VM.
fn excluded(state: &State, vm: Option<Uuid>, disks: &[ReplicaDisk], text: &str) -> Result<Exclusion, Refusal> {
    let found = resolve::disk(state, text);
    if let Ok(disk) = &found {
        let is_of_vm = vm.is_some_and(|vm| runs::VmParts::of(state, vm).written_now_or_later().contains(&disk.id));
        let is_named = |own: &ReplicaDisk| {
            let is_namesake = vm.is_none() && own.name == disk.name && state.disks.contains(&own.source);
            own.source == disk.id || own.successor == Some(disk.id) || is_namesake
        };
        if is_of_vm || disks.iter().filter(|own| !own.is_retired()).any(is_named) {
            return Ok(Exclusion::Disk(disk.id));
        }
    }
    // The name that a renamed disk has in the replica counts only if no other disk has taken it.
    let has_name =
        |own: &&ReplicaDisk| own.name.as_str() == text && (found.is_err() || !state.disks.contains(&own.source));
    if let Some(own) = disks.iter().filter(|own| !own.is_retired()).find(has_name) {
        return Ok(Exclusion::Disk(own.source));
    }
    if let Some(device) = device(state, vm, text) {
        return Ok(device);
    }
    let disk = found?;
    let message = format!("disk {} is neither in the replica nor a writable disk of its VM", disk.name);
    Err(Refusal::new(Class::Invalid, Reason::BadReplica, message).hint("name a disk that the replica would copy"))
}

/// Resolves the disk or the device whose exclusion is to end.
fn included(state: &State, replica: &Replica, text: &str) -> Result<Exclusion, Refusal> {
    let as_device = Exclusion::Device(text.to_owned());
    if replica.policy.excluded.contains(&as_device) {
        return Ok(as_device);
    }
    match device(state, replica.vm, text) {
        Some(device) => Ok(device),
        None => Ok(Exclusion::Disk(resolve::disk(state, text)?.id)),
    }
}

fn policy_change(settings: v1::ReplicaSettings) -> Result<PolicyChange, Refusal> {
    let v1::ReplicaSettings {
        every_seconds,
        at_seconds,
        time_zone,
        keep,
        limit_bytes_per_second,
        anchor,
        verify_every_seconds,
        keep_replaced_seconds,
        mirror_every_seconds,
    } = settings;
    if let Some(zone) = time_zone.as_deref().filter(|zone| *zone != "UTC" && TimeZone::get(zone).is_err()) {
        let message = format!("this member does not know the time zone {:?}", resolve::short(zone));
        return Err(Refusal::new(Class::Invalid, Reason::BadReplica, message)
            .hint("name one such as Europe/Berlin or UTC, and install tzdata on the members"));
    }
    let keep = keep.as_deref().map(str::parse).transpose()?;
    Ok(PolicyChange {
        every_s: every_seconds,
        at_s: at_seconds,
        time_zone,
        keep,
        limit: limit_bytes_per_second,
        anchor,
        verify_every_s: verify_every_seconds,
        keep_replaced_s: keep_replaced_seconds,
        mirror_every_s: mirror_every_seconds,
        ..Default::default()
    })
}
