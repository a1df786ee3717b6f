//! Finds out why no endpoint serves requests, so that a timeout can be reported with its cause, and which endpoints
//! belong to another cluster.

use crate::Cluster;
use crate::retry::Skipped;
use crate::retry::Verdict;
use crate::retry::classify;
use crate::retry::unavailable;
use crate::services;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time that [`diagnose`] takes. A member without a leader probes its peers for a second before it responds.
pub const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(1500);

const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Requests the status of all endpoints at once and returns why none can serve, or `None` if one can.
pub async fn diagnose(cluster: &Cluster) -> Option<Refusal> {
    let started = Instant::now();
    let mut requests = FuturesUnordered::new();
    for endpoint in cluster.endpoints() {
        requests.push(async move {
            let mut client = services::cluster(endpoint.link.clone());
            let status = client.get_status(v1::GetStatusRequest {});
            (&endpoint.address, tokio::time::timeout_at(started + DIAGNOSIS_TIMEOUT, status).await)
        });
    }
    let mut skipped = Vec::new();
    while let Some((address, result)) = requests.next().await {
        skipped.push(match result {
            Ok(Ok(response)) => without_leader(address, response.get_ref())?,
            Ok(Err(status)) => match classify(address, &status) {
                // The caller's own request gets the same refusal.
                Verdict::Final(_) => return None,
                Verdict::Skip(skipped) => skipped,
            },
            Err(_) => Skipped::silent(address, started.elapsed()),
        });
    }
    Some(*unavailable(&skipped).refusal)
}

/// Pins `cluster_id`, and returns the address and refusal of each endpoint that belongs to another cluster. Such an
/// endpoint refuses at once, also without a quorum.
pub async fn foreign_endpoints(cluster: &Cluster, cluster_id: &str) -> Vec<(String, Refusal)> {
    cluster.pin_cluster_id(cluster_id);
    let requests = cluster.endpoints().iter().map(|endpoint| async move {
        let mut client = services::cluster(endpoint.link.clone());
        let request = client.issue_request_id(v1::IssueRequestIdRequest {});
        let refusal = from_status(&tokio::time::timeout(REFUSAL_TIMEOUT, request).await.ok()?.err()?);
        (refusal.reason == Reason::WrongCluster).then(|| (endpoint.address.clone(), refusal))
    });
    futures_util::future::join_all(requests).await.into_iter().flatten().collect()
}

/// Describes a member that knows no leader with a quorum.
fn without_leader(address: &str, status: &v1::GetStatusResponse) -> Option<Skipped> {
    let is_only_slow = !status.has_quorum && !status.has_lost_quorum();
    if is_only_slow || (status.has_quorum && !status.leader.is_empty()) {
        return None;
    }
    let voters = || status.members.iter().filter(|member| member.is_voter());
    let reached = voters().filter(|member| member.reachable).count();
    let all = voters().count();
    let message = format!("{} reaches {reached} of {all} voters and knows no leader with a quorum", status.answered_by);
    let hint = status.quorum_check().map(|check| check.hint.clone()).unwrap_or_default();
    let refusal = Refusal::new(Class::Unavailable, Reason::NoQuorum, message).hint(hint);
    Some(Skipped { address: address.to_owned(), refusal, alive: true })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_without_a_leader_is_reported_as_no_quorum() {
        let check = v1::HealthCheck { code: "NO_QUORUM".into(), hint: "a sync takes 9s".into(), ..Default::default() };
        let status = v1::GetStatusResponse { answered_by: "b".into(), checks: vec![check], ..Default::default() };
        let isolated = without_leader("b:1", &status).unwrap();
        let refusal = unavailable(&[isolated, Skipped::silent("a:1", DIAGNOSIS_TIMEOUT)]).refusal;
        assert_eq!((refusal.reason.as_str(), refusal.blockers.len()), ("NO_QUORUM", 2));
        assert!(refusal.message.as_str().starts_with("no leader"), "{refusal}");
        assert_eq!(refusal.hint.as_str(), "a sync takes 9s");
        let healthy = v1::GetStatusResponse { has_quorum: true, leader: "a".into(), ..status };
        assert!(without_leader("b:1", &healthy).is_none());
    }
}
