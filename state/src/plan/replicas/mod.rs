//! Plans the transaction that adds a point, and keeps a replica's disks read-only.
//!
//! - `requests`: the checks of what users and the schedule ask for.
//! - `backups`: the policy that gives each VM a replica.
//! - `anchors`: the snapshots on the sources, and their renewal by active commits.
//! - `shared_anchors`: one anchor for all replicas of a disk, and the old leaves that each of them has yet to copy.
//! - `health`: damaged files, sound points, and the files that are due for verification.
//! - `expiry`: the points that the retention drops, and their merges.
//! - `locations`: the domains that have a replica's points.
//! - `locks`: lets syncs and readers of snapshots run beside each other.
//! - `lost_writes`: the sources that differed from their old leaves after an active commit.

pub mod anchors;
pub mod backups;
pub mod expiry;
pub mod health;
pub mod locations;
pub(crate) mod locks;
pub mod lost_writes;
mod requests;
pub(crate) mod shared_anchors;

use crate::plan::conditions::Use;
use crate::plan::conditions::usable_disk;
use crate::runs::GUEST_CHAIN_MAX;
use crate::runs::has_guest_limit;
use crate::shared_storage::block;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::is_archived;
use crate::tables::later_changes::LaterChange;
use crate::tables::replicas::RETIRED_MAX;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_11;
use std::collections::BTreeSet;

use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

pub(crate) use self::requests::next_steps;
pub(super) use self::requests::plan_change;
use self::requests::present_replica;
pub(crate) use self::requests::warnings;
use super::Plan;
use super::disk_label;
use super::disk_name;
use super::increments::copied_chain;
use super::plan;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::replicas::CHAIN_MAX;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::txn::Spec;
use sdm_proto::feature_level::LEVEL_10;

/// A disk's chain gets two more layers than it has points: the leaf, and the new point before the retention runs.
pub(crate) const SPARE_LAYERS: u64 = 2;
/// The anchors that may exceed `chain_max`: an old and a new one for each of two replicas.
const EXTRA_ANCHORS_MAX: usize = 4;
/// A failed scheduled sync is repeated this often, after a pause that grows by `RETRY_PAUSE_MS` each time.
const RETRIES_MAX: u32 = 3;
const RETRY_PAUSE_MS: u64 = 10 * 60_000;

/// # Errors
/// `REPLICA_NOT_FOUND`.
pub fn known_replica<'s>(state: &'s State, name: &Name) -> Result<&'s Replica, Refusal> {
    let missing = || {
        Refusal::new(Class::NotFound, Reason::ReplicaNotFound, format!("there is no replica {name}"))
            .hint("sdm replica list")
    };
    state.replicas.get(name).ok_or_else(missing)
}

/// The name of a replica's disk or anchor. `None` if it is too long.
pub(crate) fn derived_name(replica: &Name, rest: &Name) -> Option<Name> {
    format!("{replica}.{rest}").parse().ok()
}

/// The disk that a reconcile has found with the points of this source, for a replica that the backup lacks.
pub(crate) fn recovered_target(state: &State, replica: &Name, source: &Name, domain: DomainId) -> Option<DiskId> {
    let disk = state.disk_named(&derived_name(replica, source)?)?;
    let is_recovered =
        matches!(disk.later_change.as_deref(), Some(LaterChange::OfReplica { replica: of, .. }) if of == replica);
    let is_unused = state.attachments_of(disk.id).next().is_none() && replicas_of(state, disk.id).next().is_none();
    (is_recovered && is_unused && state.domain_of_disk(disk.id) == Some(domain)).then_some(disk.id)
}

/// A free name for a chain beside the disk's present one, such as `web.data.old-1`.
pub(crate) fn spare_name(state: &State, replica: &Replica, disk: &ReplicaDisk, word: &str) -> Option<Name> {
    // The second stem is for a disk whose name is too long.
    let stems = [disk.name.to_string(), format!("disk-{}", disk.source)];
    let mut texts =
        stems.iter().flat_map(|stem| (1..=100).map(move |number| format!("{}.{stem}.{word}-{number}", replica.name)));
    texts.find_map(|text| text.parse().ok().filter(|name| state.disk_named(name).is_none()))
}

