//! Listens for the `event` field in the product's log, to count coverage points and to trigger targeted faults.
//! An event that the product stops logging shows up as missing coverage.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::sync::PoisonError;
use tracing::Event;
use tracing::Level;
use tracing::Metadata;
use tracing::Subscriber;
use tracing::field::Field;
use tracing::field::Visit;
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Each value of the `event` field, with its coverage point.
const EVENTS: [(&str, &str); 11] = [
    ("snapshot_taken", "snapshots-taken"),
    (SENDING, "snapshots-sent"),
    (VOTED, "votes-given"),
    ("snapshot_installed", "snapshots-installed"),
    ("snapshot_interrupted", "snapshots-interrupted"),
    ("late_report_refused", "late-reports-refused"),
    ("removal_finished", "removals-finished-by-another"),
    ("feature_level_raising", "levels-raised"),
    ("snapshot_write_failed", "snapshots-not-written"),
    ("leaves_measured", "leaves-measured"),
    ("merge_proposed", "merged-in-background"),
];

const SENDING: &str = "snapshot_sending";
const VOTED: &str = "vote_granted";

/// The modules that log one of these events at debug level.
const DEBUG_TARGETS: [&str; 2] = ["sdm_coordinator::gateway::connection", "sdm_coordinator::request::measure"];

static STATE: Mutex<ProbeState> = Mutex::new(ProbeState { counts: BTreeMap::new(), receiver: None, votes: Vec::new() });

#[derive(Debug)]
struct ProbeState {
    counts: BTreeMap<&'static str, u64>,
    receiver: Option<String>,
    votes: Vec<Vote>,
}

#[derive(Clone, Debug)]
pub struct Vote {
    pub voter: String,
    pub candidate: String,
}

pub fn counts() -> BTreeMap<&'static str, u64> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner).counts.clone()
}

/// The receiver of the last snapshot transfer that started since the previous call.
pub fn take_receiver() -> Option<String> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner).receiver.take()
}

/// The votes granted since the previous call.
pub fn take_votes() -> Vec<Vote> {
    std::mem::take(&mut STATE.lock().unwrap_or_else(PoisonError::into_inner).votes)
}

pub fn listens_to(metadata: &Metadata<'_>) -> bool {
    let level = metadata.level();
    metadata.target().starts_with("sdm_") && (*level <= Level::INFO || DEBUG_TARGETS.contains(&metadata.target()))
}

pub struct LogProbe;

#[derive(Default)]
struct EventFields {
    event: String,
    peer: String,
    member: String,
    candidate: String,
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if let Some(slot) = self.slot(field) {
            *slot = format!("{value:?}");
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if let Some(slot) = self.slot(field) {
            value.clone_into(slot);
        }
    }
}

impl EventFields {
    fn slot(&mut self, field: &Field) -> Option<&mut String> {
        match field.name() {
            "event" => Some(&mut self.event),
            "peer" => Some(&mut self.peer),
            "member" => Some(&mut self.member),
            "candidate" => Some(&mut self.candidate),
            _ => None,
        }
    }
}

impl<S: Subscriber> Layer<S> for LogProbe {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let Some((name, counts_as)) = EVENTS.iter().find(|(name, _)| fields.event == *name) else {
            return;
        };
        let mut state = STATE.lock().unwrap_or_else(PoisonError::into_inner);
        *state.counts.entry(counts_as).or_default() += 1;
        match *name {
            SENDING => state.receiver = Some(fields.peer),
            VOTED => state.votes.push(Vote { voter: fields.member, candidate: fields.candidate }),
            _ => {}
        }
    }
}
