//! Checks and plans the requests about replicas.

use super::SPARE_LAYERS;
use super::chain_max;
use super::derived_name;
use super::expiry;
use super::health;
use super::is_due;
use super::known_replica;
use super::locks::has_reader;
use super::recovered_target;
use crate::plan::Plan;
use crate::plan::conditions;
use crate::plan::conditions::Usage;
use crate::plan::conditions::Use;
use crate::plan::disk_label;
use crate::plan::increments::base_of;
use crate::plan::plan;
use crate::plan::tasks::builds::restore_lock;
use crate::plan::throttle;
use crate::plan::vm::definitions;
use crate::runs;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Point;
use crate::tables::replicas::Policy;
use crate::tables::replicas::PolicyChange;
use crate::tables::replicas::REPLICAS_MAX;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaChange;
use crate::tables::replicas::Subject;
use crate::tables::txn::MergeMethod;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::limits::REPLICA_DISKS_MAX;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::damaged_source_note;
use sdm_proto::values::retention::DAY_S;
use std::collections::BTreeSet;

/// Leaves room in the names of its disks and anchors.
pub(super) const NAME_BYTES_MAX: usize = 64;

fn invalid(message: String, hint: impl Into<String>) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadReplica, message).hint(hint.into())
}

pub(in crate::plan) fn plan_change(state: &State, name: &Name, change: &ReplicaChange) -> Result<Plan, Refusal> {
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
            check_dropped(state, replica, policy, *prune)?;
            check_subject(state, replica, policy)?;
            check_included(state, replica, policy)?;
            match (&policy.hold[..], &policy.unhold[..]) {
                _ if !policy.drop.is_empty() => {
                    format!("drop {} of replica {name}", plural(policy.drop.len() as u64, "damaged point"))
                }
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
            refuse_dropped_top(state, replica, point)?;
            objects.extend(replica.disks.iter().filter_map(|disk| state.disks.get(&disk.target?)).map(disk_label));
            let data = if health::has_newer_data(state, replica) { "an unlisted point after" } else { "point" };
            format!("promote replica {name} to ordinary disks, with the data of {data} {}", point.name)
        }
        ReplicaChange::Delete => {
            let replica = known_replica(state, name)?;
            if let Some(point) = replica.policy.held.iter().find(|point| replica.point(point).is_some()) {
                return Err(held_refusal(name, point));
            }
            // The deletion waits for a restore before it changes anything, but would meet other readers only later.
            let is_read =
                state.locks_at(&restore_lock(name)).is_empty() && replica.targets().any(|disk| has_reader(state, disk));
            if is_read && state.meta.feature_level >= LEVEL_11 {
                return Err(busy(name, "is being read").hint("sdm txn list --open"));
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
        locks.push((runs::disks_lock(definition.id), Mode::Exclusive));
        objects.push(format!("vm/{}", runs::definition_word(state, definition)));
        summary += &format!(", and define VM {}", runs::vm_label(&definition.name));
    }
    Ok(plan(locks, summary, &objects))
}

/// A promoted disk has the data of its top layer, which must not be that of a dropped point.
fn refuse_dropped_top(state: &State, replica: &Replica, point: &Point) -> Result<(), Refusal> {
    let mut tops = replica.targets_of(point).into_iter().filter_map(|disk| base_of(state, state.disks.get(&disk)?));
    if state.meta.feature_level < LEVEL_11 || !tops.any(|top| health::is_unlisted(replica, top)) {
        return Ok(());
    }
    let name = &replica.name;
    Err(busy(name, "still has the data of a dropped point").hint(format!("sdm replica set {name} --prune")))
}

fn busy(name: &Name, what: &str) -> Refusal {
    Refusal::new(Class::Precondition, Reason::ReplicaBusy, format!("replica {name} {what}"))
        .hint(format!("sdm replica show {name}"))
}

pub(super) fn present_replica<'s>(state: &'s State, name: &Name) -> Result<&'s Replica, Refusal> {
    Some(known_replica(state, name)?).filter(|replica| !replica.is_removed).ok_or_else(|| {
        busy(name, "is being removed").hint(format!("if the removal has failed, finish it: sdm replica delete {name}"))
    })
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
        if recovered_target(state, name, &disk.name, domain.id).is_none() {
            state.check_new_disk(&derived_name(name, &disk.name).ok_or_else(too_long)?)?;
        }
    }
    Ok(())
}

