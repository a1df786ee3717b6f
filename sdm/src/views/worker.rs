//! Table and JSON forms of a worker.

use super::AttachmentView;
use super::job::limit_of;
use super::job::limit_text;
use super::list::Fields;
use super::list::Row;
use super::sanlock::LockspaceHostView;
use super::sanlock::StorageLeaseView;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct WorkerView {
    pub id: String,
    pub name: String,
    /// Whether another worker has the same name, so that text must show the id.
    #[serde(skip)]
    pub has_namesake: bool,
    pub address: String,
    /// live or lost.
    pub state: String,
    pub machine_id: String,
    pub boot_id: String,
    /// Path prefixes that the worker may access.
    pub reach: Vec<String>,
    /// Each domain, and whether the worker can access it.
    pub domains: Vec<WorkerDomainView>,
    pub assignments: u64,
    pub session_id: String,
    /// Cluster clock, milliseconds: since when it is live or lost.
    pub since_ms: u64,
    pub version: String,
    /// Null unless the worker is drained.
    pub draining: Option<OperatorNoteView>,
    /// Set if an operator confirmed that the host of the lost session is down.
    pub confirmed_down: Option<OperatorNoteView>,
    /// Transactions for which the lost worker may still write in place.
    pub fencing_transactions: Vec<String>,
    /// Disks that its host has attached; at most 100.
    pub attachments: Vec<AttachmentView>,
    /// The limit for the sum of its jobs.
    pub limit_bytes_per_second: Option<u64>,
    /// Whether the worker is too old to pause or limit jobs.
    pub ignores_limits: bool,
    /// Its sanlock host id; null until a domain uses SANLock.
    pub host_id: Option<u32>,
    /// Empty while the worker is lost, and in lists.
    pub lockspaces: Vec<LockspaceHostView>,
    pub leases: Vec<StorageLeaseView>,
}

/// Who changed a worker's state, when and why.
#[derive(Serialize)]
pub struct OperatorNoteView {
    /// Cluster clock, milliseconds.
    pub since_ms: u64,
    pub by: String,
    pub reason: String,
}

/// How a worker sees one domain.
#[derive(Serialize)]
pub struct WorkerDomainView {
    domain_id: String,
    domain: String,
    reachable: bool,
    error: String,
    total_bytes: u64,
    free_bytes: u64,
}

impl From<v1::Worker> for WorkerView {
    fn from(worker: v1::Worker) -> Self {
        Self {
            id: worker.id,
            name: worker.name,
            has_namesake: false,
            address: worker.address,
            state: worker.state,
            machine_id: worker.machine_id,
            boot_id: worker.boot_id,
            reach: worker.reach,
            domains: worker.domains.into_iter().map(WorkerDomainView::from).collect(),
            assignments: worker.assignments,
            session_id: worker.session_id,
            since_ms: worker.since_ms,
            version: worker.version,
            draining: worker.draining.map(|at| OperatorNoteView {
                since_ms: at.since_ms,
                by: at.by,
                reason: at.reason,
            }),
            confirmed_down: worker.confirmed_down.map(|at| OperatorNoteView {
                since_ms: at.at_ms,
                by: at.by,
                reason: at.reason,
            }),
            limit_bytes_per_second: limit_of(worker.limit_bytes_per_second),
            ignores_limits: worker.ignores_limits,
            host_id: Some(worker.host_id).filter(|id| *id > 0),
            lockspaces: worker.lockspaces.into_iter().map(LockspaceHostView::from).collect(),
            leases: worker.leases.into_iter().map(StorageLeaseView::from).collect(),
            fencing_transactions: worker.fencing_transactions,
            attachments: worker.attachments.into_iter().map(AttachmentView::from).collect(),
        }
    }
}

impl From<v1::WorkerDomain> for WorkerDomainView {
    fn from(domain: v1::WorkerDomain) -> Self {
        Self {
            domain_id: domain.domain_id,
            domain: domain.domain,
            reachable: domain.reachable,
            error: domain.error,
            total_bytes: domain.total_bytes,
            free_bytes: domain.free_bytes,
        }
    }
}

impl WorkerView {
    /// The name, with the id if the name is ambiguous.
    #[must_use]
    pub fn label(&self) -> String {
        if self.has_namesake { format!("{} ({})", self.name, self.id) } else { self.name.clone() }
    }

    /// The state, with the operator's drain or confirm-down note, and the rate limit.
    #[must_use]
    pub fn state_text(&self) -> String {
        let with_note =
            |what: &str, at: &OperatorNoteView| format!("{}, {what} by {}: {}", self.state, at.by, or_dash(&at.reason));
        let state = match (&self.confirmed_down, &self.draining) {
            (Some(down), _) => with_note("confirmed down", down),
            (None, Some(draining)) => with_note("drained", draining),
            (None, None) => self.state.clone(),
        };
        match self.limit_bytes_per_second {
            _ if self.ignores_limits => format!("{state}; it needs an upgrade to pause or limit jobs"),
            None => state,
            limit => format!("{state}; its jobs are limited to {}", limit_text(limit)),
        }
    }
}

impl Fields for WorkerView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("name", self.name.clone()),
            ("id", self.id.clone()),
            ("state", self.state_text()),
            ("session", format!("{}   (needed by `sdm worker confirm-down`)", or_dash(&self.session_id))),
            ("address", self.address.clone()),
            ("machine", format!("{}   boot {}", self.machine_id, self.boot_id)),
            ("prefixes", or_dash(&self.reach.join(", "))),
            ("assignments", self.assignments.to_string()),
            ("version", or_dash(&self.version)),
        ];
        fields.extend(self.host_id.map(|id| ("host id", id.to_string())));
        for domain in &self.domains {
            let state = if domain.reachable { "reachable" } else { domain.error.as_str() };
            fields.push(("domain", format!("{}   {state}", domain.domain)));
        }
        fields.extend(self.lockspaces.iter().flat_map(LockspaceHostView::fields));
        fields.extend(self.leases.iter().flat_map(StorageLeaseView::fields));
        for txn in &self.fencing_transactions {
            fields.push(("unfenced", format!("transaction {txn}: the worker may still write in place")));
        }
        for at in &self.attachments {
            fields.push(("attached", format!("disk {}   {}   {}   {}", at.disk, at.access, at.state, at.path)));
        }
        fields
    }
}

impl Row for WorkerView {
    const HEADINGS: &'static [&'static str] =
        &["NAME", "STATE", "ADDRESS", ">ASSIGNMENTS", "DOMAINS", "UNREACHABLE", "PREFIXES", "VERSION", "LIMIT"];
    const EMPTY_TEXT: &'static str = "No workers found. Run `sdm worker` on each host that has storage.";

    fn cells(&self) -> Vec<String> {
        let names = |reachable: bool| {
            let domains = self.domains.iter().filter(|domain| domain.reachable == reachable);
            or_dash(&domains.map(|domain| domain.domain.as_str()).collect::<Vec<_>>().join(","))
        };
        vec![
            self.label(),
            self.state.clone(),
            self.address.clone(),
            self.assignments.to_string(),
            names(true),
            names(false),
            or_dash(&self.reach.join(",")),
            or_dash(&self.version),
            limit_text(self.limit_bytes_per_second),
        ]
    }
}
