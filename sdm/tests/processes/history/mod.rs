//! Tests the history archive.
//!
//! - `queries`: filters, limits and paging.
//! - `faults`: damage, a full file system, gaps and the limits of the archive.
//! - `model`: random histories, compared with a simple model.

mod faults;
mod model;
mod queries;

use crate::synthetic_history;
use crate::synthetic_history::Synthetic;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::PathBuf;

/// More than one page, in several databases.
const HISTORY: Synthetic = Synthetic { transactions: 1_200, days: 60 };

/// Members without a worker, not started yet.
fn members(members: usize) -> Cluster {
    Cluster::prepare(&Topology { members, ..Topology::standard() }.hosts(&[]))
}

fn start_members(cluster: &mut Cluster) {
    let names = cluster.member_names();
    for name in &names {
        cluster.start_node(name);
    }
    cluster.await_members(names.len());
}

#[track_caller]
fn ask(sdm: &Sdm, line: &str) -> Value {
    sdm.done(&line.split(' ').collect::<Vec<_>>())
}

/// One text field of each item of a list.
#[track_caller]
fn column(sdm: &Sdm, line: &str, key: &str) -> Vec<String> {
    items(&ask(sdm, line)).iter().map(|item| text_of(item, key).to_owned()).collect()
}

fn ids(numbers: impl IntoIterator<Item = u64>) -> Vec<String> {
    numbers.into_iter().map(|number| synthetic_history::id("txn", number).to_string()).collect()
}

fn archive_dir(cluster: &Cluster, member: &str) -> PathBuf {
    cluster.path(member).join("archive").join(synthetic_history::cluster_id().to_string())
}

/// Waits until the status has exactly these checks and notices about the history.
#[track_caller]
fn await_checks(sdm: &Sdm, expected: &[&str]) {
    until(&format!("the checks {expected:?}"), || {
        let status = ask(sdm, "status");
        let all = ["checks", "notices"].into_iter().flat_map(|key| status[key].as_array().expect("a list"));
        let codes = all.map(|check| text_of(check, "code"));
        let codes: Vec<&str> =
            codes.filter(|code| code.starts_with("ARCHIVE_") || code.starts_with("HISTORY_")).collect();
        if codes == expected { Ok(()) } else { Err(format!("{} {}", status["checks"], status["notices"])) }
    });
}

/// Waits until a member has fetched what it lacked. `since` is the earlier length of its log.
#[track_caller]
fn await_repair(cluster: &Cluster, member: &str, since: usize) {
    until(&format!("{member} repairs its archive"), || {
        let log = cluster.read_log(member);
        let is_repaired =
            |series: &str| log[since..].lines().any(|it| it.contains("archive_repaired") && it.contains(series));
        if is_repaired("Transactions") && is_repaired("Events") { Ok(()) } else { Err(log[since..].to_owned()) }
    });
    await_checks(&cluster.sdm_at(&[member]), &[]);
}
