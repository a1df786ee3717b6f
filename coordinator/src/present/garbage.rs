//! Converts garbage and collection plans to API messages, with the reason why a deletion is blocked.

use super::block::blocking_worker;
use super::block::cause;
use super::domain_label;
use super::domain_type;
use super::seconds_until;
use crate::deleters::deleter_exists;
use crate::present::health::volumes::of_trash;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::reading_replica;
use sdm_state::shared_storage::block::release_hint;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::gc::plans::GcPlan;
use sdm_state::tables::replicas::Replica;
use std::collections::BTreeMap;

pub(crate) fn garbage(state: &State, garbage: &Garbage) -> v1::Garbage {
    let work = &garbage.work;
    let mut last_error = work.last_error.clone().unwrap_or_default();
    if is_unreached(state, garbage) {
        let unreachable = unreachable_message(state, garbage);
        last_error = if last_error.is_empty() {
            unreachable.into()
        } else {
            format!("{unreachable}; earlier error: {last_error}").into()
        };
    }
    let trash = garbage.trash.as_deref();
    v1::Garbage {
        id: garbage.id.to_string(),
        domain_id: garbage.place.domain.to_string(),
        domain: if garbage.place.whole_domain { String::new() } else { domain_label(state, garbage.place.domain) },
        kind: garbage.kind.as_str().to_owned(),
        names: names(state, garbage),
        transaction_id: garbage.txn.to_string(),
        evidence: garbage.evidence.to_string(),
        due_ms: garbage.due_ms,
        state: state_name(state, garbage).to_owned(),
        worker: work.attempt.as_ref().map(|attempt| state.worker_label(attempt.worker)).unwrap_or_default(),
        attempts: work.attempts,
        retry_at_ms: if work.attempt.is_some() { 0 } else { work.retry_at_ms },
        last_error: last_error.into(),
        bytes: garbage.bytes,
        made_by: garbage.creator.to_string(),
        since_ms: garbage.since_ms,
        disk_id: trash.map(|trash| trash.disk.id.to_string()).unwrap_or_default(),
        disk: trash.map(|trash| trash.disk.name.to_string()).unwrap_or_default(),
        labels: trash.into_iter().flat_map(|trash| trash.disk.labels.clone()).collect(),
        restorable: state.restorable(garbage).is_ok(),
        hold: garbage.held.as_ref().map(|hold| v1::GarbageHold {
            reason: hold.reason.clone(),
            by: hold.by.clone(),
            transaction_id: hold.txn.to_string(),
            since_ms: hold.since_ms,
        }),
        doomed_ms: garbage.deletion_start.map_or(0, |deletion_start| deletion_start.at_ms),
        doomed_worker: garbage
            .deletion_start
            .map(|deletion_start| state.worker_label(deletion_start.worker))
            .unwrap_or_default(),
        blocked_by: blocked_by(state, garbage),
        health: of_trash(state, garbage).map(super::health),
        domain_type: domain_type(&garbage.place.location).to_owned(),
    }
}

pub(crate) fn state_name(state: &State, garbage: &Garbage) -> &'static str {
    if garbage.work.attempt.is_some() {
        "deleting"
    } else if garbage.held.is_some() {
        "held"
    } else if garbage.due_ms <= state.meta.clock_ms {
        if state.is_garbage_blocked(garbage) { "blocked" } else { "due" }
    } else if garbage.trash.is_some() {
        "trash"
    } else {
        "waiting"
    }
}

/// What blocks the deletion. Empty if nothing does, or if the garbage is not due yet.
pub(crate) fn blocked_by(state: &State, garbage: &Garbage) -> String {
    let work = &garbage.work;
    if let Some(hold) = &garbage.held {
        return format!("held by {}: {}", hold.by, hold.reason);
    }
    if work.attempt.is_some() || garbage.due_ms > state.meta.clock_ms {
        return String::new();
    }
    if let Err(refusal) = state.refuse_rolled_back() {
        return refusal.message.into();
    }
    if state.is_suspended() {
        return "the cluster was restored from a backup and is suspended (sdm backup reconcile)".to_owned();
    }
    if let Some(Replica { name, .. }) = reading_replica(state, garbage) {
        return format!("a sync of replica {name} has yet to copy its changes from it (sdm replica show {name})");
    }
    if let Some(worker) = blocking_worker(state, garbage) {
        return format!("{}; {}", cause(state, worker), release_hint(state, worker));
    }
    if !garbage.place.whole_domain && state.is_domain_locked(garbage.place.domain) {
        return format!("{} is locked exclusively by a transaction (sdm lock list)", place_label(state, garbage));
    }
    if is_unreached(state, garbage) {
        return unreachable_message(state, garbage);
    }
    if work.retry_at_ms > state.meta.clock_ms {
        let error = work.last_error.as_ref().map_or("", |error| error.as_str());
        let seconds = seconds_until(state, work.retry_at_ms);
        return format!("attempt {} failed, retrying in {seconds} s; last error: {error}", work.attempts);
    }
    String::new()
}

