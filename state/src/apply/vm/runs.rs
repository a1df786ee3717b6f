//! Begins and ends runs, and keeps their attachments in step with them.

use crate::apply::ApplyContext;
use crate::apply::block::reserves;
use crate::apply::cluster::later_changes;
use crate::apply::disk::pending_merges;
use crate::apply::live;
use crate::apply::vm::definitions;
use crate::command::SessionRef;
use crate::plan::vm::admission;
use crate::runs;
use crate::runs::Condition;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::state::runs::end_save;
use crate::state::runs::put_run;
use crate::state::runs::remove_run;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::attachments::AttachmentOwner;
use crate::tables::attachments::AttachmentState;
use crate::tables::cluster::workers::LibvirtReading;
use crate::tables::cluster::workers::Worker;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use crate::tables::runs::BeginKind;
use crate::tables::runs::BeginRun;
use crate::tables::runs::EndRun;
use crate::tables::runs::Halt;
use crate::tables::runs::Run;
use crate::tables::runs::RunDisk;
use crate::tables::runs::RunRequest;
use crate::tables::runs::RunSide;
use crate::tables::runs::SavedDisk;
use crate::tables::runs::Uuid;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

pub(in crate::apply) fn report_vm_host(state: &mut State, session: SessionRef) -> Result<Reply, Refusal> {
    let id = state.worker_of(session)?;
    if let Some(worker) = state.workers.get(&id).cloned() {
        state.put_worker(Worker { runs_vms: true, ..worker });
    }
    Ok(Reply::Done)
}

pub(in crate::apply) fn report_libvirt(
    state: &mut State,
    session: SessionRef,
    libvirt: Option<LibvirtReading>,
) -> Result<Reply, Refusal> {
    let id = state.worker_of(session)?;
    if let Some(worker) = state.workers.get(&id).cloned() {
        state.put_worker(Worker { libvirt, ..worker });
    }
    Ok(Reply::Done)
}

pub(in crate::apply) fn request(
    state: &mut State,
    context: &mut ApplyContext,
    (session, sequence): (SessionRef, u64),
    request: &RunRequest,
) -> Result<Reply, Refusal> {
    let worker = state.worker_of(session)?;
    match request {
        // A token is used once, so an end needs no sequence number.
        RunRequest::End(request) => end(state, context, worker, request),
        RunRequest::ReportChain(report) => super::foreign_chain::report(state, worker, report),
        RunRequest::ReportMissingDisk { attachment, unix_ms } => {
            super::missing_disks::report(state, context, worker, *attachment, *unix_ms)
        }
        RunRequest::ReportReserve(report) => {
            reserves::reported(state, worker, report);
            Ok(Reply::Done)
        }
        RunRequest::ConfirmLeases(token) => {
            let own = runs::runs_at(state, worker).find(|(_, side)| side.token == *token);
            if let Some(mut run) = own.map(|(run, _)| run.clone()) {
                for side in run.sides.iter_mut().filter(|side| side.token == *token) {
                    side.leases_confirmed = true;
                }
                put_run(state, run);
            }
            Ok(Reply::Done)
        }
        RunRequest::ReportQemu { token, qemu } => {
            let own = runs::runs_at(state, worker).find(|(_, side)| side.token == *token);
            if let Some(mut run) = own.map(|(run, _)| run.clone()) {
                for side in run.sides.iter_mut().filter(|side| side.token == *token) {
                    side.qemu = Some(Box::new(qemu.clone()));
                }
                put_run(state, run);
            }
            Ok(Reply::Done)
        }
        RunRequest::ReportDevices { token, foreign_devices, layout } => {
            let own = runs::runs_at(state, worker).find(|(_, side)| side.token == *token);
            if let Some(run) = own.map(|(run, _)| run.clone()) {
                definitions::record_layout(state, run.id, layout);
                put_run(state, Run { foreign_devices: Some(foreign_devices.clone()), ..run });
            }
            Ok(Reply::Done)
        }
        RunRequest::ReportGuest { token, halt } => {
            record_halt(state, worker, *token, *halt);
            Ok(Reply::Done)
        }
        // A late copy must not replace a newer state.
        RunRequest::ReportFirmware { token, firmware, fresh_parts, is_withheld } => {
            if let Some(reply) = state.repeated(session, sequence)? {
                return Ok(reply);
            }
            definitions::report_firmware(state, worker, *token, firmware, fresh_parts, *is_withheld)?;
            state.remember(session, sequence, &Reply::Done);
            Ok(Reply::Done)
        }
        // A late copy of a begin must not replace the side of a later one.
        RunRequest::Begin(request) => {
            if let Some(reply) = state.repeated(session, sequence)? {
                return Ok(reply);
            }
            let reply = begin(state, context, worker, request).map_or_else(Reply::Refused, Reply::Run);
            state.remember(session, sequence, &reply);
            Ok(reply)
        }
    }
}

