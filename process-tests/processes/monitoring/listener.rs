//! Tests the access rules and limits of the HTTP listener, and its answers during startup and shutdown.

use super::await_readyz;
use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::http_get;
use sdm_test_cluster::program;
use sdm_test_processes::Scratch;
use sdm_test_processes::send;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;
use std::io::Read;
use std::io::Write;
use std::net::TcpStream;

/// Connects, and sends the beginning of a request.
fn begin_request(address: &str, lines: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET /metrics HTTP/1.1\r\n{lines}").unwrap();
    stream
}

fn answer_for_host(address: &str, host: &str) -> String {
    let mut answer = String::new();
    begin_request(address, &format!("Host: {host}\r\nConnection: close\r\n\r\n")).read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn probes_answer_before_a_process_has_joined_and_name_the_cause() {
    let mut cluster = Cluster::prepare(&Topology::three_members().http());
    cluster.start_node("node-b");
    cluster.start_node("host-1");
    await_readyz(&cluster, "node-b", 503, "the member is starting");
    await_readyz(&cluster, "host-1", 503, "no session");
    for node in ["node-b", "host-1"] {
        assert_eq!(cluster.get(node, "/healthz"), "ok\n");
    }
    cluster.start_node("node-a");
    for node in ["node-a", "node-b", "host-1"] {
        await_readyz(&cluster, node, 200, "ok");
    }
}

#[test]
fn loopback_listener_needs_no_secret_but_a_loopback_host_header() {
    let cluster = Cluster::start(&Topology::standard().http().secret());
    for node in ["node-a", "host-1"] {
        let address = cluster.http_address_of(node);
        let served = answer_for_host(&address, "localhost:7480");
        assert!(served.starts_with("HTTP/1.1 200") && served.contains("text/plain; version=0.0.4"), "{served}");
        let refused = answer_for_host(&address, "rebound.example:7480");
        assert!(refused.starts_with("HTTP/1.1 403") && !refused.contains("sdm_"), "{refused}");
    }
}

#[test]
fn unfinished_requests_block_neither_probes_nor_shutdown() {
    let mut cluster = Cluster::start(&Topology::standard().http());
    for node in ["host-1", "node-a"] {
        let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(node))).unwrap().count();
        let before = descriptors();
        let _unfinished: Vec<_> = (0..120).map(|_| begin_request(&cluster.http_address_of(node), "Host: ")).collect();
        assert_eq!(cluster.get(node, "/healthz"), "ok\n");
        assert!(descriptors() < before + 80, "{node} had {before} descriptors, and has {}", descriptors());
        send(cluster.pid(node), Signal::TERM);
        assert_eq!(cluster.process(node).unwrap().wait_for_exit(TIMEOUT).expect("it exits by itself").code(), Some(0));
        assert!(!cluster.read_log(node).contains("still in use"), "{}", cluster.read_log(node));
    }
}

#[test]
fn port_zero_is_logged_and_an_unusable_address_is_refused() {
    let dir = Scratch::new("http-listen");
    let mut command = program();
    command.args(["coordinator", "--name", "a", "--listen", "127.0.0.1:0", "--bootstrap", "--die-with-parent"]);
    command.args(["--data-dir", text(&dir.join("a")), "--http-listen", "127.0.0.1:0"]);
    let member = start_process(command, &dir.join("a.log"));
    let address = until("the URL is logged", || {
        let log = member.output();
        let url = log.split_once("serving HTTP url=\"http://").and_then(|(_, rest)| rest.split_once('"'));
        url.map(|(address, _)| address.to_owned()).ok_or(log.clone())
    });
    assert_eq!(http_get(&format!("http://{address}/healthz")), Ok((200, "ok\n".to_owned())));

    let sdm = Sdm::default();
    for role in [&["coordinator", "--bootstrap"][..], &["worker", "--coordinators", &address]] {
        let data_dir = dir.join(role[0]);
        let start = |http: &str| {
            let common = ["--name", "b", "--listen", "127.0.0.1:0", "--data-dir", text(&data_dir)];
            sdm.refused(&[role, &common, &["--http-listen", http]].concat())
        };
        start("0.0.0.0:0").says(2, "HTTP_NEEDS_TLS", &["--http-listen 0.0.0.0:0"]);
        start("nowhere").says(2, "BAD_ADDRESS", &["--http-listen"]);
        let taken = start(&address);
        assert_eq!(taken.reason(), "CANNOT_LISTEN");
        assert!(taken.hint().contains("--http-listen"), "{taken:?}");
    }
    assert!(!dir.join("coordinator").exists(), "a refused start left a data directory");
}
