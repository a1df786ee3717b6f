//! Derives the next step of a drain, and lists what a drain leaves. A disk that cannot move does not stop the others.

use super::Need;
use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::plan::tasks::filled_domain;
use crate::plan::tasks::space::amount_of;
use crate::replicas::backups;
use crate::shared_storage::block;
use crate::shared_storage::luns;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::gc::garbage::Garbage;
use crate::tables::tasks::Drain;
use crate::tables::tasks::FAILURES_MAX;
use crate::tables::tasks::Goal;
use crate::tables::tasks::LEFTOVERS_MAX;
use crate::tables::tasks::Leftover;
use crate::tables::tasks::Task;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::gc_spec::GarbageOrder;
use crate::tables::work::Owner;
use sdm_proto::block::LunExtents;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// How often a disk is tried if its move fails for one of the `TEMPORARY` reasons.
const TRIES_MAX: u32 = 3;
const TEMPORARY: [Reason; 5] =
    [Reason::ChangedWhileWaiting, Reason::VmNotRunning, Reason::VmMigrating, Reason::GuestPaused, Reason::LockWaitOver];
/// The steps for the mark, for the removal, and for disks that are restored from the trash meanwhile.
const SPARE_STEPS: u64 = 100;
/// A deletion that has failed this often is not waited for.
const DELETION_ATTEMPTS_MAX: u32 = 3;

/// `to` is the domain itself if `lun` is set.
#[must_use]
pub fn drain_goal(state: &State, domain: DomainId, to: DomainId, lun: Option<LunExtents>, makes_thin: bool) -> Goal {
    let steps_max = state.disks_in(domain) * (u64::from(TRIES_MAX) + u64::from(makes_thin)) + SPARE_STEPS;
    let mut drain = Drain { domain, to, lun, steps_max, makes_thin, retention_ms: None, notes: Vec::new() };
    let Some(target) = state.domains.get(&to) else { return Goal::Drain(drain) };
    let name = &target.name;
    let retention_ms = state.retention_ms(domain);
    if retention_ms > state.retention_ms(to) {
        let seconds = retention_ms / 1000;
        let is_new = target.retention_ms.is_none() && state.disks_in(to) == 0;
        drain.retention_ms = is_new.then_some(retention_ms);
        drain.notes.push(if is_new {
            format!("domain {name} gets the retention of the drained domain, {seconds} s").into()
        } else {
            format!("domain {name} keeps deleted disks for a shorter time; to change that: sdm domain set {name} --retention {seconds}s").into()
        });
    }
    if target.block.is_some() && block::layout(state, domain).is_none() {
        let sparse = disks(state, &drain).into_iter().filter(|disk| is_sparse_raw(state, disk));
        let count = sparse.filter(|disk| thinning(state, &drain, disk).is_none()).count() as u64;
        if count > 0 {
            let disks = plural(count, "sparse raw disk");
            let remedy = "--thin converts a disk that is detached and has no snapshots or clones";
            drain.notes.push(format!("{disks} will take the full size in domain {name}; {remedy}").into());
        }
    }
    Goal::Drain(drain)
}

fn is_sparse_raw(state: &State, disk: &Disk) -> bool {
    let base = state.chain(disk.id).next();
    base.is_some_and(|row| row.format == Format::Raw && !row.preallocated && row.allocated_bytes < row.file_size)
}

/// Whether the drain would need less space if it made disks thin.
pub(super) fn could_be_thinner(state: &State, drain: &Drain) -> bool {
    let thin = Drain { makes_thin: true, ..drain.clone() };
    let fills_luns = block::layout(state, drain.to).is_some() && block::layout(state, drain.domain).is_none();
    !drain.makes_thin && fills_luns && disks(state, drain).iter().any(|disk| thinning(state, &thin, disk).is_some())
}

/// The conversion that comes before the disk's move, if any.
pub(super) fn thinning(state: &State, drain: &Drain, disk: &Disk) -> Option<Spec> {
    let spec = Spec::ConvertDisk { disk: disk.id, format: Format::Qcow2, preallocated: false };
    if !drain.makes_thin || !is_sparse_raw(state, disk) || state.plan_admitted(&spec, None).is_err() {
        return None;
    }
    // A disk that cannot move stays as it is. The conversion gets the same answer about saved memory as the move.
    let intent = Intent { discards_saves: true, is_step_of_drain: true };
    conditions::check(state, &Spec::RelocateDisk { disk: disk.id, to: drain.to }, intent).ok().map(|()| spec)
}

