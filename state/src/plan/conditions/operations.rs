//! Lists the uses of disks that an operation has, including those of disks that it does not name.

use super::usage::Usage;
use super::usage::Use;
use crate::plan::disk::snapshots::defers_merge;
use crate::plan::replicas;
use crate::plan::replicas::anchors::own_layer;
use crate::plan::replicas::locks::is_anchor;
use crate::plan::tasks::filled_domain;
use crate::plan::vm::definitions::revert_target;
use crate::runs::VmParts;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::attachments::AttachmentChange;
use crate::tables::definitions::DefinitionChange;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::ReplicaChange;
use crate::tables::runs::VmChange;
use crate::tables::txn::PartialExport;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::gc_spec::GarbageOrder;
use sdm_proto::ids::DiskId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;

pub(crate) fn snapshot_use(state: &State, disk: DiskId, name: &Name) -> Use {
    if is_anchor(state, disk, name) { Use::Anchor } else { Use::Snapshot }
}

/// The use of the one disk that the operation names.
pub(super) fn named<'s>(state: &'s State, spec: &Spec) -> Option<Usage<'s>> {
    let description = spec.describe();
    let disk = state.disks.get(&description.disk?)?;
    let mut volume = description.snapshot;
    let mut vm = None;
    let kind = match spec {
        Spec::ExportChain { form: Some(PartialExport::Ranges { .. }), .. } => Use::Serve,
        Spec::ExportDisk { .. } | Spec::ExportChain { snapshot: None, .. } => Use::ExportCurrent,
        Spec::ExportChain { .. } => Use::ExportSnapshot,
        Spec::CopyDisk { snapshot: None, .. } => Use::CopyCurrent,
        Spec::CopyDisk { .. } => Use::CopySnapshot,
        Spec::CloneLinked { snapshot: None, .. } => Use::CloneCurrent,
        Spec::CloneLinked { .. } => Use::CloneSnapshot,
        Spec::CreateSnapshot { name, .. } => snapshot_use(state, disk.id, name),
        Spec::DeleteSnapshot { in_place: false, .. } => Use::DeleteSnapshot,
        Spec::DeleteSnapshot { .. } => Use::MergeInPlace,
        Spec::RevertSnapshot { .. } => Use::Revert,
        Spec::ResizeDisk { .. } => Use::Resize,
        Spec::ConvertDisk { .. } => Use::Convert,
        Spec::FlattenDisk { .. } => Use::Flatten,
        Spec::ImportIncrement { .. } => Use::ApplyIncrement,
        Spec::MoveDisk { .. } => Use::Move,
        Spec::RelocateDisk { to, .. } if state.domain_of_disk(disk.id) == Some(*to) => Use::LeaveLun,
        Spec::RelocateDisk { .. } => Use::Relocate,
        Spec::Attachment(AttachmentChange::Attach { access: Access::Read, .. }) => Use::AttachRead,
        Spec::Attachment(AttachmentChange::Attach { .. }) => Use::AttachWrite,
        Spec::Vm(VmChange::Plug { vm: id, read_only, .. }) => {
            vm = Some(*id);
            if *read_only { Use::PlugRead } else { Use::PlugWrite }
        }
        Spec::RenameDisk { .. } | Spec::DescribeDisk { .. } => Use::Rename,
        Spec::LabelDisk { .. }
        | Spec::SetVolumeLegality { .. }
        | Spec::RepairProjection { .. }
        | Spec::ResolveDisk { .. } => Use::Annotate,
        Spec::AcceptVolume { volume: id, .. } => {
            volume = Some(*id);
            Use::Accept
        }
        Spec::VerifyVolume { volume: id, .. } => {
            volume = Some(*id);
            Use::Verify
        }
        Spec::DeleteDisk { .. } => Use::Delete,
        // These only end a use, or name no single disk.
        Spec::Attachment(AttachmentChange::Detach { .. })
        | Spec::Vm(
            VmChange::Unplug { .. } | VmChange::Stop { .. } | VmChange::Resume { .. } | VmChange::Reboot { .. },
        )
        | Spec::CreateDomain { .. }
        | Spec::CreateDisk { .. }
        | Spec::ImportDisk { .. }
        | Spec::SnapshotVm { .. }
        | Spec::SnapshotDisks { .. }
        | Spec::RenewAnchors { .. }
        | Spec::RevertVm { .. }
        | Spec::AddPoint { .. }
        | Spec::Definition { .. }
        | Spec::Replica { .. }
        | Spec::Domain(_)
        | Spec::Garbage(_)
        | Spec::Worker(_)
        | Spec::ChangeSetting { .. }
        | Spec::Backups(_)
        | Spec::Throttle(_)
        | Spec::Noop { .. }
        | Spec::Task(_) => return None,
    };
    let target = filled_domain(state, spec);
    let is_expiry = replicas::is_expiry(state, disk, spec);
    Some(Usage { volume, target, vm, is_expiry, ..Usage::new(state, kind, disk) })
}

