//! Plans the requests about replicas and the transaction that adds a point, and keeps a replica's disks read-only.
//!
//! - `anchors`: the snapshots on the sources, and their renewal by active commits.
//! - `health`: damaged files, sound points, and the files that are due for verification.
//! - `expiry`: the points that the retention drops, and their merges.
//! - `locks`: lets syncs and readers of snapshots run beside each other.
//! - `lost_writes`: the sources that differed from their old leaves after an active commit.

pub mod anchors;
pub mod expiry;
pub mod health;
pub(crate) mod locks;
pub mod lost_writes;

use crate::plan::tasks::builds::restore_lock;
use crate::plan::vm::definitions;
use crate::tables::txn::MergeMethod;
use sdm_proto::feature_level::LEVEL_9;
use std::collections::BTreeSet;

use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

use self::locks::has_reader;
use super::Plan;
use super::disk_label;
use super::disk_name;
use super::domain::ovf_store;
use super::increments::copied_chain;
use super::plan;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Volume;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::replicas::CHAIN_MAX;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::Policy;
use crate::tables::replicas::PolicyChange;
use crate::tables::replicas::REPLICAS_MAX;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaChange;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::txn::Spec;
use crate::tables::txn::description::LeafUse;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::limits::REPLICA_DISKS_MAX;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::values::retention::DAY_S;

/// Leaves room in the names of its disks and anchors.
const NAME_BYTES_MAX: usize = 64;
/// A disk's chain gets two more layers than it has points: the leaf, and the new point before the retention runs.
pub(crate) const SPARE_LAYERS: u64 = 2;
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
    is_idle && (is_slot_due(replica, local_s) || retries) && !is_source_busy(state, replica)
}

/// Whether another replica of one of the sources is being synced. Its copy can outlast a step's wait for locks.
fn is_source_busy(state: &State, replica: &Replica) -> bool {
    let mut others = replica.sources().flat_map(|disk| replicas_of(state, disk.source));
    state.meta.feature_level >= LEVEL_10 && others.any(|other| other.pending_point().is_some())
}

fn invalid(message: String, hint: impl Into<String>) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadReplica, message).hint(hint.into())
}

pub(super) fn plan_change(state: &State, name: &Name, change: &ReplicaChange) -> Result<Plan, Refusal> {
    let mut objects = vec![format!("replica/{name}")];
    let mut summary = match change {
        ReplicaChange::Create { disks, domain, policy, .. } => {
            let domain = state.known_domain(*domain)?;
            check_new(state, name, disks, domain, policy)?;
            check_policy(state, &Policy::default().with(policy))?;
            if disks.iter().all(|disk| policy.exclude.contains(&Exclusion::Disk(*disk))) {
                return Err(invalid("all disks are excluded".to_owned(), "exclude fewer disks"));
            }
            objects.extend(disks.iter().filter_map(|disk| state.disks.get(disk)).map(disk_label));
            format!("create replica {name} of {} in {}", plural(disks.len() as u64, "disk"), domain.name)
        }
        ReplicaChange::Set { policy, prune, .. } => {
            let replica = present_replica(state, name)?;
            check_policy(state, &replica.policy.with(policy))?;
            if (*prune || policy.changes_disks()) && replica.task.is_some() {
                return Err(busy(name, "is being synced"));
            }
            if *prune && replica.targets().any(|disk| has_reader(state, disk)) {
                return Err(busy(name, "is being read by a restore or an export").hint("sdm txn list --open"));
            }
            if *prune && policy.changes_disks() {
                // The plan could not name the points that the prune destroys.
                let message = "a prune cannot also exclude or include disks".to_owned();
                return Err(invalid(message, "change the disks first, and then prune"));
            }
            check_holds(state, replica, policy)?;
            check_included(state, replica, policy)?;
            match (&policy.hold[..], &policy.unhold[..]) {
                _ if *prune => format!("change the settings of replica {name}, and expire its points"),
                ([point], []) => format!("hold point {point} of replica {name}"),
                ([], [point]) => format!("end the hold on point {point} of replica {name}"),
                _ => format!("change the settings of replica {name}"),
            }
        }
        ReplicaChange::Sync { is_scheduled, local_s, .. } => {
            let replica = present_replica(state, name)?;
            if replica.task.is_some() {
                return Err(busy(name, "is being synced"));
            }
            if *is_scheduled && !is_due(state, replica, *local_s) {
                return Err(busy(name, "was synced already"));
            }
            format!("sync replica {name}")
        }
        ReplicaChange::Promote | ReplicaChange::PromoteVm(_) => {
            let replica = present_replica(state, name)?;
            let Some(point) = replica.points.last() else {
                let message = format!("replica {name} has no restore point");
                return Err(Refusal::new(Class::Precondition, Reason::PointNotFound, message)
                    .hint(format!("sdm replica sync {name}")));
            };
            let mut files = replica.targets_of(point).into_iter().flat_map(|disk| state.chain(disk));
            if state.meta.feature_level >= LEVEL_10 && files.any(health::is_unsound) {
                return Err(health::damage_refusal(state, replica));
            }
            objects.extend(replica.disks.iter().filter_map(|disk| state.disks.get(&disk.target?)).map(disk_label));
            format!("promote replica {name} to ordinary disks, with the data of point {}", point.name)
        }
        ReplicaChange::Delete => {
            let replica = known_replica(state, name)?;
            if let Some(point) = replica.policy.held.iter().find(|point| replica.point(point).is_some()) {
                let message = format!("point {point} of replica {name} is on hold");
                return Err(Refusal::new(Class::Precondition, Reason::PointHeld, message)
                    .hint(format!("sdm replica unhold {name} {point}")));
            }
            let points = replica.points.len() as u64;
            format!("delete replica {name} with {}", plural(points, "restore point"))
        }
    };
    let mut locks = vec![(Resource::Name(format!("replica/{name}")), Mode::Exclusive)];
    // The request of an earlier level must keep its lock set.
    if *change == ReplicaChange::Delete && !state.locks_at(&restore_lock(name)).is_empty() {
        locks.push((restore_lock(name), Mode::Exclusive));
    }
    if let ReplicaChange::PromoteVm(promoted) = change {
        let definition = &promoted.definition;
        let targets: Vec<DiskId> = known_replica(state, name)?.targets().collect();
        definitions::check_new_vm(state, definition, true, |disk| targets.contains(&disk))?;
        locks.push((crate::runs::disks_lock(definition.id), Mode::Exclusive));
        objects.push(format!("vm/{}", crate::runs::definition_word(state, definition)));
        summary += &format!(", and define VM {}", crate::runs::vm_label(&definition.name));
    }
    Ok(plan(locks, summary, &objects))
}

