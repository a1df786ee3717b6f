//! Table and JSON forms of a cluster event. Each event is one line, so that events can be streamed.

use super::list::Row;
use crate::output::Report;
use crate::output::clock_text;
use crate::output::one_line;
use sdm_proto::human::known_utc_text;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
#[serde(transparent)]
pub struct ClusterEventView {
    pub event: v1::ClusterEvent,
    /// Ages are shown relative to this.
    #[serde(skip)]
    pub clock_ms: u64,
}

impl ClusterEventView {
    fn time(&self) -> String {
        known_utc_text(self.event.unix_ms).unwrap_or_else(|| clock_text(self.event.at_ms, self.clock_ms))
    }
}

impl Report for ClusterEventView {
    fn text(&self) -> String {
        let v1::ClusterEvent { index, kind, object, text, initiator, .. } = &self.event;
        // The text of txn-begun names the initiator already.
        let by = if text.contains(initiator) { String::new() } else { format!(", by {initiator}") };
        let [kind, object, text] = [kind, object, &format!("{text}{by}")].map(|cell| one_line(cell));
        format!("{index:>7}  {:>20}  {kind:<17}  {object}  {text}\n", self.time())
    }
}

impl Row for ClusterEventView {
    const HEADINGS: &'static [&'static str] = &[">INDEX", ">TIME", "KIND", "OBJECT", "MESSAGE"];
    const EMPTY_TEXT: &'static str = "No events found.";

    fn cells(&self) -> Vec<String> {
        let v1::ClusterEvent { index, kind, object, text, .. } = &self.event;
        vec![index.to_string(), self.time(), kind.clone(), object.clone(), text.clone()]
    }
}