/// A late report needs no check, because the worker corrects any difference that it sees in its assignments.
fn record_halt(state: &mut State, worker: WorkerId, token: Token, halt: Option<Halt>) {
    let changed = runs::runs_at(state, worker).find(|(_, side)| side.token == token && side.halt != halt);
    let Some(mut run) = changed.map(|(run, _)| run.clone()) else { return };
    for side in run.sides.iter_mut().filter(|side| side.token == token) {
        side.halt = halt;
    }
    let (kind, text) = match halt.map(Condition::Reported) {
        Some(condition) => (condition.event_kind(), condition.text()),
        None => (Kind::VmResumed, "runs again"),
    };
    state.emit_event(kind, runs::vm_object(state, &run), None, text.to_owned());
    put_run(state, run);
}

fn begin(state: &mut State, context: &mut ApplyContext, worker: WorkerId, begin: &BeginRun) -> Result<Token, Refusal> {
    let disks: BTreeMap<DiskId, Access> = begin.disks.iter().map(|used| (used.disk, used.access)).collect();
    let known = state.runs.get(&begin.vm).filter(|run| begin.kind == BeginKind::Found && run.disks == disks);
    if let Some(side) =
        known.and_then(|run| run.side_at(worker)).filter(|side| !runs::is_from_backup(state, side.token))
    {
        return Ok(side.token);
    }
    // The hook repeats a request that is refused as locked.
    let admitted = admission::check_begin(state, worker, begin);
    if admitted.as_ref().is_err_and(|refusal| refusal.reason == Reason::Locked) {
        pending_merges::yield_to_vm(state, context, begin);
    }
    admitted?;
    pending_merges::refuse_while_closing(state, begin)?;
    let boot_id = state.known_worker(worker)?.identity.boot_id.clone();
    let why =
        if begin.kind == BeginKind::Found { "it is registered again" } else { "libvirt has a new instance of it" };
    // Unless the VM migrates here, the check has allowed only a side on this machine, which is replaced.
    let is_incoming = begin.kind == BeginKind::Incoming;
    let is_newer_than_backup = later_changes::is_later_run(state, begin);
    let replaced = if is_incoming { worker } else { state.runs.get(&begin.vm).map_or(worker, Run::worker) };
    end_side(state, context, begin.vm, replaced, why);
    let is_leased = |used: &&RunDisk| {
        used.leased && used.access == Access::Write && lockspaces::enabled(state, used.domain).is_some()
    };
    let leased = begin.disks.iter().filter(is_leased).map(|used| used.disk).collect();
    let token = context.next_token(state);
    let devices = if state.meta.feature_level >= LEVEL_9 { begin.devices.clone() } else { BTreeMap::new() };
    let new = || Run {
        id: begin.vm,
        name: begin.name.clone(),
        since_ms: state.meta.clock_ms,
        disks,
        sides: Vec::new(),
        devices,
        foreign_devices: None,
        is_newer_than_backup,
        missing_disks: BTreeSet::new(),
    };
    let mut run = state.runs.get(&begin.vm).cloned().unwrap_or_else(new);
    run.sides.push(RunSide {
        token,
        worker,
        boot_id,
        leased,
        leases_confirmed: false,
        leases: BTreeMap::new(),
        halt: None,
        qemu: None,
    });
    put_run(state, run.clone());
    definitions::run_began(state, run.id, begin.kind);
    let host = state.worker_label(worker);
    let (kind, text) = match begin.kind {
        BeginKind::Start => (Kind::VmStarted, format!("starts on host {host}")),
        BeginKind::Restore | BeginKind::ManagedRestore => {
            (Kind::VmStarted, format!("resumes from saved memory on host {host}"))
        }
        BeginKind::Found => (Kind::VmStarted, format!("was found running on host {host}")),
        BeginKind::Incoming => {
            (Kind::VmChanged, format!("migrates from host {} to host {host}", state.worker_label(run.worker())))
        }
    };
    state.emit_event(kind, runs::vm_object(state, &run), None, text);
    end_save(state, run.id);
    for used in &begin.disks {
        state.saved_disks.remove(&(used.disk, run.id));
        attach(state, context, (run.id, worker), used.disk, used.access, None);
    }
    Ok(token)
}

