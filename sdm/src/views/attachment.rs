//! Table and JSON forms of an attachment.

use super::list::Row;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use serde::Serialize;

/// A host's right to use a disk.
#[derive(Serialize)]
pub struct AttachmentView {
    /// The attachment's id, which is also its fencing token.
    pub token: String,
    pub disk_id: String,
    pub disk: String,
    pub worker_id: String,
    pub worker: String,
    /// read or write.
    pub access: String,
    /// The owning client session; null for a persistent attachment.
    pub session_id: Option<String>,
    /// attached or unfenced.
    pub state: String,
    /// Cluster clock, milliseconds.
    pub since_ms: u64,
    /// Cluster clock, milliseconds; null unless it is unfenced.
    pub unfenced_since_ms: Option<u64>,
    pub reason: String,
    pub by: String,
    /// The transaction that granted the attachment.
    pub transaction_id: String,
    /// The path of the leaf volume on the host.
    pub path: String,
    /// raw or qcow2: the host must not guess it.
    pub format: String,
    /// The command that ends the attachment.
    pub hint: String,
    /// The directory of the disk's volumes, the same on every host; null unless the host's worker runs with --vms.
    pub stable_path: Option<String>,
    /// The running VM that owns the attachment; null if none does.
    pub vm: Option<String>,
    pub vm_id: Option<String>,
}

impl AttachmentView {
    /// What determines how long the attachment lasts.
    #[must_use]
    pub fn owner(&self) -> String {
        match (&self.session_id, &self.vm) {
            (Some(id), _) => format!("session {id}"),
            (None, Some(vm)) => format!("VM {vm}"),
            (None, None) => "persistent".to_owned(),
        }
    }

    #[must_use]
    pub fn token_text(token: v1::Token) -> String {
        format!("{}-{}-{}", token.epoch, token.index, token.ordinal)
    }
}

impl From<v1::Attachment> for AttachmentView {
    fn from(at: v1::Attachment) -> Self {
        let access = match at.access() {
            v1::AttachmentAccess::Read => "read",
            v1::AttachmentAccess::Write => "write",
            v1::AttachmentAccess::Unspecified => "",
        };
        Self {
            access: access.to_owned(),
            token: at.token.map(Self::token_text).unwrap_or_default(),
            disk_id: at.disk_id,
            disk: at.disk,
            worker_id: at.worker_id,
            worker: at.worker,
            session_id: Some(at.session_id).filter(|id| !id.is_empty()),
            state: at.state,
            since_ms: at.since_ms,
            unfenced_since_ms: Some(at.unfenced_since_ms).filter(|at| *at > 0),
            reason: at.reason,
            by: at.by,
            transaction_id: at.transaction_id,
            path: at.path,
            format: at.format,
            hint: at.hint,
            stable_path: Some(at.stable_path).filter(|text| !text.is_empty()),
            vm: Some(at.vm).filter(|text| !text.is_empty()),
            vm_id: Some(at.vm_id).filter(|text| !text.is_empty()),
        }
    }
}

impl Row for AttachmentView {
    const HEADINGS: &'static [&'static str] =
        &["DISK", "HOST", "ACCESS", "STATE", "OWNER", "TOKEN", "BY", "REASON", "FORMAT", "PATH"];
    const EMPTY_TEXT: &'static str = "No attachments found. Attach a disk with: sdm disk attach DISK --host WORKER";

    fn cells(&self) -> Vec<String> {
        vec![
            self.disk.clone(),
            self.worker.clone(),
            self.access.clone(),
            self.state.clone(),
            self.owner(),
            self.token.clone(),
            or_dash(&self.by),
            or_dash(&self.reason),
            self.format.clone(),
            or_dash(&self.path),
        ]
    }
}
