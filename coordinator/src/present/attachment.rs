//! Converts an attachment to its API message, including the path that the host opens.

use sdm_proto::storage::stable_path;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::Attachment;
use sdm_state::tables::attachments::AttachmentState;

pub(crate) fn attachment(state: &State, attachment: &Attachment) -> v1::Attachment {
    let disk = state.disks.get(&attachment.disk);
    let leaf = disk.and_then(|disk| state.volumes.get(disk.volumes.last()?));
    let domain = disk.and_then(|disk| state.domain_of(disk));
    let path = match (disk, domain, leaf) {
        (Some(disk), Some(domain), Some(leaf)) => {
            let directory = domain.location.placement_path(domain.id, disk.placement);
            format!("{}/{}", directory.unwrap_or_else(|| stable_path(domain.id.uuid(), disk.id.uuid())), leaf.id)
        }
        _ => String::new(),
    };
    let name = disk.map_or_else(|| attachment.disk.to_string(), |disk| disk.name.to_string());
    let access = match attachment.access {
        Access::Read => v1::AttachmentAccess::Read,
        Access::Write => v1::AttachmentAccess::Write,
    };
    let run = runs::run_of_attachment(state, attachment);
    let has_link = run.is_some() || state.workers.get(&attachment.worker).is_some_and(|host| host.runs_vms);
    let stable_path =
        if has_link { domain.map(|domain| stable_path(domain.id.uuid(), attachment.disk.uuid())) } else { None };
    v1::Attachment {
        token: Some(token(attachment.token)),
        disk_id: attachment.disk.to_string(),
        worker_id: attachment.worker.to_string(),
        worker: state.worker_label(attachment.worker),
        access: access.into(),
        session_id: attachment.session().map(|session| session.to_string()).unwrap_or_default(),
        state: attachment.state.as_str().to_owned(),
        since_ms: attachment.since_ms,
        unfenced_since_ms: match attachment.state {
            AttachmentState::Attached => 0,
            AttachmentState::Unfenced { since_ms } => since_ms,
        },
        reason: attachment.why.clone(),
        by: attachment.by.clone(),
        transaction_id: attachment.granted_by().map(|txn| txn.to_string()).unwrap_or_default(),
        path,
        format: leaf.map(|leaf| leaf.format.as_str().to_owned()).unwrap_or_default(),
        hint: state.detach_hint(attachment, &name),
        disk: name,
        stable_path: stable_path.unwrap_or_default(),
        vm: run.map(|run| run.name.clone()).unwrap_or_default(),
        vm_id: run.map(|run| run.id.to_string()).unwrap_or_default(),
    }
}

pub(super) fn token(token: sdm_proto::token::Token) -> v1::Token {
    v1::Token { epoch: token.epoch, index: token.index, ordinal: token.ordinal }
}
