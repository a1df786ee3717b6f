//! Tests that a restart finishes an interrupted bootstrap or join, and that invalid joins are refused.

use crate::cluster;
use cluster::Cluster;
use cluster::TIMEOUT;
use cluster::open_session;
use cluster::run;
use cluster::secret;
use sdm_coordinator::Start;
use sdm_proto::refusal::Class;
use std::time::Duration;
use tokio::time::Instant;

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

fn join_a() -> Start {
    Start::Join("a:7400".to_owned())
}

async fn wait_for_file(path: std::path::PathBuf) {
    let deadline = soon();
    while !path.exists() {
        assert!(Instant::now() < deadline, "{} does not appear", path.display());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_that_is_killed_at_any_step_finishes_at_its_next_start() {
    // Before the setup marker exists, only the same command can continue.
    for (file, again) in [
        ("log/segment-0000000001", Start::Bootstrap),
        ("identity.json.pending", Start::Resume),
        ("identity.json", Start::Resume),
    ] {
        let mut cluster = Cluster::new();
        cluster.start("a", Start::Bootstrap);
        wait_for_file(cluster.data_dir("a").join(file)).await;
        cluster.kill("a");
        cluster.start("a", again);
        let view = cluster.core("a").await.read(soon()).await.unwrap();
        assert!(view.state.meta.cluster_id.is_some(), "killed at {file}");
        assert_eq!(view.state.members.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joiner_that_is_killed_at_any_step_is_admitted_after_its_next_start() {
    let mut cluster = Cluster::of(&["a"]).await;
    for (name, file, again) in [
        ("b", "log/segment-0000000001", join_a()),
        ("c", "identity.json.pending", Start::Resume),
        ("d", "identity.json", Start::Resume),
    ] {
        cluster.start(name, join_a());
        wait_for_file(cluster.data_dir(name).join(file)).await;
        cluster.kill(name);
        cluster.start(name, again);
        let view = cluster.core(name).await.read(soon()).await.unwrap();
        assert_eq!(view.state.members.values().filter(|member| member.name.as_str() == name).count(), 1);
        cluster
            .status_until("a", |status| {
                status.members.iter().any(|member| member.name == name && member.role == "follower")
            })
            .await;
    }
}

/// A power cut right after the admission may bring back the setup marker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_needs_no_admission_when_join_target_is_gone() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    let pending = format!(
        r#"{{"Joining":{{"via":"a:7400","stay_learner":false,"incarnation":"{}"}}}}"#,
        uuid::Uuid::from_u128(7)
    );
    for name in ["a", "b", "c"] {
        cluster.kill(name);
    }
    for name in ["b", "c"] {
        std::fs::write(cluster.data_dir(name).join("identity.json.pending"), &pending).unwrap();
        cluster.start(name, Start::Resume);
    }
    for name in ["b", "c"] {
        assert_eq!(cluster.core(name).await.read(soon()).await.unwrap().state.members.len(), 3);
        assert!(!cluster.data_dir(name).join("identity.json.pending").exists(), "nothing is left to do");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_that_are_started_at_once_form_one_cluster() {
    let mut cluster = Cluster::new();
    cluster.start("c", join_a());
    cluster.start("b", join_a());
    cluster.start("a", Start::Bootstrap);
    for name in ["a", "b", "c"] {
        cluster.core(name).await;
    }
    cluster
        .status_until("c", |status| {
            status.members.iter().filter(|m| m.reachable && ["leader", "follower"].contains(&m.role.as_str())).count()
                == 3
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_stays_learner_and_serves_reads_and_proposals() {
    let mut cluster = Cluster::of(&["a"]).await;
    let mut config = cluster.config("b", join_a());
    config.stay_learner = true;
    cluster.start_as("b", config);
    let core = cluster.core("b").await;
    core.propose(open_session("from the learner"), soon()).await.unwrap();
    assert_eq!(core.read(soon()).await.unwrap().state.sessions.len(), 1);
    drop(core);
    cluster.stop("b");
    cluster.start("b", Start::Resume);
    cluster.core("b").await;
    let status = cluster.status("a").await;
    let role = |name: &str| status.members.iter().find(|m| m.name == name).map(|m| m.role.clone());
    assert_eq!((role("a").as_deref(), role("b").as_deref()), (Some("leader"), Some("learner")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_and_join_are_ignored_on_initialized_directory() {
    let mut cluster = Cluster::of(&["a", "b"]).await;
    let id = cluster.core("b").await.node_id();
    for start in [Start::Bootstrap, Start::Join("nobody:1".to_owned())] {
        cluster.stop("b");
        cluster.start("b", start);
        assert_eq!(cluster.core("b").await.node_id(), id);
        assert_eq!(cluster.core("b").await.read(soon()).await.unwrap().state.members.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn taken_name_wrong_secret_wrong_name_and_empty_directory_are_refused() {
    let mut cluster = Cluster::of(&["a", "b"]).await;

    let mut taken = cluster.config("c", join_a());
    taken.name = "b".parse().unwrap();
    let refusal = run(taken).ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "MEMBER_EXISTS", "{refusal}");

    let mut stranger = cluster.config("d", join_a());
    stranger.secret = secret("another secret entirely");
    let refusal = run(stranger).ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "BAD_SECRET", "{refusal}");

    let refusal = run(cluster.config("e", Start::Resume)).ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "NO_MEMBER_HERE", "{refusal}");
    assert!(refusal.hint.as_str().contains("--bootstrap") && refusal.hint.as_str().contains("--join"), "{refusal}");

    cluster.stop("b");
    let mut renamed = cluster.config("b", Start::Resume);
    renamed.name = "bb".parse().unwrap();
    let refusal = run(renamed).ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "ANOTHER_NAME", "{refusal}");
    cluster.start("b", Start::Resume);
    cluster.core("b").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_of_another_cluster_is_refused_with_both_ids() {
    let mut cluster = Cluster::of(&["a", "b"]).await;
    cluster.start("x", Start::Bootstrap);
    let ids = [cluster.core("a").await, cluster.core("x").await].map(|core| core.view().state.cluster_id().to_string());
    cluster.stop("b");
    cluster.start("b", Start::Join("x:7400".to_owned()));
    let ended = tokio::time::timeout(TIMEOUT, cluster.members.remove("b").unwrap().ended()).await;
    let refusal = ended.expect("it does not wait in silence").unwrap_err().refusal();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "WRONG_CLUSTER"), "{refusal}");
    for part in ids.iter().map(String::as_str).chain(["x:7400"]) {
        assert!(refusal.message.as_str().contains(part), "no {part}: {refusal}");
    }
    assert!(refusal.hint.as_str().contains("--join") && refusal.hint.as_str().contains("empty"), "{refusal}");
    // Follow the hint.
    cluster.start("b", Start::Resume);
    cluster.core("b").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_directory_and_public_port_without_secret_are_refused() {
    let cluster = Cluster::of(&["a"]).await;
    let mut second = cluster.config("a", Start::Resume);
    second.listen = "x:7400".to_owned();
    let refusal = run(second).ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "FOLDER_IN_USE", "{refusal}");

    let mut open = cluster.config("o", Start::Bootstrap);
    open.secret = sdm_proto::auth::ClusterSecret::default();
    let refusal = run(open).ended().await.unwrap_err().refusal();
    assert_eq!(refusal.reason, "SECRET_NEEDED", "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_process_reports_it_is_not_yet_a_member() {
    let mut cluster = Cluster::new();
    cluster.start("b", join_a());
    let mut client = cluster.client("b");
    let deadline = soon();
    let refusal = loop {
        let status = client.get_status(sdm_proto::wire::v1::GetStatusRequest {}).await.unwrap_err();
        let refusal = sdm_proto::status::from_status(&status);
        // The member is unreachable until it listens.
        if refusal.reason != "UNREACHABLE" {
            break refusal;
        }
        assert!(Instant::now() < deadline, "{refusal}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert_eq!(refusal.reason, "NOT_A_MEMBER_YET");
    assert_eq!(refusal.class, Class::Unavailable);
    cluster.start("a", Start::Bootstrap);
    cluster.core("b").await;
}
