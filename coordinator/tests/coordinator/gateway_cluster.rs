//! Tests workers and watches on a three-member cluster while members crash or are partitioned.

use crate::cluster;
use crate::fixture;
use cluster::Cluster;
use cluster::secret;
use fixture::Link;
use fixture::TIMEOUT;
use fixture::worker::FakeWorker;
use fixture::worker::hello;
use fixture::worker::success;
use sdm_coordinator::Core;
use sdm_proto::auth::CallCredentials;
use sdm_proto::net;
use sdm_proto::net::Transport;
use sdm_proto::refusal::Class;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1::Hello;
use sdm_proto::wire::internal::v1::gateway_message::Message as Out;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use sdm_proto::wire::v1::transaction_service_client::TransactionServiceClient;
use sdm_test_support::clock::SimulatedClock;
use std::sync::Arc;
use std::time::Duration;
use tonic::service::interceptor::InterceptedService;

const MEMBERS: [&str; 3] = ["a", "b", "c"];

async fn worker_at(cluster: &Cluster, member: &str, hello: Hello) -> FakeWorker {
    let address = format!("{member}:7400");
    FakeWorker::connect_to(&cluster.network, &address, secret("the secret of this test"), hello).await.unwrap()
}

fn link(cluster: &Cluster, member: &str) -> Link {
    let transport: Arc<dyn Transport> = Arc::new(cluster.network.host("test"));
    let channel = net::channel(&transport, &format!("{member}:7400")).unwrap();
    InterceptedService::new(channel, CallCredentials::public(secret("the secret of this test")))
}

async fn ask_for_domain(cluster: &Cluster, member: &str, name: &str) -> String {
    let request = v1::CreateDomainRequest {
        header: None,
        name: name.into(),
        path: format!("/srv/{name}"),
        local: true,
        ..Default::default()
    };
    let requested = DomainServiceClient::new(link(cluster, member)).create_domain(request).await;
    requested.unwrap().into_inner().transaction.unwrap().id
}

/// Waits until a member's own view shows this outcome.
async fn committed(core: &Core, id: &str) {
    let id = id.parse().unwrap();
    let mut applied = core.watch();
    let shown = async {
        while core.view().state.txns.get(&id).is_none_or(|txn| txn.phase.as_str() != "committed") {
            applied.changed().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, shown).await.expect("it commits");
}

/// Pings until a pong comes.
async fn acknowledged(worker: &mut FakeWorker) {
    for sequence in 1_000.. {
        worker.ping(sequence).await;
        let answer = tokio::time::timeout(Duration::from_secs(1), async {
            while !matches!(worker.next().await.unwrap(), Some(Out::KeepAlive(_))) {}
        });
        if answer.await.is_ok() {
            return;
        }
        assert!(sequence < 1_060, "no ping was acknowledged for a minute");
    }
}

fn other_than<'a>(leader: &str) -> &'a str {
    MEMBERS.into_iter().find(|name| *name != leader).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_session_and_work_survive_leader_change() {
    let mut cluster = Cluster::on_clock(&MEMBERS, &SimulatedClock::default()).await;
    let leader = cluster.leader("a").await;
    let member = other_than(&leader);
    let mut worker = worker_at(&cluster, member, hello("w")).await;
    let id = ask_for_domain(&cluster, member, "nfs1").await;
    let assignment = worker.only_assignment().await;
    acknowledged(&mut worker).await;
    cluster.kill(&leader);
    worker.report(&assignment.token, success(&assignment)).await;
    committed(&cluster.core(member).await, &id).await;
    acknowledged(&mut worker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_fails_over_to_another_member_with_same_work() {
    let mut cluster = Cluster::on_clock(&MEMBERS, &SimulatedClock::default()).await;
    let leader = cluster.leader("a").await;
    let first = other_than(&leader);
    let mut worker = worker_at(&cluster, first, hello("w")).await;
    let id = ask_for_domain(&cluster, &leader, "nfs1").await;
    let assignment = worker.only_assignment().await;
    let welcome = worker.welcome.clone();
    cluster.kill(first);
    let resuming = Hello {
        session_id: welcome.session_id.clone(),
        session_epoch: welcome.session_epoch,
        cluster_id: welcome.cluster_id.clone(),
        ..hello("w")
    };
    let mut worker = worker_at(&cluster, &leader, resuming).await;
    assert_eq!(worker.welcome.session_id, welcome.session_id);
    assert_eq!(worker.only_assignment().await, assignment);
    worker.report(&assignment.token, success(&assignment)).await;
    committed(&cluster.core(&leader).await, &id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_member_acknowledges_nothing_and_ends_watches() {
    let mut cluster = Cluster::on_clock(&MEMBERS, &SimulatedClock::default()).await;
    let leader = cluster.leader("a").await;
    let member = other_than(&leader);
    let mut worker = worker_at(&cluster, member, hello("w")).await;
    let id = ask_for_domain(&cluster, member, "nfs1").await;
    worker.only_assignment().await;
    let request = v1::WatchTransactionRequest { id };
    let watching = TransactionServiceClient::new(link(&cluster, member)).watch_transaction(request).await;
    let mut updates = watching.unwrap().into_inner();
    assert_eq!(updates.message().await.unwrap().unwrap().transaction.unwrap().phase, "running");
    acknowledged(&mut worker).await;
    cluster.isolate(member);
    worker.ping(9_000).await;
    let status = tokio::time::timeout(TIMEOUT, async {
        loop {
            match updates.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the watch ended without a reason"),
                Err(status) => break status,
            }
        }
    });
    let refusal = from_status(&status.await.expect("the watch ends"));
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Unavailable, "NO_QUORUM"));
    // The ping was never acknowledged during this time.
    let answered = |received: Option<Out>| matches!(received, Some(Out::KeepAlive(pong)) if pong.sequence == 9_000);
    let pong =
        tokio::time::timeout(Duration::from_millis(100), async { while !answered(worker.next().await.unwrap()) {} });
    assert!(pong.await.is_err(), "a lease was prolonged without the leader");
}