fn is_unreached(state: &State, garbage: &Garbage) -> bool {
    let due = garbage.due_ms <= state.meta.clock_ms;
    due && garbage.work.attempt.is_none() && !deleter_exists(state, garbage)
}

fn unreachable_message(state: &State, garbage: &Garbage) -> String {
    format!("no live worker reaches {}", place_label(state, garbage))
}

fn names(state: &State, garbage: &Garbage) -> Vec<String> {
    let cluster = garbage.cluster.unwrap_or_else(|| state.cluster_id());
    let temporary_name = (!garbage.place.location.is_block()).then(|| garbage.creator.temporary_name(cluster));
    let published = if garbage.place.whole_domain {
        Some(garbage.place.domain.to_string())
    } else {
        garbage.placement.map(|placement| placement.to_string())
    };
    temporary_name.into_iter().chain(published).collect()
}

fn place_label(state: &State, garbage: &Garbage) -> String {
    if garbage.place.whole_domain {
        return garbage.place.location.to_string();
    }
    format!("domain {}", domain_label(state, garbage.place.domain))
}

/// A collection plan, with the current state of each item.
pub(crate) fn collection_plan(state: &State, plan: &GcPlan) -> v1::CollectionPlan {
    let changed: BTreeMap<_, _> =
        if plan.applied.is_some() { BTreeMap::new() } else { state.changed_since(plan).collect() };
    let items: Vec<v1::CollectionItem> = plan
        .items
        .iter()
        .map(|item| {
            let row = state.garbage.get(&item.garbage);
            let only_id = || v1::Garbage { id: item.garbage.to_string(), ..Default::default() };
            v1::CollectionItem {
                garbage: Some(row.map_or_else(only_id, |row| garbage(state, row))),
                changed: changed.get(&item.garbage).cloned().unwrap_or_default(),
                gone: row.is_none(),
            }
        })
        .collect();
    let bytes = items.iter().filter_map(|item| item.garbage.as_ref()).map(|row| row.bytes);
    v1::CollectionPlan {
        id: plan.id,
        transaction_id: plan.txn.to_string(),
        made_ms: plan.made_ms,
        expires_ms: plan.expires_ms,
        domain: plan.domain.map(|domain| domain_label(state, domain)).unwrap_or_default(),
        kind: plan.kind.map(|kind| kind.as_str().to_owned()).unwrap_or_default(),
        trash: plan.trash,
        bytes: bytes.fold(0, u64::saturating_add),
        items,
        left_out: plan.left_out,
        cut: plan.cut,
        applied_by: plan.applied.map(|txn| txn.to_string()).unwrap_or_default(),
        clock_ms: state.meta.clock_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn garbage_shows_its_names_its_evidence_and_its_deleter() {
        let mut sample = Sample::with_disk();
        let placement = sample.disk("web-01").placement;
        sample.delete("web-01");
        let shown = garbage(&sample.state, sample.only_garbage());
        assert_eq!((shown.kind.as_str(), shown.state.as_str(), shown.worker.as_str()), ("deleted", "due", ""));
        assert_eq!((shown.domain.as_str(), shown.last_error.as_str()), ("nfs1", ""));
        assert!(shown.names[0].starts_with(".sdm-"));
        assert_eq!(shown.names[1], placement.to_string());
        sample.collect();
        let shown = garbage(&sample.state, sample.only_garbage());
        assert_eq!((shown.state.as_str(), shown.worker.as_str(), shown.attempts), ("deleting", "a", 1));
        assert_eq!(shown.blocked_by, "");
    }

    #[test]
    fn unreachable_garbage_is_flagged() {
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        sample.lose("a");
        let shown = garbage(&sample.state, sample.only_garbage());
        assert_eq!(shown.last_error, "no live worker reaches domain nfs1");
        assert_eq!(shown.blocked_by, shown.last_error);
    }

    #[test]
    fn blocked_garbage_names_its_host_until_the_release() {
        let mut sample = Sample::with_block_domain();
        sample.leave_blocked_garbage();
        let shown = garbage(&sample.state, sample.only_garbage());
        assert_eq!((shown.state.as_str(), shown.domain_type.as_str(), shown.names.len()), ("blocked", "block", 1));
        assert!(shown.blocked_by.starts_with("worker a has not yet confirmed"), "{shown:?}");
        sample.release_extents();
        let shown = garbage(&sample.state, sample.only_garbage());
        assert_eq!((shown.state.as_str(), shown.blocked_by.as_str()), ("due", ""));
        sample.collect();
        assert_eq!(state_name(&sample.state, sample.only_garbage()), "deleting");
    }
}
