//! Plans the parts of a detach and an attach that let oVirt use the domain in between.

use crate::plan::work_kind::WorkKind;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::txn::Txn;
use crate::tables::txn::description::InPlace;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Most disks that the plan of a detach names, so that it fits on a screen. The rest are counted.
const DISKS_NAMED_MAX: usize = 20;

/// Whether the transaction removes or restores the marks of image directories. A worker of the first release does not.
pub(crate) fn moves_marks(state: &State, txn: &Txn) -> bool {
    !state.is_level_7() && txn.spec.describe().in_place == Some(InPlace::DomainMarks)
}

/// Refuses a detach, an attach or a new block domain if only workers of too old a release own the path.
pub fn check_worker_release(state: &State, txn: &Txn) -> Result<(), Refusal> {
    let Some(WorkKind::AtPath { location, .. }) = moves_marks(state, txn).then(|| state.work_kind(txn)) else {
        return Ok(());
    };
    let owners = || state.workers.values().filter(|worker| worker.takes_work() && worker.owns(&location));
    let is_able = |worker: &Worker| worker.supports(LEVEL_8) && (!location.is_block() || worker.supports(LEVEL_9));
    if owners().next().is_none() || owners().any(is_able) {
        return Ok(());
    }
    let what = if location.is_block() { "use a block domain" } else { "detach or attach a domain" };
    let message = format!("the workers that own the path {location} are too old to {what}");
    let refusal = Refusal::new(Class::Precondition, Reason::WorkerTooOld, message)
        .hint("upgrade one of these workers, then repeat under a new request id");
    Err(owners()
        .take(BLOCKERS_SHOWN)
        .fold(refusal, |refusal, old| refusal.blocker("worker", old.identity.name.as_str(), "needs an upgrade")))
}

/// Dry-run warnings for a detach: the disks that oVirt could not use, each with the command that fixes it.
pub(crate) fn ovirt_warnings(state: &State, domain: DomainId) -> Vec<String> {
    let mut problems = state.disks_in_from(domain, DiskId::default()).filter_map(|disk| problem_of(state, disk));
    let mut warnings: Vec<String> = problems.by_ref().take(DISKS_NAMED_MAX).collect();
    match problems.count() {
        0 => {}
        more => warnings.push(format!("further disks that oVirt cannot use: {more}")),
    }
    warnings
}

fn problem_of(state: &State, disk: &Disk) -> Option<String> {
    let name = &disk.name;
    if state.chain(disk.id).any(|volume| !volume.legal) {
        return Some(format!("oVirt cannot use disk {name}, because it is illegal; see `sdm explain {name}`"));
    }
    let is_template = |id: &DiskId| state.disks.get(id).is_some_and(|owner| owner.template);
    let mut borrowed = state.chain(disk.id).filter(|volume| volume.disk != disk.id && !is_template(&volume.disk));
    if let Some(other) = borrowed.find_map(|volume| state.users_of(volume.id).find(|user| *user != disk.id)) {
        let other = &state.disks.get(&other)?.name;
        return Some(format!(
            "oVirt cannot use disks {name} and {other}, because they share a volume that is not a template; run `sdm \
             disk flatten {name}`"
        ));
    }
    // oVirt's engine learns a chain only from a VM definition, and none can name a directory that sdm named.
    let placement = state.placements.get(&disk.placement)?;
    let creator = state.creator_of(placement).unwrap_or_else(|| state.cluster_id());
    if disk.volumes.len() == 1 || placement.token.placement(creator) != placement.id {
        return None;
    }
    let fix = match state.kept_volumes(disk).count() {
        1 => format!("sdm disk flatten {name}"),
        _ => format!("sdm disk copy {name} NEW_NAME --collapse"),
    };
    let volumes = disk.volumes.len();
    Some(format!(
        "oVirt cannot import disk {name}, because it has {volumes} volumes and oVirt has no VM that names it; run `{fix}`"
    ))
}
