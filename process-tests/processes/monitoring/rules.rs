//! Tests that promtool accepts the metrics and the alert rules, and that the rules, the manual and a live scrape name the
//! same metrics.

use super::await_value;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;

pub(super) const RULES: &str = "packaging/monitoring/alerts.yml";
const RULE_TESTS: &str = "packaging/monitoring/alerts.test.yml";
pub(super) const MANUAL: &str = "docs/operate/monitoring.md";

pub(super) fn in_repository(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)
}

pub(super) fn read(name: &str) -> String {
    std::fs::read_to_string(in_repository(name)).unwrap()
}

/// The metrics that a text names. The series of a histogram count as one metric.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names = words.filter(|word| word.starts_with("sdm_") || word.starts_with("process_"));
    names.map(|name| ["_bucket", "_sum", "_count"].into_iter().fold(name, str::trim_end_matches)).collect()
}

#[test]
fn every_alert_has_a_hint_and_a_passing_unit_test() {
    let (rules, tests) = (read(RULES), read(RULE_TESTS));
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap();
        assert!(rule.contains("hint: ") || rule.contains("annotations: *"), "{name} has no hint");
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "{name} has no unit test");
    }
    if ready("every_alert_has_a_hint_and_a_passing_unit_test", &[Need::Tool("promtool")]) {
        run("promtool", &["check", "rules", "--lint-fatal", text(&in_repository(RULES))]);
        run("promtool", &["test", "rules", text(&in_repository(RULE_TESTS))]);
    }
}

#[test]
fn live_metrics_pass_promtool_and_match_the_manual_and_the_rules() {
    // The loopback listeners stay plain with TLS.
    let mut cluster = Cluster::prepare(&Topology { members: 2, ..Topology::standard() }.http().tls());
    cluster.add_options("node-a", &["--backup-interval", "1s"]);
    for node in ["node-a", "node-b", "host-1"] {
        cluster.start_node(node);
    }
    cluster.await_members(2);
    cluster.await_worker("host-1");
    await_value(&cluster, "node-a", "sdm_backup_newest_size_bytes", |bytes| bytes > 0.0);
    cluster.make_domain("one");
    cluster.await_reach("one", &["host-1"]);
    // Some metrics exist only for block domains.
    let lun = cluster.path("lun");
    std::fs::File::create(&lun).unwrap().set_len(1 << 30).unwrap();
    cluster.sdm().done(&[
        "domain",
        "create",
        "two",
        "--device",
        text(&lun),
        "--extent-size",
        "4M",
        "--volumes",
        "8",
        "--no-sanlock",
    ]);
    await_value(&cluster, "node-a", r#"sdm_domain_volume_slots{domain="two"}"#, |slots| slots > 0.0);
    cluster.sdm().done(&["disk", "create", "web", "--domain", "one", "--size", "1M"]);
    cluster.sdm().done(&["replica", "create", "web", "--disks", "web", "--to", "two", "--every", "1w"]);
    await_value(&cluster, "node-a", r#"sdm_replica_points{replica="web"}"#, |_| true);
    let member =
        await_value(&cluster, "node-a", r#"sdm_transaction_duration_seconds_count{kind="domain-create"}"#, |_| true);
    let scrapes = [member, cluster.get("host-1", "/metrics")];

    let commit = format!("commit={}", cluster.sdm().done(&["version"])["commit"]);
    assert!(scrapes.iter().all(|scrape| scrape.contains(&commit)), "no {commit}");

    let samples = scrapes.iter().flat_map(|scrape| scrape.lines()).filter(|line| !line.starts_with('#'));
    // These need a running VM and a mirror.
    let absent = ["sdm_domain_lowest_reserve_bytes", "sdm_replica_mirror_age_seconds"];
    let live: BTreeSet<&str> = samples.flat_map(metric_names).chain(absent).collect();
    let (manual, rules) = (read(MANUAL), read(RULES));
    let (documented, alerting) = (metric_names(&manual), metric_names(&rules));
    assert_eq!(
        documented.symmetric_difference(&live).collect::<Vec<_>>(),
        [&""; 0],
        "in only one of {MANUAL} and the scrapes"
    );
    assert_eq!(alerting.difference(&live).collect::<Vec<_>>(), [&""; 0], "in {RULES}, but in no scrape");

    if ready("live_metrics_pass_promtool_and_match_the_manual_and_the_rules", &[Need::Tool("promtool")]) {
        for scrape in &scrapes {
            let file = cluster.path("scrape");
            std::fs::write(&file, scrape).unwrap();
            run("sh", &["-c", "promtool check metrics < \"$0\"", text(&file)]);
        }
    }
}

#[test]
fn the_age_of_a_mirror_is_a_metric() {
    if !ready("the age of a mirror", &[Need::Tool("rsync")]) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard().http());
    for domain in ["one", "two"] {
        cluster.make_domain(domain);
    }
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "web", "--domain", "one", "--size", "1M"]);
    sdm.done(&["replica", "create", "web", "--disks", "web", "--to", "two"]);
    sdm.done(&["replica", "sync", "web"]);
    sdm.done(&["replica", "mirror", "web", "--to", text(&cluster.scratch().dir("mirror"))]);
    await_value(&cluster, "node-a", r#"sdm_replica_mirror_age_seconds{replica="web"}"#, |seconds| seconds > 0.0);
}
