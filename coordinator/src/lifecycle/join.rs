//! Joins a cluster: requests a member id from any member, then requests admission once this process serves Raft. Both
//! requests are idempotent and are retried until they are answered.

use crate::config::VERSION;
use crate::consensus::core::Core;
use crate::consensus::leader_routing::REDIRECT_BLOCKER;
use crate::consensus::peers::PeerChannel;
use crate::consensus::peers::Peers;
use crate::consensus::peers::within;
use crate::error::MemberError;
use sdm_proto::names::Name;
use sdm_proto::net::channel;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::status::refusal_in;
use sdm_proto::wire::internal::v1::AdmitRequest;
use sdm_proto::wire::internal::v1::JoinRequest;
use sdm_proto::wire::internal::v1::JoinResponse;
use sdm_proto::wire::internal::v1::member_service_client::MemberServiceClient;
use sdm_proto::wire::v1::transfer_service_server;
use sdm_raft_store::Identity;
use std::future::Future;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use uuid::Uuid;

/// The first pause between retries. It doubles each time.
const RETRY_FIRST: Duration = Duration::from_millis(200);
/// The longest pause. It is short so that the join continues soon after the other member starts.
const RETRY_MAX: Duration = Duration::from_secs(3);

/// The interval at which the cause of a continuing wait is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout for getting an id, which covers an election and a proposal.
const JOIN_TIME: Duration = Duration::from_secs(20);

/// The timeout of one admission request. Catching up may take longer, and a retry loses no progress.
const ADMIT_TIME: Duration = Duration::from_secs(60);

/// The timeout for identifying a process that has already answered.
const ASK_TIME: Duration = Duration::from_secs(2);

/// Asks for an id until it gets one.
pub(crate) async fn ask_for_id(
    peers: &Peers,
    name: &Name,
    via: &str,
    address: &str,
    incarnation: Uuid,
    feature_level_max: u32,
) -> Result<Identity, MemberError> {
    // Fail immediately if the address is invalid.
    peers.unknown_member(via).map_err(MemberError::Refused)?;
    if via == address {
        let message = format!("--join: {via} is this member's own address");
        return Err(MemberError::Refused(
            Refusal::new(Class::Invalid, Reason::JoinsItself, message)
                .hint("name another member of the cluster; use --bootstrap only for the first member of a new cluster"),
        ));
    }
    let request = JoinRequest {
        name: name.to_string(),
        address: address.to_owned(),
        incarnation: incarnation.to_string(),
        feature_level_max,
        version: VERSION.to_owned(),
    };
    let mut at = via.to_owned();
    let response = until_answered(&format!("join the cluster of {via}"), async || {
        let mut client = peers.unknown_member(&at)?;
        let call = client.join(within(request.clone(), JOIN_TIME));
        let outcome = answer(peers, JOIN_TIME, &at, call).await;
        if let Some(next) = outcome.as_ref().err().and_then(redirect_address) {
            tracing::info!(from = at, to = next, "asking another member of that cluster");
            at = next;
        }
        outcome
    })
    .await?;
    identity(name, incarnation, &response)
}

/// Returns the address that a stopping member redirects to.
fn redirect_address(refusal: &Refusal) -> Option<String> {
    let stops = refusal.reason == Reason::MemberStopping;
    refusal.blockers.iter().find(|blocker| stops && blocker.kind == REDIRECT_BLOCKER).map(|blocker| blocker.id.clone())
}

fn identity(name: &Name, incarnation: Uuid, response: &JoinResponse) -> Result<Identity, MemberError> {
    let unreadable = |what: &str| {
        let message = format!("the join response has no valid {what}");
        MemberError::Refused(
            Refusal::new(Class::Unsupported, Reason::BadMessage, message).hint("use the same version of sdm"),
        )
    };
    Ok(Identity {
        cluster_id: response.cluster_id.parse().map_err(|_| unreadable("cluster id"))?,
        pool_id: response.pool_id.parse().map_err(|_| unreadable("pool id"))?,
        epoch: response.epoch,
        node_id: response.node_id,
        name: name.to_string(),
        incarnation,
    })
}

