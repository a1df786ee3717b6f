//! `AttachmentService`: grants, revokes and lists the right of a host to read or write a disk.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::disk_files;
use crate::request::measure;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::ownership::check_session;
use crate::request::page::Page;
use crate::request::resolve;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::pending_merges;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::Attachment;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::attachments::AttachmentOwner;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::txn::Spec;

pub(crate) async fn attach_disk(
    core: &Core,
    request: v1::AttachDiskRequest,
) -> Result<v1::AttachDiskResponse, Refusal> {
    let access = access_of(request.access)?;
    let session = session_of(&request.session_id, request.session_epoch)?;
    let hash = RequestHash::of("disk-attach")
        .text("disk", &request.disk)
        .text("worker", &request.worker)
        .text("access", access.as_str())
        .text("session", &request.session_id);
    let mutation = Mutation::parse(request.header, hash)?;
    let meant = |state: &State| {
        let disk = resolve::disk(state, &request.disk)?.id;
        let worker = resolve::worker(state, &request.worker)?.identity.id;
        let session = session.map(|session| current(state, session)).transpose()?;
        if let Some(session) = session {
            check_session(state, tls::caller().as_deref(), session.id)?;
        }
        Ok::<_, Refusal>(AttachmentChange::Attach { disk, worker, access, session })
    };
    let view = Call::begin(core).read().await?;
    if let Ok(change @ AttachmentChange::Attach { disk, worker, .. }) = meant(&view.state)
        && !mutation.is_known(&view.state)
        && let spec = Spec::Attachment(change)
        // A request that is refused anyway reports that refusal, not the result of this check.
        && view.state.dry_run(&spec, None).is_ok()
    {
        disk_files::require_attachable(core, &view.state, &spec, disk, worker).await?;
    }
    let begun = mutation.begin(core, |state| Ok(Spec::Attachment(meant(state)?)));
    let MutationResult { transaction, plan, .. } = begun.await?;
    let view = core.view();
    let token = transaction.as_ref().and_then(|txn| txn.outcome.as_ref()?.attachment);
    let token = token.map(|at| Token { epoch: at.epoch, index: at.index, ordinal: at.ordinal });
    let row = token.and_then(|token| view.state.attachments.get(&token));
    let attachment = row.map(|row| present::attachment(&view.state, row));
    if row.is_some_and(|row| pending_merges::is_closing(&view.state, row.disk)) {
        core.clock().sleep_until(core.clock().now_ms() + pending_merges::CLOSING_MS).await;
    }
    Ok(v1::AttachDiskResponse { transaction, plan, attachment })
}

pub(crate) async fn detach_disk(
    core: &Core,
    request: v1::DetachDiskRequest,
) -> Result<v1::DetachDiskResponse, Refusal> {
    let stopped = request.stopped;
    if stopped {
        require_reason(request.header.as_ref(), "confirm that nothing on the host uses the disk")?;
    }
    let hash = RequestHash::of("disk-detach")
        .text("disk", &request.disk)
        .text("worker", &request.worker)
        .flag("stopped", stopped);
    let mutation = Mutation::parse(request.header, hash)?;
    let meant = |state: &State| {
        let disk = resolve::disk(state, &request.disk)?.id;
        let worker = match request.worker.as_str() {
            "" => None,
            text => Some(attached_host(state, disk, text)?),
        };
        for row in state.attachments_of(disk).filter(|row| worker.is_none_or(|worker| worker == row.worker)) {
            if let AttachmentOwner::Session { id, .. } = &row.owner {
                check_session(state, tls::caller().as_deref(), *id)?;
            }
        }
        Ok(Spec::Attachment(AttachmentChange::Detach { disk, worker, stopped }))
    };
    let view = Call::begin(core).read().await?;
    let mut warning = None;
    if let Ok(spec @ Spec::Attachment(AttachmentChange::Detach { disk, worker, .. })) = meant(&view.state)
        && !mutation.is_known(&view.state)
    {
        for writer in ending_writers(&view.state, disk, worker) {
            let test = disk_files::require_no_writer(core, &view.state, &spec, writer.disk, Some(writer.worker));
            let is_tested = test.await?;
            warning = detach_warning(&view.state, writer, is_tested);
            // A host that does not answer for one disk would delay the request for each of the others.
            if !is_tested {
                break;
            }
        }
    }
    let begun = mutation.begin(core, meant);
    let MutationResult { transaction, plan, .. } = begun.await?;
    if transaction.is_some()
        && let Ok(disk) = resolve::disk(&view.state, &request.disk)
    {
        measure::after_guest(core, disk.id).await;
    }
    Ok(v1::DetachDiskResponse { transaction, plan, warning })
}

