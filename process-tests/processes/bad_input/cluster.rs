//! Tests processes and commands with a wrong secret, a duplicate name or a wrong address, and members that have not
//! joined yet.

use sdm_proto::wire::internal::v1 as internal;
use sdm_proto::wire::internal::v1::member_service_client::MemberServiceClient;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::transfer_service_client::TransferServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_processes::Scratch;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;
use serde_json::Value;

#[test]
fn duplicate_live_worker_name_is_refused() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let before = list(&cluster.sdm(), "worker");
    cluster.add_worker_named("other-directory", "host-1", &[]);
    cluster.start_node("other-directory");
    let status =
        cluster.process("other-directory").expect("it was started").wait_for_exit(TIMEOUT).expect("it exits by itself");
    assert_eq!(status.code(), Some(4), "{}", cluster.read_log("other-directory"));
    let log = cluster.read_log("other-directory");
    for part in ["WORKER_NAME_IN_USE", "host-1", cluster.address_of("host-1"), "hint"] {
        assert!(log.contains(part), "no mention of {part:?} in {log}");
    }
    let after = list(&cluster.sdm(), "worker");
    let identity = |workers: &[Value]| -> Vec<(String, String)> {
        workers.iter().map(|worker| (worker["id"].to_string(), worker["session_id"].to_string())).collect()
    };
    assert_eq!(identity(&before), identity(&after), "the first worker lost its session");
    cluster.sdm().done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);

    // The name is only a label, and can be reused once its worker is gone.
    cluster.kill("host-1");
    cluster.await_worker_state("host-1", "lost");
    cluster.kill("other-directory");
    cluster.start_node("other-directory");
    cluster.await_worker("host-1");
    cluster.await_reach("share-1", &["host-1"]);
    cluster.sdm().done(&["disk", "create", "web-02", "--domain", "share-1", "--size", "1M"]);
}

/// Calls the internal services without a secret: a worker's byte streams and the peer RPCs.
async fn call_inner_services(member: &str, worker: &str) -> Vec<tonic::Code> {
    let channel = |address: &str| {
        tonic::transport::Endpoint::new(format!("http://{address}")).expect("an address").connect_lazy()
    };
    let open = v1::DownloadRequest { ticket: vec![7; 32].into(), token: "1-1-0".to_owned(), ..Default::default() };
    let download = TransferServiceClient::new(channel(worker)).download(open).await.map(|_| ());
    let join = internal::JoinRequest { name: "node-x".to_owned(), ..Default::default() };
    let join = MemberServiceClient::new(channel(member)).join(join).await.map(|_| ());
    [download, join].into_iter().map(|answer| answer.err().map_or(tonic::Code::Ok, |status| status.code())).collect()
}

#[test]
fn wrong_secret_is_refused() {
    let mut cluster = Cluster::start(&Topology::three_members().secret());
    cluster.make_domain("share-1");
    let scratch = Scratch::new("secrets");
    let wrong = scratch.join("wrong");
    std::fs::write(&wrong, "a secret that is another cluster's").unwrap();
    let endpoints = cluster.sdm().endpoints;
    for secret in [None, Some(wrong.clone())] {
        let stranger = Sdm { endpoints: endpoints.clone(), secret: secret.clone(), ..Sdm::default() };
        let lines: [&[&str]; 5] = [
            &["status"],
            &["disk", "list"],
            &["request-id"],
            &["gc", "run"],
            &["disk", "create", "x", "--domain", "share-1", "--size", "1M"],
        ];
        for line in lines {
            stranger.refused(line).says(6, "BAD_SECRET", &["secret"]);
        }
    }
    assert_eq!(list(&cluster.sdm(), "disk"), Vec::<Value>::new());
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    for code in runtime.block_on(call_inner_services(&endpoints[0], cluster.address_of("host-1"))) {
        assert_eq!(code, tonic::Code::PermissionDenied);
    }

    let short = scratch.join("short");
    std::fs::write(&short, "short").unwrap();
    for secret in [short, scratch.join("missing")] {
        let operator = Sdm { endpoints: endpoints.clone(), secret: Some(secret.clone()), ..Sdm::default() };
        operator.refused(&["status"]).says(2, "BAD_SECRET_FILE", &[text(&secret)]);
    }

    // Neither a worker nor a member can join with a different secret.
    cluster.secret_for_new_nodes(&wrong);
    cluster.add_worker("stranger", &[]);
    cluster.add_learner("node-s");
    for name in ["stranger", "node-s"] {
        cluster.start_node(name);
        until("it is refused", || {
            let log = cluster.read_log(name);
            if log.contains("BAD_SECRET") { Ok(()) } else { Err(log) }
        });
    }
    assert_eq!(names(&list(&cluster.sdm(), "worker")), ["host-1"]);
    assert_eq!(list(&cluster.sdm(), "member").len(), 3);
    cluster.sdm().done(&["disk", "create", "x", "--domain", "share-1", "--size", "1M"]);
    for name in cluster.member_names() {
        assert!(!cluster.read_log(&name).contains("only for this test"), "{name} logs the secret");
    }
}