pub(super) fn retention_change(state: &State, drain: &Drain) -> Option<Spec> {
    let is_unset = state.domains.get(&drain.to).is_some_and(|target| target.retention_ms.is_none());
    let order = GarbageOrder::SetRetention { domain: drain.to, retention_ms: Some(drain.retention_ms?) };
    is_unset.then_some(Spec::Garbage(order))
}

/// The disks that have to move. Templates come first, so that their clones link the templates' files.
pub(super) fn disks<'s>(state: &'s State, drain: &'s Drain) -> Vec<&'s Disk> {
    let mut disks: Vec<&Disk> = match &drain.lun {
        Some(lun) => luns::disks_on(state, drain.domain, &lun.extents).collect(),
        None => state.disks_in_from(drain.domain, DiskId::default()).collect(),
    };
    disks.sort_by_key(|disk| (!disk.template, &disk.name));
    disks
}

pub(super) fn mark(drain: &Drain, lun: &LunExtents) -> Spec {
    Spec::Domain(DomainChange::Drain { domain: drain.domain, lun: lun.clone(), is_on: true })
}

pub(super) fn removal(drain: &Drain, lun: &LunExtents) -> Spec {
    Spec::Domain(DomainChange::Reduce { domain: drain.domain, lun: lun.clone(), is_lost: false })
}

pub(super) fn need(state: &State, drain: &Drain, task: &Task) -> Result<Need, Refusal> {
    state.known_domain(drain.domain)?;
    let all = disks(state, drain);
    let tries = |disk: &Disk| task.failures.get(&disk.id).map_or(0, |failure| failure.tries);
    let may_move = |disk: &&Disk| {
        task.failures
            .get(&disk.id)
            .is_none_or(|failure| failure.tries < TRIES_MAX && failure.refusal.is_any(&TEMPORARY))
    };
    let mut movable: Vec<&Disk> = all.iter().copied().filter(may_move).collect();
    movable.sort_by_key(|disk| tries(disk));
    let mut steps = Vec::from_iter(retention_change(state, drain).filter(|_| task.done.steps == 0));
    for disk in movable {
        steps.extend(thinning(state, drain, disk));
        steps.push(Spec::RelocateDisk { disk: disk.id, to: drain.to });
    }
    if task.done.steps >= drain.steps_max || task.failures.len() >= FAILURES_MAX {
        steps.clear();
    }
    if let Some(lun) = &drain.lun {
        if luns::with_wwid(state, drain.domain, &lun.wwid).is_none() {
            return Ok(Need::End(Vec::new()));
        }
        if !luns::is_draining(state, drain.domain, &lun.wwid) {
            if task.done.steps > 0 || !task.failures.is_empty() {
                let message = "another command has cancelled the drain of the LUN";
                return Err(
                    Refusal::new(Class::Aborted, Reason::Aborted, message).hint("sdm txn list --kind domain-drain")
                );
            }
            steps.insert(0, mark(drain, lun));
        }
    }
    let mut remaining = amount_of(state, &steps);
    remaining.steps += u64::from(drain.lun.is_some());
    if let Some(spec) = steps.into_iter().next() {
        return Ok(Need::step(state, spec, remaining, false));
    }
    if is_collecting(state, drain.domain) {
        return Ok(Need::Collection(drain.domain));
    }

    let mut left = Vec::new();
    for disk in all {
        left.push(match task.failures.get(&disk.id) {
            Some(failure) => left_disk(disk, failure.refusal.clone()),
            None => leftover(
                "disk",
                &disk.name,
                "was not moved, because the drain has reached its limit of moves or of failures",
                "",
            ),
        });
    }
    left.extend(obstacles(state, drain, |_| true));
    if let Some(lun) = &drain.lun {
        let spec = removal(drain, lun);
        match state.plan_admitted(&spec, None) {
            Err(refusal) if refusal.reason == Reason::DomainInUse => add_blockers(&mut left, &refusal),
            Ok(_) | Err(_) => return Ok(Need::step(state, spec, remaining, true)),
        }
    }
    let left = shortened(left);
    let awaits_host = left.iter().any(|item| item.kind == "worker") || is_releasing(state, drain.domain);
    Ok(if awaits_host { Need::Release { domain: drain.domain, otherwise: left } } else { Need::End(left) })
}

/// The garbage of the domain that is neither trash nor held.
pub(super) fn due_garbage(state: &State, domain: DomainId) -> impl Iterator<Item = &Garbage> {
    state.garbage_in(domain).filter(|row| is_due(state, row))
}

pub(super) fn is_due(state: &State, row: &Garbage) -> bool {
    row.held.is_none() && row.due_ms <= state.meta.clock_ms
}

