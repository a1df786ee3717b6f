//! Drains workers, removes them and confirms them down. An in-place write of a lost worker waits for fencing, and a
//! worker that resumes after a false confirmation must not truncate a disk.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::until;
use std::path::Path;

fn create<'a>(disk: &'a str, domain: &'a str) -> [&'a str; 9] {
    ["disk", "create", disk, "--domain", domain, "--size", "16MiB", "--format", "raw"]
}

fn session_of(sdm: &Sdm, worker: &str) -> String {
    text_of(&sdm.done(&["worker", "show", worker]), "session_id").to_owned()
}

#[test]
fn a_drained_worker_gets_nothing_new_until_it_is_undrained() {
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    let drained = sdm.done(&["worker", "drain", "host-1", "--reason", "new memory"]);
    assert_eq!(text_of(&drained["worker"], "state"), "draining");
    sdm.refused(&create("a", "share-1")).says(5, "DOMAIN_UNREACHABLE", &["share-1"]);
    let checks = sdm.done(&["status"])["checks"].to_string();
    assert!(checks.contains("WORKER_DRAINING") && checks.contains("sdm worker undrain host-1"), "{checks}");
    sdm.refused(&["worker", "drain", "nobody"]).says(3, "WORKER_NOT_FOUND", &["nobody"]);
    sdm.done(&["worker", "undrain", "host-1"]);
    sdm.done(&create("a", "share-1"));
}

#[test]
fn worker_is_removed_only_when_unreferenced() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-1", "host-2"]);
    let sdm = cluster.sdm();
    sdm.done(&create("a", "share-1"));
    sdm.refused(&["worker", "remove", "host-2", "--yes"]).says(5, "WORKER_LIVE", &["host-2"]);
    sdm.done(&["disk", "attach", "a", "--host", "host-2"]);
    cluster.kill("host-2");
    cluster.await_worker_state("host-2", "lost");
    let refused = sdm.refused(&["worker", "remove", "host-2", "--yes"]);
    refused.says(5, "WORKER_IN_USE", &["nothing was changed"]);
    assert!(
        refused.blockers().iter().any(|at| at.contains("sdm disk detach a --host host-2")),
        "{:?}",
        refused.blockers()
    );
    sdm.refused(&["worker", "remove", "host-2"]).says(2, "CONFIRMATION_NEEDED", &["host-2"]);
    // There is no proof that the guest on that host has stopped writing.
    let detach = ["disk", "detach", "a", "--host", "host-2"];
    sdm.refused(&detach).says(5, "FENCE_REQUIRED", &["host-2", "the host may still be writing"]);
    sdm.done(&[&detach[..], &["--stopped", "--reason", "the host was taken away"]].concat());
    sdm.done(&["worker", "remove", "host-2", "--yes"]);
    sdm.refused(&["worker", "show", "host-2"]).says(3, "WORKER_NOT_FOUND", &["host-2"]);
    assert_eq!(list(&sdm, "worker").len(), 1);
}

/// A reinstalled host has a new id but the same name.
#[test]
fn ambiguous_host_name_resolves_to_the_host_with_the_disk() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-1", "host-2"]);
    let sdm = cluster.sdm();
    let attach = |disk| ["disk", "attach", disk, "--host", "host-2", "--read-only"];
    for disk in ["a", "b"] {
        sdm.done(&create(disk, "share-1"));
        sdm.done(&attach(disk));
    }
    let old = text_of(&sdm.done(&["worker", "show", "host-2"]), "id").to_owned();
    cluster.kill("host-2");
    cluster.await_worker_state("host-2", "lost");
    cluster.add_worker_named("set-up-anew", "host-2", &[]);
    cluster.start_node("set-up-anew");
    // A worker is live before it has probed its domains, and an attachment needs both.
    until("the new worker reaches the domain", || {
        let shown = sdm.done(&["worker", "show", "host-2"]);
        let is_ready = shown["state"] == "live" && shown["domains"][0]["reachable"] == true;
        if is_ready && shown["id"] != old.as_str() { Ok(()) } else { Err(shown.to_string()) }
    });
    sdm.done(&attach("a"));
    sdm.refused(&["disk", "detach", "a", "--host", "host-2"]).says(2, "HOST_AMBIGUOUS", &["2 hosts"]);
    sdm.done(&["disk", "detach", "a", "--host", &old]);
    sdm.done(&["disk", "detach", "b", "--host", "host-2"]);
    let left = sdm.done(&["disk", "attachments", "--host", "host-2"]);
    let left: Vec<_> = items(&left).iter().map(|row| text_of(row, "disk").to_owned()).collect();
    assert_eq!(left, ["a"]);
}

