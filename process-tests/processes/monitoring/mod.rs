//! Tests the HTTP listener, the health probes, the metrics and the alert rules.
//!
//! - `listener`: access, limits, startup and shutdown.
//! - `tls`: access from other hosts, with curl and with Prometheus.
//! - `values`: metrics and readiness follow what happens in the cluster.
//! - `health`: the findings about hosts and domains.
//! - `rules`: promtool accepts the metrics and the rules, and both agree with the manual.

mod health;
mod listener;
mod rules;
mod tls;
mod values;

use sdm_test_cluster::Cluster;
use sdm_test_cluster::http_get;
use sdm_test_processes::until;

/// Waits until a node's `/readyz` has this status and its body contains `text`.
#[track_caller]
fn await_readyz(cluster: &Cluster, node: &str, status: u16, text: &str) {
    until(&format!("/readyz of {node} is {status}"), || match http_get(&cluster.url(node, "/readyz"))? {
        (found, body) if found == status && body.contains(text) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// The value of a series, which is written as in the scrape.
fn value(scrape: &str, series: &str) -> Option<f64> {
    scrape.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// Waits until a series has an accepted value, and returns that scrape.
#[track_caller]
fn await_value(cluster: &Cluster, node: &str, series: &str, is: impl Fn(f64) -> bool) -> String {
    until(&format!("{series} at {node}"), || {
        let scrape = cluster.get(node, "/metrics");
        let found = value(&scrape, series);
        if found.is_some_and(&is) { Ok(scrape) } else { Err(format!("{found:?}")) }
    })
}
