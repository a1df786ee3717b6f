//! Tests a listener that other hosts can reach, with curl and Prometheus and the commands of the manual.

use super::rules::MANUAL;
use super::rules::RULES;
use super::rules::in_repository;
use super::rules::read;
use sdm_proto::tls::Authority;
use sdm_proto::tls::LIFETIME_DEFAULT;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::http_get;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use serde_json::Value;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;

const NODES: [&str; 2] = ["node-a", "host-1"];

/// Starts a node, and returns the loopback address of its HTTP listener.
fn start_node(cluster: &mut Cluster, node: &str) -> String {
    let earlier = cluster.read_log(node).len();
    cluster.start_node(node);
    until("the URL is logged", || {
        let log = cluster.read_log(node).split_off(earlier);
        let port = log.split_once("url=\"https://0.0.0.0:").and_then(|(_, rest)| rest.split_once('"'));
        port.map(|(port, _)| format!("127.0.0.1:{port}")).ok_or(log.clone())
    })
}

/// A member and a worker that listen for HTTP on all addresses. They also have a secret, which HTTP must ignore.
fn public_cluster() -> (Cluster, [String; 2]) {
    let mut cluster = Cluster::prepare(&Topology::standard().secret().tls());
    let addresses = NODES.map(|node| {
        cluster.add_options(node, &["--http-listen", "0.0.0.0:0"]);
        start_node(&mut cluster, node)
    });
    cluster.await_members(1);
    cluster.await_worker("host-1");
    (cluster, addresses)
}

/// Waits until curl's answer, which is the body followed by the status, contains `part` and has this status.
#[track_caller]
fn await_answer(cluster: &Cluster, options: &[&str], url: &str, status: u16, part: &str) {
    let ca = cluster.ca_dir().join("ca.pem");
    let fixed = ["-sS", "--noproxy", "*", "--max-time", "30", "-w", "%{http_code}", "--cacert", text(&ca), url];
    until(&format!("{url} with {options:?} answers {status} {part}"), || {
        let output = try_run("curl", &[&fixed, options].concat());
        let answer = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if answer.contains(part) && answer.ends_with(&status.to_string()) { Ok(()) } else { Err(answer) }
    });
}

/// The manual's block of code that contains `word`.
fn block_of_manual(word: &str) -> String {
    let manual = read(MANUAL);
    let block = manual.split("```").skip(1).step_by(2).find(|block| block.contains(word)).unwrap();
    block.split_once('\n').unwrap().1.trim_end().to_owned()
}

#[test]
fn only_an_unrevoked_viewer_reads_more_than_the_probes() {
    if !ready("only_an_unrevoked_viewer_reads_more_than_the_probes", &[Need::Tool("curl"), Need::Tool("openssl")]) {
        return;
    }
    let (mut cluster, addresses) = public_cluster();
    let [viewer, foreign] = ["viewer", "foreign"].map(|name| text(&cluster.path(name)).to_owned());
    cluster.sdm().done(&["cert", "issue", "ann", "--role", "viewer", "--dir", &viewer]);
    let other_ca = Authority::create(&cluster.path("other-ca")).unwrap();
    other_ca.issue(foreign.as_ref(), &Principal::new(Role::Admin, "root").unwrap(), &[], LIFETIME_DEFAULT).unwrap();
    let worker = text(&cluster.identity(Role::Worker, "host-1")).to_owned();
    let check = |cluster: &Cluster, dir: &str, address: &str, status: u16, part: &str| {
        let options = ["--cert", &format!("{dir}/cert.pem"), "--key", &format!("{dir}/key.pem")];
        await_answer(cluster, &options, &format!("https://{address}/metrics"), status, part);
    };
    let export = block_of_manual("pkcs12");
    run("sh", &["-c", &format!("cd \"$0\" && {export} -passout pass:word"), text(cluster.scratch().path())]);
    let packed = ["--cert-type", "P12", "--cert", &format!("{viewer}.p12:word")];
    await_answer(&cluster, &packed, &format!("https://{}/", addresses[0]), 200, "node-a");

    for address in &addresses {
        check(&cluster, &viewer, address, 200, "sdm_tls_certificate_expiry_timestamp_seconds");
        check(&cluster, &foreign, address, 403, "UNKNOWN_CA");
        check(&cluster, &worker, address, 403, "ROLE_DENIED");
        for path in ["/metrics", "/", "/healthz/../metrics"] {
            await_answer(&cluster, &["--path-as-is"], &format!("https://{address}{path}"), 403, "CERTIFICATE_REQUIRED");
        }
        for path in ["/healthz", "/readyz"] {
            await_answer(&cluster, &[], &format!("https://{address}{path}"), 200, "ok");
        }
        await_answer(&cluster, &[], &format!("http://{address}/metrics"), 400, "https://");
    }

    cluster.sdm().done(&["cert", "revoke", "ann"]);
    for address in &addresses {
        check(&cluster, &viewer, address, 403, "CERTIFICATE_REVOKED");
    }
    // A restarted worker has forgotten the revocation until it reaches a member.
    for node in NODES {
        cluster.kill(node);
    }
    let address = start_node(&mut cluster, "host-1");
    check(&cluster, &viewer, &address, 503, "revoked certificates");
}

