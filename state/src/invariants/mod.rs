//! Invariants that must hold after every entry. Tests check all of them, and debug builds check most. A violation is a
//! bug in `apply`, never bad input.
//!
//! - `chains`: volume chains and shared volumes.
//! - `extents`: the owners of the extents and slots of block domains.
//! - `jobs`: pauses, rate limits and queued attempts.
//! - `leases`: host ids and storage leases.
//! - `live`: transactions on running VMs.
//! - `runs`: running VMs and their attachments.
//! - `tasks`: tasks, their steps and their disks.
//! - `worker_sets`: no worker misses a change of its set.

pub(crate) mod chains;
mod extents;
mod jobs;
mod leases;
mod live;
mod runs;
mod tasks;
mod worker_sets;

pub use worker_sets::WorkerSetCheck;

use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::attachments::AttachmentOwner;
use crate::tables::gc::garbage::Kind as GarbageKind;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Unsettled;
use crate::tables::replicas::Replica;
use crate::tables::txn::Phase;
use crate::tables::work::Owner;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Checks rows and indexes, and returns one message per violation. Costs as much as loading a snapshot.
pub fn check(state: &State) -> Result<(), Vec<String>> {
    let mut violations = check_rules(state).err().unwrap_or_default();
    indexes_match(state, &mut violations);
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

/// Like [`check`], but skips the indexes.
pub fn check_rules(state: &State) -> Result<(), Vec<String>> {
    let mut violations = Vec::new();
    locks_do_not_conflict(state, &mut violations);
    waiters_wait_for_something(state, &mut violations);
    open_txns_hold_their_locks(state, &mut violations);
    jobs_belong_to_running_txns(state, &mut violations);
    catalog_is_consistent(state, &mut violations);
    garbage_names_nothing_live(state, &mut violations);
    trash_is_restorable(state, &mut violations);
    attempts_are_unique_and_live(state, &mut violations);
    crate::invariants::chains::check(state, &mut violations);
    attachments_agree(state, &mut violations);
    extents::check(state, &mut violations);
    jobs::check(state, &mut violations);
    leases::check(state, &mut violations);
    live::check(state, &mut violations);
    runs::check(state, &mut violations);
    tasks::check(state, &mut violations);
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

fn locks_do_not_conflict(state: &State, violations: &mut Vec<String>) {
    let held: Vec<_> = state.locks.values().filter(|lock| lock.granted.is_some()).collect();
    let mut by_resource: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for lock in &held {
        for (resource, mode) in &lock.resources {
            by_resource.entry(resource).or_default().push((lock.id, *mode));
        }
    }
    for (resource, holders) in by_resource {
        for (at, (id, mode)) in holders.iter().enumerate() {
            for (other, other_mode) in &holders[at + 1..] {
                if !mode.agrees_with(*other_mode) && !tasks::is_lock_of_step(state, *id, *other) {
                    violations.push(format!("locks {id} ({mode}) and {other} ({other_mode}) both hold {resource}"));
                }
            }
        }
    }
}

fn waiters_wait_for_something(state: &State, violations: &mut Vec<String>) {
    for lock in state.locks.values().filter(|lock| lock.granted.is_none()) {
        let is_next = |unsettled: &Unsettled| {
            lock.resources.contains_key(&unsettled.resource) && (unsettled.again || lock.id >= unsettled.from)
        };
        if !state.is_blocked(lock) && !state.meta.unsettled.iter().any(is_next) {
            violations.push(format!("lock {} is waiting, but nothing blocks it", lock.id));
        }
    }
}

fn open_txns_hold_their_locks(state: &State, violations: &mut Vec<String>) {
    for txn in state.txns.values() {
        let lock = txn.lock.and_then(|id| state.locks.get(&id));
        let owned = lock.is_some_and(|lock| lock.owner == LockOwner::Txn(txn.id) || lock.txn == Some(txn.id));
        let granted = lock.is_some_and(|lock| lock.granted.is_some());
        let fine = match txn.phase {
            Phase::Running => (owned && granted) || txn.awaits_replica(),
            Phase::Waiting { .. } => owned && !granted && txn.job.is_none() && txn.marker.is_none(),
            Phase::Committed(_) | Phase::Aborted(_) | Phase::Refused(_) => txn.lock.is_none() && txn.job.is_none(),
        };
        if !fine {
            violations.push(format!(
                "transaction {} is {} with lock {:?} and job {:?}",
                txn.id,
                txn.phase.as_str(),
                txn.lock,
                txn.job
            ));
        }
        let works = txn.task().is_some() || txn.step.is_some() || txn.job.is_some() || state.is_leaving_for(txn);
        let is_its_task = |replica: &Replica| replica.task.as_ref().is_some_and(|task| task.id == txn.id);
        let awaits_task = txn.awaits_replica() && state.replicas.values().any(is_its_task);
        if matches!(txn.phase, Phase::Running) && !works && !awaits_task {
            violations.push(format!("transaction {} is running, but has no work", txn.id));
        }
    }
    for lock in state.locks.values() {
        let alive = match lock.owner {
            LockOwner::Txn(id) => state.txns.get(&id).is_some_and(|txn| txn.lock == Some(lock.id)),
            LockOwner::Session(id) => state.sessions.contains(&id),
        };
        let under = lock
            .txn
            .and_then(|id| state.txns.get(&id))
            .map(|txn| txn.lock == Some(lock.id) && txn.client_lock.is_some());
        if lock.txn.is_some() && (under != Some(true) || !matches!(lock.owner, LockOwner::Session(_))) {
            violations.push(format!("lock {} names a transaction that does not run under it", lock.id));
        }
        if !alive {
            violations.push(format!("lock {} has no owner", lock.id));
        }
    }
}

fn jobs_belong_to_running_txns(state: &State, violations: &mut Vec<String>) {
    for job in state.jobs.values() {
        if state.txns.get(&job.txn).is_none_or(|txn| txn.job != Some(job.id)) {
            violations.push(format!("job {} belongs to no running transaction", job.id));
        }
    }
}

fn catalog_is_consistent(state: &State, violations: &mut Vec<String>) {
    for disk in state.disks.values() {
        let placed = state.placements.get(&disk.placement);
        if !placed.is_some_and(|p| p.disk == disk.id && state.domains.contains(&p.domain)) {
            violations.push(format!("disk {} has no placement in a domain", disk.name));
        }
        let mut parent = None;
        for id in &disk.volumes {
            if state.volumes.get(id).is_none_or(|volume| volume.parent != parent) {
                violations.push(format!("disk {} has a broken chain at {id}", disk.name));
            }
            parent = Some(*id);
        }
        if disk.volumes.is_empty() {
            violations.push(format!("disk {} has no volume", disk.name));
        }
    }
    for volume in state.volumes.values() {
        if state.volume_users(volume.id).next().is_none() {
            violations.push(format!("volume {} belongs to no disk", volume.id));
        }
    }
    for placement in state.placements.values() {
        if state.disks.get(&placement.disk).is_none_or(|disk| disk.placement != placement.id) {
            violations.push(format!("placement {} belongs to no disk", placement.id));
        }
    }
}

fn garbage_names_nothing_live(state: &State, violations: &mut Vec<String>) {
    for garbage in state.garbage.values() {
        if garbage.placement.is_some_and(|placement| state.placements.contains(&placement)) {
            violations.push(format!("garbage {} names a live placement", garbage.id));
        }
        if garbage.place.whole_domain && state.domains.contains(&garbage.place.domain) {
            violations.push(format!("garbage {} names a live domain", garbage.id));
        }
        let is_kept = garbage.kind == GarbageKind::ClosedAttempt && garbage.due_ms > state.meta.clock_ms;
        let mut checkpoints = state.jobs.values().filter_map(|job| job.work.checkpoint.as_ref());
        if is_kept && !checkpoints.any(|checkpoint| checkpoint.token == garbage.creator) {
            violations.push(format!("garbage {} is kept, but no job can resume from it", garbage.id));
        }
        if state.index.attempts.contains_key(&garbage.creator) {
            violations.push(format!("garbage {} names the output of a live attempt", garbage.id));
        }
    }
}

fn trash_is_restorable(state: &State, violations: &mut Vec<String>) {
    for row in state.garbage.values() {
        let Some(trash) = &row.trash else { continue };
        let chain: Vec<_> = trash.volumes.iter().map(|volume| volume.id).collect();
        let whole = row.placement == Some(trash.placement.id)
            && row.creator == trash.placement.token
            && row.place.domain == trash.placement.domain
            && trash.disk.placement == trash.placement.id
            && trash.disk.volumes == chain;
        if !whole || row.kind != GarbageKind::Deleted {
            violations.push(format!("trash {} is not a valid deleted disk", row.id));
        }
        if chain.iter().any(|id| !state.volumes.contains(id)) {
            violations.push(format!("trash {} lacks the rows of its volumes", row.id));
        }
        if state.disks.contains(&trash.disk.id) {
            violations.push(format!("disk {} is in the trash and in the catalog", trash.disk.id));
        }
        if row.held.is_some() && row.work.attempt.is_some() {
            violations.push(format!("garbage {} is held and being deleted", row.id));
        }
    }
    let settings = &state.meta.settings;
    for plan in state.gc_plans.values() {
        if plan.items.len() as u64 > settings.gc_plan_items_max {
            violations.push(format!("plan {} has too many rows", plan.id));
        }
    }
    if state.gc_plans.len() as u64 > settings.gc_plans_max.max(1) {
        violations.push("the number of stored plans exceeds the limit".to_owned());
    }
}

fn attempts_are_unique_and_live(state: &State, violations: &mut Vec<String>) {
    let mut tokens = BTreeSet::new();
    let steps = state.txns.values().filter(|txn| !txn.phase.is_final()).filter_map(|txn| txn.step.as_ref());
    let works = steps
        .chain(state.jobs.values().map(|job| &job.work))
        .chain(state.projections.values().map(|projection| &projection.work))
        .chain(state.domains.values().filter_map(|domain| domain.describing.as_deref()))
        .chain(state.garbage.values().map(|garbage| &garbage.work));
    for attempt in works.filter_map(|work| work.attempt.as_ref()) {
        if !tokens.insert(attempt.token) {
            violations.push(format!("token {} was issued twice", attempt.token));
        }
        // An in-place attempt stays assigned to a lost worker until the worker is fenced.
        let unfenced = state.index.attempts.get(&attempt.token).is_some_and(|owner| {
            let txn = state.txn_of(*owner).and_then(|txn| state.txns.get(&txn));
            state.writes_in_place(*owner) && txn.is_some_and(|txn| txn.fencing.is_some())
        });
        if unfenced {
            continue;
        }
        for worker in [Some(attempt.worker), attempt.source_worker].into_iter().flatten() {
            if !state.workers.get(&worker).is_some_and(crate::tables::cluster::workers::Worker::is_live) {
                violations.push(format!("attempt {} is assigned to worker {worker}, which is not live", attempt.token));
            }
        }
    }
    let indexed: BTreeSet<_> = state.index.attempts.keys().copied().collect();
    if indexed != tokens {
        violations.push("the index of attempts does not match the rows".to_owned());
    }
}

fn attachments_agree(state: &State, violations: &mut Vec<String>) {
    let mut by_disk: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for attachment in state.attachments.values() {
        by_disk.entry(attachment.disk).or_default().push(attachment);
        let token = attachment.token;
        if !state.disks.contains(&attachment.disk) || !state.workers.contains(&attachment.worker) {
            violations.push(format!("attachment {token} names a disk or a worker that does not exist"));
        }
        if let AttachmentOwner::Session { id, .. } = &attachment.owner
            && !attachment.is_unfenced()
            && !state.sessions.contains(id)
        {
            violations.push(format!("attachment {token} belongs to session {id}, which has ended"));
        }
    }
    for (disk, attachments) in by_disk {
        let writers = attachments.iter().filter(|attachment| attachment.access == Access::Write).count();
        let is_migration = attachments.iter().all(|at| at.vm().is_some() && at.vm() == attachments[0].vm());
        if writers > 0 && attachments.len() > 1 && !is_migration {
            violations.push(format!("disk {disk} has {writers} writers among {} attachments", attachments.len()));
        }
    }
}

fn indexes_match(state: &State, violations: &mut Vec<String>) {
    let Ok(fresh) = State::from_rows(state.to_rows()) else {
        violations.push("the state cannot be rebuilt from its rows".to_owned());
        return;
    };
    let same = fresh.index.lock_queues == state.index.lock_queues
        && fresh.index.session_locks == state.index.session_locks
        && fresh.index.nonces == state.index.nonces
        && fresh.index.disk_names == state.index.disk_names
        && fresh.index.volume_users == state.index.volume_users
        && fresh.index.trashed == state.index.trashed
        && fresh.index.waiting_projections == state.index.waiting_projections
        && fresh.index.late_writers == state.index.late_writers
        && fresh.index.domain_names == state.index.domain_names
        && fresh.index.due == state.index.due
        && fresh.index.pending == state.index.pending
        && fresh.index.attempts == state.index.attempts
        && fresh.index.by_worker == state.index.by_worker
        && fresh.index.queue == state.index.queue
        && fresh.index.job_slots == state.index.job_slots
        && fresh.index.txns_by_age == state.index.txns_by_age
        && fresh.index.open_txns == state.index.open_txns
        && fresh.index.contents == state.index.contents
        && fresh.index.waiting_garbage == state.index.waiting_garbage
        && fresh.index.trashed_disks == state.index.trashed_disks
        && fresh.index.deleting == state.index.deleting
        && fresh.index.garbage_in == state.index.garbage_in
        && fresh.index.extents == state.index.extents
        && fresh.index.garbage_by_creator == state.index.garbage_by_creator
        && fresh.index.garbage_in_doubt == state.index.garbage_in_doubt
        && fresh.index.lost_writes == state.index.lost_writes
        && fresh.index.projecting == state.index.projecting
        && fresh.index.open_by_age == state.index.open_by_age
        && fresh.index.attachments_in == state.index.attachments_in
        && fresh.index.runs_by_name == state.index.runs_by_name
        && fresh.index.runs_by_worker == state.index.runs_by_worker
        && fresh.index.attempt_garbage == state.index.attempt_garbage
        && fresh.index.locks_held == state.index.locks_held
        && fresh.index.illegal_volumes == state.index.illegal_volumes
        && fresh.index.unsound_volumes == state.index.unsound_volumes
        && fresh.index.pending_merges == state.index.pending_merges
        && fresh.index.unmeasured_disks == state.index.unmeasured_disks
        && fresh.index.later_changes == state.index.later_changes
        && fresh.index.foreign_chains == state.index.foreign_chains
        && fresh.index.finished_txns == state.index.finished_txns
        && fresh.index.attachments_by_disk == state.index.attachments_by_disk
        && fresh.index.attachments_by_worker == state.index.attachments_by_worker
        && fresh.index.attachments_by_session == state.index.attachments_by_session
        && fresh.index.unfenced_attachments == state.index.unfenced_attachments
        && fresh.index.unfenced_by_nonce == state.index.unfenced_by_nonce
        && fresh.index.fencing_txns == state.index.fencing_txns
        && fresh.index.open_tasks == state.index.open_tasks
        && fresh.index.lockspace_txns == state.index.lockspace_txns
        && fresh.index.live_txns == state.index.live_txns
        && fresh.index.leased == state.index.leased
        && fresh.index.describing == state.index.describing
        && fresh.index.finished_noops == state.index.finished_noops;
    if !same {
        violations.push("the indexes differ from the indexes rebuilt from the rows".to_owned());
    }
    if fresh.hash() != state.hash() {
        violations.push("the hash differs from the hash of the state rebuilt from the rows".to_owned());
    }
    let deletions_pend = state.index.pending.iter().any(|owner| matches!(owner, Owner::Deletion(_)));
    if deletions_pend {
        violations.push("a deletion is pending without a collector".to_owned());
    }
}
