//! Decides whether a run may begin: with all of its disks, or not at all.

use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::plan::conditions::Usage;
use crate::plan::conditions::Use;
use crate::plan::shared_storage::block_guests;
use crate::runs::disks_lock;
use crate::runs::is_predecessor;
use crate::runs::is_unreconciled;
use crate::runs::lost_hint;
use crate::runs::refuse_migrating;
use crate::runs::run_of_attachment;
use crate::runs::runs_at;
use crate::runs::stop_lock;
use crate::runs::vm_label;
use crate::runs::vm_word;
use crate::shared_storage::luns::refuse_guest;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::cluster::workers::Worker;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner;
use crate::tables::locks::Resource;
use crate::tables::runs::BeginKind;
use crate::tables::runs::BeginRun;
use crate::tables::runs::HOST_RUN_DISKS_MAX;
use crate::tables::runs::Run;
use crate::tables::runs::RunDisk;
use crate::tables::runs::SavedDisk;
use crate::tables::runs::Uuid;
use crate::tables::runs::VM_NAME_BYTES_MAX;
use crate::tables::tasks::Goal;
use crate::tables::txn::description::LeafUse;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use std::collections::BTreeSet;

/// More than any chain has.
pub const LAYERS_MAX: usize = 256;

/// Checks that the VM may begin to run on this host now.
///
/// # Errors
/// LOCKED if the same request may succeed once a transaction has ended. Any other refusal needs an operator.
pub(crate) fn check_begin(state: &State, worker: WorkerId, begin: &BeginRun) -> Result<(), Refusal> {
    check_definition(begin)?;
    check_disks(state, worker, begin).map_err(|refusal| match begin.kind {
        BeginKind::Found => qualify_after_restore(state, begin, refusal),
        BeginKind::Start | BeginKind::Incoming | BeginKind::Restore | BeginKind::ManagedRestore => refusal,
    })
}

/// A worker suspends a guest whose disks belong to another VM or have changed. What a backup says does not prove that.
fn qualify_after_restore(state: &State, begin: &BeginRun, refusal: Refusal) -> Refusal {
    let is_from_backup = |used: &RunDisk| {
        state.attachments_of(used.disk).any(|attachment| attachment.token.epoch < state.meta.epoch)
            || is_unreconciled(state, used.disk)
    };
    match state.refuse_suspended() {
        Err(suspended) => suspended,
        Ok(()) if state.meta.restored.is_some() && begin.disks.iter().any(is_from_backup) => {
            let message = format!("the cluster was restored from a backup, according to which {}", refusal.message);
            Refusal { reason: Reason::Restored.into(), message: message.into(), ..refusal }
        }
        Ok(()) => refusal,
    }
}

fn check_disks(state: &State, worker: WorkerId, begin: &BeginRun) -> Result<(), Refusal> {
    // A VM that runs already needs its disks protected, whatever would have kept it from starting.
    if begin.kind != BeginKind::Found {
        state.refuse_suspended()?;
    }
    let host = state.known_worker(worker)?;
    check_sides(state, worker, begin)?;
    let has_firmware = state.definitions.get(&begin.vm).is_some_and(|row| !row.firmware.0.is_empty());
    if has_firmware && begin.kind != BeginKind::Found && !host.supports(LEVEL_9) {
        let message = format!("the worker of host {} is too old to keep the VM's firmware state", host.identity.name);
        return Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade that host"));
    }
    for used in &begin.disks {
        let (disk, _) = state.known_disk(used.disk)?;
        refuse_other_users(state, begin.vm, disk, used.access)?;
    }
    // An open transaction may change the chain, so it comes before the comparison.
    refuse_locked(state, begin)?;
    for used in &begin.disks {
        let (disk, domain) = state.known_disk(used.disk)?;
        check_chain(state, disk, domain, used)?;
        refuse_guest(state, disk)?;
        block_guests::refuse_unsealed(state, disk)?;
        if begin.kind == BeginKind::Found && domain.block.is_some() && used.access == Access::Write {
            refuse_outlived_devices(state, worker, begin, disk)?;
        }
        if begin.kind != BeginKind::Found {
            check_usable(state, begin.vm, host, disk, domain, used.access)?;
            conditions::check_use(state, &start_usage(state, begin.vm, disk, used.access), Intent::default())?;
        }
        if matches!(begin.kind, BeginKind::Restore | BeginKind::ManagedRestore) {
            check_saved(state, worker, begin, disk)?;
        }
    }
    let replaced = state.runs.get(&begin.vm).filter(|run| run.side_at(worker).is_some());
    check_room(state, host, begin.disks.len().saturating_sub(replaced.map_or(0, |run| run.disks.len())))
}

