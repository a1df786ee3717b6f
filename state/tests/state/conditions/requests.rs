//! Makes the request that has a use, and observes the cluster's answer.

use super::scene::OWN_VM;
use super::scene::Scene;
use super::scene::attach;
use super::scene::copy;
use super::scene::create_replica;
use super::scene::snapshot;
use crate::tasks::goals;
use crate::vm::fixture::vm;
use crate::world::name;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Increment;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Begin;
use sdm_state::dry_run::Terms;
use sdm_state::plan::conditions::Condition;
use sdm_state::plan::conditions::Intent;
use sdm_state::plan::conditions::Use;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::PartialExport;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Allowed,
    Warned,
    Refused,
}

/// `None` for the start of a VM, which is no transaction.
fn spec(scene: &Scene, kind: Use, condition: Option<Condition>) -> Option<Spec> {
    let (disk, to) = (scene.disk, scene.target);
    let volume = scene.base().id;
    let leaf = *scene.row().volumes.last().unwrap();
    let description = String::new();
    let export = |snapshot, form| Spec::ExportChain { disk, snapshot, collapse: true, format: None, form };
    let plug = |read_only| {
        let (device, bus) = (String::new(), String::new());
        Spec::Vm(VmChange::Plug { vm: vm(OWN_VM), disk, read_only, device, bus, cdrom: false, persistent: false })
    };
    Some(match kind {
        Use::ExportCurrent => export(None, None),
        Use::ExportSnapshot => export(Some(volume), None),
        Use::Serve => export(Some(volume), Some(PartialExport::Ranges { since: None })),
        Use::CopyCurrent => copy(disk, None, "new", to, false),
        Use::CopySnapshot => copy(disk, Some(volume), "new", to, false),
        Use::CloneCurrent => Spec::CloneLinked { disk, snapshot: None, name: name("new"), description },
        Use::CloneSnapshot => Spec::CloneLinked { disk, snapshot: Some(volume), name: name("new"), description },
        Use::Snapshot => snapshot(disk, "new"),
        Use::DeleteSnapshot => Spec::DeleteSnapshot { disk, volume, in_place: false },
        Use::MergeInPlace => Spec::DeleteSnapshot { disk, volume, in_place: true },
        Use::Revert => Spec::RevertSnapshot { disk, volume, discard_newer: true },
        Use::RevertVm => {
            Spec::RevertVm { vm: vm(OWN_VM), disks: vec![disk], snapshots: vec![volume], discard_newer: true }
        }
        Use::Resize => Spec::ResizeDisk { disk, size: 2 << 20 },
        Use::Convert => Spec::ConvertDisk { disk, format: Format::Qcow2, preallocated: false },
        Use::Flatten => Spec::FlattenDisk { disk },
        Use::ApplyIncrement => {
            let increment = Increment {
                base_id: *scene.row().volumes.iter().rev().nth(1).unwrap_or(&leaf),
                base_name: name("base"),
                base_digests: Vec::new(),
                snapshot_id: VolumeId::derive("increment", &[]),
                snapshot_name: name("next"),
                virtual_size: 1 << 20,
            };
            Spec::ImportIncrement { disk, increment: Box::new(increment), file_size: 1 << 16, allocated_bytes: 1 << 16 }
        }
        Use::Move => Spec::MoveDisk { disk, to },
        Use::Relocate => Spec::RelocateDisk { disk, to },
        Use::LeaveLun => Spec::RelocateDisk { disk, to: scene.home },
        Use::AttachRead => attach(disk, "w1", Access::Read),
        Use::AttachWrite => attach(disk, "w1", Access::Write),
        Use::StartRead | Use::StartWrite => return None,
        Use::PlugRead => plug(true),
        Use::PlugWrite => plug(false),
        Use::Define => goals::define(OWN_VM, &[disk]),
        Use::Rename => Spec::RenameDisk { disk, name: name("new") },
        Use::Annotate => Spec::RepairProjection { disk },
        Use::Accept => {
            let is_of_replica = matches!(condition, Some(Condition::Replica | Condition::DamagedReplica));
            Spec::AcceptVolume { disk, volume: if is_of_replica { volume } else { leaf } }
        }
        Use::Verify => Spec::VerifyVolume { disk, volume },
        Use::Delete => Spec::DeleteDisk { disk },
        Use::DeleteVm => Spec::Definition { vm: vm(OWN_VM), change: DefinitionChange::Delete(vec![disk]) },
        Use::RestoreTrash => Spec::Garbage(GarbageOrder::RestoreDisk { garbage: scene.trash.unwrap(), name: None }),
        Use::BackUp if condition == Some(Condition::BesideBackup) => create_replica("new", disk, scene.home),
        Use::BackUp => create_replica("new", disk, to),
        Use::Anchor | Use::CopyPoint => scene.next_step("own").expect("a step"),
        Use::AddPoint => scene.next_step("held").expect("a step"),
        Use::Promote => Spec::Replica { name: name("held"), change: ReplicaChange::Promote },
        Use::DeleteReplica => Spec::Replica { name: name("held"), change: ReplicaChange::Delete },
        Use::DetachDomain => Spec::Domain(DomainChange::Detach { domain: scene.home }),
        Use::ForgetDomain => Spec::Domain(DomainChange::Forget { domain: scene.home }),
    })
}

/// Runs the dry run and the operation, which must agree. Also returns the refusal or the warnings.
pub fn ask(scene: &mut Scene, kind: Use, condition: Option<Condition>, discards_saves: bool) -> (Answer, String) {
    let Some(spec) = spec(scene, kind, condition) else {
        let access = if kind == Use::StartWrite { Access::Write } else { Access::Read };
        let started = scene.start("w1", OWN_VM, scene.disk, access, BeginKind::Start);
        return (if started.is_some() { Answer::Allowed } else { Answer::Refused }, String::new());
    };
    let terms = Terms { intent: Intent { discards_saves, ..Intent::default() }, ..Terms::default() };
    let planned = scene.world.state.dry_run_with(&spec, &terms);
    let id = scene.request_id();
    let begin = Begin { discards_saves, ..scene.world.request_for(id, spec) };
    assert_eq!(scene.world.apply(Command::Begin(begin)), Reply::Txn(id));
    match (planned, scene.world.phase(id)) {
        (Err(planned), Phase::Refused(refusal)) if planned.reason == refusal.reason && !refusal.hint.is_empty() => {
            (Answer::Refused, refusal.to_string())
        }
        (Ok(plan), Phase::Running | Phase::Committed(_)) if plan.cautions.is_empty() => {
            (Answer::Allowed, String::new())
        }
        (Ok(plan), Phase::Running | Phase::Committed(_)) => (Answer::Warned, plan.cautions.join("; ")),
        (planned, phase) => panic!("{kind:?} under {condition:?}: the dry run gives {planned:?}, but it is {phase:?}"),
    }
}
