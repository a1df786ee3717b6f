//! Follows a VM that has lost a disk without a transaction. An unplug detaches the disk, because that also proves
//! that QEMU has closed it, and ends its lease.

use crate::apply::ApplyContext;
use crate::command::Begin;
use crate::runs;
use crate::state::State;
use crate::state::runs::put_run;
use crate::tables::events::Kind;
use crate::tables::locks::Resource;
use crate::tables::reply::Reply;
use crate::tables::runs::VmChange;
use crate::tables::txn::Spec;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// LOCKED means that the worker must report again.
pub(super) fn report(
    state: &mut State,
    context: &mut ApplyContext,
    worker: WorkerId,
    attachment: Token,
    unix_ms: u64,
) -> Result<Reply, Refusal> {
    let Some(own) = state.attachments.get(&attachment).filter(|own| own.worker == worker) else {
        return Ok(Reply::Done);
    };
    let disk = own.disk;
    let Some(mut run) = runs::run_of_attachment(state, own).cloned() else { return Ok(Reply::Done) };
    state.refuse_suspended()?;
    let is_locked = [Resource::Disk(disk), runs::disks_lock(run.id)].iter().any(|own| !state.locks_at(own).is_empty());
    if is_locked || run.is_migrating() || runs::is_from_backup(state, attachment) {
        return Err(Refusal::new(Class::Precondition, Reason::Locked, "the disks of the VM cannot be changed now"));
    }
    if !run.missing_disks.insert(disk) {
        return Ok(Reply::Done);
    }
    let text = format!("no longer has disk {}", runs::disk_name_or_id(state, disk));
    state.emit_event(Kind::VmChanged, runs::vm_object(state, &run), None, text);
    let spec = Spec::Vm(VmChange::Unplug { vm: run.id, disk, persistent: false });
    put_run(state, run);
    let id = TxnId::derive("missing disk", &[&context.entropy, &state.meta.applied_index.to_be_bytes()]);
    let reason = "libvirt no longer shows the disk".to_owned();
    let begin = Begin { initiator: "sdm".to_owned(), reason, ..Begin::internal(id, spec, unix_ms) };
    let txn = state.new_txn(&begin);
    state.open_txn(context, txn, &begin);
    Ok(Reply::Done)
}

/// Ends the warning about a disk that the guest has given up, because an operator has decided.
pub(super) fn acknowledge(state: &mut State, vm: Uuid, disk: DiskId) {
    if state.runs.get(&vm).is_some_and(|run| !run.disks.contains_key(&disk)) {
        forget(state, vm, disk);
    }
}

pub(super) fn forget(state: &mut State, vm: Uuid, disk: DiskId) {
    if let Some(mut run) = state.runs.get(&vm).filter(|run| run.missing_disks.contains(&disk)).cloned() {
        run.missing_disks.remove(&disk);
        put_run(state, run);
    }
}