/// The checks that need no state.
///
/// # Errors
/// BAD_VM_DEFINITION.
pub fn check_definition(begin: &BeginRun) -> Result<(), Refusal> {
    let bad =
        |message: String, hint: &str| Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint));
    if begin.name.is_empty() || begin.name.len() > VM_NAME_BYTES_MAX {
        let message = format!("the VM's name must have 1 to {VM_NAME_BYTES_MAX} bytes: {}", quoted(&begin.name));
        return bad(message, "rename the VM");
    }
    let vm = vm_label(&begin.name);
    let count = begin.disks.len();
    if count == 0 || count > RUN_DISKS_MAX {
        let message = format!("VM {vm} has {count} disks of this cluster, but it must have 1 to {RUN_DISKS_MAX}");
        return bad(message, "change the VM's definition");
    }
    if let Some(used) = begin.disks.iter().find(|used| used.chain.len() > LAYERS_MAX) {
        let message =
            format!("VM {vm} names {} layers of disk {}, more than a disk can have", used.chain.len(), used.disk);
        return bad(message, "start the VM with `sdm vm start FILE`, which fills in the chain");
    }
    let mut seen = BTreeSet::new();
    match begin.disks.iter().find(|used| !seen.insert(used.disk)) {
        Some(used) => bad(format!("VM {vm} has disk {} twice", used.disk), "remove one of the two disk elements"),
        None => Ok(()),
    }
}

/// Compares the request with the VM's sides on other hosts. A side on this host is replaced, because libvirt never runs
/// a UUID twice.
fn check_sides(state: &State, worker: WorkerId, begin: &BeginRun) -> Result<(), Refusal> {
    let vm = vm_label(&begin.name);
    let run = state.runs.get(&begin.vm).filter(|run| run.sides.iter().any(|side| side.worker != worker));
    match (run, begin.kind) {
        (None, BeginKind::Incoming) => {
            let message =
                format!("VM {vm} cannot migrate here: the cluster does not know that it runs on another host");
            Err(Refusal::new(Class::Precondition, Reason::VmNotRunning, message)
                .hint("start the source host's worker with --vms, and retry when `sdm vm list` shows the VM"))
        }
        (None, _) => Ok(()),
        (Some(run), BeginKind::Incoming) => {
            if run.side_at(worker).is_none() {
                refuse_migrating(state, run)?;
            }
            let is_same = |used: &RunDisk| run.disks.get(&used.disk) == Some(&used.access);
            if run.disks.len() == begin.disks.len() && begin.disks.iter().all(is_same) {
                return Ok(());
            }
            let message = format!("VM {vm} cannot migrate here: it has other disks on the source host");
            Err(Refusal::new(Class::Precondition, Reason::StaleDefinition, message).hint(format!(
                "migrate it without changing its disks; to list them: sdm vm show {}",
                vm_word(state, run)
            )))
        }
        // It is the same QEMU, so no refusal may make the worker suspend it. `refuse_locked` covers open transactions.
        (Some(run), BeginKind::Found) if run.sides.iter().any(|side| is_predecessor(state, side, worker)) => {
            if !run.is_migrating() && state.workers.get(&run.worker()).is_some_and(|old| !old.is_live()) {
                return Ok(());
            }
            let message = format!("VM {vm} is still registered for an earlier worker of this host");
            Err(Refusal::new(Class::Precondition, Reason::Locked, message)
                .hint("wait until that worker is lost and the VM does not migrate; see `sdm worker list`"))
        }
        (Some(run), _) => {
            let other = run.sides.iter().find(|side| side.worker != worker).map_or(worker, |side| side.worker);
            let message = format!("VM {vm} {}", runs_on(state, other, "already runs"));
            let stop =
                || format!("migrate it with `sdm vm migrate`, or stop it first: sdm vm stop {}", vm_word(state, run));
            Err(vm_running(state, run, other, message, lost_hint(state, run).unwrap_or_else(stop)))
        }
    }
}

fn runs_on(state: &State, worker: WorkerId, verb: &str) -> String {
    let host = state.worker_label(worker);
    match state.workers.get(&worker).filter(|row| !row.is_live()) {
        Some(lost) => {
            format!("may still run on host {host}, which is lost{} and not fenced", state.since(lost.since_ms))
        }
        None => format!("{verb} on host {host}"),
    }
}

