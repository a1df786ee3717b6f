//! Stale reads on request. The port runs each read-only call in a scope that records whether the caller sent the
//! header, and `Call::read` looks there. Other calls never enter that scope, so they cannot decide from a stale read.

use crate::consensus::core::Core;
use crate::query_pool::QueryPool;
use crate::read_scope;
use crate::read_scope::ReadScope;
use crate::read_scope::SCOPE;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stale::STALE_HEADER;
use sdm_proto::stale::STALE_HINT;
use sdm_proto::status::to_status;
use sdm_proto::tls::with_caller;
use sdm_raft_store::StateView;
use std::cell::Cell;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tower::Service;

/// The read-only methods whose names do not start with `Get` or `List`.
const OTHER_READS: [&str; 3] = ["CreateBackup", "Explain", "WatchEvents"];

fn is_read_only(method: &str) -> bool {
    method.starts_with("Get") || method.starts_with("List") || OTHER_READS.contains(&method)
}

/// Serves one call. A read-only call runs on `queries`, and its response is labeled if it comes from a stale read.
pub(crate) async fn serve(
    mut routes: Routes,
    queries: QueryPool,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, !> {
    let public = request.uri().path().strip_prefix("/sdm.v1.").and_then(|path| path.split_once('/'));
    let Some((_, method)) = public else { return routes.call(request).await };
    let is_stale = match request.headers().get(STALE_HEADER).map(http::HeaderValue::as_bytes) {
        None | Some(b"false") => false,
        Some(b"true") => true,
        Some(_) => {
            let message = format!("the header {STALE_HEADER} must be true or false");
            return Ok(to_status(&Refusal::new(Class::Invalid, Reason::Usage, message)).into_http());
        }
    };
    match (is_read_only(method), is_stale) {
        (false, false) => return routes.call(request).await,
        (false, true) => return Ok(to_status(&not_allowed(method)).into_http()),
        (true, _) => {}
    }
    let labelled = async move {
        let mut response = routes.call(request).await?;
        if let Some(label) = SCOPE.with(|scope| scope.label.take()) {
            let mut metadata = MetadataMap::new();
            label.write(&mut metadata);
            response.headers_mut().extend(metadata.into_headers());
        }
        Ok(response)
    };
    let query = with_caller(SCOPE.scope(ReadScope { is_stale, label: Cell::new(None) }, labelled));
    queries.run(query).await.unwrap_or_else(|error| Ok(Status::internal(error.to_string()).into_http()))
}

pub(crate) fn not_allowed(what: &str) -> Refusal {
    let message = format!("{what} needs a quorum and cannot use a stale read");
    Refusal::new(Class::Invalid, Reason::StaleNotAllowed, message).hint(format!("remove the header {STALE_HEADER}"))
}

/// This member's own state. If the current call is a stale read, its response gets the label of this view.
pub(crate) fn own_view(core: &Core) -> Arc<StateView> {
    let view = core.view();
    if read_scope::is_stale() {
        SCOPE.with(|scope| scope.label.set(Some(core.staleness(&view))));
    }
    view
}

/// Mentions the header if a call that could use it has failed for lack of a quorum.
pub(crate) fn with_hint(refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::NoQuorum || SCOPE.try_with(|_| ()).is_err() {
        return refusal;
    }
    let hint = format!("{}{STALE_HINT}", refusal.hint);
    refusal.hint(hint)
}
