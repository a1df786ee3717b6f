//! Plans transactions on running VMs: which requests are live, what each stage builds, and where it runs.

use crate::plan::estimate::Estimate;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use std::collections::BTreeSet;

use crate::index::extents::Room;
use crate::plan::Plan;
use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::LayerSource;
use crate::plan::chain_plan::leaf_over;
use crate::plan::chain_plan::linked;
use crate::plan::chain_plan::new_snapshot;
use crate::plan::chain_plan::of_disk;
use crate::plan::disk::relocation;
use crate::plan::disk_label;
use crate::plan::plan;
use crate::plan::vm::live_merge;
use crate::plan::vm::live_merge::Merge;
use crate::plan::work_kind::JobPlan;
use crate::plan::work_kind::WorkKind;
use crate::runs;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::PendingMerge;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::Mode;
use crate::tables::runs::VmChange;
use crate::tables::txn::Marker;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::Live;
use crate::tables::txn::live::Operation;
use crate::tables::txn::live::Stage;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Whether the request would act on a running VM if it began now.
#[must_use]
pub fn is_live(state: &State, spec: &Spec) -> bool {
    live_of(state, spec).is_some()
}

/// The live progress of a transaction that gets its locks now.
pub(crate) fn live_of(state: &State, spec: &Spec) -> Option<Live> {
    let of_disk = |disk: DiskId, operation| Some((runs::run_of_disk(state, disk)?, operation, vec![disk]));
    let (run, operation, disks) = match spec.describe().live? {
        LiveForm::Snapshot { vm: None, disks, .. } => {
            (runs::run_of_disk(state, *disks.first()?)?, Operation::Snapshot, disks.to_vec())
        }
        LiveForm::Snapshot { vm: Some(vm), .. } => {
            let run = state.runs.get(&vm)?;
            (run, Operation::Snapshot, run.writable_disks().collect())
        }
        LiveForm::SnapshotByCommit { disks, .. } => {
            (runs::run_of_disk(state, *disks.first()?)?, Operation::SnapshotByCommit, disks.to_vec())
        }
        LiveForm::Growth { disk, .. } => of_disk(disk, Operation::Growth)?,
        LiveForm::Move { disk, .. } => of_disk(disk, Operation::Move)?,
        LiveForm::Merge { disk, volume, in_place } => {
            of_disk(disk, Merge::choose(state, state.disks.get(&disk)?, volume, in_place)?.operation())?
        }
        LiveForm::Vm(change) => {
            let operation = match change {
                VmChange::Stop { .. } => Operation::Stop,
                VmChange::Resume { .. } => Operation::Resume,
                VmChange::Reboot { .. } => Operation::Reboot,
                VmChange::Plug { .. } => Operation::Plug,
                VmChange::Unplug { .. } => Operation::Unplug,
            };
            (state.runs.get(&change.vm())?, operation, change.disk().into_iter().collect())
        }
        LiveForm::AddLeaf => return None,
    };
    let live = Live::new(run.id, run.name.clone(), run.worker(), operation, disks);
    Some(Live { distrusts_qemu: runs::qemu::has_lost_writes(state), ..live })
}

pub(in crate::plan) fn plan_snapshot_vm(
    state: &State,
    vm: Uuid,
    name: &Name,
    description: &str,
) -> Result<Plan, Refusal> {
    let run = runs::known_run(state, vm)?;
    let mut locks = vec![(runs::disks_lock(vm), Mode::Shared)];
    let mut objects = vec![runs::vm_object(state, run)];
    for disk in run.writable_disks() {
        locks.extend(state.plan_create_snapshot(disk, name, description)?.locks);
        objects.extend(state.disks.get(&disk).map(disk_label));
    }
    let vm = runs::vm_label(&run.name);
    let disks = match run.writable_disks().count() {
        0 => {
            let message = format!("VM {vm} writes no disk of this cluster");
            let hint = format!("sdm vm show {}", runs::vm_word(state, run));
            return Err(Refusal::new(Class::Precondition, Reason::NotAttached, message).hint(hint));
        }
        1 => "the writable disk".to_owned(),
        count => format!("the {count} writable disks"),
    };
    Ok(plan(locks, format!("make snapshot {name} of {disks} of VM {vm}"), &objects))
}

