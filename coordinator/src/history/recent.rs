//! The recent transactions and events that the state keeps, as records of the history.

use crate::present;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_raft_store::archive::Facts;
use sdm_raft_store::archive::Record;
use sdm_raft_store::archive::Selection;
use sdm_raft_store::archive::Span;
use sdm_raft_store::archive::matches;
use sdm_state::State;
use sdm_state::tables::events::Event;
use sdm_state::tables::txn::Txn;

/// A kind of record of which the state keeps the newest.
pub(crate) trait Recent: Record {
    /// The state has all records of the entries after this one.
    fn floor(state: &State) -> u64;

    /// Up to this entry, an archive is the better source.
    fn archive_floor(state: &State) -> u64;

    /// All records of these entries, in log order.
    fn of_entries(state: &State, entries: Span) -> Vec<Self>;

    fn select(state: &State, selection: &mut Selection<Self>);
}

impl Recent for v1::Transaction {
    fn floor(state: &State) -> u64 {
        state.meta.prune_floor
    }

    fn archive_floor(state: &State) -> u64 {
        Self::floor(state)
    }

    fn of_entries(state: &State, entries: Span) -> Vec<Self> {
        let finished = state.txns_finished_after(entries.first - 1).take_while(|txn| txn.changed_index <= entries.last);
        finished.map(|txn| present::transaction(state, txn)).collect()
    }

    fn select(state: &State, selection: &mut Selection<Self>) {
        let query = selection.query().clone();
        let mut txns = state.txns_between(query.after, if query.before == 0 { u64::MAX } else { query.before });
        let show = if query.with_history { present::transaction } else { present::without_history };
        while let Some(txn) = if query.newest_first { txns.next_back() } else { txns.next() } {
            if !selection.has_room_for(txn.began_index) {
                break;
            }
            // A search by id comes here only after the state was asked for that id.
            let facts = Facts {
                key: txn.began_index,
                entry: txn.changed_index,
                unix_ms: txn.began_unix_ms,
                clock_ms: txn.began_ms,
                kind: txn.spec.kind(),
                actor: &txn.initiator,
                id: "",
                objects: &txn.objects,
            };
            if matches(&query, &facts) && !(query.open_only && txn.phase.is_final()) {
                selection.add([show(state, txn)]);
            }
        }
    }
}

impl Recent for v1::ClusterEvent {
    fn floor(state: &State) -> u64 {
        state.events_floor()
    }

    /// The state no longer knows the initiator of an event whose transaction was pruned.
    fn archive_floor(state: &State) -> u64 {
        state.events_floor().max(state.meta.prune_floor)
    }

    fn of_entries(state: &State, entries: Span) -> Vec<Self> {
        let events = state.events_after(entries.first - 1).take_while(|event| event.index <= entries.last);
        events
            .collect::<Vec<_>>()
            .chunk_by(|a, b| a.index == b.index)
            .flat_map(|entry| of_entry(state, entry))
            .collect()
    }

    fn select(state: &State, selection: &mut Selection<Self>) {
        let query = selection.query().clone();
        let events = state.events_after(query.after.max(state.events_floor()));
        let events: Vec<&Event> = events.take_while(|event| query.before == 0 || event.index < query.before).collect();
        let mut entries = events.chunk_by(|a, b| a.index == b.index);
        let may_match = |event: &&Event| {
            event.kind.as_str().starts_with(&query.kind_prefix) && event.object.ends_with(&query.object)
        };
        while let Some(entry) = if query.newest_first { entries.next_back() } else { entries.next() } {
            if !selection.has_room_for(entry[0].index) {
                break;
            }
            if entry.iter().any(may_match) {
                selection.add(of_entry(state, entry));
            }
        }
    }
}

/// The events of one log entry, with their initiators and times.
fn of_entry(state: &State, events: &[&Event]) -> Vec<v1::ClusterEvent> {
    let txn_of = |event: &Event| {
        state.txns.get(&event.txn?).filter(|txn| !txn.phase.is_final() || txn.changed_index >= event.index)
    };
    let txns: Vec<&Txn> = events.iter().filter_map(|event| txn_of(event)).collect();
    let show = |event: &&Event| {
        // The event of a changed row names no transaction, but that transaction has an event in the same entry.
        let txn = txn_of(event).or_else(|| txns.iter().copied().find(|txn| txn.objects.contains(&event.object)));
        v1::ClusterEvent {
            initiator: txn.map(|txn| txn.initiator.clone()).unwrap_or_default(),
            unix_ms: if event.unix_ms > 0 { event.unix_ms } else { estimated_unix_ms(state, event) },
            ..present::event(event)
        }
    };
    events.iter().map(show).collect()
}

/// Dates an event from below feature level 8 by the nearest transaction, which has a time on both clocks.
fn estimated_unix_ms(state: &State, event: &Event) -> u64 {
    let nearest = [state.txns_between(0, event.index).next_back(), state.txns_from(event.index).next()];
    let times = nearest.into_iter().flatten().map(|txn| (txn.began_ms, txn.began_unix_ms));
    let known = times.filter(|(_, unix_ms)| *unix_ms > 0).min_by_key(|(clock_ms, _)| clock_ms.abs_diff(event.at_ms));
    let (clock_ms, unix_ms) = known.unwrap_or_else(|| (state.meta.clock_ms, unix_ms()));
    unix_ms.saturating_add(event.at_ms).saturating_sub(clock_ms)
}