fn check_source<'s>(state: &'s State, id: DiskId, domain: &Domain) -> Result<&'s Disk, Refusal> {
    let (disk, own) = state.known_disk(id)?;
    conditions::check_requested_use(state, &Usage::new(state, Use::BackUp, disk))?;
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
        if replica.current_disks().any(|disk| disk.source == *id) {
            continue;
        }
        let disk = check_source(state, *id, state.known_domain(replica.domain)?)?;
        if change.subject.map_or(replica.vm, Subject::vm).is_some() && !replica.policy.excludes(*id) {
            let name = &replica.name;
            let message = format!("replica {name} follows its VM, and does not exclude disk {}", disk.name);
            let hint = format!(
                "attach the disk to that VM, and the next sync includes it; if the disk belongs to another VM that replaces \
                 it: sdm replica set {name} --vm VM"
            );
            return Err(invalid(message, hint));
        }
        if replica.disks.len() + change.include.len() > REPLICA_DISKS_MAX {
            return Err(invalid(format!("a replica has at most {REPLICA_DISKS_MAX} disks"), "use a second replica"));
        }
    }
    Ok(())
}

/// Checks the disks of the VM that a request gives to a replica.
fn check_subject(state: &State, replica: &Replica, change: &PolicyChange) -> Result<(), Refusal> {
    let Some(Subject::Vm(vm)) = change.subject else { return Ok(()) };
    if !state.runs.contains(&vm) {
        runs::known_definition(state, vm)?;
    }
    let disks = runs::VmParts::of(state, vm).written_now();
    let policy = replica.policy.with(change);
    for id in disks.into_iter().filter(|id| state.disks.contains(id) && !policy.excludes(*id)) {
        check_source(state, id, state.known_domain(replica.domain)?)?;
    }
    Ok(())
}

fn check_dropped(state: &State, replica: &Replica, change: &PolicyChange, prune: bool) -> Result<(), Refusal> {
    let name = &replica.name;
    for point in change.drop.iter().filter_map(|point| replica.point(point)) {
        if !prune {
            return Err(invalid("only a prune drops points".to_owned(), format!("sdm replica drop {name}")));
        }
        if replica.policy.with(change).held.contains(&point.name) {
            return Err(held_refusal(name, &point.name));
        }
        if !health::is_known_damaged(state, replica, point) {
            let message = format!("point {} of replica {name} is not known to be damaged", point.name);
            return Err(invalid(message, format!("sdm replica verify {name}; only the retention drops sound points")));
        }
    }
    Ok(())
}

fn held_refusal(name: &Name, point: &Name) -> Refusal {
    Refusal::new(Class::Precondition, Reason::PointHeld, format!("point {point} of replica {name} is on hold"))
        .hint(format!("sdm replica unhold {name} {point}"))
}

fn check_holds(state: &State, replica: &Replica, change: &PolicyChange) -> Result<(), Refusal> {
    let name = &replica.name;
    let mut named = change.hold.iter().chain(&change.unhold).chain(&change.drop);
    if let Some(point) = named.find(|point| replica.point(point).is_none()) {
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

pub(super) fn check_policy(state: &State, policy: &Policy) -> Result<(), Refusal> {
    throttle::check_rate(policy.limit)?;
    let most = chain_max(state).saturating_sub(SPARE_LAYERS);
    let kept = policy.keep.total() + policy.held.len() as u64;
    if kept > most {
        let holds = if policy.held.is_empty() { "" } else { " and the holds" };
        let message = format!("the retention {}{holds} can keep {kept} points; the limit is {most}", policy.keep);
        return Err(invalid(message, "keep fewer points, or use a second replica for the older ones"));
    }
    let longest_s = policy.verify_every_s().max(policy.keep_replaced_s()).max(policy.mirror_every_s.unwrap_or(0));
    if longest_s > 366 * DAY_S || policy.excluded.len() > REPLICA_DISKS_MAX {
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
            let mut all: Vec<String> = targets.take(1).flat_map(|disk| state.deletion_warnings(disk)).collect();
            all.extend(super::backups::deletion_warning(state, name));
            all
        }
        ReplicaChange::Set { policy, prune: true, .. } => {
            let Some(replica) = state.replicas.get(name) else { return Vec::new() };
            let changed = Replica { policy: replica.policy.with(policy), ..replica.clone() };
            let expired = expiry::expired_points(state, &changed);
            policy.drop.iter().chain(expired).map(|point| format!("point {point} will be destroyed")).collect()
        }
        ReplicaChange::Promote => {
            let mut all = vec!["the source disks are no longer backed up by this replica".to_owned()];
            if let Some(point) = state.replicas.get(name).and_then(|replica| replica.points.last()) {
                all.extend(point.damaged_sources.iter().map(|disk| damaged_source_note(point.name.as_str(), disk)));
            }
            let targets = state.replicas.get(name).into_iter().flat_map(Replica::targets);
            for disk in targets.filter_map(|id| state.disks.get(&id)) {
                if state.refuse_long_chain(disk, 1).is_err() {
                    all.push(format!("disk {} takes no new snapshot until you delete old ones", disk.name));
                }
            }
            all
        }
        ReplicaChange::PromoteVm(promoted) => {
            let mut all = warnings(state, name, &ReplicaChange::Promote);
            all.extend(promoted.notes.iter().map(ToString::to_string));
            all
        }
        ReplicaChange::Create { .. } | ReplicaChange::Set { .. } | ReplicaChange::Sync { .. } => Vec::new(),
    }
}
