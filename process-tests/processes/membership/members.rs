//! Tests the members of a real cluster: startup, shutdown, leader failover and loss of quorum.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::request_id;
use sdm_test_processes::Stopped;
use sdm_test_processes::listening_addresses;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::net::SocketAddrV4;
use std::time::Duration;

/// Sorted by name, because the status lists members in join order.
fn reachable(status: &Value) -> Vec<&str> {
    let members = status["members"].as_array().expect("members");
    let mut names: Vec<&str> =
        members.iter().filter(|m| m["reachable"] == true).filter_map(|m| m["name"].as_str()).collect();
    names.sort_unstable();
    names
}

fn with_role(status: &Value, role: &str) -> usize {
    status["members"].as_array().expect("members").iter().filter(|member| member["role"] == role).count()
}

#[test]
fn stopped_leader_is_replaced_without_the_fallback_timer() {
    let cluster = Cluster::start(&Topology::three_members().hosts(&[]));
    let silent = cluster.leader();
    let names = cluster.member_names();
    let others: Vec<&str> = names.iter().map(String::as_str).filter(|name| *name != silent).collect();
    let stopped = Stopped::new(vec![cluster.pid(&silent)]);
    assert_eq!(cluster.sdm_at(&others).run(&["lock", "acquire", "after", "--", "true"]).code, 0);
    let logs: String = others.iter().map(|name| cluster.read_log(name)).collect();
    assert!(logs.contains("the leader is silent, starting an election"), "{logs}");
    stopped.resume();
    cluster.await_members(3);
}

#[test]
fn three_members_survive_leader_loss_and_it_rejoins() {
    let mut cluster = Cluster::start(&Topology::three_members().hosts(&[]));
    let before = cluster.sdm().done(&["status", "--check"]);
    assert_eq!(reachable(&before), ["node-a", "node-b", "node-c"]);
    assert_eq!((with_role(&before, "leader"), with_role(&before, "follower")), (1, 2));

    let killed = cluster.leader();
    cluster.kill(&killed);
    cluster.leader_other_than(&killed);
    let after = until("the dead member is reported", || {
        let status = cluster.status()?;
        if reachable(&status).len() == 2 { Ok(status) } else { Err(status.to_string()) }
    });
    assert!(!reachable(&after).contains(&killed.as_str()));
    let dead = after["members"].as_array().unwrap().iter().find(|member| member["name"] == *killed).unwrap();
    assert_ne!(dead["error"], "", "an unreachable member says why: {dead}");
    assert_eq!(after["cluster_id"], before["cluster_id"]);
    assert!([10, 11].contains(&cluster.sdm().run(&["status", "--check"]).code));

    cluster.start_node(&killed);
    cluster.await_members(3);
}

#[test]
fn sole_survivor_reports_each_endpoint_response() {
    let mut cluster = Cluster::start(&Topology::three_members().hosts(&[]));
    cluster.kill("node-a");
    cluster.kill("node-b");
    let status = until("the survivor knows that it is alone", || {
        let status = cluster.status()?;
        if status["has_quorum"] == false { Ok(status) } else { Err(status.to_string()) }
    });
    assert_eq!(reachable(&status), ["node-c"]);
    assert_eq!(cluster.sdm().run(&["status", "--check"]).code, 11);

    let reading = cluster.sdm().refused(&["disk", "list"]);
    let writing = cluster.sdm().refused(&["disk", "delete", "web-01"]);
    for refused in [reading, writing] {
        refused.says(20, "NO_QUORUM", &["1 of 3"]);
        let blockers = refused.blockers();
        assert_eq!(blockers.len(), 3, "{refused:?}");
        for name in cluster.member_names() {
            let address = cluster.address_of(&name);
            let line = blockers.iter().find(|line| line.starts_with(&format!("endpoint {address}: ")));
            let line = line.unwrap_or_else(|| panic!("{name} is not listed: {refused:?}"));
            let expected = if name == "node-c" { "reaches 1 of 3 voters" } else { "Connection refused" };
            assert!(line.contains(expected), "{line}");
        }
    }
    // With a short timeout, operations and lock requests report the same error and the outcome of the request.
    let hurried = cluster.sdm().refused(&["--timeout", "2s", "disk", "delete", "web-01"]);
    hurried.says(20, "NO_QUORUM", &["timed out after 2.0s", "1 of 3", "it is unknown whether"]);
    assert!(hurried.hint().contains("sdm txn show "), "{hurried:?}");
    let lock = cluster.sdm().refused(&["--timeout", "2s", "lock", "acquire", "x", "--", "true"]);
    lock.says(20, "NO_QUORUM", &["timed out after 2.0s", "1 of 3"]);
    for refused in [hurried, lock] {
        let blockers = refused.blockers();
        assert_eq!(blockers.len(), 3, "{refused:?}");
        assert!(
            blockers.iter().any(|line| line.contains("node-c reaches 1 of 3 voters") && line.contains("[NO_QUORUM]")),
            "{refused:?}"
        );
        assert_eq!(blockers.iter().filter(|line| line.contains("Connection refused")).count(), 2, "{refused:?}");
    }
    cluster.start_node("node-a");
    cluster.leader();
    cluster.sdm().refused(&["disk", "delete", "web-01"]).says(3, "DISK_NOT_FOUND", &["web-01"]);
}