fn busy(name: &Name, what: &str) -> Refusal {
    Refusal::new(Class::Precondition, Reason::ReplicaBusy, format!("replica {name} {what}"))
        .hint(format!("sdm replica show {name}"))
}

fn present_replica<'s>(state: &'s State, name: &Name) -> Result<&'s Replica, Refusal> {
    Some(known_replica(state, name)?)
        .filter(|replica| !replica.is_removed)
        .ok_or_else(|| busy(name, "is being removed"))
}

fn check_new(
    state: &State,
    name: &Name,
    disks: &[DiskId],
    domain: &Domain,
    policy: &PolicyChange,
) -> Result<(), Refusal> {
    if state.replicas.contains(name) {
        let hint = format!("choose another name, or see `sdm replica show {name}`");
        return Err(
            Refusal::new(Class::Conflict, Reason::ReplicaExists, format!("replica {name} already exists")).hint(hint)
        );
    }
    if state.replicas.len() >= REPLICAS_MAX {
        let message = format!("the limit of {REPLICAS_MAX} replicas is reached");
        return Err(Refusal::new(Class::Exhausted, Reason::TooManyReplicas, message)
            .hint("delete unused replicas: sdm replica list"));
    }
    if name.as_str().len() > NAME_BYTES_MAX {
        return Err(invalid(
            format!("a replica's name has at most {NAME_BYTES_MAX} characters"),
            "choose a shorter name",
        ));
    }
    if !(1..=RUN_DISKS_MAX).contains(&disks.len()) || BTreeSet::from_iter(disks).len() < disks.len() {
        return Err(invalid(format!("a replica needs 1 to {RUN_DISKS_MAX} different disks"), "name each disk once"));
    }
    for id in disks.iter().filter(|id| !policy.exclude.contains(&Exclusion::Disk(**id))) {
        let disk = check_source(state, *id, domain)?;
        let too_long =
            || invalid(format!("{name}.{} is too long for a disk's name", disk.name), "choose a shorter name");
        state.check_new_disk(&derived_name(name, &disk.name).ok_or_else(too_long)?)?;
    }
    Ok(())
}

fn check_source<'s>(state: &'s State, id: DiskId, domain: &Domain) -> Result<&'s Disk, Refusal> {
    let (disk, own) = state.known_disk(id)?;
    refuse_replica(state, disk)?;
    ovf_store::refuse_use(state, &Spec::FlattenDisk { disk: id })?;
    if disk.template {
        let hint = format!("copy it instead: sdm disk copy {} NAME --to {}", disk.name, domain.name);
        return Err(invalid(format!("disk {} is a template, which never changes", disk.name), hint));
    }
    if own.id == domain.id {
        let message = format!("disk {} is in {} itself, so that domain cannot hold its backup", disk.name, domain.name);
        return Err(invalid(message, "choose another domain: sdm domain list"));
    }
    Ok(disk)
}

