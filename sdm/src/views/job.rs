//! Table and JSON forms of a job, its live progress and its rate limit.

use super::list::Fields;
use super::list::Row;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::output::percent_text;
use sdm_proto::wire::v1;
use sdm_state::tables::throttle::Rate;
use serde::Serialize;

/// One job: the long, data-moving part of a transaction.
#[derive(Serialize)]
pub struct JobView {
    pub id: String,
    pub transaction_id: String,
    pub kind: String,
    /// unassigned, queued, running, paused, waiting for sender ...
    pub state: String,
    /// Null while the job is unassigned.
    pub worker: Option<String>,
    /// The worker that reads the source, if the data is pulled from another host.
    pub source_worker: Option<String>,
    pub attempt: u32,
    /// Its fencing token.
    pub token: String,
    pub total_bytes: u64,
    /// Bytes that are durable.
    pub checkpoint_bytes: u64,
    pub reserved_bytes: u64,
    /// Cluster clock, milliseconds; 0 when no retry is due.
    pub retry_at_ms: u64,
    /// Why the last attempt failed; empty otherwise.
    pub last_error: String,
    /// Null if the worker did not respond.
    pub progress: Option<ProgressView>,
    pub summary: String,
    /// Null unless the job is paused or a limit applies.
    pub throttle: Option<ThrottleView>,
    #[serde(skip)]
    amounts: (u64, u64),
}

#[derive(Clone, Serialize)]
pub struct ThrottleView {
    paused: bool,
    /// The job's own limit.
    limit_bytes_per_second: Option<u64>,
    /// The rate in force, which may be a part of a worker's or a domain's limit.
    allowed_bytes_per_second: Option<u64>,
    /// job, worker/NAME or domain/NAME.
    limited_by: Option<String>,
    /// The job's worker, if it is too old to pause or limit jobs.
    ignored_by: Option<String>,
    description: String,
}

fn some(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// The API writes "no limit" as 0, and JSON as null.
pub(super) fn limit_of(bytes_per_second: u64) -> Option<u64> {
    Some(bytes_per_second).filter(|rate| *rate > 0)
}

pub(super) fn limit_text(limit: Option<u64>) -> String {
    limit.map_or_else(|| "none".to_owned(), |rate| Rate(rate).to_string())
}

impl From<v1::Throttle> for ThrottleView {
    fn from(throttle: v1::Throttle) -> Self {
        Self {
            paused: throttle.paused,
            limit_bytes_per_second: limit_of(throttle.limit_bytes_per_second),
            allowed_bytes_per_second: limit_of(throttle.allowed_bytes_per_second),
            limited_by: some(throttle.limited_by),
            ignored_by: some(throttle.ignored_by),
            description: throttle.description,
        }
    }
}

#[derive(Serialize)]
pub struct ProgressView {
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// Bytes that are durable.
    pub checkpoint_bytes: u64,
    /// Moving average.
    pub bytes_per_second: u64,
    /// copy, verify, check, publish ...
    pub phase: String,
    pub attempt: u32,
}

impl From<v1::JobProgress> for ProgressView {
    fn from(progress: v1::JobProgress) -> Self {
        let v1::JobProgress { done_bytes, total_bytes, checkpoint_bytes, bytes_per_second, phase, attempt } = progress;
        Self { done_bytes, total_bytes, checkpoint_bytes, bytes_per_second, phase, attempt }
    }
}

impl From<v1::Job> for JobView {
    fn from(job: v1::Job) -> Self {
        Self {
            amounts: job.amounts(),
            id: job.id,
            transaction_id: job.transaction_id,
            kind: job.kind,
            state: job.state,
            worker: some(job.worker),
            source_worker: some(job.source_worker),
            attempt: job.attempt,
            token: job.token,
            total_bytes: job.total_bytes,
            checkpoint_bytes: job.checkpoint_bytes,
            reserved_bytes: job.reserved_bytes,
            retry_at_ms: job.retry_at_ms,
            last_error: job.last_error,
            progress: job.progress.map(ProgressView::from),
            summary: job.summary,
            throttle: job.throttle.map(ThrottleView::from),
        }
    }
}

impl JobView {
    /// The state, with the rate limit in force.
    #[must_use]
    pub fn state_text(&self) -> String {
        match &self.throttle {
            Some(throttle) if !throttle.paused => format!("{}, {}", self.state, throttle.description),
            _ => self.state.clone(),
        }
    }

    #[must_use]
    pub fn next_command(&self) -> String {
        match self.state.as_str() {
            "paused" => format!("sdm job resume {}", self.id),
            "waiting for sender" => {
                format!("if its command has ended, repeat it with --request-id {}", self.transaction_id)
            }
            "committed" | "aborted" | "refused" => format!("sdm txn show {}", self.transaction_id),
            _ => format!("sdm job watch {}", self.id),
        }
    }

    fn rate_text(&self) -> String {
        let rate = self.progress.as_ref().map_or(0, |progress| progress.bytes_per_second);
        if rate > 0 { Rate(rate).to_string() } else { "-".to_owned() }
    }

    fn worker_text(&self) -> String {
        match (&self.worker, &self.source_worker) {
            (Some(worker), Some(source)) => format!("{worker} from {source}"),
            (Some(worker), None) => worker.clone(),
            (None, _) => "-".to_owned(),
        }
    }
}

impl Row for JobView {
    const HEADINGS: &'static [&'static str] =
        &["JOB", "STATE", ">DONE", ">TOTAL", ">%", ">RATE", ">LIMIT", ">ATTEMPT", "WORKER", "SUMMARY", "LAST ERROR"];
    const EMPTY_TEXT: &'static str = "No jobs are running. For finished operations, run: sdm txn list";

    fn cells(&self) -> Vec<String> {
        let limit = self.throttle.as_ref().and_then(|throttle| match throttle.ignored_by {
            Some(_) => Some("ignored".to_owned()),
            None => {
                throttle.allowed_bytes_per_second.or(throttle.limit_bytes_per_second).map(|rate| Rate(rate).to_string())
            }
        });
        let (done, total) = self.amounts;
        let if_known = |text: String| if total > 0 { text } else { "-".to_owned() };
        vec![
            self.id.clone(),
            self.state.clone(),
            bytes_text(done),
            if_known(bytes_text(total)),
            if_known(percent_text(done, total)),
            self.rate_text(),
            or_dash(&limit.unwrap_or_default()),
            self.attempt.to_string(),
            self.worker_text(),
            self.summary.clone(),
            or_dash(&self.last_error),
        ]
    }
}

impl Fields for JobView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let (done, total) = self.amounts;
        let progress = format!("{} of {}   {}", bytes_text(done), bytes_text(total), percent_text(done, total));
        vec![
            ("job", self.id.clone()),
            ("summary", format!("{}   ({})", self.summary, self.kind)),
            ("txn", self.transaction_id.clone()),
            ("state", self.state_text()),
            ("progress", if total > 0 { progress } else { bytes_text(done) }),
            ("durable", bytes_text(self.checkpoint_bytes)),
            ("rate", self.rate_text()),
            ("own limit", limit_text(self.throttle.as_ref().and_then(|throttle| throttle.limit_bytes_per_second))),
            ("worker", self.worker_text()),
            ("attempt", self.attempt.to_string()),
            ("last error", or_dash(&self.last_error)),
            ("next", self.next_command()),
        ]
    }
}