/// Whether a regular sync is due at this local time. Missed ones count as one.
pub(crate) fn is_slot_due(replica: &Replica, local_s: u64) -> bool {
    // A clock that was once ahead must not stop the schedule. The end of summer time goes back by less.
    let was_ahead = replica.scheduled_until_s > local_s.saturating_add(2 * 3_600);
    replica.policy.next_after(replica.scheduled_until_s).is_some_and(|next| next <= local_s || was_ahead)
}

/// Whether the schedule starts a sync now.
#[must_use]
pub fn is_due(state: &State, replica: &Replica, local_s: u64) -> bool {
    let retry_ms = replica.ended_ms.saturating_add(RETRY_PAUSE_MS * u64::from(replica.failures));
    let retries =
        replica.policy.every_s > 0 && (1..=RETRIES_MAX).contains(&replica.failures) && retry_ms <= state.meta.clock_ms;
    let is_idle = replica.task.is_none() && !replica.is_removed;
    is_idle
        && (is_slot_due(replica, local_s) || retries)
        && !is_source_busy(state, replica)
        && !is_archived(state, replica)
}

/// Whether another replica of one of the sources is being synced. Its copy can outlast a step's wait for locks.
fn is_source_busy(state: &State, replica: &Replica) -> bool {
    let mut others = replica.sources().flat_map(|disk| replicas_of(state, disk.source));
    state.meta.feature_level >= LEVEL_10 && others.any(|other| other.pending_point().is_some())
}

/// The most volumes of a replica's disk.
fn chain_max(state: &State) -> u64 {
    if state.meta.feature_level >= LEVEL_10 { CHAIN_MAX } else { state.meta.settings.chain_max }
}

pub(super) fn plan_point(
    state: &State,
    name: &Name,
    domain: DomainId,
    point: &Point,
    copies: &[PointCopy],
) -> Result<Plan, Refusal> {
    let replica = present_replica(state, name)?;
    if backs_up_vms(state) && !state.domains.contains(&domain) {
        let message = format!("the domain of replica {name} is no longer in the cluster");
        return Err(Refusal::new(Class::NotFound, Reason::DomainNotFound, message)
            .hint(format!("run `sdm replica delete {name}`, and then back up to another domain")));
    }
    let domain = state.known_domain(domain)?;
    let mut locks = vec![(Resource::Domain(domain.id), Mode::IntentExclusive)];
    let mut objects = vec![format!("replica/{name}")];
    for copy in copies {
        let (source, own) = state.known_disk(copy.source)?;
        state.refuse_illegal(source)?;
        if copied_chain(state, copy).is_none() || (copy.since.is_some() && replica.must_compare.is_some()) {
            let message = format!("the snapshots of disk {} changed during the sync", source.name);
            return Err(Refusal::new(Class::Precondition, Reason::ChangedWhileWaiting, message)
                .hint(format!("sdm replica sync {name}")));
        }
        locks.extend([(Resource::Domain(own.id), Mode::IntentShared), (Resource::Disk(source.id), Mode::Shared)]);
        locks.extend(state.base_locks(source));
        objects.push(disk_label(source));
        match copy.target {
            Some(target) => {
                let (target, target_domain) = usable_disk(state, target, Use::AddPoint)?;
                if copy.sound_layers.is_none() {
                    state.refuse_illegal(target)?;
                    check_room_for_point(state, replica, target)?;
                }
                if !copy.is_full() {
                    let kept = state.chain(target.id).take(copy.sound_layers.unwrap_or(usize::MAX));
                    refuse_unconfirmed(state, target, kept)?;
                }
                locks.push((Resource::Disk(target.id), Mode::Exclusive));
                if state.meta.feature_level >= LEVEL_10 {
                    // A replica's disks move one at a time.
                    locks.push((Resource::Domain(target_domain.id), Mode::IntentExclusive));
                }
            }
            None => {
                check_room_for_chain(replica, source)?;
                state.check_new_disk(&copy.name)?;
                locks.push(disk_name(&copy.name));
            }
        }
    }
    Ok(plan(locks, format!("copy point {} to replica {name} in {}", point.name, domain.name), &objects))
}