pub(in crate::plan) fn plan_snapshot_disks(
    state: &State,
    disks: &[DiskId],
    name: &Name,
    description: &str,
) -> Result<Plan, Refusal> {
    let mut locks = Vec::new();
    let mut objects = Vec::new();
    for disk in disks {
        let own = state.plan_create_snapshot(*disk, name, description)?;
        locks.extend(own.locks);
        objects.extend(own.objects);
    }
    let writers: BTreeSet<_> = disks.iter().map(|disk| runs::run_of_disk(state, *disk).map(|run| run.id)).collect();
    if writers.len() != 1 {
        let message = "a VM writes only some of the disks, so they cannot be frozen at one instant";
        return Err(Refusal::new(Class::Precondition, Reason::Attached, message).hint("sdm disk attachments"));
    }
    Ok(plan(locks, format!("make snapshot {name} of {} disks", disks.len()), &objects))
}

/// The marker of the current stage, with new ids.
pub(crate) fn marker(state: &State, txn: &Txn, live: &Live) -> Option<Marker> {
    if !matches!(live.stage, Stage::Build | Stage::Grow) {
        return None;
    }
    let disk = *live.disks.get(txn.built.len())?;
    match txn.live_form()? {
        LiveForm::Snapshot { name, .. } => {
            state.marker(txn.id, &Spec::CreateSnapshot { disk, name: name.clone(), description: String::new() }, 0)
        }
        LiveForm::Merge { .. } => {
            let volumes = Merge::of(state, txn)?.layers(state).iter().map(|layer| layer.volume.id).collect();
            Some(Marker::new(disk, volumes))
        }
        LiveForm::SnapshotByCommit { name, .. } => {
            let snapshot = Spec::CreateSnapshot { disk, name: name.clone(), description: String::new() };
            let mut marker = state.marker(txn.id, &snapshot, 0)?;
            let old_leaf = state.chain(disk).last()?.id;
            marker.volumes.retain(|volume| *volume != old_leaf);
            Some(marker)
        }
        LiveForm::AddLeaf => {
            let mut volumes = state.disks.get(&disk)?.volumes.clone();
            volumes.push(VolumeId::derive("leaf", &[txn.id.bytes(), &state.meta.applied_index.to_be_bytes()]));
            Some(Marker::new(disk, volumes))
        }
        LiveForm::Growth { .. } | LiveForm::Move { .. } | LiveForm::Vm(_) => state.marker(txn.id, &txn.spec, 0),
    }
}

/// The placement that the transaction builds for the marker's disk.
pub(crate) fn chain_plan(state: &State, txn: &Txn, marker: &Marker) -> Option<ChainPlan> {
    let disk = state.disks.get(&marker.disk?)?;
    match txn.live_form()? {
        LiveForm::Snapshot { name, description, .. } => {
            state.chain_plan_of_snapshot(txn, disk, name, description, *marker.volumes.last()?)
        }
        LiveForm::Merge { .. } => Some(of_disk(disk, state.source_of(disk)?, Merge::of(state, txn)?.layers(state))),
        LiveForm::SnapshotByCommit { name, description, .. } => {
            let mut layers = Merge::of_leaf(state, disk.id)?.layers(state);
            let anchor = &mut layers.last_mut()?.volume;
            let description = description.to_owned();
            let frozen = txn.live().map(|live| live.frozen);
            anchor.snapshot = Some(Snapshot { description, frozen, ..new_snapshot(state, txn, name) });
            let leaf = leaf_over(txn, std::slice::from_ref(anchor), *marker.volumes.last()?, disk.id)?;
            layers.push(leaf);
            Some(of_disk(disk, state.source_of(disk)?, layers))
        }
        LiveForm::Move { to, .. } => {
            let mut chain_plan = relocation::chain_plan(state, marker, to)?;
            let leaf = chain_plan.layers.pop()?.volume.without_checksums();
            let empty = Volume { id: *marker.volumes.last()?, file_size: 0, allocated_bytes: 0, ..leaf };
            chain_plan.layers.push(Layer { volume: empty, from: LayerSource::Fresh });
            Some(chain_plan)
        }
        LiveForm::AddLeaf => {
            let source = state.source_of(disk)?;
            let mut layers: Vec<Layer> = source.volumes.iter().map(linked).collect();
            let pending = PendingMerge { under_guest: true, ..PendingMerge::default() };
            layers.last_mut()?.volume.pending_merge = Some(Box::new(pending));
            layers.push(leaf_over(txn, &source.volumes, *marker.volumes.last()?, disk.id)?);
            Some(of_disk(disk, source, layers))
        }
        LiveForm::Growth { .. } | LiveForm::Vm(_) => None,
    }
}

