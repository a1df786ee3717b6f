//! Tests `sdm events`: every member reports each event once and in order, and a stream resumes on another member when
//! its member is killed.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Topology;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;
use std::io::BufRead;
use std::io::BufReader;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::Mutex;

type ReceivedEvents = Arc<Mutex<Vec<Value>>>;

fn key(event: &Value) -> (u64, u64) {
    (event["index"].as_u64().unwrap_or_default(), event["ordinal"].as_u64().unwrap_or_default())
}

/// Follows events at these members, in the background.
fn follow(endpoints: &str, since: u64) -> (std::process::Child, ReceivedEvents) {
    let mut command = program();
    command.args(["-o", "jsonl", "--endpoints", endpoints, "events", "--follow", "--since", &since.to_string()]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("the program starts");
    let (received, pipe) = (ReceivedEvents::default(), child.stdout.take().expect("a pipe"));
    let lines = Arc::clone(&received);
    std::thread::spawn(move || {
        for line in BufReader::new(pipe).lines().map_while(Result::ok) {
            let event: Value = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
            lines.lock().expect("the mutex is not poisoned").push(event);
        }
    });
    (child, received)
}

#[test]
fn events_arrive_once_and_in_order_across_member_failure() {
    let mut cluster = Cluster::start(&Topology::three_members());
    let sdm = cluster.sdm();
    cluster.make_domain("share-1");
    let names = cluster.member_names();
    let endpoints: Vec<String> = names.iter().map(|name| cluster.address_of(name).to_owned()).collect();
    let since = sdm.done(&["events"])["revision"].as_u64().expect("an index");
    // The stream starts at the first endpoint, which is killed midway.
    let (mut child, received) = follow(&endpoints.join(","), since);
    let make = |n: u32| {
        let others = Sdm { endpoints: endpoints[1..].to_vec(), ..cluster.sdm() };
        others.done(&["disk", "create", &format!("disk-{n}"), "--domain", "share-1", "--size", "1MiB"]);
    };
    for n in 0..4 {
        make(n);
    }
    until("the first events arrive", || {
        let count = received.lock().expect("the mutex is not poisoned").len();
        if count >= 4 { Ok(()) } else { Err(format!("{count} events")) }
    });
    cluster.kill(&names[0]);
    let others = Sdm { endpoints: endpoints[1..].to_vec(), ..cluster.sdm() };
    for n in 4..8 {
        others.done(&["disk", "create", &format!("disk-{n}"), "--domain", "share-1", "--size", "1MiB"]);
    }
    until("all disk events arrive", || {
        let received = received.lock().expect("the mutex is not poisoned");
        let made = |event: &&Value| event["kind"] == "disk-made" && text_of(event, "object").starts_with("disk/disk-");
        let disks = received.iter().filter(made).count();
        if disks == 8 { Ok(()) } else { Err(format!("{disks} of 8 disks")) }
    });
    child.kill().expect("it runs");
    child.wait().expect("it ended");
    let received: Vec<(u64, u64)> = received.lock().expect("the mutex is not poisoned").iter().map(key).collect();
    assert!(received.windows(2).all(|pair| pair[0] < pair[1]), "duplicated or out of order: {received:?}");
    let all = others.done(&["events", "--since", &since.to_string()]);
    let all: Vec<(u64, u64)> = all["items"].as_array().expect("events").iter().map(key).collect();
    assert_eq!(received, all[..received.len()], "the stream left something out");
    cluster.assert_no_panics();
}

#[test]
fn all_members_return_the_same_events() {
    let cluster = Cluster::start(&Topology::three_members());
    let all = cluster.sdm().done(&["events"]);
    let until_index = all["revision"].as_u64().expect("an index");
    let first: Vec<(u64, u64)> = all["items"].as_array().expect("events").iter().map(key).collect();
    assert!(!first.is_empty());
    for name in cluster.member_names() {
        let received = cluster.sdm_at(&[&name]).done(&["events"]);
        let received: Vec<(u64, u64)> = received["items"].as_array().expect("events").iter().map(key).collect();
        let received: Vec<(u64, u64)> = received.into_iter().filter(|(index, _)| *index <= until_index).collect();
        assert_eq!(received, first, "{name} returns different events");
    }
}

#[test]
fn events_filter_by_kind_and_future_index_is_refused() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let workers = sdm.done(&["events", "--kind", "worker"]);
    let workers = workers["items"].as_array().expect("events");
    assert!(!workers.is_empty() && workers.iter().all(|event| text_of(event, "kind").starts_with("worker-")));
    sdm.refused(&["events", "--since", "999999999"]).says(2, "INDEX_IN_FUTURE", &["999999999"]);
    let people = sdm.run_for_people(&["events"]).stdout;
    assert!(people.contains("worker-live") && people.contains("worker/host-1"), "{people}");
}