/// Checks the disks that a request adds to a replica.
fn check_included(state: &State, replica: &Replica, change: &PolicyChange) -> Result<(), Refusal> {
    for included in &change.include {
        let Exclusion::Disk(id) = included else { continue };
        if replica.disks.iter().any(|disk| disk.source == *id) {
            continue;
        }
        let disk = check_source(state, *id, state.known_domain(replica.domain)?)?;
        if replica.vm.is_some() && !replica.policy.excludes(*id) {
            let message = format!("replica {} follows its VM, and does not exclude disk {}", replica.name, disk.name);
            return Err(invalid(message, "attach the disk to the VM; the next sync then includes it"));
        }
        if replica.disks.len() + change.include.len() > REPLICA_DISKS_MAX {
            return Err(invalid(format!("a replica has at most {REPLICA_DISKS_MAX} disks"), "use a second replica"));
        }
    }
    Ok(())
}

fn check_holds(state: &State, replica: &Replica, change: &PolicyChange) -> Result<(), Refusal> {
    let name = &replica.name;
    if let Some(point) = change.hold.iter().chain(&change.unhold).find(|point| replica.point(point).is_none()) {
        let message = format!("replica {name} has no point {point}");
        return Err(
            Refusal::new(Class::NotFound, Reason::PointNotFound, message).hint(format!("sdm replica show {name}"))
        );
    }
    // Any other merge is planned again before it commits, so a hold stops it.
    let step = replica.task.as_ref().and_then(|task| state.txns.get(&task.step?));
    if !change.hold.is_empty() && step.is_some_and(|txn| txn.merges_by(MergeMethod::CopyUp)) {
        return Err(busy(name, "is being pruned"));
    }
    Ok(())
}

/// The most volumes of a replica's disk.
fn chain_max(state: &State) -> u64 {
    if state.meta.feature_level >= LEVEL_10 { CHAIN_MAX } else { state.meta.settings.chain_max }
}

fn check_policy(state: &State, policy: &Policy) -> Result<(), Refusal> {
    super::throttle::check_rate(policy.limit)?;
    let most = chain_max(state).saturating_sub(SPARE_LAYERS);
    let kept = policy.keep.total() + policy.held.len() as u64;
    if kept > most {
        let holds = if policy.held.is_empty() { "" } else { " and the holds" };
        let message = format!("the retention {}{holds} can keep {kept} points; the limit is {most}", policy.keep);
        return Err(invalid(message, "keep fewer points, or use a second replica for the older ones"));
    }
    if policy.verify_every_s().max(policy.keep_replaced_s()) > 366 * DAY_S || policy.excluded.len() > REPLICA_DISKS_MAX
    {
        let message =
            format!("a replica's times are at most a year, and it has at most {REPLICA_DISKS_MAX} exclusions");
        return Err(invalid(message, "sdm replica set --help"));
    }
    if u64::from(policy.at_s) >= DAY_S || policy.every_s > 366 * DAY_S {
        return Err(invalid(
            "the schedule needs a time of day, and an interval of at most a year".to_owned(),
            "sdm replica set --help",
        ));
    }
    Ok(())
}

pub(super) fn plan_point(
    state: &State,
    name: &Name,
    domain: DomainId,
    point: &Point,
    copies: &[PointCopy],
) -> Result<Plan, Refusal> {
    let replica = present_replica(state, name)?;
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
                let (target, target_domain) = state.changeable_disk(target, "sync")?;
                if copy.sound_layers.is_none() {
                    state.refuse_illegal(target)?;
                    check_room_for_point(state, replica, target)?;
                }
                locks.push((Resource::Disk(target.id), Mode::Exclusive));
                if state.meta.feature_level >= LEVEL_10 {
                    // A replica's disks move one at a time.
                    locks.push((Resource::Domain(target_domain.id), Mode::IntentExclusive));
                }
            }
            None => {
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
    Err(Refusal::new(Class::Exhausted, Reason::ChainTooLong, message).hint(format!("sdm replica set {name} --prune")))
}

pub(super) fn plan_verification(state: &State, disk: DiskId, volume: VolumeId) -> Result<Plan, Refusal> {
    let (disk, domain) = state.known_disk(disk)?;
    state.place_in_chain(disk, volume)?;
    let locks = vec![(Resource::Domain(domain.id), Mode::IntentShared), (Resource::Disk(disk.id), Mode::Shared)];
    let summary = format!("verify {} of disk {} in {}", state.snapshot_word(disk, volume), disk.name, domain.name);
    Ok(plan(locks, summary, &[disk_label(disk)]))
}

