//! Tests that followers replace a lost leader before Raft's timers expire, and keep a leader that only one has lost.

use crate::cluster;
use cluster::Cluster;
use cluster::ENDLESS;
use cluster::TIMEOUT;
use cluster::open_session;
use sdm_coordinator::Start;
use sdm_proto::net::Transport;
use sdm_proto::net::channel;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::member_service_client::MemberServiceClient;
use sdm_proto::wire::internal::v1::raft_service_client::RaftServiceClient;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A cluster with leader `a` whose timers never start an election.
async fn of_timers_that_never_end(failure: Option<ErrorKind>) -> Cluster {
    let mut cluster = Cluster::of(&["a"]).await;
    (cluster.timing, cluster.failure) = (ENDLESS, failure);
    for name in ["b", "c"] {
        cluster.start(name, Start::Join("a:7400".to_owned()));
        cluster.core(name).await;
    }
    assert_eq!(cluster.leader("b").await, "a");
    cluster
}

/// Proposes a command through each of these members in turn.
async fn propose(cluster: &Cluster, names: &[&str], what: &str) {
    for name in names {
        let core = cluster.core(name).await;
        core.propose(open_session(&format!("{what}/{name}")), Instant::now() + TIMEOUT).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exited_leader_is_replaced_before_election_timeout() {
    let mut cluster = of_timers_that_never_end(None).await;
    // This opens both streams to the leader. Only the end of an open stream is evidence of a failure.
    propose(&cluster, &["b", "c"], "before").await;
    cluster.kill("a");
    propose(&cluster, &["b", "c"], "after").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_exit_is_detected_on_stream_opened_by_command() {
    // A partitioned member gets "connection refused".
    let mut cluster = of_timers_that_never_end(Some(ErrorKind::ConnectionRefused)).await;
    propose(&cluster, &["b", "c"], "before").await;
    cluster.network.cut("a", "c");
    let deadline = Instant::now() + TIMEOUT;
    while cluster.core("c").await.lost_alone() == 0 {
        assert!(Instant::now() < deadline, "c does not find out that the others have the leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // c now pauses before it reopens its stream.
    cluster.network.heal();
    propose(&cluster, &["c"], "meanwhile").await;
    cluster.kill("a");
    propose(&cluster, &["b", "c"], "after").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_cut_off_from_leader_only_does_not_depose_it() {
    let mut cluster = Cluster::with_steady_leader(None).await;
    let term = cluster.status("a").await.term;
    for _ in 0..3 {
        cluster.network.cut("a", "c");
        // A request through the third member shows that the leader is unchanged.
        let core = cluster.core("b").await;
        core.propose(open_session(&format!("{term}")), Instant::now() + TIMEOUT).await.unwrap();
        cluster.network.heal();
        cluster.core("c").await.read(Instant::now() + TIMEOUT).await.unwrap();
    }
    assert_eq!(cluster.status("a").await.term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_is_silent_to_one_member_stays() {
    let mut cluster = Cluster::with_steady_leader(None).await;
    propose(&cluster, &["b", "c"], "before").await;
    let term = cluster.status("a").await.term;
    let alone = cluster.core("c").await;
    let (before, deadline) = (alone.lost_alone(), Instant::now() + TIMEOUT);
    cluster.network.cut("a", "c");
    while alone.lost_alone() == before || !has_lost(&cluster, "c", "a").await {
        assert!(Instant::now() < deadline, "the member does not notice the silence");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!has_lost(&cluster, "b", "a").await);
    cluster.network.heal();
    propose(&cluster, &["b", "c"], "after").await;
    assert_eq!(cluster.status("a").await.term, term);
}

/// Whether a member says that it has lost a leader.
async fn has_lost(cluster: &Cluster, name: &str, leader: &str) -> bool {
    let (leader, requested) = (cluster.core(leader).await, cluster.core(name).await);
    let transport: Arc<dyn Transport> = Arc::new(cluster.network.host("test"));
    let credentials = leader.credentials_internal(format!("member/{}", requested.node_id()));
    let channel = channel(&transport, &format!("{name}:7400")).unwrap();
    let mut client = MemberServiceClient::with_interceptor(channel, credentials);
    client.ping(wire::PingRequest { leader: leader.node_id(), brief: true }).await.unwrap().into_inner().leader_lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_connection_to_live_leader_does_not_depose_it() {
    let mut cluster = Cluster::of(&["a"]).await;
    cluster.timing = ENDLESS;
    cluster.start("b", Start::Join("a:7400".to_owned()));
    cluster.core("b").await;
    // Simulate a firewall that rejects connections.
    cluster.failure = Some(ErrorKind::ConnectionRefused);
    cluster.start("c", Start::Join("a:7400".to_owned()));
    let c = cluster.core("c").await;
    assert_eq!(cluster.leader("b").await, "a");
    // This opens both streams to the leader.
    for name in ["b", "c"] {
        let core = cluster.core(name).await;
        core.propose(open_session(name), Instant::now() + TIMEOUT).await.unwrap();
    }
    assert!(!has_lost(&cluster, "b", "a").await && !has_lost(&cluster, "c", "a").await);

    cluster.network.cut("a", "c");
    let deadline = Instant::now() + TIMEOUT;
    while !has_lost(&cluster, "c", "a").await {
        assert!(Instant::now() < deadline, "c does not notice that its line broke");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!has_lost(&cluster, "b", "a").await);

    // c asks b for a second, and concludes that only c has lost the leader.
    while c.lost_alone() == 0 {
        assert!(Instant::now() < deadline, "c does not find out that the others have the leader");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // If c had dropped the leader's lease, it would grant this vote.
    let transport: Arc<dyn Transport> = Arc::new(cluster.network.host("test"));
    let credentials = cluster.core("b").await.credentials_internal(format!("member/{}", c.node_id()));
    let mut client = RaftServiceClient::with_interceptor(channel(&transport, "c:7400").unwrap(), credentials);
    let request = wire::VoteRequest {
        vote: Some(wire::RaftVote { term: 900, node_id: 2, committed: false }),
        last_log_id: Some(wire::LogId { term: 900, node_id: 2, index: 1_000_000 }),
        leadership_transfer: false,
    };
    assert!(!client.pre_vote(request).await.unwrap().into_inner().vote_granted, "it gave up the lease");
}