/// A worker is paused before it grows a disk, and is falsely confirmed down. Another worker grows the disk further, and
/// then the first one resumes.
#[test]
fn worker_wrongly_confirmed_down_truncates_nothing() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    sdm.done(&create("a", "share-1"));
    let shown = sdm.done(&["disk", "show", "a"]);
    let file = Path::new(text_of(&shown["volumes"][0], "path")).to_owned();
    let length = || std::fs::metadata(&file).map_or(0, |metadata| metadata.len());
    let session = session_of(&sdm, "host-1");
    let reason = ["--reason", "it does not answer"];
    let confirm = ["worker", "confirm-down", "host-1", "--session", &session];
    sdm.refused(&[&confirm[..], &reason[..]].concat()).says(5, "WORKER_LIVE", &["host-1"]);
    // Pause the worker before it receives the growth, which is still assigned to it.
    let host = cluster.pid("host-1");
    let worker = Stopped::new([vec![host], children_of(host)].concat());
    let id = request_id(&sdm);
    let growing = sdm.start(&["disk", "resize", "a", "20MiB", "--request-id", &id]);
    until("the growth is assigned", || {
        let txn = sdm.run(&["txn", "show", &id]);
        if txn.stdout.contains("host-1") { Ok(()) } else { Err(txn.stdout + &txn.stderr) }
    });
    cluster.await_worker_state("host-1", "lost");
    assert_eq!(text_of(&txn_history(&sdm, &id).0, "phase"), "fencing");
    let checks = sdm.done(&["status"])["checks"].to_string();
    assert!(checks.contains("TXN_FENCING") && checks.contains("sdm worker confirm-down host-1"), "{checks}");
    // `lock explain` reports the same, and the lock is not released without fencing.
    let held = sdm.done(&["lock", "explain", "disk/a"]);
    assert_eq!(text_of(&held, "state"), "fencing", "{held}");
    assert!(held["ways_out"].to_string().contains("sdm worker confirm-down host-1"), "{held}");
    let broken = sdm.refused(&["lock", "break", text_of(&held, "id"), "--reason", "it takes too long"]);
    broken.says(5, "FENCE_REQUIRED", &["host-1", "not fenced"]);
    assert!(broken.hint().contains("sdm worker confirm-down host-1"), "{broken:?}");
    // An abort has no effect before fencing, as its dry run reports.
    let would = sdm.done(&["txn", "abort", &id, "--dry-run"])["would"].to_string();
    assert!(would.contains("not be aborted immediately") && would.contains("confirm-down host-1"), "{would}");
    let recorded = sdm.refused(&["txn", "abort", &id, "--reason", "no more"]);
    recorded.says(5, "ABORT_RECORDED", &[&id, "no more"]);
    assert!(recorded.hint().contains("sdm worker confirm-down host-1"), "{recorded:?}");
    assert_eq!(text_of(&txn_history(&sdm, &id).0, "phase"), "fencing", "an abort releases nothing");
    let refused = sdm.refused(&["disk", "delete", "a", "--no-wait-lock"]);
    refused.says(5, "LOCKED", &["resize"]);
    sdm.refused(&confirm).says(2, "REASON_NEEDED", &["reason"]);
    let old = ["worker", "confirm-down", "host-1", "--session", "1", "--reason", "x"];
    sdm.refused(&old).says(5, "WRONG_SESSION", &["host-1"]);
    let plan = sdm.done(&[&confirm[..], &reason[..], &["--dry-run"]].concat()).to_string();
    assert!(plan.contains(&format!("release transaction {id}")) && plan.contains("is aborted"), "{plan}");

    sdm.done(&[&confirm[..], &reason[..]].concat());
    let aborted = growing.finish();
    assert_eq!(aborted.code, 8, "{}{}", aborted.stdout, aborted.stderr);
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-2"]);
    sdm.done(&["disk", "resize", "a", "40MiB"]);
    assert_eq!(length(), 40 << 20);

    worker.resume();
    cluster.await_worker_state("host-1", "live");
    cluster.await_reach("share-1", &["host-1", "host-2"]);
    // Run a step on the resumed worker, to ensure that its pending work has finished.
    sdm.done(&["worker", "drain", "host-2"]);
    sdm.done(&create("b", "share-1"));
    assert_eq!(length(), 40 << 20, "the woken worker cut the disk");
    assert_eq!(sdm.done(&["disk", "show", "a"])["virtual_size"], 40 << 20);
    sdm.done(&["domain", "check", "share-1"]);
    nothing_is_open(&sdm);
}

#[test]
fn returning_lost_worker_finishes_its_in_place_work() {
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    sdm.done(&create("a", "share-1"));
    let host = cluster.pid("host-1");
    let worker = Stopped::new([vec![host], children_of(host)].concat());
    let id = request_id(&sdm);
    let growing = sdm.start(&["disk", "resize", "a", "24MiB", "--request-id", &id]);
    cluster.await_worker_state("host-1", "lost");
    until("it waits for a proof", || {
        let phase = text_of(&txn_history(&sdm, &id).0, "phase").to_owned();
        if phase == "fencing" { Ok(()) } else { Err(phase) }
    });
    worker.resume();
    assert_eq!(growing.finish().result()["disk"]["virtual_size"], 24 << 20);
    nothing_is_open(&sdm);
}
