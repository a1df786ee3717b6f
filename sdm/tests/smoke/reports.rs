//! The status page, the metrics and the history show what the cluster has and did.

use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_processes::until;

#[test]
fn the_page_the_metrics_and_the_history_show_a_disk() {
    let site = Site::start(&Topology::standard().http());
    site.import("web");

    let page = site.cluster.get("node-a", "/");
    assert!(["node-a", "host-1", "fast", "slow"].iter().all(|name| page.contains(name)), "{page}");
    until("the metrics count the disk", || {
        let metrics = site.cluster.get("node-a", "/metrics");
        let is_counted = metrics.lines().any(|line| line.starts_with("sdm_disks") && line.ends_with(" 1"));
        if is_counted { Ok(()) } else { Err(metrics) }
    });

    site.done("disk delete web --reason obsolete");
    let history = items(&site.done("txn list --object web --kind disk-delete"));
    assert!(history.len() == 1 && history[0]["reason"] == "obsolete", "{history:?}");
}
