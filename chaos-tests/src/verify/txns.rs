//! Compares a member's transaction list with the clients' records. Every reported outcome must be listed unchanged and
//! at the same revision, and every listed transaction must have been requested.

use super::LIST_TIMEOUT;
use crate::history::Guarantee;
use crate::history::History;
use crate::workload::Endpoints;
use sdm_client::services::transactions;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;

/// More than the state keeps, so that a list reaches into the history archive. A long run cannot list everything.
const LISTED_MAX: u32 = 25_000;

fn request(page: Option<v1::PageRequest>) -> v1::ListTransactionsRequest {
    v1::ListTransactionsRequest { page, limit: LISTED_MAX, ..Default::default() }
}

/// Checks that all members list the same transactions, and that the history has no gap.
pub async fn compare_archives(members: Vec<Endpoints>, history: &History) {
    let mut first = None;
    for member in members {
        let call = |channel, page| async move { transactions(channel).list_transactions(request(page)).await };
        let lines = |list: v1::ListTransactionsResponse| {
            let gaps = list.coverage.into_iter().flat_map(|coverage| coverage.gaps).map(Err);
            (gaps.chain(list.items.into_iter().map(|txn| Ok(txn.id))).collect(), list.page)
        };
        let problem = match member.list::<Result<String, v1::HistoryGap>, _, _>(LIST_TIMEOUT, call, lines).await {
            Err(why) => format!("cannot list its history: {why}"),
            Ok(listed) => match listed.into_iter().collect::<Result<Vec<_>, _>>() {
                Err(gap) => format!("has a gap in its history: {gap:?}"),
                Ok(ids) if *first.get_or_insert_with(|| ids.clone()) == ids => continue,
                Ok(_) => "and the first member list different histories".to_owned(),
            },
        };
        history.violated(Guarantee::Kept, format!("{} {problem}", member.address()));
    }
}

pub async fn compare(member: &mut Endpoints, history: &History) {
    let call = |channel, page| async move { transactions(channel).list_transactions(request(page)).await };
    match member.list(LIST_TIMEOUT, call, |list| (list.items, list.page)).await {
        Ok(listed) => compare_all(history, &listed.into_iter().map(|txn| (txn.id.clone(), txn)).collect()),
        Err(why) => {
            history.violated(Guarantee::Serves, format!("{} cannot list transactions: {why}", member.address()));
        }
    }
}

fn compare_all(history: &History, listed: &BTreeMap<String, v1::Transaction>) {
    let mut guard = history.record();
    let record = &mut *guard;
    let mut broken = Vec::new();
    for known in record.txns.iter_mut().chain(&mut record.noops).chain(&mut record.changes) {
        let Some(txn) = listed.get(&known.id) else {
            broken.push((
                Guarantee::Kept,
                format!("transaction {} ({}) was acknowledged but is missing", known.id, known.name),
            ));
            continue;
        };
        let reason = txn.refusal.as_ref().map(|refusal| refusal.reason.as_str()).unwrap_or_default();
        let revision = *known.revision.get_or_insert(txn.revision);
        if txn.phase != known.phase || reason != known.reason || txn.revision != revision {
            let what = format!(
                "transaction {} was {} ({}) at {revision}, and now it is {} ({reason}) at {}",
                known.id, known.phase, known.reason, txn.phase, txn.revision
            );
            broken.push((Guarantee::Kept, what));
        }
    }
    // The cluster itself begins the steps of a replica's task, the merges of deleted snapshots, the unplugs of
    // disks that a guest has released, and the creations of the replicas that the policy for all VMs asks for.
    for (id, txn) in listed {
        let is_merge = txn.kind == "snapshot-delete" && txn.initiator == "sdm";
        let is_released = |object: &String| record.released.contains(object);
        let follows_release = txn.kind == "vm-detach" && txn.initiator == "sdm" && txn.objects.iter().any(is_released);
        let follows_policy = txn.kind == "replica-create" && txn.initiator == "the backup policy";
        let is_internal = txn.reason.starts_with("for replica ") || is_merge || follows_release || follows_policy;
        let request = if txn.task_id.is_empty() { id } else { &txn.task_id };
        if !record.request_ids.contains(request) && !is_internal {
            broken.push((Guarantee::NoPhantom, format!("no client requested transaction {id}")));
        }
    }
    record.counts.compared += (record.txns.len() + record.noops.len() + record.changes.len()) as u64;
    for (guarantee, what) in broken {
        record.violated(guarantee, what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::KnownTxn;

    fn broken(listed: &[(&str, &str, u64)]) -> Vec<Guarantee> {
        let history = History::new(0);
        let known = KnownTxn {
            id: "a".into(),
            name: "n".into(),
            phase: "refused".into(),
            reason: "NO".into(),
            revision: Some(4),
        };
        history.record().txn_answered(known);
        history.record().request_ids.insert("a".into());
        let listed = listed.iter().map(|(id, reason, revision)| {
            let refusal = v1::Refusal { reason: (*reason).to_owned(), ..v1::Refusal::default() };
            let (phase, refusal) = ("refused".to_owned(), Some(refusal));
            let txn = v1::Transaction { phase, refusal, revision: *revision, ..v1::Transaction::default() };
            ((*id).to_owned(), txn)
        });
        compare_all(&history, &listed.collect());
        history.violations().iter().map(|violation| violation.guarantee).collect()
    }

    #[test]
    fn only_the_recorded_outcome_is_accepted() {
        assert_eq!(broken(&[("a", "NO", 4)]), []);
        assert_eq!(broken(&[("a", "OTHER", 4)]), [Guarantee::Kept]);
        assert_eq!(broken(&[("a", "NO", 5)]), [Guarantee::Kept]);
        assert_eq!(broken(&[]), [Guarantee::Kept]);
    }

    #[test]
    fn unrequested_transaction_is_detected() {
        assert_eq!(broken(&[("a", "NO", 4), ("b", "NO", 4)]), [Guarantee::NoPhantom]);
    }
}
