//! Read-only questions about running VMs.
//!
//! - `capture`: the definition that a snapshot records.
//! - `conflicts`: what two definitions must not share.
//! - `definitions`: VMs that are defined in the cluster.
//! - `fencing`: whether sanlock can prove that a VM on a lost host has stopped, and what an operator can do.
//! - `guest`: whether a guest is paused or frozen.
//! - `foreign_chain`: disks whose chain another program has changed under a VM.
//! - `host`: the stable paths and runs that a worker is told of.
//! - `missing_disks`: the disks of a run that libvirt no longer shows.
//! - `parsing`: makes a definition of XML. Only members call it, never `apply`.
//! - `parts`: the disks of a VM, including absent ones.
//! - `qemu`: the known faults of the QEMU that runs a VM.
//! - `restore`: what a cluster that was restored from a backup cannot know about them.

pub mod capture;
pub mod conflicts;
mod definitions;
pub(crate) mod fencing;
pub mod foreign_chain;
mod guest;
mod host;
pub mod missing_disks;
pub mod parsing;
mod parts;
pub mod qemu;
mod restore;

pub use definitions::*;
pub use fencing::lost_hint;
pub use fencing::lost_sides;
pub use guest::Condition;
pub use guest::condition;
pub(crate) use guest::interrupted;
pub use guest::shown_state;
pub use host::HostRun;
pub use host::Link;
pub use host::host_runs;
pub use host::keeps_links;
pub use host::links;
pub use parts::*;
pub(crate) use restore::is_from_backup;
pub(crate) use restore::is_link_unknown;
pub(crate) use restore::is_unreconciled;

pub use crate::state::runs::run_of_attachment;
pub use crate::state::runs::run_of_disk;

use crate::tables::catalog::Disk;
use crate::tables::runs::is_plain;
pub use crate::tables::runs::vm_label;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_11;

use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Resource;
use crate::tables::runs::Run;
use crate::tables::runs::RunSide;
use crate::tables::runs::Uuid;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

/// The runs that have a side on this host, by rising UUID.
pub fn runs_at(state: &State, worker: WorkerId) -> impl Iterator<Item = (&Run, &RunSide)> {
    let own = state.index.runs_by_worker.range((worker, Uuid::nil())..).take_while(move |(at, _)| *at == worker);
    own.filter_map(move |(_, id)| state.runs.get(id).and_then(|run| Some((run, run.side_at(worker)?))))
}

/// Whether the side belongs to another worker id on this worker's machine since its last boot. A worker gets a new id
/// when its data directory is replaced.
pub(crate) fn is_predecessor(state: &State, side: &RunSide, worker: WorkerId) -> bool {
    let machine = |id: WorkerId| state.workers.get(&id).map(|row| (&row.identity.machine_id, &row.identity.boot_id));
    side.worker != worker && machine(side.worker) == machine(worker)
}

/// The runs of the VMs with this name, by rising UUID.
pub fn runs_named<'s>(state: &'s State, name: &str) -> impl Iterator<Item = &'s Run> + use<'s> {
    let first = (name.to_owned(), Uuid::nil());
    let own = state.index.runs_by_name.range(first.clone()..).take_while(move |(found, _)| *found == first.0);
    own.filter_map(|(_, id)| state.runs.get(id))
}

/// Looks up a run by the VM's UUID or name.
///
/// # Errors
/// VM_NOT_RUNNING, or AMBIGUOUS if several VMs have the name.
pub fn find_run<'s>(state: &'s State, name_or_uuid: &str) -> Result<&'s Run, Refusal> {
    if let Some(run) = Uuid::try_parse(name_or_uuid).ok().and_then(|id| state.runs.get(&id)) {
        return Ok(run);
    }
    let named: Vec<&Run> = runs_named(state, name_or_uuid).take(BLOCKERS_SHOWN).collect();
    match named[..] {
        [] => Err(not_running(&quoted(name_or_uuid))),
        [run] => Ok(run),
        _ => {
            let message = format!("several running VMs are named {}", quoted(name_or_uuid));
            let refusal = Refusal::new(Class::Invalid, Reason::Ambiguous, message).hint("specify the VM's UUID");
            Err(named.iter().fold(refusal, |refusal, run| {
                refusal.blocker("vm", run.id.to_string(), format!("runs on host {}", state.worker_label(run.worker())))
            }))
        }
    }
}

/// # Errors
/// VM_NOT_RUNNING.
pub fn known_run(state: &State, vm: Uuid) -> Result<&Run, Refusal> {
    state.runs.get(&vm).ok_or_else(|| not_running(&vm.to_string()))
}