/// The kind of work that the current stage is.
pub(crate) fn work_kind(state: &State, txn: &Txn, live: &Live) -> WorkKind {
    let disk = live.disks.get(txn.built.len()).or(live.disks.first()).and_then(|disk| state.disks.get(disk));
    let Some((disk, domain)) = disk.and_then(|disk| Some((disk.id, state.domain_of(disk)?.id))) else {
        return WorkKind::Anywhere;
    };
    match (live.stage, txn.live_form()) {
        (Stage::Build | Stage::Mirror, Some(LiveForm::Move { to, .. })) => {
            let marker = txn.built.first().map(|built| &built.marker).or(txn.marker.as_ref());
            let is_copied = |row: &&Volume| marker.is_none_or(|marker| !marker.links.contains_key(&row.id));
            // Both jobs have the same total, so that the progress covers the whole move.
            let total_bytes = state.chain(disk).filter(is_copied).map(|row| row.file_size).fold(0, u64::saturating_add);
            let is_missing = |row: &&Volume| live.stage == Stage::Build || !row.preallocated;
            let done = if live.stage == Stage::Build { 0 } else { state.chain(disk).count().saturating_sub(1) };
            let missing = state.chain(disk).skip(done).filter(is_copied).filter(is_missing);
            let reserved_bytes = missing.map(|row| row.allocated_bytes).fold(0, u64::saturating_add);
            let source = Some(domain);
            let target = Some(to);
            WorkKind::Job(JobPlan { source, target, total_bytes, reserved_bytes, ..JobPlan::default() })
        }
        (Stage::Build, _) => WorkKind::Step { domain, builds: true },
        (Stage::Pull | Stage::Commit, _) if live.run_ended.is_none() => {
            WorkKind::Job(live_merge::job_plan(state, txn, domain))
        }
        (Stage::Grow, Some(LiveForm::Growth { size, .. })) => state.work_kind_of_resize(disk, size),
        (Stage::Stop | Stage::Unplug | Stage::Resume | Stage::Reboot, _) => WorkKind::Anywhere,
        _ => WorkKind::InPlace { domain, more_bytes: 0, builds: false },
    }
}

/// The domains of the old and the new placements.
pub(crate) fn domains<'s>(state: &'s State, txn: &Txn, live: &'s Live) -> impl Iterator<Item = DomainId> + use<'s> {
    let old = live.disks.iter().filter_map(|disk| Some(state.domain_of(state.disks.get(disk)?)?.id));
    old.chain(if let Some(LiveForm::Move { to, .. }) = txn.spec.describe().live { Some(to) } else { None })
}

/// Whether the worker can run the current stage. While the run lasts, only its host is asked, even if it is drained.
pub(crate) fn suits(state: &State, txn: &Txn, live: &Live, worker: &Worker) -> bool {
    let reaches_all = || domains(state, txn, live).all(|domain| worker.reaches(domain));
    match live.run_ended {
        None if live.stage == Stage::Build && relocation::is_too_old(txn, worker) => false,
        // The host must be able to cancel a job whose target is unreachable.
        None => worker.is_live() && (live.stage != Stage::Build || reaches_all()),
        Some(_) if live.operation == Operation::SnapshotByCommit && !worker.supports(LEVEL_10) => false,
        Some(_) => worker.is_live() && worker.supports(LEVEL_8) && reaches_all(),
    }
}

