//! Finds out whether a condition holds for one use of a disk. A finding has the form of the refusal that it would cause.

use super::condition::Condition;
use super::usage::Usage;
use super::usage::Use;
use crate::plan::replicas;
use crate::plan::replicas::health;
use crate::plan::replicas::locations;
use crate::plan::tasks::refuse_draining;
use crate::plan::vm::definitions::in_definition;
use crate::remedies::damage_refusal;
use crate::runs;
use crate::runs::GUEST_CHAIN_LIMIT;
use crate::runs::GUEST_SNAPSHOTS_CHAIN_MAX;
use crate::shared_storage::block;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::shared_storage::luns;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::runs::saves_at;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Volume;
use crate::tables::cluster::workers::Worker;
use crate::tables::runs::Halt;
use crate::tables::runs::Run;
use sdm_proto::ovirt::DiskType;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::ops::Range;

pub(super) fn find(state: &State, condition: Condition, usage: &Usage<'_>) -> Option<Refusal> {
    let disk = usage.disk;
    match condition {
        Condition::OvfStore => ovf_store(state, usage),
        Condition::DamagedReplica => damaged_replica(state, usage),
        Condition::Replica => replica(state, usage),
        Condition::Template => template(usage),
        Condition::Migrating => runs::refuse_migrating(state, writing_run(state, usage)?).err(),
        Condition::Paused => paused(state, usage),
        Condition::Running => attached(state, usage, |at| at.access == Access::Write && at.vm().is_some()),
        Condition::Written => attached(state, usage, |at| at.access == Access::Write && at.vm().is_none()),
        Condition::Read => attached(state, usage, |at| at.access == Access::Read),
        Condition::Illegal => illegal(state, usage),
        Condition::Defined => defined(state, usage),
        Condition::Saved => saved(state, usage),
        Condition::LongChain => chain_of(state, usage, GUEST_SNAPSHOTS_CHAIN_MAX..GUEST_CHAIN_LIMIT),
        Condition::FullChain => chain_of(state, usage, GUEST_CHAIN_LIMIT..u64::MAX),
        Condition::Damaged | Condition::Unconfirmed if reverts_lost_leaf(state, usage) => None,
        Condition::Damaged => damaged(state, usage),
        Condition::Shared => state.refuse_move_of_shared(disk, state.domains.get(&usage.target?)?).err(),
        Condition::BesideBackup => beside_backup(state, usage),
        Condition::Maintenance => state.refuse_maintenance(state.domains.get(&usage.domain)?).err(),
        Condition::Draining => refuse_draining(state, usage.target?).err(),
        Condition::Unconfirmed if usage.is_expiry => None,
        Condition::Unconfirmed => refuse_unconfirmed(state, disk, usage.volumes(state)).err(),
        Condition::RestoredLuns if block::is_accepting(state, usage.domain) => {
            block::refuse_unmapped(state, usage.domain).err()
        }
        Condition::RestoredLuns => block::refuse_outdated(state, usage.domain).err(),
        Condition::MissingLun => luns::refuse_missing_data(state, disk).err(),
    }
}

fn finding(reason: Reason, message: String, hint: String) -> Option<Refusal> {
    Some(Refusal::new(Class::Precondition, reason, message).hint(hint))
}

/// oVirt imports a domain's VMs from such a disk. An operator can delete it after marking it illegal.
fn ovf_store(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let disk = usage.disk;
    let is_deletion = matches!(usage.kind, Use::Delete | Use::DeleteVm);
    if disk.disk_type() != DiskType::OvfStore || (is_deletion && !state.is_legal(disk)) {
        return None;
    }
    let message = format!("disk {} holds oVirt's VM definitions (OVF_STORE) and must stay unchanged", disk.name);
    let hint = match disk.volumes.last() {
        Some(volume) if is_deletion => format!(
            "if the domain will never return to oVirt, run `sdm volume set-illegal {volume} --reason TEXT`, then retry"
        ),
        Some(_) | None => format!("to read the definitions, export the tar file: sdm disk export {} FILE", disk.name),
    };
    finding(Reason::OvfStoreDisk, message, hint)
}

