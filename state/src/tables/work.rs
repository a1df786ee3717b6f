//! Attempts of steps, jobs and deletions, and the workers' reports on them. Each piece of work has at most one open
//! attempt.

use crate::tables::shared_storage::leases::Lease;
use crate::tables::txn::domain_spec::DomainContents;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// The most blockers that the log keeps of a worker's refusal.
pub const REPORTED_BLOCKERS_MAX: usize = 32;

pub use sdm_proto::report::VolumeResult;

/// Length limit of `failed_at`: enough for both ends of a pull in every attempt of one transaction.
const FAILED_AT_KEPT: usize = 12;

/// The work that an attempt belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Owner {
    /// The step of a transaction.
    Step(TxnId),
    Job(u64),
    /// The deletion of garbage.
    Deletion(Token),
    /// The rewrite of a placement's `.meta` files.
    Projection(PlacementId),
    /// The writing of a domain's name into its metadata.
    Describe(DomainId),
}

/// The attempts of one piece of work.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Work {
    pub attempt: Option<Attempt>,
    /// The number of attempts so far.
    pub attempts: u32,
    /// The earliest time for the next attempt, on the cluster's clock.
    pub retry_at_ms: u64,
    /// Since when it has no worker; 0 while it has one.
    pub unassigned_since_ms: u64,
    /// The error of the last failed attempt.
    pub last_error: Option<Text>,
    /// Whether the last failure was a missing volume or placement. Recorded from level 8 on, for merges in place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volumes_missing: bool,
    /// Workers that refused the work.
    pub excluded: Vec<WorkerId>,
    /// The last few workers whose attempts failed. Other workers are preferred.
    #[serde(default)]
    pub failed_at: Vec<WorkerId>,
    /// Whether the work writes to published files. Such an attempt ends only when its worker reports or is fenced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_place: bool,
    /// An interrupted write in place may exist only in one host's page cache, so the next attempt must run there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<Pin>,
    /// An earlier attempt may still hold the storage lease, so the work ends only after a later attempt has held it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_take_lease: bool,
    /// A fenced attempt of a merge in place may have grown its volume without a report. From level 10 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_size_unknown: bool,
    /// Hosts on which an abandoned attempt may still write metadata.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub late: Vec<Pin>,
    /// Only an attempt assigned in this entry or later completes the work, because an abandoned attempt may have
    /// written until then.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub again_from: u64,
    /// The last checkpoint that a later attempt can resume from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Box<Checkpoint>>,
    /// The most bytes that a failed attempt left to resume from.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub furthest_bytes: u64,
    /// The failed attempts that got further than all earlier ones, or waited for another host's lease or locks.
    /// They do not count towards the limit.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub advances: u64,
    /// Set while the job waits for a slot. It then has no attempt and no deadline. From level 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued: Option<Box<QueuedJob>>,
}

/// Jobs that share one part of a worker's slots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobGroup {
    /// The initiator without its host and process.
    pub user: String,
    pub source: Option<DomainId>,
    pub target: Option<DomainId>,
    /// Whether they have rate limits of their own.
    pub has_limit: bool,
}

/// A job's place in the queue of its group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct QueuedJob {
    pub group: JobGroup,
    /// The only worker that can run it: its VM's host, or the worker that has its checkpoint.
    pub worker: Option<WorkerId>,
    /// A retry avoids the workers on which it has failed, so it must not hold up the jobs that can run there.
    pub is_retry: bool,
    /// Its id, which orders the queue.
    pub job: u64,
    /// The entry that queued it, or that started the job before it. Of two queues, the one that has waited longer is next.
    pub since_index: u64,
}

impl Work {
    /// Whether a closed attempt may still write in place. Neither an abort nor a timeout ends such work.
    #[must_use]
    pub fn is_unsettled(&self) -> bool {
        self.pinned.is_some() || self.must_take_lease
    }