/// All uses. A task has none, because each of its steps is checked.
pub(super) fn all<'s>(state: &'s State, spec: &Spec) -> Vec<Usage<'s>> {
    let of = |kind: Use, id: DiskId| Some(Usage::new(state, kind, state.disks.get(&id)?));
    let snapshots = |disks: &[DiskId], name: &Name| -> Vec<Usage<'s>> {
        disks.iter().filter_map(|disk| of(snapshot_use(state, *disk, name), *disk)).collect()
    };
    let mut uses = Vec::from_iter(named(state, spec));
    match spec {
        // It only removes a name. The merge is a transaction of its own.
        Spec::DeleteSnapshot { disk, volume, in_place } if defers_merge(state, *disk, *volume, *in_place) => {
            uses.clear();
        }
        Spec::ExportChain { disk, snapshot: None, form: Some(PartialExport::Ranges { .. }), .. } => {
            uses.extend(of(Use::ExportCurrent, *disk));
        }
        Spec::SnapshotVm { vm, name, .. } => uses = snapshots(&VmParts::of(state, *vm).written_now(), name),
        Spec::SnapshotDisks { disks, name, .. } | Spec::RenewAnchors { disks, name, .. } => {
            uses = snapshots(disks, name);
        }
        Spec::RevertVm { vm, disks, snapshots, .. } => {
            for (disk, volume) in (0..).map_while(|stage| revert_target(state, disks, snapshots, stage)) {
                uses.extend(of(Use::RevertVm, disk).map(|own| Usage { volume: Some(volume.id), vm: Some(*vm), ..own }));
            }
        }
        Spec::AddPoint { copies, .. } => {
            for copy in copies {
                uses.extend(of(Use::CopyPoint, copy.source));
                uses.extend(copy.target.and_then(|target| of(Use::AddPoint, target)));
            }
        }
        Spec::Definition { vm, change } => uses = of_definition(state, *vm, change),
        Spec::Vm(change) => {
            uses.extend(change.definition_change().iter().flat_map(|own| of_definition(state, change.vm(), own)));
        }
        Spec::Replica { name, change } => uses = of_replica(state, name, change),
        Spec::Domain(change) => uses = of_domain(state, change),
        Spec::Garbage(order) => uses.extend(of_garbage(state, order)),
        Spec::CreateDomain { .. }
        | Spec::CreateDisk { .. }
        | Spec::ImportDisk { .. }
        | Spec::ExportDisk { .. }
        | Spec::ExportChain { .. }
        | Spec::MoveDisk { .. }
        | Spec::DeleteDisk { .. }
        | Spec::RelocateDisk { .. }
        | Spec::RenameDisk { .. }
        | Spec::DescribeDisk { .. }
        | Spec::LabelDisk { .. }
        | Spec::ResizeDisk { .. }
        | Spec::CopyDisk { .. }
        | Spec::CloneLinked { .. }
        | Spec::ConvertDisk { .. }
        | Spec::FlattenDisk { .. }
        | Spec::CreateSnapshot { .. }
        | Spec::DeleteSnapshot { .. }
        | Spec::RevertSnapshot { .. }
        | Spec::SetVolumeLegality { .. }
        | Spec::AcceptVolume { .. }
        | Spec::RepairProjection { .. }
        | Spec::Attachment(_)
        | Spec::Worker(_)
        | Spec::ChangeSetting { .. }
        | Spec::Backups(_)
        | Spec::Throttle(_)
        | Spec::Noop { .. }
        | Spec::ResolveDisk { .. }
        | Spec::ImportIncrement { .. }
        | Spec::VerifyVolume { .. }
        | Spec::Task(_) => {}
    }
    uses
}

fn of_definition<'s>(state: &'s State, vm: Uuid, change: &DefinitionChange) -> Vec<Usage<'s>> {
    let (kind, disks): (Use, Vec<DiskId>) = match change {
        DefinitionChange::Define { definition, .. }
        | DefinitionChange::Edit { definition, .. }
        | DefinitionChange::Restore { definition, .. } => (Use::Define, definition.writable_disks().collect()),
        DefinitionChange::Attach(drive) if !drive.read_only => (Use::Define, Vec::from_iter(drive.disk)),
        DefinitionChange::Delete(disks) => (Use::DeleteVm, disks.clone()),
        DefinitionChange::Attach(_)
        | DefinitionChange::Detach(_)
        | DefinitionChange::Undefine
        | DefinitionChange::Rename(_)
        | DefinitionChange::Acknowledge => return Vec::new(),
    };
    let rows = disks.iter().filter_map(|id| state.disks.get(id));
    rows.map(|disk| Usage { vm: Some(vm), ..Usage::new(state, kind, disk) }).collect()
}