fn vm_running(state: &State, run: &Run, worker: WorkerId, message: String, hint: String) -> Refusal {
    let words = format!("{} on host {}", vm_label(&run.name), state.worker_label(worker));
    Refusal::new(Class::Precondition, Reason::VmRunning, message).hint(hint).blocker("vm", run.id.to_string(), words)
}

/// Refuses a disk that another VM or a plain attachment has, unless all of them only read it.
pub(crate) fn refuse_other_users(state: &State, vm: Uuid, disk: &Disk, access: Access) -> Result<(), Refusal> {
    let conflicts = |at: &&Attachment| at.vm() != Some(vm) && (access == Access::Write || at.access == Access::Write);
    let Some(other) = state.attachments_of(disk.id).find(conflicts) else { return Ok(()) };
    let hint = state.detach_hint(other, disk.name.as_str());
    let Some(run) = run_of_attachment(state, other) else {
        let message = format!("disk {} is {}", disk.name, state.describe_attachment(other));
        let hint = format!("a VM attaches its own disks, so end this attachment first; {hint}");
        return Err(Refusal::new(Class::Precondition, Reason::Attached, message).hint(hint));
    };
    let place = runs_on(state, other.worker, "runs");
    let message = format!("disk {} is in use by VM {}, which {place}", disk.name, vm_label(&run.name));
    Err(vm_running(state, run, other.worker, message, hint))
}

/// Refuses while a lock is held on the VM or on one of its old or new disks. Waiting requests do not count, because
/// they are planned again when they get their locks.
fn refuse_locked(state: &State, begin: &BeginRun) -> Result<(), Refusal> {
    let held = |resource: &Resource| state.locks_at(resource).into_iter().filter(|lock| lock.granted.is_some());
    let mut blockers = BTreeSet::new();
    for resource in [disks_lock(begin.vm), stop_lock(begin.vm, false), stop_lock(begin.vm, true)] {
        blockers.extend(held(&resource).map(|lock| lock.id));
    }
    let old = state.runs.get(&begin.vm).into_iter().flat_map(Run::writable_disks).map(|disk| (disk, Access::Write));
    for (disk, access) in begin.disks.iter().map(|used| (used.disk, used.access)).chain(old) {
        let resource = Resource::Disk(disk);
        blockers.extend(held(&resource).filter(|lock| !tolerates(state, lock, disk, access)).map(|lock| lock.id));
    }
    let blockers: Vec<u64> = blockers.into_iter().take(BLOCKERS_SHOWN).collect();
    let Some(first) = blockers.first().and_then(|id| state.locks.get(id)) else { return Ok(()) };
    let is_queued = |txn| {
        let job = state.txns.get(&txn).and_then(|txn| state.jobs.get(&txn.job?));
        job.is_some_and(|job| job.work.queued.is_some())
    };
    let hint = match first.owner {
        Owner::Txn(txn) if is_queued(txn) => {
            format!(
                "its job waits for a slot, which can take hours; to give the job up: sdm txn abort {txn}, then retry"
            )
        }
        Owner::Txn(txn) => format!("retry when the transaction has ended: sdm txn watch {txn}"),
        Owner::Session(_) => format!("retry when the lock is released: sdm lock explain {}", first.id),
    };
    let verb = if begin.kind == BeginKind::Incoming { "migrate" } else { "start" };
    Err(state.locked_refusal(&format!("{verb} VM {}", vm_label(&begin.name)), &blockers).hint(hint))
}

/// Whether the lock belongs to a transaction that only reads volumes which this access cannot change.
fn tolerates(state: &State, lock: &LockSet, id: DiskId, access: Access) -> bool {
    let Owner::Txn(txn) = lock.owner else { return false };
    let reads_leaf = state.txns.get(&txn).is_none_or(|txn| {
        let description = txn.spec.describe();
        let is_built_from = txn.spec.goal().and_then(Goal::build).is_some_and(|build| build.reads_leaf_of(id));
        is_built_from || (description.disk == Some(id) && description.leaf_use == Some(LeafUse::Source))
    });
    let only_reads = matches!(lock.resources.get(&Resource::Disk(id)), Some(Mode::Shared | Mode::IntentShared));
    only_reads && (access == Access::Read || !reads_leaf)
}

