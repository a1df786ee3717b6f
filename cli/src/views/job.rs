//! The text forms of a job, its live progress and its rate limit.

use super::cells::limit_text;
use super::list::Fields;
use super::list::Row;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::output::percent_text;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;

/// The state, with the rate limit in force.
pub fn job_state_text(job: &v1::Job) -> String {
    match &job.throttle {
        Some(throttle) if !throttle.paused => format!("{}, {}", job.state, throttle.description),
        _ => job.state.clone(),
    }
}

pub fn next_job_command(job: &v1::Job) -> String {
    match job.state.as_str() {
        "paused" => format!("sdm job resume {}", job.id),
        "waiting for sender" => {
            format!("if its command has ended, repeat it with --request-id {}", job.transaction_id)
        }
        "committed" | "aborted" | "refused" => format!("sdm txn show {}", job.transaction_id),
        _ => format!("sdm job watch {}", job.id),
    }
}

fn rate_text(job: &v1::Job) -> String {
    let rate = job.progress.as_ref().map_or(0, |progress| progress.bytes_per_second);
    if rate > 0 { Rate(rate).to_string() } else { "-".to_owned() }
}

fn worker_text(job: &v1::Job) -> String {
    match (job.worker.as_str(), job.source_worker.as_str()) {
        ("", _) => "-".to_owned(),
        (worker, "") => worker.to_owned(),
        (worker, source) => format!("{worker} from {source}"),
    }
}

impl Row for v1::Job {
    const HEADINGS: &'static [&'static str] = &[
        "JOB",
        "STATE",
        "+>DONE",
        ">TOTAL",
        ">%",
        ">RATE",
        "!>LIMIT",
        "+>ATTEMPT",
        "~WORKER",
        "!SUMMARY",
        "!LAST ERROR",
    ];
    const EMPTY_TEXT: &'static str = "No jobs are running. For finished operations, run: sdm txn list";

    fn cells(&self) -> Vec<String> {
        let limit = match &self.throttle {
            Some(throttle) if !throttle.ignored_by.is_empty() => "ignored".to_owned(),
            Some(throttle) if throttle.allowed_bytes_per_second > 0 => limit_text(throttle.allowed_bytes_per_second),
            Some(throttle) if throttle.limit_bytes_per_second > 0 => limit_text(throttle.limit_bytes_per_second),
            _ => "-".to_owned(),
        };
        let (done, total) = self.amounts();
        let if_known = |text: String| if total > 0 { text } else { "-".to_owned() };
        vec![
            self.id.clone(),
            self.state.clone(),
            bytes_text(done),
            if_known(bytes_text(total)),
            if_known(percent_text(done, total)),
            rate_text(self),
            limit,
            self.attempt.to_string(),
            worker_text(self),
            self.summary.clone(),
            or_dash(&self.last_error),
        ]
    }
}

impl Fields for v1::Job {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let (done, total) = self.amounts();
        let progress = format!("{} of {}   {}", bytes_text(done), bytes_text(total), percent_text(done, total));
        vec![
            ("job", self.id.clone()),
            ("summary", format!("{}   ({})", self.summary, self.kind)),
            ("txn", self.transaction_id.clone()),
            ("state", job_state_text(self)),
            ("progress", if total > 0 { progress } else { bytes_text(done) }),
            ("durable", bytes_text(self.checkpoint_bytes)),
            ("rate", rate_text(self)),
            ("own limit", limit_text(self.throttle.as_ref().map_or(0, |throttle| throttle.limit_bytes_per_second))),
            ("worker", worker_text(self)),
            ("attempt", self.attempt.to_string()),
            ("last error", or_dash(&self.last_error)),
            ("next", next_job_command(self)),
        ]
    }
}
