//! Renewing the clients' sessions. Their lease is long, so one that ends in a run was lost; its client
//! learns that from its next request.

use super::Answer;
use super::Endpoints;
use super::endpoints::locks;
use crate::history::History;
use sdm_proto::wire::v1;
use serde_json::json;
use std::time::Duration;

/// How long a renewal is tried; the next one comes soon.
const PATIENCE: Duration = Duration::from_secs(15);

/// Renews all sessions that are open.
pub async fn keep_alive(endpoints: &mut Endpoints, history: &History) {
    let sessions: Vec<v1::SessionKey> = history.record().books.iter().filter_map(|book| book.session).collect();
    if sessions.is_empty() {
        return;
    }
    // Each renewal is an operation of its own, and one process does one thing at a time.
    let event = |kind: &str, number: usize, session: &v1::SessionKey| {
        let asked = json!({ "session": session.id });
        history.event(kind, &format!("renewer-{number}"), "keepalive", "", asked);
    };
    sessions.iter().enumerate().for_each(|(number, session)| event("invoke", number, session));
    let call = |channel| {
        let request = v1::KeepAliveRequest { sessions: sessions.clone() };
        async move { locks(channel).keep_alive(request).await }
    };
    let acknowledged = match endpoints.insist(PATIENCE, call).await.0 {
        Answer::Done(answer) => answer.acknowledged,
        // The next renewal is early enough.
        _ => Vec::new(),
    };
    for (number, session) in sessions.iter().enumerate() {
        event(if acknowledged.contains(session) { "ok" } else { "info" }, number, session);
    }
}
