//! The gRPC metadata of stale reads, which a member answers from its own state without a quorum. Only the response
//! says whether a read was stale, because older members ignore the request header.

use serde::Serialize;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use tonic::metadata::MetadataMap;
use tonic::metadata::MetadataValue;

/// The request header. The value `true` asks for a stale read.
pub const STALE_HEADER: &str = "sdm-stale";

/// The end of the hint of a read that has failed for lack of a quorum.
pub const STALE_HINT: &str = "; to read this member's own state, send the header sdm-stale: true";

const MEMBER: &str = "sdm-stale-member";
const REVISION: &str = "sdm-stale-revision";
const WITHOUT_LEADER: &str = "sdm-stale-without-leader-ms";
const SINCE_START: &str = "sdm-stale-since-start";
const UNCONFIRMED: &str = "sdm-stale-unconfirmed-entries";

/// The label of a stale answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Staleness {
    /// The member that answered.
    pub member: String,
    /// The last log entry in its state.
    pub revision: u64,
    /// The time since a leader last confirmed its state. A healthy member asks every few seconds.
    pub without_leader_ms: u64,
    /// No leader has confirmed its state since it started, and `without_leader_ms` counts from that start.
    pub since_start: bool,
    /// Later entries in its log, which it does not know to be committed.
    pub unconfirmed_entries: u64,
}

impl Staleness {
    pub fn write(&self, metadata: &mut MetadataMap) {
        let fields = [
            (MEMBER, self.member.clone()),
            (REVISION, self.revision.to_string()),
            (WITHOUT_LEADER, self.without_leader_ms.to_string()),
            (SINCE_START, self.since_start.to_string()),
            (UNCONFIRMED, self.unconfirmed_entries.to_string()),
        ];
        for (key, text) in fields {
            // Names and numbers are always valid values.
            if let Ok(value) = text.parse() {
                metadata.insert(key, value);
            }
        }
    }

    /// Returns `None` unless the response is labelled as stale.
    #[must_use]
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        let text = |key: &str| metadata.get(key).and_then(|value| value.to_str().ok());
        let number = |key: &str| text(key).and_then(|text| text.parse().ok()).unwrap_or_default();
        Some(Self {
            member: text(MEMBER)?.to_owned(),
            revision: number(REVISION),
            without_leader_ms: number(WITHOUT_LEADER),
            since_start: text(SINCE_START) == Some("true"),
            unconfirmed_entries: number(UNCONFIRMED),
        })
    }
}

/// Whether a client asks for stale reads, and the oldest one that it has received. Clones share both.
#[derive(Clone, Debug, Default)]
pub struct StaleReads(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    enabled: AtomicBool,
    oldest: Mutex<Option<Staleness>>,
}

impl StaleReads {
    /// Makes all later calls ask for a stale read. Current members then refuse mutations.
    pub fn enable(&self) {
        self.0.enabled.store(true, Ordering::Relaxed);
    }

    /// The label of the stale answer with the lowest revision. `None` if no answer was stale.
    #[must_use]
    pub fn oldest(&self) -> Option<Staleness> {
        self.0.oldest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records the label of a response or a refusal, if it has one.
    pub fn observe(&self, metadata: &MetadataMap) {
        let Some(label) = Staleness::read(metadata) else { return };
        let mut oldest = self.0.oldest.lock().unwrap_or_else(PoisonError::into_inner);
        if oldest.as_ref().is_none_or(|known| label.revision <= known.revision) {
            *oldest = Some(label);
        }
    }

    pub(crate) fn put(&self, metadata: &mut MetadataMap) {
        if self.0.enabled.load(Ordering::Relaxed) {
            metadata.insert(STALE_HEADER, MetadataValue::from_static("true"));
        }
    }
}