#[test]
fn late_member_waits_its_turn_and_learner_never_votes() {
    let mut cluster = Cluster::prepare(&Topology::three_members().hosts(&[]));
    // Start the joining members before the member that they join.
    cluster.start_node("node-c");
    cluster.start_node("node-b");
    cluster.start_node("node-a");
    cluster.await_members(3);
    cluster.add_learner("node-l");
    cluster.start_node("node-l");
    let status = until("the learner is up to date", || {
        let status = cluster.status()?;
        let up = reachable(&status).contains(&"node-l") && status["members"][3]["lag"] == 0;
        if up { Ok(status) } else { Err(status.to_string()) }
    });
    assert_eq!(with_role(&status, "learner"), 1, "{status}");
    // The learner starts serving when it learns of its admission, shortly after the other members do.
    until("the learner serves", || {
        let status = cluster.sdm_at(&["node-l"]).run(&["status"]);
        let status = if status.code == 0 { status.result() } else { return Err(status.stderr) };
        if status["has_quorum"] == true { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.sdm_at(&["node-l"]).refused(&["disk", "show", "x"]).says(3, "DISK_NOT_FOUND", &["x"]);
}

#[test]
fn hung_leader_is_replaced_and_rejoins_as_follower() {
    let cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    let leader = cluster.leader();
    let stopped = Stopped::new(vec![cluster.pid(&leader)]);
    let successor = cluster.leader_other_than(&leader);
    let id = request_id(&cluster.sdm_at(&[&successor]));
    assert_eq!(cluster.sdm_at(&[&leader, &successor]).run(&["disk", "list"]).code, 0, "a silent member is passed over");
    let next = cluster.sdm_at(&[&successor]);
    until("the worker is with the successor", || {
        let made = next.run(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);
        if made.code == 0 || made.stderr.contains("DISK_EXISTS") { Ok(()) } else { Err(made.stderr) }
    });
    stopped.resume();
    // The restarted member's state is stale, but even its first response must be current.
    assert_eq!(cluster.sdm_at(&[&leader]).done(&["disk", "show", "web-01"])["name"], "web-01");
    cluster.await_members(3);
    assert_eq!(request_id(&cluster.sdm_at(&[&leader])).len(), id.len());
    assert!(list(&cluster.sdm_at(&[&leader]), "member").iter().any(|member| member["role"] == "leader"));
}

#[test]
fn members_shut_down_promptly_and_cleanly() {
    let mut cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    for name in ["host-1".to_owned(), cluster.leader()] {
        send(cluster.pid(&name), rustix::process::Signal::TERM);
        let status = cluster
            .process(&name)
            .expect("it runs")
            .wait_for_exit(Duration::from_secs(30))
            .expect("it exits by itself");
        assert_eq!(status.code(), Some(0), "{name}: {}", cluster.read_log(&name));
        cluster.kill(&name);
        cluster.leader_other_than(&name);
        cluster.start_node(&name);
    }
    cluster.await_members(3);
    cluster.await_reach("share-1", &["host-1"]);
    cluster.sdm().done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);
}

#[test]
fn process_opens_only_its_port_and_accepts_lost_and_found() {
    let mut cluster = Cluster::prepare(&Topology::standard());
    for name in ["node-a", "host-1"] {
        // Operators often give a member a new, dedicated file system.
        cluster.scratch().dir(&format!("{name}/lost+found"));
        cluster.start_node(name);
    }
    cluster.await_members(1);
    cluster.await_worker("host-1");
    cluster.make_domain("share-1");
    for name in ["node-a", "host-1"] {
        let address: SocketAddrV4 = cluster.address_of(name).parse().unwrap();
        let bytes = u32::from_ne_bytes(address.ip().octets());
        let expected = format!("{bytes:08X}:{:04X}", address.port());
        assert_eq!(listening_addresses(cluster.pid(name)), [expected], "{name}");
    }
}

#[test]
fn existing_data_directory_overrides_startup_options() {
    let mut cluster = Cluster::start(&Topology::standard().hosts(&[]));
    let before = cluster.sdm().done(&["status"]);
    cluster.kill("node-a");
    cluster.start_node("node-a");
    cluster.await_members(1);
    let after = cluster.sdm().done(&["status"]);
    assert_eq!(before["cluster_id"], after["cluster_id"]);
    assert!(
        cluster.read_log("node-a").contains("already contains a member, resuming it"),
        "{}",
        cluster.read_log("node-a")
    );
    // Two processes cannot share a data directory.
    let dir = cluster.path("node-a");
    let again = ["coordinator", "--name", "node-a", "--listen", "127.0.0.1:0", "--data-dir", text(&dir)];
    let refused = Sdm::default().refused(&again);
    refused.states(5, "FOLDER_IN_USE", &[text(&dir), "another --data-dir"]);
    // An empty directory is not a member.
    let empty = cluster.path("empty");
    let no_member_args = ["coordinator", "--name", "node-x", "--listen", "127.0.0.1:0", "--data-dir", text(&empty)];
    let refused = Sdm::default().refused(&no_member_args);
    refused.says(refused.code, refused.reason(), &[text(&empty)]);
    assert!(refused.hint().contains("--bootstrap"), "{refused:?}");
}

#[test]
fn a_timeout_is_reported_as_slowness_until_changes_would_fail() {
    let cluster = Cluster::start(&Topology::three_members().hosts(&[]));
    let sdm = cluster.sdm_at(&["node-a"]);
    until("the member has a quorum", || {
        (sdm.done(&["status"])["has_quorum"] == true).then_some(()).ok_or_else(String::new)
    });
    let paused = Stopped::new(vec![cluster.pid("node-b"), cluster.pid("node-c")]);
    let first = sdm.done(&["status"]);
    assert_eq!((&first["health"], &first["checks"][0]["code"]), (&"warn".into(), &"CLUSTER_SLOW".into()), "{first}");
    until("the quorum counts as lost", || {
        let status = sdm.done(&["status"]);
        let is_lost = status["health"] == "error" && status["checks"][0]["code"] == "NO_QUORUM";
        if is_lost { Ok(()) } else { Err(status.to_string()) }
    });
    paused.resume();
}