/// Asks to be admitted until it is done: as a learner, then as a voter unless it stays one.
pub(crate) async fn ask_for_admission(core: &Core, via: &str, stay_learner: bool) -> Result<String, MemberError> {
    let request = AdmitRequest { node_id: core.node_id(), stay_learner };
    let asking = until_answered("be admitted", async || {
        let (address, mut client) = admission_endpoint(core, via)?;
        let call = client.admit(within(request, ADMIT_TIME));
        answer(&core.inner.peers, ADMIT_TIME, &address, call).await
    });
    let mut leadership = core.leadership().clone();
    let leads = async { leadership.wait_for(|now| now.own.is_some()).await.is_ok() };
    tokio::select! {
        response = asking => response.map(|response| response.role),
        // This member was admitted before it restarted. A leader needs no admission, and `via` may be gone.
        true = leads => Ok("voter".to_owned()),
    }
}

/// The leader if it is known, or else the member that this one joined through.
fn admission_endpoint(core: &Core, via: &str) -> Result<(String, MemberServiceClient<PeerChannel>), Refusal> {
    let leader = core.leadership().borrow().remote_leader().map(|(id, node)| (id, node.address.clone()));
    match leader {
        Some((id, address)) if id != core.node_id() => {
            let client = core.inner.peers.member(id, &address)?;
            Ok((address, client))
        }
        _ => Ok((via.to_owned(), core.inner.peers.unknown_member(via)?)),
    }
}

async fn answer<T>(
    peers: &Peers,
    time: Duration,
    address: &str,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Refusal> {
    match tokio::time::timeout(time, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented && refusal_in(&status).is_none() => {
            Err(no_member(peers, address).await)
        }
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => {
            let message = format!("{address} did not answer within {} s", time.as_secs());
            Err(Refusal::new(Class::Unavailable, Reason::Unreachable, message))
        }
    }
}

/// The refusal for an address that answers but does not serve joins.
async fn no_member(peers: &Peers, address: &str) -> Refusal {
    let what = if is_worker(peers, address).await { "a worker" } else { "a service that is not a cluster member" };
    Refusal::new(
        Class::Invalid,
        Reason::NotAMember,
        format!("--join: {what} is listening at {address}, but only members accept joins"),
    )
    .hint("pass the address of a member, not of a worker; `sdm member list` shows the addresses")
}

/// Whether the address serves the worker API.
async fn is_worker(peers: &Peers, address: &str) -> bool {
    let Ok(channel) = channel(peers.transport(), address) else { return false };
    let service = transfer_service_server::SERVICE_NAME.to_owned();
    let health_check = async move { HealthClient::new(channel).check(HealthCheckRequest { service }).await };
    matches!(tokio::time::timeout(ASK_TIME, health_check).await, Ok(Ok(_)))
}

fn is_retryable(refusal: &Refusal) -> bool {
    matches!(refusal.class, Class::Unavailable | Class::Timeout | Class::Aborted | Class::Internal)
}

async fn until_answered<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<T, Refusal>) -> Result<T, MemberError> {
    let mut pause = RETRY_FIRST;
    let mut last_logged: Option<(Instant, String)> = None;
    loop {
        let refusal = match ask().await {
            Ok(answer) => return Ok(answer),
            Err(refusal) if is_retryable(&refusal) => refusal,
            Err(refusal) => return Err(MemberError::Refused(refusal)),
        };
        // Log each new cause, and repeat it periodically instead of on every try.
        let is_news =
            last_logged.as_ref().is_none_or(|(at, last)| *last != refusal.reason || at.elapsed() >= LOG_INTERVAL);
        if is_news {
            tracing::warn!(reason = refusal.reason, "cannot {what} yet, retrying: {refusal}");
            last_logged = Some((Instant::now(), refusal.reason));
        }
        // Jitter keeps members that started together from retrying in lockstep.
        let jitter = f64::from(rand::random::<u8>()) / 512.0;
        tokio::time::sleep(pause.mul_f64(0.75 + jitter)).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stopping_member_redirects_join() {
        let refusal = |reason: Reason| {
            Refusal::new(Class::Unavailable, reason, "").blocker("member", "a", "does not answer").blocker(
                REDIRECT_BLOCKER,
                "b:7400",
                "member b",
            )
        };
        assert_eq!(redirect_address(&refusal(Reason::MemberStopping)).as_deref(), Some("b:7400"));
        assert_eq!(redirect_address(&refusal(Reason::NoQuorum)), None);
        assert_eq!(redirect_address(&Refusal::new(Class::Unavailable, Reason::MemberStopping, "")), None);
    }
}
