//! Tests that metrics and readiness follow what happens in the cluster.

use super::await_readyz;
use super::await_value;
use super::value;
use crate::images::noise;
use crate::workers::worker_hosts::await_check;
use rustix::process::Signal;
use sdm_proto::net::TcpTransport;
use sdm_proto::net::Transport;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::sync::Arc;

const MIB: f64 = 1_048_576.0;

#[test]
fn job_lock_wait_and_trash_are_measured() {
    let cluster = Cluster::start(&Topology::standard().http());
    let sdm = cluster.sdm();
    cluster.make_domain("one");
    cluster.make_domain("two");
    let file = noise(&cluster.scratch().dir("files"), "image", 4);
    sdm.done(&["disk", "import", text(&file), "--name", "web", "--domain", "one", "--format", "raw"]);
    let scrape = await_value(&cluster, "node-a", "sdm_job_bytes_total", |bytes| bytes == 4.0 * MIB);
    assert_eq!(value(&scrape, r#"sdm_domain_disks{domain="one"}"#), Some(1.0));
    assert_eq!(value(&scrape, r#"sdm_domain_provisioned_bytes{domain="one"}"#), Some(4.0 * MIB));
    await_value(&cluster, "host-1", "sdm_worker_written_bytes_total", |bytes| (4.0 * MIB..5.0 * MIB).contains(&bytes));

    // This move takes an hour until its limit is lifted, and a lock request waits for it.
    let id = request_id(&sdm);
    let moving = sdm.start(&["disk", "move", "web", "--to", "two", "--limit", "1KiB/s", "--request-id", &id]);
    let scrape = await_value(&cluster, "node-a", r#"sdm_jobs{state="running"}"#, |jobs| jobs == 1.0);
    assert_eq!(value(&scrape, "sdm_job_remaining_bytes"), Some(4.0 * MIB));
    assert_eq!(value(&scrape, "sdm_locks_held"), Some(1.0));
    await_value(&cluster, "host-1", "sdm_worker_attempts_running", |attempts| attempts == 1.0);
    let waiting = sdm.start(&["lock", "acquire", "--wait", "1h", "disk/web", "--", "true"]);
    let scrape = await_value(&cluster, "node-a", "sdm_lock_oldest_wait_seconds", |seconds| seconds > 0.0);
    assert_eq!(value(&scrape, "sdm_locks_waiting"), Some(1.0));
    sdm.done(&["job", "limit", &id, "none"]);
    moving.finish().result();
    assert_eq!(waiting.finish().refusal().reason(), "CHANGED_WHILE_WAITING");

    let moves = r#"sdm_transactions_total{kind="disk-move",result="committed"}"#;
    let scrape = await_value(&cluster, "node-a", moves, |moves| moves == 1.0);
    assert_eq!(value(&scrape, r#"sdm_transaction_duration_seconds_count{kind="disk-move"}"#), Some(1.0));
    assert_eq!(value(&scrape, r#"sdm_jobs{state="running"}"#), Some(0.0));
    assert_eq!(value(&scrape, "sdm_lock_oldest_wait_seconds"), Some(0.0));
    await_value(&cluster, "host-1", "sdm_worker_read_bytes_total", |bytes| bytes >= 4.0 * MIB);
    let scrape = await_value(&cluster, "host-1", "sdm_worker_attempts_running", |attempts| attempts == 0.0);
    assert!(value(&scrape, r#"sdm_worker_attempts_total{result="done"}"#) >= Some(4.0), "{scrape}");
    assert_eq!(value(&scrape, "sdm_worker_io_process_failures_total"), Some(0.0));

    sdm.done(&["domain", "set", "two", "--retention", "1h"]);
    sdm.done(&["disk", "delete", "web"]);
    await_value(&cluster, "node-a", r#"sdm_garbage_bytes{state="trash"}"#, |bytes| bytes >= 4.0 * MIB);
}

#[test]
fn failures_of_a_domain_and_a_worker_are_measured() {
    let mut cluster = Cluster::start(&Topology::standard().http());
    let path = cluster.scratch().dir(r#"a "quoted" path"#);
    let dir = cluster.make_domain_at("one", &path);
    let id = text_of(&cluster.sdm().done(&["domain", "show", "one"]), "id").to_owned();
    let probe = format!(r#"sdm_worker_domain_probe_success{{domain_id="{id}",path={:?}}}"#, text(&path));
    await_value(&cluster, "host-1", &probe, |good| good == 1.0);

    for pid in children_of(cluster.pid("host-1")) {
        send(pid, Signal::KILL);
    }
    await_value(&cluster, "host-1", "sdm_worker_io_process_failures_total", |failures| failures >= 1.0);
    std::fs::rename(&dir, path.join("elsewhere")).unwrap();
    await_value(&cluster, "host-1", &probe, |good| good == 0.0);
    let scrape = await_value(&cluster, "node-a", r#"sdm_domain_workers{domain="one"}"#, |workers| workers == 0.0);
    assert_eq!(value(&scrape, r#"sdm_domain_free_bytes{domain="one"}"#), None);

    send(cluster.pid("host-1"), Signal::TERM);
    await_value(&cluster, "node-a", r#"sdm_events_total{kind="worker-lost"}"#, |events| events == 1.0);
    let scrape = await_value(&cluster, "node-a", r#"sdm_workers{state="lost"}"#, |lost| lost == 1.0);
    assert_eq!(value(&scrape, r#"sdm_worker_state{worker="host-1",state="lost"}"#), Some(1.0));
    assert_eq!(value(&scrape, r#"sdm_health_check_active{check="NO_WORKER",severity="error"}"#), Some(1.0));
    cluster.kill("host-1");
}

#[test]
fn leader_change_is_counted_and_a_lost_quorum_is_not_ready() {
    let mut cluster = Cluster::start(&Topology::three_members().http());
    let first = cluster.leader();
    let scrape = await_value(&cluster, &first, "sdm_raft_is_leader", |leads| leads == 1.0);
    for series in [r#"sdm_raft_proposals_total{result="committed"}"#, "sdm_wal_fsync_duration_seconds_count"] {
        assert!(value(&scrape, series) > Some(0.0), "{series}: {scrape}");
    }
    let follower = cluster.member_names().into_iter().find(|name| *name != first).unwrap();
    let before = await_value(&cluster, &follower, "sdm_raft_is_leader", |leads| leads == 0.0);

    cluster.kill(&first);
    let second = cluster.leader_other_than(&first);
    let changes = "sdm_raft_leader_changes_total";
    let after = await_value(&cluster, &follower, changes, |now| Some(now) > value(&before, changes));
    assert!(value(&after, "sdm_raft_term") > value(&before, "sdm_raft_term"));
    assert_eq!(value(&after, &format!(r#"sdm_raft_peer_reachable{{peer="{first}"}}"#)), Some(0.0));
    let lag = |peer: &str| format!(r#"sdm_raft_peer_lag_entries{{peer="{peer}"}}"#);
    assert_eq!(value(&cluster.get(&second, "/metrics"), &lag(&first)), None, "the new leader has never reached it");

    // The leader loses one follower, and then the other.
    let last_follower = cluster.member_names().into_iter().find(|name| ![&first, &second].contains(&name)).unwrap();
    cluster.start_node(&first);
    cluster.await_members(3);
    cluster.kill(&last_follower);
    assert_eq!(cluster.sdm().run(&["lock", "acquire", "user/entry", "--", "true"]).code, 0);
    await_value(&cluster, &second, &lag(&last_follower), |entries| entries > 0.0);
    cluster.kill(&first);
    await_readyz(&cluster, &second, 503, "no quorum");
    assert_eq!(cluster.get(&second, "/healthz"), "ok\n");
    let scrape = await_value(&cluster, &second, "sdm_raft_has_leader", |has| has == 0.0);
    assert_eq!((value(&scrape, "sdm_raft_is_leader"), value(&scrape, "sdm_disks")), (Some(0.0), None));
    await_readyz(&cluster, "host-1", 503, "no lease");
    await_value(&cluster, "host-1", "sdm_worker_session_active", |active| active == 0.0);

    cluster.start_node(&first);
    for node in [&first, &second, "host-1"] {
        await_readyz(&cluster, node, 200, "ok");
    }
}

#[test]
fn requests_are_counted_by_code_and_unknown_paths_share_one_series() {
    let cluster = Cluster::start(&Topology::standard().http().hosts(&[]));
    cluster.sdm().refused(&["disk", "show", "missing"]).says(3, "DISK_NOT_FOUND", &["missing"]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let transport: Arc<dyn Transport> = Arc::new(TcpTransport);
        let mut client =
            tonic::client::Grpc::new(sdm_proto::net::channel(&transport, cluster.address_of("node-a")).unwrap());
        for path in ["/made.Up/One", "/sdm.v1.DiskService/Two", "/"] {
            client.ready().await.unwrap();
            let codec = tonic_prost::ProstCodec::<(), ()>::default();
            client.unary(tonic::Request::new(()), path.parse().unwrap(), codec).await.unwrap_err();
        }
    });
    let unknown = r#"sdm_grpc_requests_total{service="unknown",method="unknown",code="UNIMPLEMENTED"}"#;
    let scrape = await_value(&cluster, "node-a", unknown, |requests| requests == 3.0);
    assert!(!scrape.contains("made.Up") && !scrape.contains("Two"), "{scrape}");
    let labels = r#"service="sdm.v1.DiskService",method="GetDisk""#;
    assert_eq!(value(&scrape, &format!(r#"sdm_grpc_requests_total{{{labels},code="NOT_FOUND"}}"#)), Some(1.0));
    assert_eq!(value(&scrape, &format!("sdm_grpc_request_duration_seconds_count{{{labels}}}")), Some(1.0));
    let status = r#"sdm_grpc_requests_total{service="sdm.v1.ClusterService",method="GetStatus",code="OK"}"#;
    assert!(value(&scrape, status) >= Some(1.0), "{scrape}");

    let following = cluster.sdm().start(&["events", "--follow"]);
    let labels = r#"service="sdm.v1.EventService",method="WatchEvents""#;
    await_value(&cluster, "node-a", &format!("sdm_grpc_requests_in_flight{{{labels}}}"), |open| open == 1.0);
    following.kill();
    await_value(&cluster, "node-a", &format!("sdm_grpc_requests_in_flight{{{labels}}}"), |open| open == 0.0);
}

#[test]
fn a_member_that_is_low_on_space_is_reported_by_the_others_until_space_is_freed() {
    if !ready("a_member_that_is_low_on_space_is_reported_by_the_others_until_space_is_freed", &[Need::Root]) {
        return;
    }
    let mut cluster = Cluster::prepare(&Topology::three_members().hosts(&[]).http());
    let dir = cluster.path("node-b");
    run("mount", &["--mkdir", "-t", "tmpfs", "-o", "size=64m,mode=700", "none", text(&dir)]);
    for name in ["node-a", "node-b", "node-c"] {
        cluster.start_node(name);
    }
    cluster.await_members(3);
    let status = || cluster.sdm().done(&["status"]);
    assert!(!status().to_string().contains("MEMBER_LOW_SPACE"));

    let filler = dir.join("filler");
    let free = value(&cluster.get("node-b", "/metrics"), "sdm_data_dir_free_bytes").expect("a gauge");
    run("fallocate", &["--length", &(free - 12.0 * MIB).to_string(), text(&filler)]);
    let check = await_check(status, "MEMBER_LOW_SPACE");
    assert!(text_of(&check, "message").starts_with("member node-b is low on space"), "{check}");
    let series = r#"sdm_health_check_active{check="MEMBER_LOW_SPACE",severity="warn"}"#;
    await_value(&cluster, "node-a", series, |active| active > 0.0);

    std::fs::remove_file(filler).unwrap();
    until("the warning has ended", || {
        let checks = status()["checks"].to_string();
        if checks.contains("MEMBER_LOW_SPACE") { Err(checks) } else { Ok(()) }
    });
}