/// The definition must name the top of the catalog's chain. Any other volume is frozen by now, or gone.
fn check_chain(state: &State, disk: &Disk, domain: &Domain, used: &RunDisk) -> Result<(), Refusal> {
    let chain: Vec<_> = state.chain(disk.id).map(|volume| (volume.id, volume.format)).collect();
    let difference = match used.chain.last().zip(chain.last()) {
        _ if used.domain != domain.id => format!("the disk is now in domain {}", domain.name),
        None => "it names no volume".to_owned(),
        Some((named, leaf)) if named.0 != leaf.0 => {
            format!("it names volume {}, but the disk's leaf is {}", named.0, leaf.0)
        }
        Some((named, leaf)) if named.1 != leaf.1 => {
            format!("it names the format {}, but the disk's leaf is {}", named.1.as_str(), leaf.1.as_str())
        }
        Some(_) if !chain.ends_with(&used.chain) => "its backing chain is not the disk's current one".to_owned(),
        Some(_) => return Ok(()),
    };
    let message = format!("the VM's definition of disk {} is out of date: {difference}", disk.name);
    Err(Refusal::new(Class::Precondition, Reason::StaleDefinition, message).hint(format!(
        "replace the disk element with the output of `sdm disk xml {}`, or start the VM with `sdm vm start FILE`",
        disk.name
    )))
}

fn start_usage<'s>(state: &State, vm: Uuid, disk: &'s Disk, access: Access) -> Usage<'s> {
    let kind = if access == Access::Write { Use::StartWrite } else { Use::StartRead };
    Usage { vm: Some(vm), ..Usage::new(state, kind, disk) }
}

/// The checks that an attachment of the disk to this host must pass.
fn check_usable(
    state: &State,
    vm: Uuid,
    host: &Worker,
    disk: &Disk,
    domain: &Domain,
    access: Access,
) -> Result<(), Refusal> {
    conditions::check_requested_use(state, &start_usage(state, vm, disk, access))?;
    state.check_attach_to(host, disk, domain, access).map_err(|refusal| match refusal.reason.parse() {
        Ok(Reason::TemplateReadOnly) => refusal
            .hint(format!("add <readonly/> to the disk element, or use a clone: sdm disk clone {} NAME", disk.name)),
        Ok(Reason::MountReadOnly) => refusal.hint("mount the domain read-write there, or choose another host"),
        _ => refusal,
    })
}

/// Saved memory contains the guest's caches, which are valid only for the disk as it was.
fn check_saved(state: &State, worker: WorkerId, begin: &BeginRun, disk: &Disk) -> Result<(), Refusal> {
    // A managed save never leaves its host, so it is older than a save on another host.
    let is_newest =
        |saved: &&SavedDisk| begin.kind != BeginKind::ManagedRestore || saved.host.is_none_or(|host| host == worker);
    let saved = state.saved_disks.get(&(disk.id, begin.vm)).filter(is_newest);
    if disk.template || saved.is_some_and(|saved| saved.placement == disk.placement) {
        return Ok(());
    }
    let vm = vm_label(&begin.name);
    let id = begin.vm;
    let message = format!("VM {vm} cannot be restored: disk {} may have changed since the VM was saved", disk.name);
    Err(Refusal::new(Class::Precondition, Reason::SavedStateStale, message).hint(format!(
        "discard the saved memory (after a managed save: `virsh managedsave-remove {id}`), then boot the VM with \
         `sdm vm start FILE` or `virsh start {id}`"
    )))
}

/// Refuses `more` disks if the host or the cluster would exceed its limit.
pub(crate) fn check_room(state: &State, host: &Worker, more: usize) -> Result<(), Refusal> {
    let used: usize = runs_at(state, host.identity.id).map(|(run, _)| run.disks.len().max(1)).sum();
    if used + more > HOST_RUN_DISKS_MAX {
        let name = &host.identity.name;
        let message = format!("the VMs on host {name} have {used} disks, and the limit is {HOST_RUN_DISKS_MAX}");
        return Err(Refusal::new(Class::Exhausted, Reason::TooManyAttachments, message).hint("use another host"));
    }
    state.refuse_full(more)
}

/// The extents behind the devices of a VM that has outlived its run may have other owners by now.
fn refuse_outlived_devices(state: &State, worker: WorkerId, begin: &BeginRun, disk: &Disk) -> Result<(), Refusal> {
    let may_be_newer_than_backup =
        state.meta.restored.as_ref().is_some_and(|restored| !restored.fenced_hosts.contains(&worker));
    if may_be_newer_than_backup || state.attachments_of(disk.id).any(|attachment| attachment.vm() == Some(begin.vm)) {
        return Ok(());
    }
    let message = format!(
        "VM {} still runs, although the extents of disk {} were taken from its host",
        vm_label(&begin.name),
        disk.name
    );
    Err(Refusal::new(Class::Precondition, Reason::StaleDefinition, message)
        .hint(format!("end it with `virsh destroy {}`, and start it again", begin.vm)))
}
