//! Converts an event to its API message.

use sdm_proto::wire::v1;
use sdm_state::tables::events::Event;

/// The event without its initiator, which `history` adds.
pub(crate) fn event(event: &Event) -> v1::ClusterEvent {
    v1::ClusterEvent {
        index: event.index,
        ordinal: event.ordinal,
        at_ms: event.at_ms,
        unix_ms: event.unix_ms,
        kind: event.kind.as_str().to_owned(),
        object: event.object.clone(),
        transaction_id: event.txn.map(|txn| txn.to_string()).unwrap_or_default(),
        text: event.text.to_string(),
        initiator: String::new(),
    }
}
