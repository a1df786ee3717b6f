//! Tests that old copies, members without a log, removed members and misdirected calls are refused, and that a member
//! returning from a partition does not depose the leader.

use crate::cluster;
use cluster::Cluster;
use cluster::TIMEOUT;
use cluster::open_session;
use cluster::open_session_for;
use sdm_coordinator::Start;
use sdm_proto::refusal::Refusal;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// The lease of a session that must outlive the test, even on a slow machine.
const OUTLIVES_MS: u64 = 300_000;

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn put_back(saved: &Path, dir: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    copy(saved, dir);
}

async fn ended_as(cluster: &mut Cluster, name: &str, reason: &str) -> Refusal {
    let ended = tokio::time::timeout(TIMEOUT, cluster.members.remove(name).unwrap().ended()).await;
    let refusal = ended.expect("it ends by itself").unwrap_err().refusal();
    assert_eq!(refusal.reason, reason, "{refusal}");
    refusal
}

/// Waits until the cluster has recorded `starts` starts of a member.
async fn started(cluster: &Cluster, seen_by: &str, name: &str, starts: u64) {
    let core = cluster.core(seen_by).await;
    let deadline = soon();
    loop {
        let view = core.read(deadline).await.unwrap();
        if view.state.members.values().any(|row| row.name.as_str() == name && row.starts >= starts) {
            return;
        }
        assert!(Instant::now() < deadline, "start {starts} of {name} is not reported");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_directory_copy_is_stopped_before_voting() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    let saved = tempfile::tempdir().unwrap();
    cluster.stop("c");
    let dir = cluster.data_dir("c");
    copy(&dir, &saved.path().join("c"));
    cluster.start("c", Start::Resume);
    cluster.core("c").await.propose(open_session_for("after the copy", OUTLIVES_MS), soon()).await.unwrap();
    started(&cluster, "a", "c", 2).await;
    cluster.stop("c");
    copy(&dir, &saved.path().join("newest"));

    put_back(&saved.path().join("c"), &dir);
    cluster.start("c", Start::Resume);
    let refusal = ended_as(&mut cluster, "c", "OLD_COPY").await;
    assert!(
        refusal.message.as_str().contains("start count is 1") && refusal.message.as_str().contains("2 starts"),
        "{refusal}"
    );
    assert!(refusal.hint.as_str().contains("sdm member remove c"), "{refusal}");
    cluster.core("a").await.propose(open_session_for("the others go on", OUTLIVES_MS), soon()).await.unwrap();

    // There is no leader, so a answers alone from its applied state.
    cluster.stop("b");
    cluster.stop("a");
    cluster.start("a", Start::Resume);
    cluster.start("c", Start::Resume);
    ended_as(&mut cluster, "c", "OLD_COPY").await;

    // The latest data directory is accepted.
    put_back(&saved.path().join("newest"), &dir);
    cluster.start("c", Start::Resume);
    let view = cluster.core("c").await.read(soon()).await.unwrap();
    assert_eq!(view.state.sessions.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_detects_follower_that_lost_acknowledged_entries() {
    let mut cluster = Cluster::with_steady_leader(None).await;
    let leader = cluster.leader("a").await;
    let follower = "c".to_owned();
    let saved = tempfile::tempdir().unwrap();
    cluster.stop(&follower);
    let dir = cluster.data_dir(&follower);
    copy(&dir, &saved.path().join("old"));
    cluster.start(&follower, Start::Resume);
    started(&cluster, &leader, &follower, 2).await;
    let last = cluster.core(&leader).await.propose(open_session("acknowledged"), soon()).await.unwrap().index;
    cluster
        .status_until(&leader, |status| {
            status.members.iter().any(|member| member.name == follower && member.applied_index >= last)
        })
        .await;
    cluster.stop(&follower);
    // Simulate a rollback within one run of the member: the count is that of the last start.
    let count = std::fs::read(dir.join("identity.json.starts")).unwrap();
    put_back(&saved.path().join("old"), &dir);
    std::fs::write(dir.join("identity.json.starts"), count).unwrap();
    cluster.start(&follower, Start::Resume);
    let refusal = ended_as(&mut cluster, &follower, "OLD_COPY").await;
    assert!(refusal.message.as_str().contains("had acknowledged"), "{refusal}");
    assert_eq!(cluster.leader(&leader).await, leader, "the right one stopped");
    cluster.core(&leader).await.propose(open_session("the others go on"), soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_its_log_does_not_vote() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.stop("c");
    std::fs::remove_dir_all(cluster.data_dir("c").join("log")).unwrap();
    cluster.start("c", Start::Resume);
    let ended = tokio::time::timeout(TIMEOUT, cluster.members.remove("c").unwrap().ended()).await;
    let refusal = ended.expect("it ends by itself").unwrap_err().refusal();
    assert!(["LOG_GONE", "LOG_UNUSABLE"].contains(&refusal.reason.as_str()), "{refusal}");
    assert!(refusal.to_string().contains("--join"), "{refusal}");
    // An empty data directory with the same name is a different member.
    std::fs::remove_dir_all(cluster.data_dir("c")).unwrap();
    cluster.start("c", Start::Join("a:7400".to_owned()));
    let refusal = ended_as(&mut cluster, "c", "MEMBER_EXISTS").await;
    assert!(
        refusal.hint.as_str().contains("sdm member remove c") && refusal.hint.as_str().contains("replace c"),
        "{refusal}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_without_identity_refuses_bootstrap_and_join() {
    let mut cluster = Cluster::of(&["a", "b"]).await;
    cluster.stop("b");
    let dir = cluster.data_dir("b");
    std::fs::remove_file(dir.join("identity.json")).unwrap();
    let snapshots = dir.join("snapshots");
    // Each round deletes more of the data directory.
    for (lose, left) in [
        (dir.join("nothing yet"), "witness"),
        (dir.join("witness"), "a log but no"),
        (dir.join("log"), "snapshots"),
        (snapshots.clone(), "a start counter"),
    ] {
        if lose.is_dir() { std::fs::remove_dir_all(&lose) } else { std::fs::remove_file(&lose) }.ok();
        if left == "snapshots" {
            std::fs::create_dir_all(&snapshots).unwrap();
            std::fs::write(snapshots.join("snap-1-1-9"), "x").unwrap();
        }
        for start in [Start::Bootstrap, Start::Join("a:7400".to_owned()), Start::Resume] {
            cluster.start("b", start);
            let refusal = ended_as(&mut cluster, "b", "IDENTITY_GONE").await;
            assert!(refusal.message.as_str().contains(left), "{left}: {refusal}");
            assert!(refusal.hint.as_str().contains("replace the member"), "{refusal}");
        }
    }
    std::fs::remove_file(dir.join("identity.json.starts")).unwrap();
    cluster.start("b", Start::Resume);
    ended_as(&mut cluster, "b", "NO_MEMBER_HERE").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_waits_for_peers_before_participating() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    for name in ["a", "b", "c"] {
        cluster.kill(name);
    }
    cluster.start("b", Start::Resume);
    cluster.core("b").await;
    assert!(!cluster.status("b").await.has_quorum, "it answers, and says that it knows no leader");
    cluster.start("c", Start::Resume);
    cluster.core("c").await.propose(open_session("two of three"), soon()).await.unwrap();
}

async fn until_tried(cluster: &Cluster, host: &str, times: u64) {
    let deadline = tokio::time::Instant::now() + cluster::TIMEOUT;
    while cluster.network.tried_over_cuts(host) < times {
        assert!(tokio::time::Instant::now() < deadline, "{host} does not look for the others any more");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_member_does_not_depose_leader_on_return() {
    let mut cluster = Cluster::with_steady_leader(None).await;
    let leader = cluster.leader("a").await;
    let away = "c".to_owned();
    let term = cluster.status(&leader).await.term;
    cluster.isolate(&away);
    // The member loses the leader and sends several pre-vote requests.
    cluster.status_until(&away, |status| !status.has_quorum).await;
    let tried = cluster.network.tried_over_cuts(&away);
    until_tried(&cluster, &away, tried + 8).await;
    cluster.core(&leader).await.propose(open_session("without it"), soon()).await.unwrap();
    assert_eq!(cluster.status(&away).await.term, term, "it counted no term up while it was alone");
    cluster.network.heal();
    cluster.core(&away).await.propose(open_session("with it"), soon()).await.unwrap();
    let status = cluster.status_until(&away, |status| status.has_quorum && !status.leader.is_empty()).await;
    assert_eq!((status.leader, status.term), (leader, term));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_to_wrong_member_is_refused_at_first_message() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.stop("b");
    cluster.stop("c");
    // c listens at b's address but advertises its own old address.
    let mut config = cluster.config("c", Start::Resume);
    config.listen = "b:7400".to_owned();
    config.advertise = Some("c:7400".to_owned());
    cluster.start_as("c", config);
    let status = cluster
        .status_until("a", |status| {
            status.members.iter().any(|m| m.name == "b" && m.error.contains("the call is for member/"))
        })
        .await;
    assert!(!status.has_quorum, "no other member took entries in b's place");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_stops_when_its_leader_lacks_committed_entries() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    started(&cluster, "a", "b", 1).await;
    let saved = tempfile::tempdir().unwrap();
    cluster.stop("c");
    cluster.stop("b");
    copy(&cluster.data_dir("b"), saved.path());
    cluster.start("b", Start::Resume);
    let core = cluster.core("a").await;
    // The lost history is the longer one, so that it covers the first entry of the next leader.
    for number in 0..20 {
        core.propose(open_session_for(&format!("lost {number}"), OUTLIVES_MS), soon()).await.unwrap();
    }
    drop(core);
    cluster.stop("a");
    cluster.stop("b");

    put_back(saved.path(), &cluster.data_dir("b"));
    // Each election raises the term, which must pass those of the lost history.
    for round in 0..4 {
        cluster.start("b", Start::Resume);
        cluster.start("c", Start::Resume);
        cluster.core("b").await.propose(open_session_for(&format!("new {round}"), OUTLIVES_MS), soon()).await.unwrap();
        cluster.stop("b");
        cluster.stop("c");
    }
    for name in ["b", "c", "a"] {
        cluster.start(name, Start::Resume);
    }
    let refusal = ended_as(&mut cluster, "a", "STATE_DIVERGED").await;
    assert!(refusal.hint.as_str().contains("keep this data directory"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_is_refused_while_the_original_runs() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    started(&cluster, "a", "c", 1).await;
    cluster.stop("c");
    copy(&cluster.data_dir("c"), &cluster.data_dir("x"));
    cluster.start("c", Start::Resume);
    started(&cluster, "b", "c", 2).await;
    // A copy of a running member has the current start count.
    let [original, clone] = ["c", "x"].map(|name| cluster.data_dir(name).join("identity.json.starts"));
    std::fs::copy(original, clone).unwrap();
    // The leader would notice that the copy's log is short, so the copy reaches only a follower.
    let leader = cluster.leader("a").await;
    cluster.network.cut("x", &leader);
    let mut config = cluster.config("x", Start::Resume);
    config.name = "c".parse().unwrap();
    cluster.start_as("x", config);
    let refusal = ended_as(&mut cluster, "x", "OLD_COPY").await;
    assert!(refusal.message.as_str().contains("is running at c:7400"), "{refusal}");
    cluster.core("c").await.propose(open_session("the original goes on"), soon()).await.unwrap();
}
