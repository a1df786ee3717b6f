//! All hosts return to an earlier copy, and an operator who does not know that continues to work. The rolled-back cluster
//! then gives the backup for `restore`, which checks that the disks of the forgotten history have survived.

use super::disk_op::Op;
use super::operator::POLL_INTERVAL;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::submit;
use sdm_state::State;
use sdm_state::tables::txn::Phase as TxnPhase;
use sdm_state::tables::txn::Txn;
use std::collections::BTreeSet;
use std::time::Duration;

/// Long enough for the trash and the closed attempts to be collected.
const WORK_TIME: Duration = Duration::from_secs(60);

/// A shorter transaction leaves no stamp after its commit (docs/adr/0046).
const STAMPED_MS: u64 = 1_000;

/// Returns the ids of the disks that need not survive unchanged. `forgotten` is the last state before the rollback.
pub async fn work(shared: &Shared, members: &mut Endpoints, forgotten: &State) -> Result<BTreeSet<String>, String> {
    let Some(copied) = shared.host_copies.get().and_then(|copies| copies.view.clone()) else {
        return Ok(BTreeSet::new());
    };
    shared.enter(Phase::RolledBack);
    shared.coverage().count("rolled-back");
    _ = tokio::time::timeout(WORK_TIME, create_disks(shared, members)).await;
    let view = shared.applied.newest().ok_or("no member serves after the rollback")?;
    shared.coverage().add("rollback-noticed", view.state.meta.rolled_back.is_some().into());
    shared.restoration.back_up(&view, "rolled-back");
    let was_open = |txn: &&Txn| copied.state.txns.get(&txn.id).is_none_or(|copied| !copied.phase.is_final());
    let repeated = view.state.txns.values().filter(was_open);
    Ok(repeated.flat_map(|txn| disks_at_risk(&copied.state, forgotten, txn)).collect())
}

/// Creations get the tokens of forgotten attempts, and so the names of their placements.
async fn create_disks(shared: &Shared, members: &mut Endpoints) {
    for (number, (domain, _)) in shared.plan.domains().into_iter().cycle().enumerate() {
        let op = Op::Create { name: format!("rolled-back-{number}"), domain: domain.to_owned(), qcow2: true };
        if let Ok(id) = submit(members, &shared.history, |link, header| op.clone().ask(link, header)).await
            && follow(members, &id, WORK_TIME).await.is_ok_and(|ended| ended.phase == "committed")
        {
            let op = Op::Delete { disk: format!("rolled-back-{number}") };
            _ = submit(members, &shared.history, |link, header| op.clone().ask(link, header)).await;
        }
        tokio::time::sleep(POLL_INTERVAL * 5).await;
    }
}

/// The disks that a transaction from the copied logs may change although the forgotten history has kept them.
fn disks_at_risk(copied: &State, forgotten: &State, txn: &Txn) -> Vec<String> {
    match forgotten.txns.get(&txn.id).filter(|first| matches!(first.phase, TxnPhase::Committed(_))) {
        Some(first) if first.finished_ms - first.began_ms >= STAMPED_MS => Vec::new(),
        Some(_) => {
            let built = forgotten.placements.values().filter(|placement| placement.txn == txn.id);
            built.map(|placement| placement.disk.to_string()).collect()
        }
        // Its operator has ordered it, so it may commit this time.
        None => {
            let named = copied.disks.values().filter(|disk| txn.objects.contains(&format!("disk/{}", disk.name)));
            named.map(|disk| disk.id.to_string()).collect()
        }
    }
}