#[test]
fn member_with_secret_may_listen_beyond_loopback() {
    let mut cluster = Cluster::prepare(&Topology::three_members().hosts(&[]).secret());
    let advertised = cluster.address_of("node-a").to_owned();
    cluster.listen_everywhere("node-a");
    cluster.start_node("node-a");
    let port = until("it says where it listens", || {
        let log = cluster.read_log("node-a");
        let bound = log.split_once("bound=0.0.0.0:").and_then(|(_, rest)| rest.split(' ').next().map(str::to_owned));
        bound.ok_or(log)
    });
    let sdm = Sdm { endpoints: vec![format!("127.0.0.1:{port}")], ..cluster.sdm() };
    let status = until("it serves", || {
        let status = sdm.run(&["status"]);
        if status.code == 0 { Ok(status.result()) } else { Err(status.stderr) }
    });
    assert_eq!(status["members"][0]["address"], advertised.as_str(), "{status}");
}

#[test]
fn joining_at_a_worker_is_refused_and_leaves_no_member() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.await_worker("host-1");
    cluster.add_joining("node-x", "host-1");
    cluster.start_node("node-x");
    let address = cluster.address_of("host-1").to_owned();
    let ended = cluster
        .process("node-x")
        .expect("it was started")
        .wait_for_exit(std::time::Duration::from_secs(60))
        .expect("it exits by itself");
    let log = cluster.read_log("node-x");
    assert_eq!(ended.code(), Some(2), "{log}");
    assert!(log.contains("NOT_A_MEMBER") && log.contains(&format!("a worker is listening at {address}")), "{log}");
    cluster.kill("node-x");
    assert!(!cluster.path("node-x").join("identity.json").exists());
}

#[test]
fn dead_or_uninitialized_endpoint_is_skipped() {
    let mut cluster = Cluster::start(&Topology::three_members().hosts(&[]));
    cluster.add_learner("node-l");
    // The new member cannot join, because its contact member is dead.
    cluster.kill("node-a");
    cluster.leader_other_than("node-a");
    cluster.start_node("node-l");
    until("it listens", || {
        let log = cluster.read_log("node-l");
        if log.contains("listening") { Ok(()) } else { Err(log) }
    });
    let mut sdm = cluster.sdm_at(&["node-a", "node-l", "node-b", "node-c"]);
    sdm.endpoints.insert(0, "127.0.0.1:1".to_owned());
    for line in [&["status"][..], &["disk", "list"], &["member", "list"], &["request-id"]] {
        sdm.done(line);
    }
    let refused = cluster.sdm_at(&["node-l"]).refused(&["disk", "list"]);
    assert_eq!(refused.code, 20, "{refused:?}");
    assert!(refused.blockers()[0].contains("NOT_A_MEMBER_YET"), "{refused:?}");
    cluster.start_node("node-a");
    until("it was admitted", || {
        let status = cluster.sdm_at(&["node-l"]).run(&["disk", "list"]);
        if status.code == 0 { Ok(()) } else { Err(status.stderr) }
    });
}