fn damaged_replica(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let replica = holding_replica(state, usage.disk.id)?;
    let is_damaged = usage.volumes(state).into_iter().any(health::is_damaged_file);
    is_damaged.then(|| health::damage_refusal(state, replica))
}

fn replica(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let disk = usage.disk;
    let name = &holding_replica(state, disk.id)?.name;
    if usage.is_expiry {
        return None;
    }
    if usage.kind == Use::Accept {
        // A new digest would hide the damage that the old one shows.
        let volume = usage.volume?;
        state.volumes.get(&volume)?.digest?;
        let message = format!("volume {volume} is a file of replica {name}, so any change of it is damage");
        let hint =
            format!("`sdm replica verify {name}` names the remedies; `sdm replica restore --allow-damaged` reads it");
        return finding(Reason::ReplicaReadOnly, message, hint);
    }
    if usage.kind == Use::ForgetDomain {
        let message = format!("disk {} holds points of replica {name}", disk.name);
        return finding(Reason::ReplicaReadOnly, message, format!("sdm replica show {name}"));
    }
    let refusal = replicas::refuse_replica(state, disk).err()?;
    if usage.kind != Use::Move {
        return Some(refusal);
    }
    Some(refusal.hint(format!("to move it with its points: sdm disk move {} --to DOMAIN --keep-sharing", disk.name)))
}

fn template(usage: &Usage<'_>) -> Option<Refusal> {
    if !usage.disk.template {
        return None;
    }
    let name = &usage.disk.name;
    let message = format!("cannot {} disk {name}: it is a template and is permanently read-only", usage.kind.verb());
    finding(Reason::TemplateReadOnly, message, format!("clone it: sdm disk clone {name} NAME --linked"))
}

/// A VM does not stand in the way of its own start or migration.
fn is_own(usage: &Usage<'_>, attachment: &Attachment) -> bool {
    matches!(usage.kind, Use::StartRead | Use::StartWrite) && attachment.vm() == usage.vm
}

fn writing_run<'s>(state: &'s State, usage: &Usage<'_>) -> Option<&'s Run> {
    runs::run_of_disk(state, usage.disk.id)
}

fn paused(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let run = writing_run(state, usage)?;
    let halt = run.sides.first()?.halt?;
    let is_in_the_way = match halt {
        Halt::Suspended | Halt::Paused => true,
        // A move to another domain is the remedy, and switches the paused guest.
        Halt::NoSpace | Halt::IoError | Halt::NeedsRestart => usage.target.is_none(),
        Halt::Frozen => false,
    };
    if !is_in_the_way {
        return None;
    }
    let condition = runs::Condition::Reported(halt);
    let message = format!("VM {} {}", runs::vm_label(&run.name), condition.text());
    finding(Reason::GuestPaused, message, condition.hint(state, run))
}

fn attached(state: &State, usage: &Usage<'_>, is_meant: fn(&Attachment) -> bool) -> Option<Refusal> {
    let disk = usage.disk;
    let spares_leaf = usage.kind == Use::Accept && usage.volume != disk.volumes.last().copied();
    let is_frozen_already = usage.kind == Use::CloneCurrent && disk.template;
    if spares_leaf || is_frozen_already {
        return None;
    }
    // The host of a lost domain is often lost too.
    let counts =
        |at: &Attachment| usage.kind != Use::ForgetDomain || state.workers.get(&at.worker).is_some_and(Worker::is_live);
    state.attachments_of(disk.id).find(|at| is_meant(at) && !is_own(usage, at) && counts(at))?;
    state.refuse_attached(disk, Access::Write).err()
}

fn illegal(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    // A revert to a snapshot below the illegal volumes is a remedy.
    let is_revert = matches!(usage.kind, Use::Revert | Use::RevertVm);
    if is_revert && usage.volumes(state).iter().all(|row| row.legal) {
        return None;
    }
    if matches!(usage.kind, Use::ExportSnapshot | Use::Serve | Use::CopySnapshot) {
        return replicas::refuse_illegal_source(state, usage.disk, usage.volume).err();
    }
    state.refuse_illegal(usage.disk).err()
}

