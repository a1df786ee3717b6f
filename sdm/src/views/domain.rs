//! Table and JSON forms of a storage domain.

use super::job::limit_of;
use super::job::limit_text;
use super::list::Fields;
use super::list::Row;
use super::sanlock::LockspaceView;
use super::storage::StorageView;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use serde::Serialize;

/// The user id, the group id and the octal mode that new files get.
#[derive(Clone, Debug, Serialize)]
pub struct OwnershipView {
    pub uid: u32,
    pub gid: u32,
    pub mode: String,
}

#[derive(Serialize)]
pub struct DomainView {
    pub id: String,
    pub name: String,
    /// "file".
    pub r#type: String,
    pub path: String,
    /// Whether the path need not be a mount point.
    pub local: bool,
    /// Null until a worker reports it.
    pub ownership: Option<OwnershipView>,
    /// reachable or unreachable.
    pub state: String,
    /// Why the domain is unreachable; empty otherwise.
    pub state_reason: String,
    /// Size of the file system; 0 until a worker reports it.
    pub total_bytes: u64,
    /// Meaningless while `total_bytes` is 0.
    pub free_bytes: u64,
    /// Age of the two figures above; null if unknown.
    pub space_age_ms: Option<u64>,
    /// Bytes reserved for running jobs.
    pub reserved_bytes: u64,
    /// The sum of the virtual sizes of its disks and templates.
    pub provisioned_bytes: u64,
    /// The space that their volumes take, as last measured.
    pub allocated_bytes: u64,
    pub disks: u64,
    /// Live workers that can access the domain.
    pub workers: Vec<String>,
    /// Null unless the domain is in maintenance.
    pub maintenance: Option<MaintenanceView>,
    /// Whether the domain's oVirt metadata is being rewritten.
    pub projection_pending: bool,
    pub created_by: String,
    /// How long its deleted disks can be restored, in milliseconds.
    pub retention_ms: u64,
    /// Whether the retention overrides the cluster default.
    pub retention_is_own: bool,
    /// The limit for the sum of the jobs that read or write it.
    pub limit_bytes_per_second: Option<u64>,
    /// Null unless the domain uses SANLock.
    pub sanlock: Option<LockspaceView>,
    /// Null in lists, and if the member is too old.
    pub storage: Option<StorageView>,
}

#[derive(Serialize)]
pub struct MaintenanceView {
    /// Cluster clock, milliseconds.
    pub since_ms: u64,
    pub by: String,
    pub reason: String,
    pub transaction_id: String,
}

impl From<v1::Domain> for DomainView {
    fn from(domain: v1::Domain) -> Self {
        Self {
            id: domain.id,
            name: domain.name,
            r#type: domain.r#type,
            path: domain.path,
            local: domain.local,
            ownership: domain.ownership.map(|v1::Ownership { uid, gid, mode }| OwnershipView {
                uid,
                gid,
                mode: format!("{mode:04o}"),
            }),
            state: domain.state,
            state_reason: domain.state_reason,
            total_bytes: domain.total_bytes,
            free_bytes: domain.free_bytes,
            space_age_ms: Some(domain.space_age_ms).filter(|age| *age > 0),
            reserved_bytes: domain.reserved_bytes,
            provisioned_bytes: domain.provisioned_bytes,
            allocated_bytes: domain.allocated_bytes,
            disks: domain.disks,
            workers: domain.workers,
            created_by: domain.created_by,
            maintenance: domain.maintenance.map(|at| MaintenanceView {
                since_ms: at.since_ms,
                by: at.by,
                reason: at.reason,
                transaction_id: at.transaction_id,
            }),
            projection_pending: domain.projection_pending,
            retention_ms: domain.retention_ms,
            retention_is_own: domain.retention_is_own,
            limit_bytes_per_second: limit_of(domain.limit_bytes_per_second),
            sanlock: domain.sanlock.map(LockspaceView::from),
            storage: domain.storage.map(Into::into),
        }
    }
}

impl DomainView {
    // A size of 0 means that no worker has reported it.
    fn total_text(&self) -> String {
        if self.total_bytes == 0 { "-".to_owned() } else { bytes_text(self.total_bytes) }
    }

    fn retention_text(&self) -> String {
        let kept = if self.retention_ms == 0 { "none".to_owned() } else { age_text(self.retention_ms) };
        format!("{kept}{}", if self.retention_is_own { "" } else { "   (cluster default)" })
    }

    fn why(&self) -> String {
        match &self.maintenance {
            Some(at) => format!("by {} {} {}", or_dash(&at.by), at.reason, self.state_reason).trim_end().to_owned(),
            None => self.state_reason.clone(),
        }
    }

    /// The age of the space figures. Changes below 64 MiB or 1 % are not reported, and larger ones take seconds.
    fn age_text(&self) -> String {
        self.space_age_ms
            .map_or(String::new(), |age| format!("   (reported {} ago; accurate to 64 MiB)", age_text(age)))
    }

    fn free_text(&self) -> String {
        if self.total_bytes == 0 { "-".to_owned() } else { bytes_text(self.free_bytes) }
    }
}

impl Row for DomainView {
    const HEADINGS: &'static [&'static str] = &[
        "NAME",
        "TYPE",
        "STATE",
        ">PROVISIONED",
        ">ALLOCATED",
        ">FREE",
        ">TOTAL",
        ">DISKS",
        "WORKERS",
        "PATH",
        "LIMIT",
        "DETAILS",
    ];
    const EMPTY_TEXT: &'static str = "No storage domains found. Create one with: sdm domain create NAME --path PATH";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.r#type.clone(),
            self.state.clone(),
            bytes_text(self.provisioned_bytes),
            bytes_text(self.allocated_bytes),
            self.free_text(),
            self.total_text(),
            self.disks.to_string(),
            or_dash(&self.workers.join(",")),
            self.path.clone(),
            limit_text(self.limit_bytes_per_second),
            self.why(),
        ]
    }
}

impl Fields for DomainView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("name", self.name.clone()),
            ("id", self.id.clone()),
            ("type", self.r#type.clone()),
            ("path", format!("{}{}", self.path, if self.local { "   (local: no mount point needed)" } else { "" })),
            ("state", format!("{}   {}", self.state, self.why())),
            ("owner", or_dash(&self.ownership.as_ref().map(|files| files.uid.to_string()).unwrap_or_default())),
            ("group", or_dash(&self.ownership.as_ref().map(|files| files.gid.to_string()).unwrap_or_default())),
            ("mode", or_dash(self.ownership.as_ref().map_or("", |files| &files.mode))),
            ("provisioned", bytes_text(self.provisioned_bytes)),
            ("allocated", bytes_text(self.allocated_bytes)),
            ("free", format!("{} of {}{}", self.free_text(), self.total_text(), self.age_text())),
            ("reserved", bytes_text(self.reserved_bytes)),
            ("disks", self.disks.to_string()),
            ("workers", or_dash(&self.workers.join(", "))),
            ("retention", self.retention_text()),
            ("rate limit", limit_text(self.limit_bytes_per_second)),
            ("created by", format!("txn {}", self.created_by)),
        ];
        fields.extend(self.sanlock.as_ref().map_or_else(|| vec![("sanlock", "off".to_owned())], LockspaceView::fields));
        fields.extend(self.storage.iter().flat_map(|storage| storage.fields(&self.name)));
        fields
    }
}