fn check_room_for_point(state: &State, replica: &Replica, target: &Disk) -> Result<(), Refusal> {
    if (target.volumes.len() as u64) < chain_max(state) {
        return Ok(());
    }
    if state.meta.feature_level < LEVEL_10 {
        return state.check_room_for_leaf(target);
    }
    let name = &replica.name;
    let message = format!("disk {} has {CHAIN_MAX} volumes, because expired points were not merged", target.name);
    let mut hint = format!("sdm replica set {name} --prune");
    let recovered = state.chain(target.id).find(|row| health::is_recovered(replica, row));
    if let Some(snapshot) = recovered.and_then(|row| row.snapshot.as_ref()) {
        let delete = format!("sdm snapshot delete {} {}", target.name, snapshot.name);
        hint = format!("the points from after the cluster's backup never expire, so delete one: {delete}; or: {hint}");
    }
    if health::is_damaged(state, replica) {
        hint += &format!("; damaged points stay until you drop them: sdm replica drop {name}");
    }
    Err(Refusal::new(Class::Exhausted, Reason::ChainTooLong, message).hint(hint))
}

fn check_room_for_chain(replica: &Replica, source: &Disk) -> Result<(), Refusal> {
    if replica.disks.iter().filter(|disk| disk.is_retired() && disk.source == source.id).count() < RETIRED_MAX {
        return Ok(());
    }
    let name = &replica.name;
    let message =
        format!("syncs of replica {name} have already started {RETIRED_MAX} new chains for disk {}", source.name);
    Err(Refusal::new(Class::Exhausted, Reason::ReplicaDamaged, message).hint(format!(
        "fix the storage, and run `sdm replica verify {name}`; then drop the old chains' points: sdm replica drop {name}, \
         or sdm replica set {name} --keep COUNTS --prune"
    )))
}

/// Whether a sync may take this snapshot although the disk has `chain_max` volumes, as a promoted replica can have.
pub(crate) fn has_room_for_anchor(state: &State, disk: &Disk, name: &Name) -> bool {
    let entries = replicas_of(state, disk.id).flat_map(Replica::current_disks).filter(|own| own.source == disk.id);
    let anchors: BTreeSet<&VolumeId> = entries.flat_map(|own| &own.snapshots).collect();
    let most = if has_guest_limit(state, disk) { GUEST_CHAIN_MAX } else { CHAIN_MAX };
    let has_room = (disk.volumes.len() as u64) < most && anchors.len() < EXTRA_ANCHORS_MAX;
    state.meta.feature_level >= LEVEL_11 && has_room && locks::is_anchor(state, disk.id, name)
}

/// Whether the domain has this much free space, as far as the cluster knows.
fn has_space(state: &State, domain: DomainId, bytes: u64) -> bool {
    match block::capacity(state, domain) {
        Some(capacity) => bytes <= capacity.free_bytes,
        None => state.check_space(domain, bytes).is_ok(),
    }
}

pub(super) fn plan_verification(state: &State, disk: DiskId, volume: VolumeId) -> Result<Plan, Refusal> {
    let (disk, domain) = state.known_disk(disk)?;
    state.place_in_chain(disk, volume)?;
    let locks = vec![(Resource::Domain(domain.id), Mode::IntentShared), (Resource::Disk(disk.id), Mode::Shared)];
    let summary = format!("verify {} of disk {} in {}", state.snapshot_word(disk, volume), disk.name, domain.name);
    Ok(plan(locks, summary, &[disk_label(disk)]))
}

