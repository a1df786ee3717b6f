//! Table and JSON forms of a cluster event. Each event is one line, so that events can be streamed.

use super::list::Row;
use crate::output::Report;
use crate::output::clock_text;
use crate::output::one_line;
use crate::output::utc_text;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Clone, Serialize)]
pub struct ClusterEventView {
    /// Log index of the entry in which it happened.
    pub index: u64,
    /// Its number within that entry.
    pub ordinal: u32,
    /// Cluster clock, milliseconds.
    pub at_ms: u64,
    /// Wall clock, milliseconds since 1970; 0 when not known.
    pub unix_ms: u64,
    /// The same in UTC, RFC 3339 to seconds; null when not known.
    pub at: Option<String>,
    /// For example txn-finished, disk-made or worker-lost.
    pub kind: String,
    pub object: String,
    /// Null if no transaction caused the event.
    pub transaction_id: Option<String>,
    /// Who requested the transaction during which it happened; null if there was none.
    pub initiator: Option<String>,
    pub text: String,
    #[serde(skip)]
    clock_ms: u64,
}

impl ClusterEventView {
    /// Ages are shown relative to `clock_ms`.
    #[must_use]
    pub fn new(event: v1::ClusterEvent, clock_ms: u64) -> Self {
        Self {
            index: event.index,
            ordinal: event.ordinal,
            at_ms: event.at_ms,
            unix_ms: event.unix_ms,
            at: Some(event.unix_ms).filter(|ms| *ms > 0).map(utc_text),
            initiator: Some(event.initiator).filter(|name| !name.is_empty()),
            kind: event.kind,
            object: event.object,
            transaction_id: Some(event.transaction_id).filter(|id| !id.is_empty()),
            text: event.text,
            clock_ms,
        }
    }

    fn time(&self) -> String {
        self.at.clone().unwrap_or_else(|| clock_text(self.at_ms, self.clock_ms))
    }
}

impl Report for ClusterEventView {
    fn text(&self) -> String {
        // The text of txn-begun names the initiator already.
        let by = self.initiator.as_ref().filter(|name| !self.text.contains(*name));
        let text = one_line(&by.map_or(self.text.clone(), |name| format!("{}, by {name}", self.text)));
        let (kind, object) = (one_line(&self.kind), one_line(&self.object));
        format!("{:>7}  {:>20}  {kind:<17}  {object}  {text}\n", self.index, self.time())
    }
}

impl Row for ClusterEventView {
    const HEADINGS: &'static [&'static str] = &[">INDEX", ">TIME", "KIND", "OBJECT", "MESSAGE"];
    const EMPTY_TEXT: &'static str = "No events found.";

    fn cells(&self) -> Vec<String> {
        vec![self.index.to_string(), self.time(), self.kind.clone(), self.object.clone(), self.text.clone()]
    }
}
