//! The routes of the member's HTTP listener. `sdm_server::http` has its limits and access rules.

mod page;

use crate::consensus::core::Core;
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

/// A member is ready if it can serve a linearizable read.
async fn readiness(core: &Core, gate: &ReadinessGate) -> Result<(), &'static str> {
    if !gate.is_open() {
        return Err("the member waits for its admission to the cluster");
    }
    match core.read(Instant::now() + PING_TIME).await {
        Ok(_) => Ok(()),
        Err(refusal) if refusal.reason == Reason::MemberBehind => Err("the member is catching up with the leader"),
        Err(refusal) if refusal.reason == Reason::MemberStopping => Err("the member is stopping"),
        Err(_) => Err("no quorum: the member reaches no leader that a majority follows"),
    }
}