    /// Whether an earlier attempt, or an earlier process of the open one, may have begun the work.
    #[must_use]
    pub fn is_repeated(&self) -> bool {
        self.attempts > 1 || self.pinned.is_some()
    }

    /// Remembers the workers of a failed attempt.
    pub(crate) fn note_failure(&mut self, attempt: &Attempt) {
        self.failed_at.extend(attempt.workers());
        self.failed_at.drain(..self.failed_at.len().saturating_sub(FAILED_AT_KEPT));
    }

    /// The limit on attempts, including those that have not counted so far. For display.
    #[must_use]
    pub fn attempts_allowed(&self, attempts_max: u32) -> u32 {
        attempts_max.saturating_add(self.attempts - self.counted_attempts())
    }

    /// The attempts that count towards the limit and the backoff.
    #[must_use]
    pub fn counted_attempts(&self) -> u32 {
        self.attempts.saturating_sub(u32::try_from(self.advances).unwrap_or(u32::MAX))
    }
}

/// The durable part of a copy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The attempt whose directory holds the files.
    pub token: Token,
    /// Only this worker, on this machine, can prove that the attempt no longer writes.
    pub worker: WorkerId,
    pub machine_id: String,
    pub durable_bytes: u64,
    /// Only workers read it.
    pub resume_point: Vec<u8>,
    /// When it was reported, on the cluster's clock.
    pub taken_ms: u64,
    /// Until when no other worker gets the job; 0 if any may.
    pub awaited_until_ms: u64,
    /// The space that the files take. From level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocated_bytes: Option<u64>,
}

impl Work {
    /// The open attempt, unless it is queued.
    #[must_use]
    pub fn sent_attempt(&self) -> Option<&Attempt> {
        self.attempt.as_ref().filter(|attempt| !attempt.queued)
    }
}

/// The only host, and boot, that may continue work in place.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pin {
    pub worker: WorkerId,
    /// The session in which the worker reported the attempt's end.
    pub session: u64,
    /// The host's boot id. A reboot discards unsynced writes.
    pub boot_id: String,
    /// Set if all of the host's attempts held a storage lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
}

/// One try by one worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attempt {
    /// Names on storage derive from it.
    pub token: Token,
    /// From 1.
    pub number: u32,
    pub worker: WorkerId,
    /// The worker that serves the source of a pull.
    pub source_worker: Option<WorkerId>,
    /// When, on the cluster's clock.
    pub assigned_ms: u64,
    /// Secret of its byte streams.
    pub ticket: Vec<u8>,
    /// How much is durable.
    pub checkpoint_bytes: u64,
    /// When the attempt times out waiting for its client; 0 if the client is connected or not needed.
    pub peer_deadline_ms: u64,
    /// Since when a worker has reported the required storage unreachable; 0 while it is reachable.
    #[serde(default)]
    pub unreachable_since_ms: u64,
    /// Set if an abort is pending: the attempt only syncs the writes of a merge in place, or cancels a live stage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub settles: bool,
    /// Set while a worker has no room for it. It is not sent, and `assigned_ms` restarts when it is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub queued: bool,
    /// Set if it holds a storage lease while it writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
    /// The space that it has taken on its target, once its worker has reported that. From level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocated_bytes: Option<u64>,
    /// Set if it holds a job slot at each of its workers. From level 10 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_slot: bool,
    /// Set for a step without a time limit. Its worker detects a stall instead. From level 10 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_long: bool,
}

impl Attempt {
    /// Its worker, and the source of a pull.
    pub fn workers(&self) -> impl Iterator<Item = WorkerId> + use<> {
        [Some(self.worker), self.source_worker].into_iter().flatten()
    }
}

/// A report as the log stores it.
pub type Report = sdm_proto::report::Report<CatalogSection>;

/// A section of a domain's catalog, which the member has parsed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CatalogSection {
    /// The detach that the section names.
    pub detached_at: u64,
    /// The number recorded in the section.
    #[serde(rename = "piece")]
    pub section: u32,
    /// The section's rows.
    pub contents: Box<DomainContents>,
}
