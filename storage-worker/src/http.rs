//! The routes of the worker's HTTP listener. `sdm_server::http` has its limits and access rules.

use crate::gateway::DesiredState;
use crate::metrics::WorkerMetrics;
use axum::Router;
use axum::response::IntoResponse;
use axum::routing::get;
use sdm_proto::net::Transport;
use sdm_server::http::healthz;
use sdm_server::http::readyz;
use std::sync::Arc;
use tokio::sync::watch;

/// The routes until the worker connects to a member.
pub(crate) fn startup_router() -> Router {
    Router::new().route("/healthz", get(healthz)).fallback(async || readyz(Err("the worker is starting")))
}

pub(crate) fn router(
    desired: watch::Receiver<DesiredState>,
    metrics: Arc<WorkerMetrics>,
    transport: &Arc<dyn Transport>,
    is_public: bool,
) -> Router {
    let scraped = desired.clone();
    let transport = Arc::clone(transport);
    let scrape = move || async move {
        // A copy, so that the gateway does not wait for the scrape.
        let desired = scraped.borrow().clone();
        if is_public && desired.assignments.is_none() && desired.tenure == 0 {
            return readyz(Err("the worker has had no session yet, so it does not know the revoked certificates"));
        }
        metrics.scrape(&*transport, &desired).into_response()
    };
    Router::new()
        .route("/healthz", get(healthz))
        .route("/metrics", get(scrape))
        .route("/readyz", get(move || std::future::ready(readyz(readiness(&desired.borrow())))))
}

/// A worker is ready while it may run assignments.
fn readiness(desired: &DesiredState) -> Result<(), &'static str> {
    match (&desired.session, &desired.assignments) {
        (None, _) => Err("no session: no member with a quorum has admitted the worker"),
        (Some(_), None) => Err("no lease: no member with a quorum confirms the worker's session"),
        (Some(_), Some(_)) => Ok(()),
    }
}