/// Whether the operation removes only what the disk's replica no longer needs.
pub(super) fn is_expiry(state: &State, disk: &Disk, spec: &Spec) -> bool {
    let Some(replica) = holding_replica(state, disk.id) else { return false };
    if expiry::permits(state, replica, spec) {
        return true;
    }
    if let Spec::DeleteSnapshot { volume, in_place: false, .. } = spec {
        // The recovery of a cluster can leave snapshots that are no points.
        let snapshot = state.volumes.get(volume).and_then(|row| row.snapshot.as_ref());
        let is_no_point = snapshot.is_some_and(|snapshot| replica.point(&snapshot.name).is_none());
        return is_no_point && disk.volumes.iter().rev().nth(1) != Some(volume);
    }
    matches!(spec, Spec::DeleteDisk { .. }) && replica.is_removed
}

pub(super) fn refuse_replica(state: &State, disk: &Disk) -> Result<(), Refusal> {
    let Some(Replica { name, .. }) = holding_replica(state, disk.id) else { return Ok(()) };
    let message = format!("disk {} holds the points of replica {name}, and only a sync changes it", disk.name);
    Err(Refusal::new(Class::Precondition, Reason::ReplicaReadOnly, message).hint(format!(
        "for a copy: sdm replica restore {name} --to DOMAIN; for the disk itself: sdm replica promote {name}"
    )))
}

/// Refuses to read an illegal disk, unless the snapshot is a replica's point below all illegal volumes.
pub(super) fn refuse_illegal_source(state: &State, disk: &Disk, snapshot: Option<VolumeId>) -> Result<(), Refusal> {
    let is_sound = state.chain(disk.id).take_while(|row| row.legal).any(|row| Some(row.id) == snapshot);
    if is_sound && holding_replica(state, disk.id).is_some() { Ok(()) } else { state.refuse_illegal(disk) }
}

/// An old worker would also build a replica's disk without its manifest.
pub(crate) fn needs_new_worker(state: &State, spec: &Spec) -> bool {
    spec.describe().needs_new_worker
        || matches!(spec, Spec::FlattenDisk { disk } | Spec::DeleteSnapshot { disk, .. } if holding_replica(state, *disk).is_some())
}

/// Refuses work that needs a new worker, if there is none.
pub(crate) fn check_workers(state: &State, spec: &Spec) -> Result<(), Refusal> {
    if !needs_new_worker(state, spec) || state.workers.values().any(|row| row.takes_work() && row.supports(LEVEL_9)) {
        return Ok(());
    }
    let message = "no live worker runs a release that supports increments and replicas";
    Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade the workers: sdm worker list"))
}

/// Whether the operation writes the files of a replica, to which a worker of release 0.3 gives no stable names.
pub(super) fn needs_stable_names(state: &State, spec: &Spec) -> bool {
    let is_on_replica = spec.describe().disk.is_some_and(|disk| holding_replica(state, disk).is_some());
    state.meta.feature_level >= LEVEL_10 && (is_on_replica || matches!(spec, Spec::AddPoint { .. }))
}

/// Dry-run warnings for deleting a disk that replicas copy.
pub(crate) fn source_warnings(state: &State, disk: DiskId) -> Vec<String> {
    let warning = |replica: &Replica| {
        replica.sources().find(|own| own.source == disk)?;
        let mut chains = replica.disks.iter().filter(|own| own.source == disk).filter_map(|own| own.target);
        let has_point = |target| replica.points.iter().any(|point| health::is_sound_on(state, target, point));
        let what = if chains.any(has_point) { "keeps its backups" } else { "has no sound backup of it" };
        Some(format!("replica {} {what}, and continues without it", replica.name))
    };
    replicas_of(state, disk).filter_map(warning).collect()
}

/// Dry-run warnings for deleting the snapshot in this volume.
pub(crate) fn anchor_warnings(state: &State, disk: DiskId, volume: VolumeId) -> Vec<String> {
    let id = state.volumes.get(&volume).and_then(Volume::snapshot_id);
    let is_anchor = |own: &ReplicaDisk| own.source == disk && id.is_some() && own.snapshots.last().copied() == id;
    let replicas = replicas_of(state, disk).filter(|replica| replica.disks.iter().any(is_anchor));
    replicas.map(|replica| format!("the next sync of replica {} must read the whole disk", replica.name)).collect()
}
