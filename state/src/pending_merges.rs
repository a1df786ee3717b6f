//! Decides when the volume of a deleted snapshot is merged in the background, and explains why it is not yet.
//!
//! The merge is an ordinary deletion on the last disk that uses the volume. It waits until no other disk does, because it
//! would otherwise copy shared data and free nothing. It runs under a guest only for a leaf that sdm itself has frozen.

use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Disk;
use crate::tables::catalog::PendingMerge;
use crate::tables::catalog::Volume;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::runs::Uuid;
use crate::tables::txn::Spec;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;

/// A merge can rewrite a whole disk, and no operator has chosen its time. Few at once leave the storage to the guests.
const RUNNING_MAX: usize = 2;

/// The delay after the first failure. Each further one is four times as long, and the last is 11 hours.
const FIRST_DELAY_MS: u64 = 10_000;

/// How long a VM's start or an attachment waits for the worker of a postponed merge, which holds the image locks until it
/// has seen the abort. QEMU would fail at those locks.
pub const CLOSING_MS: u64 = 3_000;

/// Why a merge does not begin now.
enum Obstacle {
    Running,
    Stopped,
    Attached,
    /// A merge replaces the placement, after which the VM could not be restored.
    SavedMemory,
    /// The disk is illegal, or its domain is unreachable or in maintenance.
    Unavailable,
    /// Other work comes first, or the delay after a failure has not passed.
    Busy,
}

/// The volumes of deleted snapshots that are not merged yet, by rising id from `first` on.
pub fn volumes_from(state: &State, first: VolumeId) -> impl Iterator<Item = &Volume> {
    state.index.pending_merges.all.range(first..).filter_map(|id| state.volumes.get(id))
}

/// The disk that uses the volume, if nothing else does.
pub(crate) fn only_user<'s>(state: &'s State, volume: &Volume) -> Option<&'s Disk> {
    let mut users = state.volume_users(volume.id);
    let (Some(VolumeUser::Disk(disk)), None) = (users.next(), users.next()) else { return None };
    state.disks.get(&disk)
}

fn obstacle(state: &State, disk: &Disk, volume: &Volume, merge: &PendingMerge) -> Option<Obstacle> {
    if merge.txn.is_some() {
        return Some(Obstacle::Running);
    }
    if merge.is_stopped {
        return Some(Obstacle::Stopped);
    }
    if state.attachments_of(disk.id).next().is_some() && !may_run_under_guest(state, disk, merge) {
        return Some(Obstacle::Attached);
    }
    if state.saved_disks.from_key(&(disk.id, Uuid::nil())).next().is_some_and(|((saved, _), _)| *saved == disk.id) {
        return Some(Obstacle::SavedMemory);
    }
    let domain = state.domain_of(disk).filter(|domain| domain.state.is_active());
    let is_reachable = domain.is_some_and(|domain| state.workers_reaching(domain.id).any(Worker::takes_work));
    if !is_reachable || state.is_suspended() || state.refuse_illegal(disk).is_err() {
        return Some(Obstacle::Unavailable);
    }
    let is_delayed = state.meta.clock_ms < merge.retry_at_ms;
    let is_locked = !state.locks_at(&Resource::Disk(disk.id)).is_empty()
        || domain.is_some_and(|domain| is_locked_as_a_whole(state, domain.id));
    let is_synced = replicas_of(state, disk.id).any(|replica| replica.task.is_some());
    // If the newest layer is merged first, a large base is rewritten only once.
    let child_merge = state.child_in_chain(disk.id, volume.id).and_then(|child| child.pending_merge.as_ref());
    let follows_child = child_merge.is_some_and(|merge| !merge.is_stopped);
    let has_no_turn = state.index.pending_merges.running.len() >= RUNNING_MAX;
    (is_delayed || is_locked || is_synced || follows_child || has_no_turn).then_some(Obstacle::Busy)
}