/// Refuses to change the data or the points of a replica's disk, or to move or delete it.
pub(super) fn refuse_change(state: &State, spec: &Spec) -> Result<(), Refusal> {
    let description = spec.describe();
    let Some((disk, replica)) = description.disk.and_then(|id| state.disks.get(&id).zip(holding_replica(state, id)))
    else {
        return Ok(());
    };
    let is_allowed = if expiry::permits(state, replica, spec) {
        true
    } else if let Spec::DeleteSnapshot { volume, in_place: false, .. } = spec {
        // The recovery of a cluster can leave snapshots that are no points.
        let snapshot = state.volumes.get(volume).and_then(|row| row.snapshot.as_ref());
        snapshot.is_some_and(|snapshot| replica.points.iter().all(|point| point.name != snapshot.name))
            && disk.volumes.iter().rev().nth(1) != Some(volume)
    } else if let Spec::DeleteDisk { .. } = spec {
        replica.is_removed
    } else {
        // `check_attachable` refuses a writer.
        matches!(spec, Spec::FlattenDisk { .. } | Spec::RelocateDisk { .. } | Spec::Attachment(_) | Spec::Vm(_))
            || (description.leaf_use != Some(LeafUse::Subject) && !description.freezes_leaf)
    };
    if is_allowed {
        return Ok(());
    }
    refuse_replica(state, disk).map_err(|refusal| {
        if !matches!(spec, Spec::MoveDisk { .. }) {
            return refusal;
        }
        refusal.hint(format!("to move it with its points: sdm disk move {} --to DOMAIN --keep-sharing", disk.name))
    })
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

/// What follows the commit, for a dry run.
pub(crate) fn next_steps(change: &ReplicaChange) -> &'static str {
    match change {
        ReplicaChange::Set { prune: true, .. } => "commit immediately; afterwards, merge the expired points",
        ReplicaChange::Create { .. } | ReplicaChange::Set { .. } => "commit immediately; the storage is not changed",
        ReplicaChange::Sync { .. } => {
            "afterwards: snapshot the disks, verify the files that are due, copy the changes, delete the old anchors, and merge expired points"
        }
        ReplicaChange::Promote | ReplicaChange::PromoteVm(_) => "commit immediately; afterwards, delete the anchors",
        ReplicaChange::Delete => "afterwards: delete the replica's disks and the anchors",
    }
}

pub(crate) fn warnings(state: &State, name: &Name, change: &ReplicaChange) -> Vec<String> {
    match change {
        ReplicaChange::Delete => {
            let targets =
                state.replicas.get(name).into_iter().flat_map(|replica| &replica.disks).filter_map(|disk| disk.target);
            targets.take(1).flat_map(|disk| state.deletion_warnings(disk)).collect()
        }
        ReplicaChange::Set { policy, prune: true, .. } => {
            let Some(replica) = state.replicas.get(name) else { return Vec::new() };
            let changed = Replica { policy: replica.policy.with(policy), ..replica.clone() };
            let expired = expiry::expired_points(state, &changed);
            expired.into_iter().map(|point| format!("point {point} will be destroyed")).collect()
        }
        ReplicaChange::Promote => vec!["the source disks are no longer backed up by this replica".to_owned()],
        ReplicaChange::PromoteVm(promoted) => {
            let mut all = warnings(state, name, &ReplicaChange::Promote);
            all.extend(promoted.notes.iter().map(ToString::to_string));
            all
        }
        ReplicaChange::Create { .. } | ReplicaChange::Set { .. } | ReplicaChange::Sync { .. } => Vec::new(),
    }
}

/// Whether the operation writes the files of a replica, to which a worker of release 0.3 gives no stable names.
pub(super) fn needs_stable_names(state: &State, spec: &Spec) -> bool {
    let is_on_replica = spec.describe().disk.is_some_and(|disk| holding_replica(state, disk).is_some());
    state.meta.feature_level >= LEVEL_10 && (is_on_replica || matches!(spec, Spec::AddPoint { .. }))
}

/// Dry-run warnings for deleting a disk that replicas copy.
pub(crate) fn source_warnings(state: &State, disk: DiskId) -> Vec<String> {
    let replicas = replicas_of(state, disk).filter(|replica| replica.sources().any(|own| own.source == disk));
    replicas.map(|replica| format!("replica {} keeps its backups, and continues without it", replica.name)).collect()
}

/// Dry-run warnings for deleting the snapshot in this volume.
pub(crate) fn anchor_warnings(state: &State, disk: DiskId, volume: VolumeId) -> Vec<String> {
    let id = state.volumes.get(&volume).and_then(Volume::snapshot_id);
    let is_anchor = |own: &ReplicaDisk| own.source == disk && id.is_some() && own.snapshots.last().copied() == id;
    let replicas = replicas_of(state, disk).filter(|replica| replica.disks.iter().any(is_anchor));
    replicas.map(|replica| format!("the next sync of replica {} must read the whole disk", replica.name)).collect()
}
