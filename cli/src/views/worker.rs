//! Table and JSON forms of a worker.

use super::catalog::block::blocked_fields;
use super::catalog::sanlock::host_fields;
use super::catalog::sanlock::lease_fields;
use super::cells::health_fields;
use super::cells::health_word;
use super::cells::limit_text;
use super::list::Fields;
use super::list::Row;
use crate::output::or_dash;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
#[serde(transparent)]
pub struct WorkerView {
    pub worker: v1::Worker,
    /// Whether another worker has the same name, so that text must show the id.
    #[serde(skip)]
    pub has_namesake: bool,
}

impl From<v1::Worker> for WorkerView {
    fn from(worker: v1::Worker) -> Self {
        Self { worker, has_namesake: false }
    }
}

impl WorkerView {
    /// The name, with the id if the name is ambiguous.
    #[must_use]
    pub fn label(&self) -> String {
        let worker = &self.worker;
        if self.has_namesake { format!("{} ({})", worker.name, worker.id) } else { worker.name.clone() }
    }

    /// The state, with the operator's drain or confirm-down note, and the rate limit.
    #[must_use]
    pub fn state_text(&self) -> String {
        let worker = &self.worker;
        let with_note = |what, by, reason| format!("{}, {what} by {by}: {}", worker.state, or_dash(reason));
        let state = match (&worker.confirmed_down, &worker.draining) {
            (Some(down), _) => with_note("confirmed down", &down.by, &down.reason),
            (None, Some(draining)) => with_note("drained", &draining.by, &draining.reason),
            (None, None) => worker.state.clone(),
        };
        match worker.limit_bytes_per_second {
            _ if worker.ignores_limits => format!("{state}; it needs an upgrade to pause or limit jobs"),
            0 => state,
            limit => format!("{state}; its jobs are limited to {}", limit_text(limit)),
        }
    }
}

impl Fields for WorkerView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let worker = &self.worker;
        let mut fields = vec![
            ("name", worker.name.clone()),
            ("id", worker.id.clone()),
            ("state", self.state_text()),
            ("session", format!("{}   (needed by `sdm worker confirm-down`)", or_dash(&worker.session_id))),
            ("address", worker.address.clone()),
            ("machine", format!("{}   boot {}", worker.machine_id, worker.boot_id)),
            ("prefixes", or_dash(&worker.reach.join(", "))),
            ("assignments", worker.assignments.to_string()),
            ("version", or_dash(&worker.version)),
        ];
        fields.extend(health_fields(worker.health.as_ref()));
        if worker.max_jobs > 0 {
            fields.push(("job slots", format!("{} of {} in use", worker.started_jobs, worker.max_jobs)));
        }
        if worker.host_id > 0 {
            fields.push(("host id", worker.host_id.to_string()));
        }
        for domain in &worker.domains {
            let state = if domain.reachable { "reachable" } else { domain.error.as_str() };
            fields.push(("domain", format!("{}   {state}", domain.domain)));
        }
        fields.extend(worker.lockspaces.iter().flat_map(host_fields));
        fields.extend(worker.leases.iter().flat_map(lease_fields));
        fields.extend(worker.blocked_space.iter().flat_map(blocked_fields));
        for txn in &worker.fencing_transactions {
            fields.push(("unfenced", format!("transaction {txn}: the worker may still write in place")));
        }
        for at in &worker.attachments {
            fields
                .push(("attached", format!("disk {}   {}   {}   {}", at.disk, at.access().name(), at.state, at.path)));
        }
        fields
    }
}

impl Row for WorkerView {
    const HEADINGS: &'static [&'static str] = &[
        "NAME",
        "STATE",
        "HEALTH",
        "ADDRESS",
        "+>ASSIGNMENTS",
        "~DOMAINS",
        "!UNREACHABLE",
        "+PREFIXES",
        "VERSION",
        "!LIMIT",
    ];
    const EMPTY_TEXT: &'static str = "No workers found. Run `sdm worker` on each host that has storage.";

    fn cells(&self) -> Vec<String> {
        let worker = &self.worker;
        let names = |reachable: bool| {
            let domains = worker.domains.iter().filter(|domain| domain.reachable == reachable);
            or_dash(&domains.map(|domain| domain.domain.as_str()).collect::<Vec<_>>().join(","))
        };
        vec![
            self.label(),
            worker.state.clone(),
            health_word(worker.health.as_ref()),
            worker.address.clone(),
            worker.assignments.to_string(),
            names(true),
            names(false),
            or_dash(&worker.reach.join(",")),
            or_dash(&worker.version),
            limit_text(worker.limit_bytes_per_second),
        ]
    }
}
