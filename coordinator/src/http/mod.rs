//! The routes of the member's HTTP listener. `sdm_server::http` has its limits and access rules.

mod page;

use crate::consensus::core::Core;
use crate::consensus::health::diagnosis;
use crate::consensus::health::own_status;
use crate::consensus::health::survey::Survey;
use crate::consensus::reachability::PING_TIME;
use crate::metrics::MemberMetrics;
use crate::server::readiness::ReadinessGate;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use sdm_proto::reason::Reason;
use sdm_server::http::healthz;
use sdm_server::http::readyz;
use std::sync::Arc;
use tokio::time::Instant;

/// The routes until Raft runs.
pub(crate) fn startup_router() -> Router {
    let starting = async || readyz(Err("the member is starting: it loads its data directory, or asks to join"));
    Router::new().route("/healthz", get(healthz)).fallback(starting)
}

pub(crate) fn router(core: &Core, gate: &ReadinessGate, metrics: Arc<MemberMetrics>) -> Router {
    let probed = core.clone();
    let gate = gate.clone();
    Router::new()
        .route("/healthz", get(healthz))
        .route("/metrics", get(move || async move { metrics.scrape().await.ok_or(StatusCode::SERVICE_UNAVAILABLE) }))
        .route("/readyz", get(move || async move { readyz(readiness(&probed, &gate).await) }))
        .merge(page::router(core))
}

/// A member is ready if its disk works, it can serve a linearizable read, and a majority stores changes.
async fn readiness(core: &Core, gate: &ReadinessGate) -> Result<(), &'static str> {
    if !gate.is_open() {
        return Err("the member waits for its admission to the cluster");
    }
    if own_status::has_stalled(core) {
        return Err("a sync of the member's disk does not finish");
    }
    let reading = core.read(Instant::now() + core.status_timeout());
    let (read, pings) = tokio::join!(reading, core.inner.reachability.recent(core, PING_TIME));
    let survey = Survey::of(core, &pings);
    match read {
        Ok(_) if survey.can_commit() => Ok(()),
        Ok(_) => Err("no quorum: no majority of the voters stores the leader's entries"),
        Err(refusal) if refusal.reason == Reason::MemberBehind => Err("the member is catching up with the leader"),
        Err(refusal) if refusal.reason == Reason::MemberStopping => Err("the member is stopping"),
        Err(_) if diagnosis::is_quorum_lost(core, &survey) => {
            Err("no quorum: the member reaches no leader that a majority follows")
        }
        Err(_) => Err("slow: no leader confirmed a read in time"),
    }
}
