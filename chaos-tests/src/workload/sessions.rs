//! Renews the lock clients' sessions. The lease outlasts a run, so a session that ends was lost by the cluster. Its
//! client reports that on its next request.

use super::Answer;
use super::Endpoints;
use crate::history::History;
use sdm_client::services::locks;
use sdm_proto::wire::v1;
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(15);

pub async fn keep_alive(endpoints: &mut Endpoints, history: &History) {
    let sessions: Vec<v1::SessionKey> =
        history.record().sessions.iter().filter_map(|session_record| session_record.session).collect();
    if sessions.is_empty() {
        return;
    }
    // Each renewal needs its own process in the history, because a process has one open operation at a time.
    let event = |kind: &str, number: usize, session: &v1::SessionKey| {
        let requested = json!({ "session": session.id });
        history.event(kind, &format!("renewer-{number}"), "keepalive", "", requested);
    };
    for (number, session) in sessions.iter().enumerate() {
        event("invoke", number, session);
    }
    let call = |channel| {
        let request = v1::KeepAliveRequest { sessions: sessions.clone() };
        async move { locks(channel).keep_alive(request).await }
    };
    let acknowledged = match endpoints.call(TIMEOUT, call).await.0 {
        Answer::Done(answer) => answer.acknowledged,
        // The next renewal comes early enough.
        _ => Vec::new(),
    };
    for (number, session) in sessions.iter().enumerate() {
        event(if acknowledged.contains(session) { "ok" } else { "info" }, number, session);
    }
}
