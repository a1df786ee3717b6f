//! Commits the requests about the policy for all VMs.

use super::requests;
use crate::apply::ApplyContext;
use crate::index::changed_rows::Touched;
use crate::plan::replicas::backups;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::is_archived;
use crate::state::replicas::put_replica;
use crate::state::replicas::remove_replica;
use crate::state::replicas::replicas_of_vm;
use crate::tables::backups::BackupChange;
use crate::tables::replicas::Mirrored;
use crate::tables::replicas::Replica;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use sdm_proto::ovirt::Uuid;

pub(in crate::apply) fn commit_change(state: &mut State, context: &mut ApplyContext, txn: Txn, change: &BackupChange) {
    match change {
        BackupChange::SetPolicy { domain, settings, local_s } => {
            state.meta.backups.policy = Some(backups::changed_policy(state, *domain, settings));
            state.meta.backups.ended_policy = None;
            for replica in backups::followers(state).cloned().collect::<Vec<_>>() {
                follow(state, replica, *local_s);
            }
        }
        BackupChange::EndPolicy => {
            if let Some(policy) = state.meta.backups.policy.take() {
                state.meta.backups.ended_policy = Some(policy);
            }
            // They still follow, so that a later policy continues them.
            for mut replica in backups::followers(state).cloned().collect::<Vec<_>>() {
                replica.policy.every_s = 0;
                put_replica(state, replica);
            }
        }
        &BackupChange::Cover { vm, local_s } => cover(state, &txn, vm, local_s),
        &BackupChange::Exclude(vm) => exclude(state, vm),
        &BackupChange::Include { vm, local_s } => {
            state.meta.backups.excluded_vms.remove(&vm);
            if let Some(replica) = backups::main_replica(state, vm).cloned() {
                follow(state, replica, local_s);
            }
        }
        BackupChange::RecordMirror { replica, point } => {
            if let Some(replica) = state.replicas.get(replica).cloned() {
                let mirrored = Some(Mirrored { unix_ms: txn.began_unix_ms, point: point.clone() });
                put_replica(state, Replica { mirrored, ..replica });
            }
        }
    }
    state.touch(Touched::Tasks);
    state.end(context, txn, Phase::Committed(Outcome::default()));
}

/// Gives the replica the policy's settings. A sync that is due stays due, unless the schedule changes.
fn follow(state: &mut State, mut replica: Replica, local_s: u64) {
    let Some(shared) = &state.meta.backups.policy else { return };
    let policy = shared.applied_to(&replica.policy);
    let old = &replica.policy;
    if (policy.every_s, policy.at_s, &policy.time_zone) != (old.every_s, old.at_s, &old.time_zone) {
        replica.scheduled_until_s = local_s;
    }
    if backups::has_lost_domain(state, &replica) {
        replica.domain = shared.domain;
    }
    put_replica(state, Replica { policy, follows_policy: true, ..replica });
}

fn cover(state: &mut State, txn: &Txn, vm: Uuid, local_s: u64) {
    if !backups::is_uncovered(state, vm) {
        return;
    }
    let Ok((name, creation)) = backups::creation(state, vm, local_s) else { return };
    if let Some(replica) = requests::new_replica(state, txn, &name, &creation) {
        follow(state, replica, local_s);
    }
    remove_empty_archives(state);
}

/// VMs that are deleted before their first backup would otherwise use up the limit on replicas.
fn remove_empty_archives(state: &mut State) {
    let is_empty = |replica: &&Replica| replica.task.is_none() && replica.targets().next().is_none();
    let empty = backups::followers(state).filter(is_empty).filter(|replica| is_archived(state, replica));
    for name in empty.map(|replica| replica.name.clone()).collect::<Vec<_>>() {
        remove_replica(state, &name);
    }
}

fn exclude(state: &mut State, vm: Uuid) {
    // A VM that has a replica can be restored, and then keeps its choice.
    let can_return = |id: &&Uuid| state.definitions.contains(id) || replicas_of_vm(state, **id).next().is_some();
    let earlier = state.meta.backups.excluded_vms.iter().filter(can_return);
    state.meta.backups.excluded_vms = earlier.copied().chain([vm]).collect();
    for mut replica in replicas_of_vm(state, vm).cloned().collect::<Vec<_>>() {
        replica.policy.every_s = 0;
        put_replica(state, Replica { follows_policy: false, ..replica });
    }
}

/// Call when a VM loses its definition.
pub(in crate::apply) fn vm_removed(state: &mut State, vm: Uuid, name: &str) {
    if !backs_up_vms(state) {
        return;
    }
    for replica in replicas_of_vm(state, vm).cloned().collect::<Vec<_>>() {
        put_replica(state, Replica { last_vm_name: Some(name.to_owned()), ..replica });
    }
}