/// Several VMs can read a disk, but a revert of one writer would change the other.
fn defined(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let id = usage.disk.id;
    let mut others = runs::definitions_of(state, id).filter(|definition| Some(definition.id) != usage.vm);
    let other = others.find(|other| usage.kind != Use::Define || other.writable_disks().any(|own| own == id))?;
    Some(in_definition(state, usage.disk, other))
}

/// Whether the operation leaves this particular disk as it is.
fn changes_nothing(state: &State, usage: &Usage<'_>) -> bool {
    let disk = usage.disk;
    let needs_no_layer = disk.template || state.chain(disk.id).last().is_some_and(|leaf| leaf.unwritten);
    (usage.kind == Use::CloneCurrent && needs_no_layer) || (usage.kind == Use::Flatten && state.is_flat(disk))
}

/// Such a revert discards no sound data, and is the way to get the rest back.
fn reverts_lost_leaf(state: &State, usage: &Usage<'_>) -> bool {
    matches!(usage.kind, Use::Revert | Use::RevertVm)
        && state.chain(usage.disk.id).last().is_some_and(|leaf| !leaf.legal)
}

/// Saved memory has the guest's caches, and the disk's stable paths, which name its domain and its leaf.
fn saved(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let disk = usage.disk;
    let vm = saves_at(state, disk.id, disk.placement).next()?.vm;
    if changes_nothing(state, usage) {
        return None;
    }
    let label = state.definitions.get(&vm).map_or_else(|| vm.to_string(), |row| runs::vm_label(&row.definition.name));
    let name = &disk.name;
    let message = format!("VM {label} was saved with disk {name}, and cannot be restored once that disk changes");
    let remedy = if super::is_enforced(state) {
        "add --discard-saved, which gives up its saved memory".to_owned()
    } else {
        format!("give up its saved memory by a snapshot: sdm snapshot create {name} NAME")
    };
    finding(Reason::SavedStateStale, message, format!("restore the VM first; or {remedy}"))
}

/// A running VM has a lower limit, which the planner of a snapshot checks.
fn chain_of(state: &State, usage: &Usage<'_>, lengths: Range<u64>) -> Option<Refusal> {
    let disk = usage.disk;
    let length = disk.volumes.len() as u64;
    if !lengths.contains(&length) || writing_run(state, usage).is_some() || changes_nothing(state, usage) {
        return None;
    }
    let is_of_vm = usage.vm.is_some() || runs::definitions_of(state, disk.id).next().is_some();
    let name = &disk.name;
    let message =
        format!("the chain of disk {name} has {length} volumes, and a VM can use at most {GUEST_CHAIN_LIMIT}");
    let hint = format!("delete unused snapshots: sdm snapshot delete {name} SNAPSHOT");
    is_of_vm.then(|| Refusal::new(Class::Exhausted, Reason::ChainTooLong, message).hint(hint))
}

fn damaged(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    if usage.is_expiry {
        return None;
    }
    // A replica verifies its own suspects, and older levels have only those.
    let is_of_replica = holding_replica(state, usage.disk.id).is_some();
    let is_damaged = |row: &&Volume| row.is_found_damaged() || (row.fault().is_some() && !is_of_replica);
    let volume = usage.volumes(state).into_iter().find(is_damaged)?;
    damage_refusal(state, usage.disk, volume)
}

fn beside_backup(state: &State, usage: &Usage<'_>) -> Option<Refusal> {
    let disk = usage.disk;
    let domain = state.domains.get(&usage.target.unwrap_or(usage.domain))?;
    let other = if usage.kind == Use::BackUp {
        (domain.id == usage.domain).then(|| "its new replica".to_owned())?
    } else {
        let replica = locations::meeting_in(state, disk.id, domain.id).next()?;
        let is_held = replica.targets().any(|target| target == disk.id);
        format!("{} {}", if is_held { "the source of replica" } else { "its replica" }, replica.name)
    };
    let message = format!("domain {} holds both disk {} and {other} afterwards", domain.name, disk.name);
    finding(Reason::BadReplica, message, "choose another domain: sdm domain list".to_owned())
}