/// Refuses to start unless the run's host can do all stages.
pub(crate) fn check_start(state: &State, txn: &Txn, live: &Live) -> Result<(), Refusal> {
    let host = check_host(state, live)?;
    let lacks_support = txn.spec.describe().needs_new_worker && !host.supports(LEVEL_9);
    let cannot_reboot = live.operation == Operation::Reboot && !host.supports(LEVEL_11);
    if lacks_support || cannot_reboot || relocation::is_too_old(txn, host) {
        let message = format!("the worker of host {} is too old for this operation", host.identity.name);
        return Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade that worker"));
    }
    if matches!(live.operation, Operation::Stop | Operation::Unplug | Operation::Resume | Operation::Reboot) {
        return Ok(());
    }
    let name = &host.identity.name;
    let vm = live.label();
    if runs::known_run(state, live.vm)?.sides.iter().any(|side| runs::is_from_backup(state, side.token)) {
        let message = format!("VM {vm} has not been registered again since the cluster was restored from a backup");
        return Err(Refusal::new(Class::Precondition, Reason::Restored, message).hint(format!(
            "adopt its disks with `sdm backup reconcile`, then retry with a new request id; if this persists, the log of worker {name} says why"
        )));
    }
    if !host.takes_work() {
        let message = format!("VM {vm} runs on host {name}, whose worker is drained");
        return Err(Refusal::new(Class::Precondition, Reason::NoLiveWorker, message)
            .hint(format!("sdm worker undrain {name}, then retry with a new request id")));
    }

    if let Some(domain) = domains(state, txn, live).find(|domain| !host.reaches(*domain)) {
        let why = host.domains.get(&domain).and_then(|probe| probe.error.as_ref());
        let why = why.map(|error| format!(": {error}")).unwrap_or_default();
        let domain = state.known_domain(domain)?;
        let message = format!("VM {vm} runs on host {name}, which does not reach domain {}{why}", domain.name);
        return Err(Refusal::new(Class::Precondition, Reason::DomainUnreachable, message).hint(format!(
            "make {} available on that host and add it to the worker's --reach, or stop the VM first; see `sdm domain \
             show {}`",
            domain.location, domain.name
        )));
    }
    let first_action = Live { stage: live.operation.action(), ..live.clone() };
    if let WorkKind::Job(JobPlan { target: Some(domain), reserved_bytes, .. }) = work_kind(state, txn, &first_action)
        && let Some(layout) = block::layout(state, domain)
    {
        block::check_room(state, domain, Room { extents: layout.extents_for(reserved_bytes), ..Room::default() })?;
    }
    for live in [live, &first_action] {
        if let Some(estimate) = Estimate::in_files(state, &work_kind(state, txn, live)) {
            estimate.check(state, txn)?;
        }
    }
    Ok(())
}

fn check_host<'s>(state: &'s State, live: &Live) -> Result<&'s Worker, Refusal> {
    let worker = state.known_worker(live.worker)?;
    let name = &worker.identity.name;
    let vm = live.label();
    if let Some(hint) = runs::lost_hint(state, runs::known_run(state, live.vm)?) {
        let message = format!("VM {vm} is on host {name}, whose worker is lost{}", state.since(worker.since_ms));
        return Err(Refusal::new(Class::Precondition, Reason::WorkerLost, message).hint(hint));
    }
    if !worker.runs_vms {
        let message = format!("VM {vm} runs on host {name}, whose worker was started without the option `vms`");
        return Err(Refusal::new(Class::Precondition, Reason::VmsDisabled, message)
            .hint("restart that worker with --vms, then retry with a new request id"));
    }
    Ok(worker)
}