fn not_running(vm: &str) -> Refusal {
    Refusal::new(
        Class::NotFound,
        Reason::VmNotRunning,
        format!("VM {vm} does not exist, does not run, or has no disk of this cluster"),
    )
    .hint("sdm vm list")
}

/// # Errors
/// VM_MIGRATING, if the run has two sides.
pub fn refuse_migrating(state: &State, run: &Run) -> Result<(), Refusal> {
    let [source, target] = &run.sides[..] else { return Ok(()) };
    let from = state.worker_label(source.worker);
    let to = state.worker_label(target.worker);
    let message = format!("VM {} is migrating from host {from} to host {to}", vm_label(&run.name));
    let wait = || format!("wait until the migration has ended: sdm vm show {}", vm_word(state, run));
    Err(Refusal::new(Class::Precondition, Reason::VmMigrating, message)
        .hint(lost_hint(state, run).unwrap_or_else(wait)))
}

/// The argument that selects this VM in a suggested command: its name if that is plain and unique, otherwise its UUID.
#[must_use]
pub fn vm_word(state: &State, run: &Run) -> String {
    let is_found = find_run(state, &run.name).is_ok_and(|found| found.id == run.id);
    if is_found && is_plain(&run.name) { run.name.clone() } else { run.id.to_string() }
}

/// The VM as the object of an event or a transaction.
#[must_use]
pub fn vm_object(state: &State, run: &Run) -> String {
    format!("vm/{}", vm_word(state, run))
}

/// The hosts whose VM may have opened files of this garbage through its directory. Deleting them there leaves `.nfs`
/// files until the VM stops.
pub(crate) fn hosts_using(state: &State, garbage: &Garbage) -> Vec<WorkerId> {
    let disk = garbage.volumes.iter().rev().find_map(|volume| state.users_of(*volume).next());
    let run = disk.and_then(|disk| run_of_disk(state, disk));
    run.iter().flat_map(|run| &run.sides).map(|side| side.worker).collect()
}

/// The lock of a transaction that stops the VM. A forced stop has its own, so that it can overtake a shutdown.
pub(crate) fn stop_lock(vm: Uuid, force: bool) -> Resource {
    Resource::Name(format!("vm/{vm}/{}", if force { "destroy" } else { "shutdown" }))
}

/// The lock of a transaction that changes the VM's set of disks, or depends on it.
pub(crate) fn disks_lock(vm: Uuid) -> Resource {
    Resource::Name(format!("vm/{vm}/disks"))
}

/// The hint for ending a run's attachment of `disk`, in the form "condition: command; condition: command".
pub(crate) fn detach_hint(state: &State, run: &Run, disk: &str) -> String {
    let vm = vm_word(state, run);
    lost_hint(state, run).unwrap_or_else(|| {
        format!("to unplug the disk: sdm vm detach {vm} {disk}; to shut the VM down: sdm vm stop {vm}")
    })
}

/// How an operator ends a stage that gets no usable result. `None` unless the transaction needs a result.
#[must_use]
pub fn exit_hint(state: &State, txn: &Txn) -> Option<String> {
    if !txn.needs_result() {
        return None;
    }
    let live = txn.live()?;
    let retry = format!("fix the cause, then run `sdm txn retry {}`", txn.id);
    let run = if live.run_ended.is_none() { state.runs.get(&live.vm) } else { None };
    Some(match run {
        Some(run) => lost_hint(state, run).unwrap_or_else(|| {
            let vm = vm_word(state, run);
            format!("{retry}; or stop the VM, after which a worker decides from the storage: sdm vm stop {vm}")
        }),
        None => format!(
            "{retry}; or give up, which keeps all files and marks the disk illegal if its chain is in doubt: sdm lock \
             break {} --reason TEXT",
            txn.lock.unwrap_or_default()
        ),
    })
}

/// libvirt 11.3 cannot parse QEMU's description of more layers, and then ends the guest when its daemon restarts.
pub const GUEST_CHAIN_LIMIT: u64 = 25;

/// The longest chain under a running VM. A move or a merge may add a leaf to it.
pub(crate) const GUEST_CHAIN_MAX: u64 = GUEST_CHAIN_LIMIT - 1;

/// A running VM's snapshots leave two volumes for the old and the new anchor of a sync.
pub(crate) const GUEST_SNAPSHOTS_CHAIN_MAX: u64 = GUEST_CHAIN_MAX - 2;

/// Whether [`GUEST_CHAIN_MAX`] applies to the disk.
pub(crate) fn has_guest_limit(state: &State, disk: &Disk) -> bool {
    state.meta.feature_level >= LEVEL_11 && run_of_disk(state, disk.id).is_some()
}