/// Whether a deletion in the domain runs, or is about to.
pub(super) fn is_collecting(state: &State, domain: DomainId) -> bool {
    let is_reachable = state.check_reachable(domain).is_ok();
    due_garbage(state, domain).any(|row| {
        let can_begin =
            || is_reachable && state.is_collectable(row) && state.choose_worker(Owner::Deletion(row.id)).is_some();
        let is_active = row.work.attempt.is_some() || can_begin();
        is_active && row.work.attempts < DELETION_ATTEMPTS_MAX
    })
}

/// Whether garbage waits for a host to release it, or for its next attempt.
pub(super) fn is_releasing(state: &State, domain: DomainId) -> bool {
    due_garbage(state, domain).any(|row| row.work.attempts < DELETION_ATTEMPTS_MAX)
}

fn leftover(kind: &str, name: &impl ToString, message: &str, hint: &str) -> Leftover {
    let cause = Refusal::new(Class::Precondition, Reason::DomainInUse, message).hint(hint);
    Leftover { kind: kind.to_owned(), name: name.to_string(), cause }
}

pub(super) fn left_disk(disk: &Disk, refusal: Refusal) -> Leftover {
    Leftover {
        kind: "disk".to_owned(),
        name: disk.name.to_string(),
        cause: Refusal { blockers: Vec::new(), ..refusal },
    }
}

fn add_blockers(left: &mut Vec<Leftover>, refusal: &Refusal) {
    for blocker in &refusal.blockers {
        if !left.iter().any(|known| known.kind == blocker.kind && known.name == blocker.id) {
            left.push(leftover(&blocker.kind, &blocker.id, &blocker.description.to_string(), ""));
        }
    }
}

pub(super) fn shortened(mut left: Vec<Leftover>) -> Vec<Leftover> {
    if left.len() > LEFTOVERS_MAX {
        let more = left.split_off(LEFTOVERS_MAX - 1);
        if let Some(first) = more.first() {
            let message = format!("and {} further objects are left", more.len() - 1);
            left.push(leftover(&first.kind, &first.name, &message, "clear the others, and repeat the drain"));
        }
    }
    left
}

/// What stays although all disks have moved. `counts` selects the garbage.
pub(super) fn obstacles(state: &State, drain: &Drain, counts: impl Fn(&Garbage) -> bool) -> Vec<Leftover> {
    let mut left = Vec::new();
    let is_in_the_way = |row: &Garbage| match (&drain.lun, row.placement) {
        (Some(lun), Some(placement)) => luns::uses(state, placement, &lun.extents),
        (Some(_), None) => false,
        (None, _) => true,
    };
    for row in state.garbage_in(drain.domain).filter(|row| counts(row) && is_in_the_way(row)) {
        left.push(left_garbage(state, row));
    }
    if drain.lun.is_some() {
        return left;
    }
    let undecided = luns::count_undecided(state, drain.domain);
    if undecided > 0
        && let Some(domain) = state.domains.get(&drain.domain)
    {
        let message = format!("has {} that came with accepted LUNs", plural(undecided as u64, "undecided placement"));
        left.push(leftover("domain", &domain.name, &message, "sdm backup reconcile --dry-run"));
    }
    if let Some((hint, domain)) = backups::domain_hint(state, drain.domain).zip(state.domains.get(&drain.domain)) {
        left.push(leftover("domain", &domain.name, "still gets the backups of new VMs", hint));
    }
    // A replica follows its disks, and has none before its first sync.
    for replica in state.replicas.values().filter(|replica| replica.domain == drain.domain && !replica.is_removed) {
        if replica.targets().next().is_none() {
            let name = &replica.name;
            let hint =
                format!("sdm replica sync {name}; or create it in the other domain after: sdm replica delete {name}");
            left.push(leftover("replica", name, "has no point that could move", &hint));
        }
    }
    for txn in state.open_txns_from(0).filter(|txn| filled_domain(state, &txn.spec) == Some(drain.domain)) {
        let message = format!("began before the drain, and adds a disk: {}", txn.summary);
        left.push(leftover("transaction", &txn.id, &message, &format!("sdm txn watch {}", txn.id)));
    }
    left
}

fn left_garbage(state: &State, row: &Garbage) -> Leftover {
    let id = row.id;
    let (message, hint) = match &row.trash {
        _ if row.held.is_some() => {
            ("is on hold".to_owned(), format!("sdm gc show {id}; to delete it: sdm gc unhold {id}"))
        }
        Some(trash) if !is_due(state, row) => (
            format!("disk {} is in the trash", trash.disk.name),
            format!("to move it: sdm gc trash restore {id}; to delete it: sdm gc trash purge {id}"),
        ),
        Some(_) | None => ("is not deleted yet".to_owned(), format!("sdm gc show {id}")),
    };
    leftover("garbage", &id, &message, &hint)
}
