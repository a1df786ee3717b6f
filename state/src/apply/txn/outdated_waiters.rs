//! Refuses the waiting transactions whose requests a commit has given another meaning.
//!
//! A request names its objects by their ids. It would still be valid after its wait, but would not do what its user has seen
//! in the catalog or confirmed.

use crate::apply::ApplyContext;
use crate::apply::replicas;
use crate::runs;
use crate::state::State;
use crate::tables::definitions::DefinitionChange;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use crate::tables::runs::VmChange;
use crate::tables::tasks::Goal;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::gc_spec::GarbageOrder;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The transactions that a commit outdates.
#[derive(Default)]
pub(super) struct OutdatedWaiters {
    ids: Vec<TxnId>,
    cause: &'static str,
    /// Whether the commit has replaced disks. A sync then has the old ones, even if it does not wait at this moment.
    ends_syncs: bool,
}

pub(super) fn changed_while_waiting(cause: &str) -> Refusal {
    let message = format!("the state changed during the wait for locks: {cause}");
    Refusal::new(Class::Precondition, Reason::ChangedWhileWaiting, message)
        .hint("check the current state, then repeat it under a new request id (sdm request-id)")
}

impl OutdatedWaiters {
    /// Call it when the transaction has made its changes, and still has its locks.
    pub(super) fn of(state: &State, done: &Txn) -> Self {
        if state.meta.feature_level < LEVEL_11 {
            return Self::default();
        }
        let found = |cause, ids| Self { ids, cause, ends_syncs: false };
        if let Spec::Definition { vm, change: DefinitionChange::Restore { renames, .. } } = &done.spec {
            let locks = renames.iter().map(|(disk, _)| Resource::Disk(*disk)).chain([runs::disks_lock(*vm)]);
            let ids = waiters(state, locks, |_| true);
            Self { ends_syncs: true, ..found("a restore has replaced the VM's disks", ids) }
        } else if let Spec::Definition { vm, .. } | Spec::Vm(VmChange::Plug { vm, .. } | VmChange::Unplug { vm, .. }) =
            done.spec
        {
            // A task has listed the VM's disks and copied its definition.
            found("the VM was changed", waiters(state, [runs::disks_lock(vm)], |spec| spec.goal().is_some()))
        } else if adds_snapshot(state, done) {
            let held = done.lock.and_then(|id| state.locks.get(&id)).into_iter().flat_map(|lock| lock.resources.keys());
            let disks = held.filter(|resource| matches!(resource, Resource::Disk(_))).cloned();
            found("the revert would also discard a new snapshot", waiters(state, disks, discards_snapshots))
        } else if may_end_retention(&done.spec) {
            let has_lost_trash =
                |domain| sets_retention_of(state, &done.spec, domain) && state.retention_ms(domain) == 0;
            let is_final = |disk: &DiskId| state.domain_of_disk(*disk).is_some_and(has_lost_trash);
            let waiting = state.open_txns_from(0).filter(|txn| matches!(txn.phase, Phase::Waiting { .. }));
            let deletions = waiting.filter(|txn| deleted_disks(&txn.spec).iter().any(is_final));
            found(
                "the retention was changed, and the deletion would be permanent",
                deletions.map(|txn| txn.id).collect(),
            )
        } else {
            Self::default()
        }
    }

    pub(super) fn refuse(self, state: &mut State, context: &mut ApplyContext) {
        for id in self.ids {
            if let Some(txn) = state.txns.get(&id).filter(|txn| !txn.phase.is_final()).cloned() {
                state.refuse(context, txn, changed_while_waiting(self.cause));
            }
        }
        if self.ends_syncs {
            replicas::end_syncs_of_replaced_disks(state, &changed_while_waiting(self.cause));
        }
    }
}

fn waiters(
    state: &State,
    locks: impl IntoIterator<Item = Resource>,
    is_outdated: impl Fn(&Spec) -> bool,
) -> Vec<TxnId> {
    let mut ids = Vec::new();
    for resource in locks {
        for lock in state.index.lock_queues.at(&resource).iter().filter_map(|id| state.locks.get(id)) {
            if let Owner::Txn(id) = lock.owner
                && lock.granted.is_none()
                && state.txns.get(&id).is_some_and(|txn| is_outdated(&txn.spec))
            {
                ids.push(id);
            }
        }
    }
    ids
}

/// The anchor of a sync does not count, because nobody needs its data.
fn adds_snapshot(state: &State, done: &Txn) -> bool {
    let is_step = |disk: &DiskId| {
        let mut tasks = crate::replicas::replicas_of(state, *disk).filter_map(|replica| replica.task.as_ref());
        tasks.any(|task| task.step == Some(done.id))
    };
    if let Spec::SnapshotDisks { disks, .. } = &done.spec {
        !disks.iter().any(is_step)
    } else if let Spec::CreateSnapshot { disk, .. } = &done.spec {
        !is_step(disk)
    } else {
        matches!(done.spec, Spec::SnapshotVm { .. } | Spec::ImportIncrement { .. })
    }
}

fn discards_snapshots(spec: &Spec) -> bool {
    matches!(spec, Spec::RevertSnapshot { discard_newer: true, .. } | Spec::RevertVm { discard_newer: true, .. })
        || matches!(spec.goal(), Some(Goal::RevertVm { discard_newer: true, .. }))
}

fn may_end_retention(spec: &Spec) -> bool {
    matches!(spec, Spec::Garbage(GarbageOrder::SetRetention { .. }))
        || matches!(spec, Spec::ChangeSetting { key, .. } if key == "retention")
}

/// Call it for an operation that sets a retention. The cluster's setting applies to the domains without their own.
fn sets_retention_of(state: &State, spec: &Spec, domain: DomainId) -> bool {
    if let Spec::Garbage(GarbageOrder::SetRetention { domain: changed, .. }) = spec {
        *changed == domain
    } else {
        state.domains.get(&domain).is_some_and(|row| row.retention_ms.is_none())
    }
}

/// The disks that the operation deletes, or moves to the trash.
pub(super) fn deleted_disks(spec: &Spec) -> &[DiskId] {
    if let Spec::DeleteDisk { disk } = spec {
        std::slice::from_ref(disk)
    } else if let Spec::Definition { change: DefinitionChange::Delete(disks), .. } = spec {
        disks
    } else {
        &[]
    }
}