fn may_run_under_guest(state: &State, disk: &Disk, merge: &PendingMerge) -> bool {
    // Another try after a slow scan would only pause the guest again.
    let was_too_slow = merge.error.as_ref().is_some_and(|error| error.reason == Reason::QemuScanTooSlow);
    if !merge.under_guest || was_too_slow {
        return false;
    }
    let Some(run) = crate::runs::run_of_disk(state, disk.id) else { return false };
    // The switch would keep the disk locked until the guest runs.
    let is_halted = run.sides.iter().any(|side| side.halt.is_some());
    let has_guard = state.workers.get(&run.worker()).is_some_and(|host| host.takes_work() && host.supports(LEVEL_11));
    has_guard && !is_halted && !run.is_migrating()
}

/// Whether sdm itself has begun the transaction, to merge a volume.
pub(crate) fn is_background_merge(state: &State, txn: TxnId) -> bool {
    state.index.pending_merges.running.values().any(|id| *id == txn)
}

fn is_locked_as_a_whole(state: &State, domain: DomainId) -> bool {
    let resource = Resource::Domain(domain);
    let is_whole = |lock: &&LockSet| matches!(lock.resources.get(&resource), Some(Mode::Shared | Mode::Exclusive));
    state.locks_at(&resource).iter().any(is_whole)
}

/// The transaction that merges the volume, if it is due now.
#[must_use]
pub fn due_merge(state: &State, volume: &Volume) -> Option<Spec> {
    let merge = volume.pending_merge.as_ref()?;
    let disk = only_user(state, volume)?;
    let is_due = obstacle(state, disk, volume, merge).is_none();
    is_due.then_some(Spec::DeleteSnapshot { disk: disk.id, volume: volume.id, in_place: false })
}

/// A running clone cannot merge the volume of another disk.
pub(crate) fn merge_command(state: &State, disk: &Disk, volume: &Volume) -> String {
    let command = format!("sdm snapshot delete {} {}", disk.name, volume.id);
    match crate::runs::run_of_disk(state, disk.id) {
        Some(run) if volume.disk != disk.id => {
            format!("sdm vm stop {}, then {command}", crate::runs::vm_word(state, run))
        }
        Some(_) | None => command,
    }
}

/// What the merge waits for, if the volume is a deleted snapshot.
#[must_use]
pub fn status_text(state: &State, volume: &Volume) -> Option<String> {
    let merge = volume.pending_merge.as_ref()?;
    let Some(disk) = only_user(state, volume) else {
        return Some("waits until only one disk uses the volume; disks in the trash count".to_owned());
    };
    let command = merge_command(state, disk, volume);
    let status = match obstacle(state, disk, volume, merge) {
        Some(Obstacle::Running) => return merge.txn.map(|txn| format!("runs in transaction {txn}")),
        Some(Obstacle::Stopped) => format!("is stopped (to merge it: {command})"),
        Some(Obstacle::Attached) if volume.disk == disk.id && crate::runs::run_of_disk(state, disk.id).is_some() => {
            format!("waits until the VM stops (to merge it now: {command})")
        }
        Some(Obstacle::Attached) => format!("waits until disk {} is detached", disk.name),
        Some(Obstacle::SavedMemory) => format!("waits while a saved VM needs disk {} unchanged", disk.name),
        Some(Obstacle::Unavailable) => format!("waits until disk {} is legal and its domain is usable", disk.name),
        Some(Obstacle::Busy) | None => "waits for its turn".to_owned(),
    };
    Some(match &merge.error {
        Some(error) => format!("{status}; last error: {}", error.message),
        None => status,
    })
}

/// The delay after a merge that had `failures` earlier ones.
pub(crate) fn delay_ms(failures: u32) -> u64 {
    FIRST_DELAY_MS.saturating_mul(4_u64.saturating_pow(failures))
}

/// Whether a merge has just given way, so that its worker may still have the disk's files open.
#[must_use]
pub fn is_closing(state: &State, disk: DiskId) -> bool {
    was_postponed_within(state, disk, CLOSING_MS)
}

pub(crate) fn was_postponed_within(state: &State, disk: DiskId, within_ms: u64) -> bool {
    let mut merges = state.chain(disk).filter_map(|row| row.pending_merge.as_ref());
    merges.any(|merge| {
        let is_postponed = merge.error.as_ref().is_some_and(|error| error.reason == Reason::MergePostponed);
        let ended_ms = merge.retry_at_ms.saturating_sub(delay_ms(merge.failures.saturating_sub(1)));
        is_postponed && state.meta.clock_ms < ended_ms.saturating_add(within_ms)
    })
}