#[test]
fn unfinished_handshakes_count_towards_the_connection_limit() {
    if !ready("unfinished_handshakes_count_towards_the_connection_limit", &[Need::Tool("curl")]) {
        return;
    }
    let (cluster, [address, _]) = public_cluster();
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", cluster.pid("node-a"))).unwrap().count();
    let before = descriptors();
    let mut unfinished: Vec<_> = (0..120).map(|_| TcpStream::connect(&address).unwrap()).collect();
    // The first byte of a handshake. The oldest connections are closed already.
    for stream in &mut unfinished {
        _ = stream.write(&[0x16]);
    }
    await_answer(&cluster, &[], &format!("https://{address}/healthz"), 200, "ok");
    assert!(descriptors() < before + 80, "it had {before} descriptors, and has {}", descriptors());
}

#[test]
fn prometheus_scrapes_with_the_configuration_of_the_manual() {
    if !ready("prometheus_scrapes_with_the_configuration_of_the_manual", &[Need::Tool("prometheus")]) {
        return;
    }
    let (cluster, addresses) = public_cluster();
    cluster.make_domain("one");
    let configuration = block_of_manual("scrape_configs")
        .replace("/etc/prometheus/sdm", text(&cluster.identity(Role::Viewer, "prometheus")))
        .replace("/usr/share/sdm/monitoring/alerts.yml", text(&in_repository(RULES)));
    let (configuration, _) = configuration.split_once("targets: ").unwrap();
    let global = "global: {scrape_interval: 2s, evaluation_interval: 1s}";
    std::fs::write(cluster.path("prometheus.yml"), format!("{global}\n{configuration}targets: {addresses:?}\n"))
        .unwrap();
    // The member does not use this loopback address's HTTP port.
    let web = cluster.http_address_of("node-a");
    let mut command = Command::new("prometheus");
    command.current_dir(cluster.scratch().path());
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", &format!("--web.listen-address={web}")]);
    let prometheus = start_process(command, &cluster.path("prometheus.log"));

    // A cluster with one voter has a health warning.
    let queries =
        [("sum(up)", "2"), ("sdm_domain_workers", "1"), ("sdm_worker_session_active", "1"), ("max(ALERTS)", "1")];
    for (query, expected) in queries {
        until(query, || {
            let (_, body) = http_get(&format!("http://{web}/api/v1/query?query={query}"))?;
            let answer: Value = serde_json::from_str(&body).map_err(|_| body.clone())?;
            let found = &answer["data"]["result"][0]["value"][1];
            if found == expected { Ok(()) } else { Err(format!("{body}\n{}", prometheus.output())) }
        });
    }
}
