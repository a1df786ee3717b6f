//! Tests proposals and reads on every member, and the loss and return of members.

use crate::cluster;
use cluster::Cluster;
use cluster::TIMEOUT;
use cluster::open_session;
use cluster::run;
use futures_util::StreamExt;
use sdm_coordinator::Start;
use sdm_proto::refusal::Class;
use sdm_proto::values::RaftTiming;
use sdm_state::Command;
use sdm_test_member::SimulatedDisk;
use sdm_test_support::clock::SimulatedClock;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_form_cluster_and_each_serves_requests() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    for name in ["a", "b", "c"] {
        // On a busy machine a ping or a sync can be late, which a status reports for a while.
        let status = cluster
            .status_until(name, |status| {
                let voters =
                    status.members.iter().filter(|m| m.reachable && ["leader", "follower"].contains(&m.role.as_str()));
                voters.count() == 3 && status.has_quorum && status.checks.is_empty()
            })
            .await;
        assert_eq!(status.answered_by, name);
        assert_eq!(status.members.iter().filter(|member| member.role == "leader").count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_at_one_member_is_immediately_readable_at_all() {
    let cluster = Cluster::of(&["a", "b", "c"]).await;
    for (round, at) in ["a", "b", "c", "a", "b", "c"].into_iter().enumerate() {
        let core = cluster.core(at).await;
        let proposed = core.propose(open_session(&format!("{at}-{round}")), soon()).await.unwrap();
        assert!(core.view().applied_index() >= Some(proposed.index), "the proposer's own view has it");
        for reader in ["a", "b", "c"] {
            let view = cluster.core(reader).await.read(soon()).await.unwrap();
            assert_eq!(view.state.sessions.len(), round + 1, "{reader} reads what {at} proposed");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_command_runs_once_at_any_member() {
    let cluster = Cluster::of(&["a", "b", "c"]).await;
    let mut replies = Vec::new();
    for at in ["a", "b", "c"] {
        replies.push(cluster.core(at).await.propose(open_session("same"), soon()).await.unwrap().reply);
    }
    assert!(replies.windows(2).all(|pair| pair[0] == pair[1]), "{replies:?}");
    assert_eq!(cluster.core("b").await.read(soon()).await.unwrap().state.sessions.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_continues_after_leader_kill_and_old_leader_catches_up() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    let leader = cluster.leader("a").await;
    cluster.core(&leader).await.propose(open_session("before"), soon()).await.unwrap();
    cluster.kill(&leader);
    let others: Vec<String> = cluster.members.keys().cloned().collect();
    for other in &others {
        cluster.core(other).await.propose(open_session(other), soon()).await.unwrap();
        let view = cluster.core(other).await.read(soon()).await.unwrap();
        assert!(view.state.sessions.values().any(|session| session.nonce == "before"));
    }
    let status = cluster.status(&others[0]).await;
    assert!(status.checks.iter().any(|check| check.code == "MEMBER_UNREACHABLE"), "{:?}", status.checks);
    assert!(status.members.iter().any(|member| member.name == leader && !member.reachable && !member.error.is_empty()));

    cluster.start(&leader, Start::Resume);
    let view = cluster.core(&leader).await.read(soon()).await.unwrap();
    assert_eq!(view.state.sessions.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_refuses_while_others_continue() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    let leader = cluster.leader("b").await;
    let cut_off = cluster.core(&leader).await;
    cluster.isolate(&leader);
    let other = cluster.members.keys().find(|name| **name != leader).cloned().unwrap();
    cluster.core(&other).await.propose(open_session("majority"), soon()).await.unwrap();

    let refusal = cut_off.propose(open_session("minority"), Instant::now() + Duration::from_secs(4)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Unavailable, "NO_QUORUM"));
    assert_eq!(refusal.blockers.len(), 2, "it names both that it cannot reach: {refusal}");
    let silent: Vec<&str> = refusal.blockers.iter().map(|blocker| blocker.id.as_str()).collect();
    for name in silent {
        let id = cluster.core(name).await.node_id();
        assert!(refusal.message.as_str().contains(&format!("{name} (id {id})")), "{refusal}");
    }
    assert!(!refusal.to_string().contains('{'), "words, no values of the program: {refusal}");
    let refusal = cut_off.read(Instant::now() + Duration::from_secs(2)).await.unwrap_err();
    assert_eq!(refusal.reason, "NO_QUORUM");
    let status = cluster.status(&leader).await;
    assert!(!status.has_quorum);
    assert!(status.checks.iter().any(|check| check.code == "NO_QUORUM"));
    assert_eq!(status.leader, "", "a leader without followers is not reported");
    assert!(status.members.iter().all(|member| member.role != "leader"), "{:?}", status.members);

    cluster.network.heal();
    let view = cut_off.read(soon()).await.unwrap();
    assert!(view.state.sessions.values().any(|session| session.nonce == "majority"));
    cut_off.propose(open_session("minority"), soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_to_partitioned_leader_is_completed_by_next_leader() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    let leader = cluster.leader("a").await;
    let follower = cluster.members.keys().find(|name| **name != leader).cloned().unwrap();
    let core = cluster.core(&follower).await;
    let abort = || Command::Abort { txn: sdm_proto::ids::TxnId::default(), reason: String::new() };
    let proposals = futures_util::stream::iter(0..2_000).map(|_| core.propose(abort(), soon())).buffer_unordered(64);
    let mut proposals = std::pin::pin!(proposals);
    let mut done = 0;
    while let Some(proposed) = proposals.next().await {
        proposed.unwrap();
        done += 1;
        if done == 200 {
            // Dozens of calls break in the middle.
            cluster.isolate(&leader);
        }
    }
    assert_eq!(done, 2_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_waits_for_leader_election() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.kill("b");
    cluster.kill("c");
    let core = cluster.core("a").await;
    let held = tokio::spawn(async move { core.propose(open_session("patient"), soon()).await });
    cluster.status_until("a", |status| !status.has_quorum).await;
    cluster.start("b", Start::Resume);
    held.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_survives_kill_and_restart_of_all_members() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    for nonce in ["one", "two", "three"] {
        cluster.core("c").await.propose(open_session(nonce), soon()).await.unwrap();
    }
    let before = cluster.core("c").await.read(soon()).await.unwrap();
    for name in ["a", "b", "c"] {
        cluster.kill(name);
    }
    for name in ["a", "b", "c"] {
        cluster.start(name, Start::Resume);
    }
    for name in ["a", "b", "c"] {
        let after = cluster.core(name).await.read(soon()).await.unwrap();
        assert_eq!(after.state.sessions.len(), 3);
        assert_eq!(after.state.cluster_id(), before.state.cluster_id());
        assert!(after.state.meta.clock_ms >= before.state.meta.clock_ms);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joining_after_log_purge_gets_snapshot() {
    let mut cluster = Cluster::new();
    // However long the test takes, no session expires.
    cluster.clock = Some(Arc::new(SimulatedClock::default()));
    cluster.start("a", Start::Bootstrap);
    cluster.core("a").await.propose(open_session("early"), soon()).await.unwrap();
    // More than the log keeps behind a snapshot.
    cluster.outgrow_the_log().await;
    cluster.start("b", Start::Join("a:7400".to_owned()));
    let core = cluster.core("b").await;
    assert_eq!(core.read(soon()).await.unwrap().state.sessions.len(), 1);
    assert!(!cluster.snapshots("b").is_empty(), "it came as a snapshot");
    core.propose(open_session("late"), soon()).await.unwrap();
    drop(core);
    cluster.kill("b");
    cluster.start("b", Start::Resume);
    assert_eq!(cluster.core("b").await.read(soon()).await.unwrap().state.sessions.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joins_despite_damaged_leader_snapshot() {
    let mut cluster = Cluster::new();
    cluster.start("a", Start::Bootstrap);
    let leader = cluster.core("a").await;
    cluster.outgrow_the_log().await;
    for name in cluster.snapshots("a") {
        let path = cluster.data_dir("a").join("snapshots").join(name);
        let mut bytes = std::fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        // In place: the member has the file open.
        std::fs::write(&path, bytes).unwrap();
    }
    cluster.start("b", Start::Join("a:7400".to_owned()));
    let entries = async {
        // Add entries, as any cluster does at least once a minute.
        for turn in 0..=u64::MAX {
            leader.propose(open_session(&format!("turn-{turn}")), soon()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        core = cluster.core("b") => assert!(core.read(soon()).await.is_ok()),
        () = entries => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_cluster_wide_power_loss() {
    let mut cluster = Cluster::new();
    for name in ["a", "b", "c"] {
        cluster.disks.insert(name.to_owned(), SimulatedDisk::new());
    }
    for name in ["a", "b", "c"] {
        let start = if name == "a" { Start::Bootstrap } else { Start::Join("a:7400".to_owned()) };
        cluster.start(name, start);
        cluster.core(name).await;
    }
    for round in 1..=3 {
        let core = cluster.core("b").await;
        core.propose(open_session(&format!("round {round}")), soon()).await.unwrap();
        drop(core);
        for name in ["a", "b", "c"] {
            cluster.cut_power(name);
        }
        for name in ["a", "b", "c"] {
            cluster.start(name, Start::Resume);
        }
        for name in ["a", "b", "c"] {
            let view = cluster.core(name).await.read(soon()).await.unwrap();
            assert_eq!(view.state.sessions.len(), round, "{name} after power cut {round}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_clean_shutdown() {
    let mut cluster = Cluster::of(&["a"]).await;
    // Only a named successor can be elected in this test: no timer expires, and no member detects the exit of the
    // leader's process.
    cluster.timing = RaftTiming { heartbeat_ms: 100, election_ms: 600_000 };
    cluster.failure = Some(ErrorKind::HostUnreachable);
    for name in ["b", "c"] {
        cluster.start(name, Start::Join("a:7400".to_owned()));
        cluster.core(name).await;
    }
    assert_eq!(cluster.leader("b").await, "a");
    cluster.stop("a");
    cluster.core("b").await.propose(open_session("after"), soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lone_restarted_member_responds_and_reports_no_quorum() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    for name in ["a", "b", "c"] {
        cluster.kill(name);
    }
    cluster.start("b", Start::Resume);
    cluster.core("b").await;
    let status = cluster.status("b").await;
    assert!(!status.has_quorum);
    assert_eq!(status.leader, "");
    let unreachable: Vec<&str> = status.members.iter().filter(|m| !m.reachable).map(|m| m.name.as_str()).collect();
    assert_eq!(unreachable, ["a", "c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reused_address_harms_neither_cluster() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.start("z", Start::Bootstrap);
    cluster.core("z").await;
    for name in ["x", "y"] {
        cluster.start(name, Start::Join("z:7400".to_owned()));
        cluster.core(name).await;
    }
    for name in ["c", "y"] {
        cluster.kill(name);
    }
    let mut moved = cluster.config("y", Start::Resume);
    moved.listen = "c:7400".to_owned();
    cluster.start_as("y", moved);
    let y = cluster.core("y").await;
    cluster.core("a").await.propose(open_session("ours"), soon()).await.unwrap();
    let status = cluster
        .status_until("a", |status| status.members.iter().any(|m| m.name == "c" && m.error.contains("cluster")))
        .await;
    assert!(status.has_quorum);
    let view = y.read(soon()).await.unwrap();
    assert_eq!(view.state.members.len(), 3);
    assert!(view.state.sessions.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_that_bootstraps_stops_when_old_cluster_calls() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.kill("c");
    let mut emptied = cluster.config("emptied", Start::Bootstrap);
    emptied.listen = "c:7400".to_owned();
    let refusal = run(emptied).ended().await.unwrap_err().refusal();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "SECOND_CLUSTER"), "{refusal}");
    assert!(refusal.hint.as_str().contains("--join"), "{refusal}");
    assert!(cluster.core("a").await.read(soon()).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_cluster_continues_without_wiped_founder() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.core("b").await.propose(open_session("before"), soon()).await.unwrap();
    for name in ["a", "b", "c"] {
        cluster.kill(name);
    }
    // Repeat the commands that founded the cluster.
    let mut emptied = cluster.config("emptied", Start::Bootstrap);
    emptied.listen = "a:7400".to_owned();
    let emptied = run(emptied);
    emptied.core().await;
    for name in ["b", "c"] {
        cluster.start(name, Start::Join("a:7400".to_owned()));
    }
    for name in ["b", "c"] {
        assert_eq!(cluster.core(name).await.read(soon()).await.unwrap().state.sessions.len(), 1);
    }
    assert_eq!(emptied.ended().await.unwrap_err().refusal().reason, "SECOND_CLUSTER");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_failure_stops_member_with_error_and_others_continue() {
    let mut cluster = Cluster::new();
    let disk = SimulatedDisk::new();
    cluster.disks.insert("b".to_owned(), disk.clone());
    cluster.start("a", Start::Bootstrap);
    for name in ["b", "c"] {
        cluster.start(name, Start::Join("a:7400".to_owned()));
        cluster.core(name).await;
    }
    disk.fail_syncs(std::io::ErrorKind::Other);
    cluster.core("a").await.propose(open_session("one"), soon()).await.unwrap();
    let refusal = cluster.members.remove("b").unwrap().ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "DISK_FAILED", "{refusal}");
    cluster.core("c").await.propose(open_session("two"), soon()).await.unwrap();
}
