//! Plans tasks: what they lock, and the steps that their goals need (docs/adr/0044).
//!
//! - `builds`: the steps that create the disks of a clone, an import or a restore.
//! - `vms`: the steps of a move, a merge or a revert of a whole VM.
//! - `space`: what a step copies, and the space that a task must leave to guests.

pub(crate) mod builds;
pub(crate) mod space;
pub(crate) mod vms;

use crate::plan::Plan;
use crate::plan::plan;
use crate::shared_storage::block;
use crate::shared_storage::luns;
use crate::state::State;
use crate::state::tasks::drain_of;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::replicas::ReplicaChange;
use crate::tables::tasks::Drain;
use crate::tables::tasks::Goal;
use crate::tables::tasks::Repair;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::Creation;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;

pub(super) fn plan_task(state: &State, goal: &Goal) -> Result<Plan, Refusal> {
    match goal {
        Goal::Build(build) => builds::plan_build(state, build),
        Goal::MoveVm { vm, to, .. } => {
            let to = state.known_domain(*to)?;
            let mut plan = vms::plan_steps(state, *vm, goal, |vm| format!("move VM {vm} to {}", to.name))?;
            plan.objects.push(super::domain_word(to));
            Ok(plan)
        }
        Goal::DeleteVmSnapshot { vm, name, .. } => {
            vms::plan_steps(state, *vm, goal, |vm| format!("delete snapshot {name} of VM {vm}"))
        }
        Goal::RevertVm { vm, .. } => vms::plan_revert(state, *vm, goal),
        Goal::Drain(drain) => plan_drain(state, drain),
        Goal::Repair(repair) => plan_repair(state, *repair),
        Goal::Accept(accept) => {
            let step = state.plan_admitted(&Spec::Domain(DomainChange::Accept(accept.clone())), None)?;
            let lock = (Resource::Name(format!("accept/{}", accept.domain)), Mode::Exclusive);
            Ok(plan(vec![lock], format!("{}, and read its disks", step.summary), &step.objects))
        }
    }
}

fn plan_repair(state: &State, repair: Repair) -> Result<Plan, Refusal> {
    let mut step = state.plan_admitted(&repair.step(), None)?;
    let object = match repair {
        Repair::Disk(disk) => {
            let domain = state.known_disk(disk)?.1.id;
            block::refuse_outdated(state, domain)?;
            state.check_reachable(domain)?;
            disk.to_string()
        }
        Repair::Domain(domain) => {
            step.summary += ", and rewrite the records of its disks from the catalog";
            domain.to_string()
        }
    };
    Ok(plan(vec![(Resource::Name(format!("repair/{object}")), Mode::Exclusive)], step.summary, &step.objects))
}

fn plan_drain(state: &State, drain: &Drain) -> Result<Plan, Refusal> {
    let from = state.known_domain(drain.domain)?;
    let to = state.known_domain(drain.to)?;
    let mut objects = vec![super::domain_word(from)];
    if let Some(lun) = &drain.lun {
        let path = luns::with_wwid(state, from.id, &lun.wwid).map_or(&lun.wwid, |known| &known.path);
        let lock = (Resource::Name(format!("drain/{}/{}", from.id, lun.wwid)), Mode::Exclusive);
        return Ok(plan(vec![lock], format!("drain the LUN {path} of domain {}", from.name), &objects));
    }
    if from.id == to.id {
        let message = format!("the disks are already in {}", to.name);
        return Err(Refusal::new(Class::Precondition, Reason::AlreadyThere, message)
            .hint("name another domain with --to, or one LUN with --device"));
    }
    objects.push(super::domain_word(to));
    let lock = (Resource::Name(format!("drain/{}", from.id)), Mode::Exclusive);
    Ok(plan(vec![lock], format!("drain domain {} to {}", from.name, to.name), &objects))
}

/// What a task holds of the locks of a step. A lock on a domain would keep a lost domain from being forgotten.
fn held_locks(state: &State, step: &Spec) -> Result<impl Iterator<Item = (Resource, Mode)> + use<>, Refusal> {
    let locks = state.plan_admitted(step, None)?.locks;
    Ok(locks.into_iter().filter(|(resource, _)| !matches!(resource, Resource::Domain(_))))
}

/// The lock set of the task of which the transaction is a step.
pub(crate) fn task_lock<'s>(state: &'s State, step: &Txn) -> Option<&'s LockSet> {
    state.locks.get(&state.txns.get(&step.task_id?)?.lock?)
}

/// The locks for which a transaction waits. A step must not queue behind a request that waits for its task.
pub(crate) fn awaited_locks(state: &State, txn: &Txn, needed: &BTreeMap<Resource, Mode>) -> BTreeMap<Resource, Mode> {
    let mut locks = needed.clone();
    if let Some(held) = task_lock(state, txn) {
        locks.retain(|resource, mode| held.resources.get(resource).is_none_or(|own| own.joined_with(*mode) != *own));
    }
    locks
}

/// The domain to which an operation adds a disk or a replica. A restore from the trash and the first copy of a
/// replica's disk do not count, because a drain must neither strand the trash nor stop backups.
pub(crate) fn filled_domain(state: &State, spec: &Spec) -> Option<DomainId> {
    if let Some(Creation::DiskIn(domain)) = spec.describe().creates {
        return Some(domain);
    }
    if let Spec::CopyDisk { to, .. } | Spec::Replica { change: ReplicaChange::Create { domain: to, .. }, .. } = spec {
        return Some(*to);
    }
    if let Spec::CloneLinked { disk, .. } = spec {
        return state.domain_of_disk(*disk);
    }
    let (Spec::MoveDisk { disk, to } | Spec::RelocateDisk { disk, to }) = spec else { return None };
    (state.domain_of_disk(*disk) != Some(*to)).then_some(*to)
}

/// Keeps new disks out of a domain that a task is emptying.
pub(super) fn refuse_draining(state: &State, domain: DomainId) -> Result<(), Refusal> {
    let Some(domain) = state.domains.get(&domain) else { return Ok(()) };
    let Some(drain) = drain_of(state, domain.id) else { return Ok(()) };
    let message = format!("domain {} is being emptied, so it gets no new disks", domain.name);
    Err(Refusal::new(Class::Precondition, Reason::DomainDraining, message)
        .hint(format!("choose another domain, or end the drain: sdm txn abort {}", drain.id))
        .blocker("transaction", drain.id.to_string(), drain.summary.clone()))
}