fn of_replica<'s>(state: &'s State, name: &Name, change: &ReplicaChange) -> Vec<Usage<'s>> {
    let replica = state.replicas.get(name);
    let (kind, disks, target): (Use, Vec<DiskId>, _) = match change {
        ReplicaChange::Create { disks, domain, policy, .. } => {
            let included = disks.iter().filter(|disk| !policy.exclude.contains(&Exclusion::Disk(**disk)));
            (Use::BackUp, included.copied().collect(), Some(*domain))
        }
        ReplicaChange::Promote | ReplicaChange::PromoteVm(_) => {
            let newest = replica.and_then(|replica| Some(replica.targets_of(replica.points.last()?)));
            (Use::Promote, newest.unwrap_or_default(), None)
        }
        ReplicaChange::Delete => (Use::DeleteReplica, replica.iter().flat_map(|own| own.targets()).collect(), None),
        // The failure of a step stays on record, which a refusal of a scheduled request would not.
        ReplicaChange::Set { .. } | ReplicaChange::Sync { .. } => return Vec::new(),
    };
    let rows = disks.iter().filter_map(|id| state.disks.get(id));
    rows.map(|disk| Usage { target, ..Usage::new(state, kind, disk) }).collect()
}

fn of_domain<'s>(state: &'s State, change: &DomainChange) -> Vec<Usage<'s>> {
    let (kind, domain) = match *change {
        DomainChange::Detach { domain } => (Use::DetachDomain, domain),
        DomainChange::Forget { domain } => (Use::ForgetDomain, domain),
        // These leave the disks alone, or need a domain without disks. An acceptance follows what the storage has done.
        DomainChange::Maintenance { .. }
        | DomainChange::Activate { .. }
        | DomainChange::Rename { .. }
        | DomainChange::Delete { .. }
        | DomainChange::Attach(_)
        | DomainChange::EnableSanlock { .. }
        | DomainChange::DisableSanlock { .. }
        | DomainChange::CreateBlock(_)
        | DomainChange::Extend { .. }
        | DomainChange::Repair { .. }
        | DomainChange::Drain { .. }
        | DomainChange::Reduce { .. }
        | DomainChange::Accept(_)
        | DomainChange::Discard { .. }
        | DomainChange::SetFencing { .. }
        | DomainChange::SetDisposal { .. } => return Vec::new(),
    };
    state.disks_in_from(domain, DiskId::default()).map(|disk| Usage::new(state, kind, disk)).collect()
}

fn of_garbage<'s>(state: &'s State, order: &GarbageOrder) -> Option<Usage<'s>> {
    match order {
        GarbageOrder::RestoreDisk { garbage, .. } => {
            let row = state.garbage.get(garbage)?;
            let disk = &row.trash.as_ref()?.disk;
            Some(Usage { domain: row.place.domain, ..Usage::new(state, Use::RestoreTrash, disk) })
        }
        GarbageOrder::PurgeTrash { .. }
        | GarbageOrder::Hold { .. }
        | GarbageOrder::Unhold { .. }
        | GarbageOrder::PlanCollection { .. }
        | GarbageOrder::ApplyPlan { .. }
        | GarbageOrder::AdoptOrphans { .. }
        | GarbageOrder::SetRetention { .. } => None,
    }
}

/// The uses that the steps of a replica make of its sources after this request.
pub(super) fn later<'s>(state: &'s State, spec: &Spec) -> Vec<Usage<'s>> {
    // For the VM, a restore over itself is a revert.
    if let Some(replacement) = spec.goal().and_then(|goal| goal.build()?.replacement()) {
        let disks = replacement.old_disks.iter().filter_map(|(id, _)| state.disks.get(id));
        return disks
            .map(|disk| Usage { vm: Some(replacement.vm), ..Usage::new(state, Use::RevertVm, disk) })
            .collect();
    }
    let Spec::Replica { name, change } = spec else { return Vec::new() };
    let Some(replica) = state.replicas.get(name) else { return Vec::new() };
    let mut uses = Vec::new();
    match change {
        ReplicaChange::Sync { .. } => {
            let sources = replica.sources().filter_map(|own| state.disks.get(&own.source));
            uses.extend(sources.map(|disk| Usage::new(state, Use::CopyPoint, disk)));
        }
        ReplicaChange::Promote | ReplicaChange::PromoteVm(_) | ReplicaChange::Delete => {
            for own in &replica.disks {
                let has_anchor = own.snapshots.iter().any(|id| own_layer(state, own.source, *id).is_some());
                if has_anchor && let Some(disk) = state.disks.get(&own.source) {
                    uses.push(Usage::new(state, Use::DeleteSnapshot, disk));
                }
            }
        }
        ReplicaChange::Create { .. } | ReplicaChange::Set { .. } => {}
    }
    uses
}
