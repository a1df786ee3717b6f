//! Runs the audits that are due, on the leader. The state records when each domain was last audited, so a new leader
//! continues the schedule and repeats only an audit that was interrupted.
//!
//! A member also lists each domain when it first leads, because all hosts may have started on old copies.

use crate::consensus::core::Core;
use crate::services::gc::audit;
use sdm_proto::ids::DomainId;
use sdm_raft_store::LeaderId;
use sdm_state::audit_due_ms;
use sdm_state::tables::gc::audits::AuditOutcome;
use std::time::Duration;

/// How often the leader looks for due audits. This is also the shortest useful interval.
const PAUSE: Duration = Duration::from_secs(1);

/// Audits that run at the same time. Workers need room for other listings, and two audit 1,000 domains in ten hours.
const AUDITS_AT_ONCE: usize = 2;

/// Workers and their mounts can start minutes after a member. A domain that is absent for longer waits for its audit.
const LOOKS_MAX: u32 = 300;

/// Limits the error that the domain's row stores.
const ERROR_CHARS_MAX: usize = 300;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let mut leadership = core.leadership().clone();
    let rounds = async {
        let mut has_looked = false;
        loop {
            let own = leadership.borrow_and_update().own;
            let auditing = async {
                match own {
                    Some(leader) => _ = tokio::join!(lead(&core, leader), look_once(&core, &mut has_looked)),
                    None => std::future::pending().await,
                }
            };
            let changed = async { leadership.wait_for(|now| now.own != own).await.is_ok() };
            tokio::select! {
                biased;
                is_running = changed => if !is_running { return },
                () = auditing => {}
            }
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

async fn lead(core: &Core, leader: LeaderId) {
    loop {
        tokio::time::sleep(PAUSE).await;
        futures_util::future::join_all(due(core, leader).into_iter().map(|domain| audit_domain(core, domain))).await;
    }
}

async fn look_once(core: &Core, has_looked: &mut bool) {
    if *has_looked {
        return;
    }
    let mut unread: Vec<DomainId> = core.view().state.domains.values().map(|domain| domain.id).collect();
    for _ in 0..LOOKS_MAX {
        tokio::time::sleep(PAUSE).await;
        for domain in std::mem::take(&mut unread) {
            let view = core.view();
            let is_audited =
                view.state.domains.get(&domain).is_some_and(|row| audit_due_ms(&view.state, row).is_some());
            if is_audited && audit::look_for_rollback(core, domain).await.is_err() {
                unread.push(domain);
            }
        }
        if unread.is_empty() {
            break;
        }
    }
    *has_looked = true;
}

/// The reachable domains that have waited longest.
fn due(core: &Core, leader: LeaderId) -> Vec<DomainId> {
    let view = core.view();
    let state = &view.state;
    // The clock in the state advances only once a minute in an idle cluster. The stopwatch runs only after this leader
    // has applied all entries of its predecessors.
    let has_passed = |at_ms| core.inner.stopwatch.when(leader, at_ms).is_some_and(|at| at <= core.clock().now_ms());
    let mut due: Vec<(u64, DomainId)> = state
        .domains
        .values()
        .filter_map(|domain| Some((audit_due_ms(state, domain)?, domain.id)))
        .filter(|(at_ms, domain)| has_passed(*at_ms) && state.workers_reaching(*domain).next().is_some())
        .collect();
    due.sort_unstable();
    due.into_iter().take(AUDITS_AT_ONCE).map(|(_, domain)| domain).collect()
}

async fn audit_domain(core: &Core, domain: DomainId) {
    let grace = Duration::from_millis(core.view().state.meta.settings.audit_interval_ms.min(audit::GRACE_DEFAULT_MS));
    let outcome = match audit::count_findings(core, domain, grace).await {
        Ok(counts) => AuditOutcome::Completed(counts),
        Err(refusal) => {
            tracing::warn!(%domain, %refusal, "a scheduled audit failed");
            AuditOutcome::Failed(refusal.message.as_str().chars().take(ERROR_CHARS_MAX).collect::<String>().into())
        }
    };
    audit::record(core, domain, outcome).await;
}