pub(crate) async fn list_attachments(
    core: &Core,
    request: v1::ListAttachmentsRequest,
) -> Result<v1::ListAttachmentsResponse, Refusal> {
    let page = Page::<Token>::parse("attachments", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let first = page.first_key();
    let hosts = match request.worker.as_str() {
        "" => None,
        text => Some(workers_named(state, resolve::worker(state, text)?, text)),
    };
    let row = |row| (Attachment::clone(row).token, row);
    let rows: Box<dyn Iterator<Item = (Token, &Attachment)>> = match (request.disk.as_str(), hosts) {
        ("", Some(hosts)) => {
            let mut rows: Vec<_> = hosts.iter().flat_map(|host| state.attachments_at(*host)).map(row).collect();
            rows.sort_unstable_by_key(|(token, _)| *token);
            Box::new(rows.into_iter())
        }
        ("", None) => Box::new(state.attachments.from_key(&first).map(|(token, row)| (*token, row))),
        (disk, hosts) => {
            let disk = resolve::disk(state, disk)?.id;
            let is_there = move |at: &&Attachment| hosts.as_ref().is_none_or(|hosts| hosts.contains(&at.worker));
            Box::new(state.attachments_of(disk).filter(is_there).map(row))
        }
    };
    let (items, next) = page
        .take(rows.filter(|(token, _)| *token >= first), state.applied_index(), |row| present::attachment(state, row));
    Ok(v1::ListAttachmentsResponse { items, page: Some(next) })
}

/// The write attachments that a detach ends. For a VM these are all of its disks, unless it migrates and its QEMU on the
/// other host may hold the locks.
fn ending_writers(state: &State, disk: DiskId, host: Option<WorkerId>) -> Vec<&Attachment> {
    let own = state.attachments_of(disk).filter(|at| host.is_none_or(|host| at.worker == host));
    let Some(meant) = own.min_by_key(|at| at.vm().is_some()) else { return Vec::new() };
    let ending = match runs::run_of_attachment(state, meant) {
        None => vec![meant],
        Some(run) if run.is_migrating() => Vec::new(),
        Some(run) => state.attachments_at(meant.worker).filter(|at| at.vm() == Some(run.id)).collect(),
    };
    ending.into_iter().filter(|at| at.access == Access::Write).collect()
}

fn detach_warning(state: &State, attachment: &Attachment, is_tested: bool) -> Option<v1::HealthCheck> {
    let domain = state.domain_of(state.disks.get(&attachment.disk)?)?;
    let host = state.workers.get(&attachment.worker)?;
    present::detach_warning(domain, host.identity.name.as_str(), host.mount(domain.id), is_tested)
}

/// All workers that `text` names. A reinstalled host has the same name as its predecessor.
fn workers_named(state: &State, found: &Worker, text: &str) -> Vec<WorkerId> {
    let name = &found.identity.name;
    if name.as_str() == text {
        state.workers.values().filter(|row| row.identity.name == *name).map(|row| row.identity.id).collect()
    } else {
        vec![found.identity.id]
    }
}

/// The host to detach the disk from. Of several hosts with one name, it is the one that has the disk attached.
fn attached_host(state: &State, disk: DiskId, text: &str) -> Result<WorkerId, Refusal> {
    let has_it = |id: &WorkerId| state.attachments_of(disk).any(|at| at.worker == *id);
    let found = resolve::worker(state, text)?;
    let hosts: Vec<_> = workers_named(state, found, text).into_iter().filter(has_it).collect();
    match hosts[..] {
        [] => Ok(found.identity.id),
        [host] => Ok(host),
        _ => {
            let message = format!("the disk is attached to {} hosts named {text}", hosts.len());
            let refusal =
                Refusal::new(Class::Invalid, Reason::HostAmbiguous, message).hint("specify the host by id: --host ID");
            Err(hosts.iter().filter_map(|id| state.workers.get(id)).fold(refusal, |refusal, host| {
                let liveness = if host.is_live() { "live" } else { "lost" };
                refusal.blocker(
                    "worker",
                    host.identity.id.to_string(),
                    format!("{liveness}, at {}", host.identity.address),
                )
            }))
        }
    }
}

/// An operator's assertion must be recorded with a reason. `what` completes "a reason is required to".
pub(super) fn require_reason(header: Option<&v1::MutationHeader>, what: &str) -> Result<(), Refusal> {
    if header.is_some_and(|header| !header.reason.trim().is_empty()) {
        return Ok(());
    }
    Err(Refusal::new(Class::Invalid, Reason::ReasonNeeded, format!("a reason is required to {what}"))
        .hint("pass --reason TEXT; the reason is recorded in the audit log"))
}

fn access_of(access: i32) -> Result<Access, Refusal> {
    match v1::AttachmentAccess::try_from(access) {
        Ok(v1::AttachmentAccess::Read) => Ok(Access::Read),
        Ok(v1::AttachmentAccess::Write) => Ok(Access::Write),
        Ok(v1::AttachmentAccess::Unspecified) | Err(_) => {
            Err(Refusal::new(Class::Invalid, Reason::BadAccess, "the access mode is missing: specify read or write"))
        }
    }
}

fn session_of(id: &str, epoch: u64) -> Result<Option<SessionRef>, Refusal> {
    if id.is_empty() {
        return Ok(None);
    }
    let id = id.parse().map_err(|_| {
        let shown = resolve::short(id);
        Refusal::new(Class::Invalid, Reason::BadSession, format!("{shown:?} is not a valid session id"))
    })?;
    Ok(Some(SessionRef { id, epoch }))
}

/// A session that is given without an epoch means its current epoch.
fn current(state: &State, session: SessionRef) -> Result<SessionRef, Refusal> {
    if session.epoch > 0 {
        return Ok(session);
    }
    let known = state.sessions.get(&session.id).map(sdm_state::tables::sessions::Session::reference);
    known.ok_or_else(|| {
        Refusal::new(Class::Precondition, Reason::SessionExpired, format!("session {} has ended", session.id))
            .hint("open a new session, or make the attachment persistent: --durable")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_mode_must_be_explicit() {
        assert_eq!(access_of(v1::AttachmentAccess::Write.into()), Ok(Access::Write));
        for unknown in [0, 3, -1] {
            assert_eq!(access_of(unknown).unwrap_err().reason, "BAD_ACCESS");
        }
    }

    #[test]
    fn operator_statement_requires_reason() {
        let header = |reason: &str| v1::MutationHeader { reason: reason.to_owned(), ..Default::default() };
        assert!(require_reason(Some(&header("I was there")), "so").is_ok());
        for header in [None, Some(header("")), Some(header("  "))] {
            assert_eq!(require_reason(header.as_ref(), "so").unwrap_err().reason, "REASON_NEEDED");
        }
    }
}