/// Gives one side its attachment of a disk. `txn` is the transaction that plugs the disk, if any.
pub(super) fn attach(
    state: &mut State,
    context: &mut ApplyContext,
    (vm, worker): (Uuid, WorkerId),
    disk: DiskId,
    access: Access,
    txn: Option<&Txn>,
) {
    state.grant_attachment(Attachment {
        token: context.next_token(state),
        disk,
        worker,
        access,
        owner: AttachmentOwner::Run { vm },
        state: AttachmentState::Attached,
        since_ms: state.meta.clock_ms,
        why: txn.map(|txn| txn.reason.clone()).unwrap_or_default(),
        by: txn.map(|txn| txn.initiator.clone()).unwrap_or_default(),
        txn: txn.map(|txn| txn.id).unwrap_or_default(),
    });
}

fn end(state: &mut State, context: &mut ApplyContext, worker: WorkerId, end: &EndRun) -> Result<Reply, Refusal> {
    let own = runs::runs_at(state, worker).find(|(_, side)| side.token == end.token);
    let Some(run) = own.map(|(run, _)| run.clone()) else { return Ok(Reply::Done) };
    // During a migration, the other host's QEMU may hold the locks.
    if !end.locks_free && !run.is_migrating() {
        let vm = runs::vm_label(&run.name);
        let host = state.worker_label(worker);
        let message = format!("libvirt on host {host} no longer runs VM {vm}, but a process still locks its disks");
        return Err(Refusal::new(Class::Precondition, Reason::VolumeInUse, message)
            .hint("find the process with lslocks, and end it"));
    }
    if end.saved && !run.is_migrating() {
        record_save(state, &run);
    }
    end_side(
        state,
        context,
        run.id,
        worker,
        if end.saved { "its memory was saved" } else { "it no longer runs there" },
    );
    Ok(Reply::Done)
}

fn record_save(state: &mut State, run: &Run) {
    let (index, host) = (state.meta.applied_index, (state.meta.feature_level >= LEVEL_11).then(|| run.worker()));
    for id in run.disks.keys() {
        let Some(disk) = state.disks.get(id).filter(|disk| !disk.template) else { continue };
        let saved = SavedDisk { disk: *id, vm: run.id, placement: disk.placement, index, host };
        // A VM that is never restored leaves its rows behind, so the oldest one makes room.
        if state.saved_disks.len() as u64 >= state.meta.settings.attachments_max
            && let Some(oldest) = state.saved_disks.values().min_by_key(|row| row.index).copied()
        {
            state.saved_disks.remove(&(oldest.disk, oldest.vm));
        }
        state.saved_disks.put((saved.disk, saved.vm), saved);
    }
}

/// Removes a host's side with its attachments. The run ends with its last side.
pub(crate) fn end_side(state: &mut State, context: &mut ApplyContext, vm: Uuid, worker: WorkerId, why: &str) {
    let Some(mut run) = state.runs.get(&vm).filter(|run| run.side_at(worker).is_some()).cloned() else { return };
    let object = runs::vm_object(state, &run);
    let host = state.worker_label(worker);
    let own = state.attachments_at(worker).filter(|attachment| attachment.vm() == Some(vm));
    for token in own.map(|attachment| attachment.token).collect::<Vec<_>>() {
        state.remove_attachment(token);
    }
    run.sides.retain(|side| side.worker != worker);
    if run.sides.is_empty() {
        remove_run(state, vm);
        state.emit_event(Kind::VmEnded, object, None, format!("ended on host {host}: {why}"));
        live::run_ended(state, context, vm);
    } else {
        let text = format!("left host {host}: {why}; host {} has its disks", state.worker_label(run.worker()));
        put_run(state, run);
        state.emit_event(Kind::VmChanged, object, None, text);
    }
}

/// Takes a disk from a run, with its attachments.
pub(crate) fn remove_disk(state: &mut State, vm: Uuid, disk: DiskId) {
    let Some(mut run) = state.runs.get(&vm).cloned() else { return };
    let own = state.attachments_of(disk).filter(|attachment| attachment.vm() == Some(vm));
    for token in own.map(|attachment| attachment.token).collect::<Vec<_>>() {
        state.remove_attachment(token);
    }
    run.disks.remove(&disk);
    run.devices.remove(&disk);
    for side in &mut run.sides {
        side.leased.remove(&disk);
    }
    put_run(state, run);
}
