//! Enables services in stages during startup: health and reflection, then peer RPCs, then the public API. Earlier calls
//! are refused, and clients try the next endpoint.

use crate::query_pool::QueryPool;
use crate::request::stale;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::PoisonError;
use std::sync::RwLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

/// The startup stage, which determines the enabled services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The process has no id in a cluster yet.
    Starting,
    /// The process has an id and waits for admission. Other members may call it.
    Joining,
    /// It is a member.
    Open,
}

const INTERNAL: &str = "/sdm.internal.";
const RAFT: &str = "/sdm.internal.v1.RaftService/";
const STANDARD: &str = "/grpc.";

impl Stage {
    fn admits(self, path: &str) -> bool {
        match self {
            Self::Starting => path.starts_with(STANDARD),
            Self::Joining => path.starts_with(STANDARD) || path.starts_with(INTERNAL),
            Self::Open => true,
        }
    }
}

/// The root service of the port. Clones share its state.
#[derive(Clone, Debug)]
pub(crate) struct ReadinessGate {
    inside: Arc<RwLock<(Stage, Routes)>>,
    /// Whether Raft calls are accepted.
    raft: Arc<AtomicBool>,
    queries: QueryPool,
}

impl ReadinessGate {
    /// Creates a gate that serves only `standard`.
    pub fn new(standard: Routes, queries: QueryPool) -> Self {
        let inside = Arc::new(RwLock::new((Stage::Starting, standard)));
        Self { inside, raft: Arc::new(AtomicBool::new(true)), queries }
    }

    /// Replaces the stage and its routes.
    pub fn open(&self, stage: Stage, routes: Routes) {
        *self.inside.write().unwrap_or_else(PoisonError::into_inner) = (stage, routes.prepare());
    }

    /// Enables or disables Raft calls. A restarted member enables them only after its identity check.
    pub fn allow_raft(&self, may: bool) {
        self.raft.store(may, Ordering::Release);
    }

    /// Whether the public API is enabled.
    pub fn is_open(&self) -> bool {
        self.inside.read().unwrap_or_else(PoisonError::into_inner).0 == Stage::Open
    }

    pub fn admit(&self, stage: Stage) {
        self.inside.write().unwrap_or_else(PoisonError::into_inner).0 = stage;
    }
}

fn too_early() -> http::Response<Body> {
    let refusal =
        Refusal::new(Class::Unavailable, Reason::NotAMemberYet, "this process is not a member of a cluster yet")
            .hint("try another endpoint until this process has joined");
    to_status(&refusal).into_http()
}

fn not_checked() -> http::Response<Body> {
    let message =
        "this member has just started and is verifying with the other members that its data directory is current";
    to_status(&Refusal::new(Class::Unavailable, Reason::CheckingIn, message).hint("retry in a moment")).into_http()
}

impl Service<http::Request<Body>> for ReadinessGate {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        // Routes are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (stage, routes) = self.inside.read().unwrap_or_else(PoisonError::into_inner).clone();
        if !stage.admits(request.uri().path()) {
            return Box::pin(std::future::ready(Ok(too_early())));
        }
        if !self.raft.load(Ordering::Acquire) && request.uri().path().starts_with(RAFT) {
            return Box::pin(std::future::ready(Ok(not_checked())));
        }
        Box::pin(stale::serve(routes, self.queries.clone(), request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_admits_more_than_the_previous() {
        let public = "/sdm.v1.DiskService/ListDisks";
        let internal = "/sdm.internal.v1.RaftService/Vote";
        let health = "/grpc.health.v1.Health/Check";
        let admitted = |stage: Stage| [health, internal, public].map(|path| stage.admits(path));
        assert_eq!(admitted(Stage::Starting), [true, false, false]);
        assert_eq!(admitted(Stage::Joining), [true, true, false]);
        assert_eq!(admitted(Stage::Open), [true, true, true]);
    }
}
