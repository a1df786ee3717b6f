//! Compares a few records of each block domain with the state, on the leader, and so notices a LUN that an array has restored.

use super::luns::query;
use crate::consensus::core::Core;
use crate::request::call::Call;
use futures_util::StreamExt;
use sdm_proto::ids::DomainId;
use sdm_proto::order::LunAnswer;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::shared_storage::luns::Evidence;
use std::time::Duration;

/// How often the setting is read. This is also the shortest useful interval.
const PAUSE: Duration = Duration::from_secs(1);

/// A worker runs four direct calls at a time, so the checks leave room for others.
const CHECKS_AT_ONCE: usize = 2;

/// A domain whose LUNs hang must not delay the checks of the others.
const CHECK_WITHIN: Duration = Duration::from_secs(10);

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let rounds = async {
        let mut last_ms = core.clock().now_ms();
        loop {
            tokio::time::sleep(PAUSE).await;
            let interval_ms = core.view().state.meta.settings.lun_check_interval_ms;
            let is_due = interval_ms > 0 && core.clock().now_ms() >= last_ms.saturating_add(interval_ms);
            if is_due && core.leadership().borrow().own.is_some() {
                check_all(&core).await;
                last_ms = core.clock().now_ms();
            }
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

async fn check_all(core: &Core) {
    let domains: Vec<DomainId> =
        core.view().state.domains.values().filter(|row| row.block.is_some()).map(|row| row.id).collect();
    let check = |domain| async move {
        if let Ok(Err(refusal)) = tokio::time::timeout(CHECK_WITHIN, check_domain(core, domain)).await {
            tracing::debug!(%domain, %refusal, "a check of the LUNs failed");
        }
    };
    futures_util::stream::iter(domains).for_each_concurrent(CHECKS_AT_ONCE, check).await;
}

async fn check_domain(core: &Core, domain: DomainId) -> Result<(), Refusal> {
    let view = core.view();
    let state = &view.state;
    if !luns::is_checked(state, domain) {
        return Ok(());
    }
    let Some((root, sample)) = state.root(domain).zip(luns::sample(state, domain)) else { return Ok(()) };
    let LunAnswer::Sample(found) = query(core, state, root, sample).await? else { return Ok(()) };
    let evidence = |after: &State| {
        luns::evidence_of_older_layout(state, after, domain, &found)
            .or_else(|| luns::evidence_of_restore(state, after, &found))
    };
    if evidence(state).is_none() {
        return Ok(());
    }
    let after = Call::begin(core).read().await?;
    // A repair may have begun meanwhile.
    if !luns::is_checked(&after.state, domain) {
        return Ok(());
    }
    let Some(Evidence { words, suspicion }) = evidence(&after.state) else {
        return Ok(());
    };
    tracing::warn!(%domain, evidence = words, ?suspicion, "the LUNs contradict the catalog");
    let acceptance = block::acceptance(state, domain).map(|acceptance| acceptance.token);
    let report = Command::ReportOutdated { domain, acceptance, evidence: words.into(), suspicion };
    Call::begin(core).propose(report).await.map(drop)
}
