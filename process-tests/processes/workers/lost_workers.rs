//! Tests workers that die, hang or return late during a transfer. Another worker restarts the job, and late writes do
//! no damage.

use crate::images::differing_bytes;
use crate::images::noise;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Place;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::has_bytes;
use sdm_test_cluster::hold_export;
use sdm_test_cluster::hold_import;
use sdm_test_cluster::hold_move;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_cluster::writes_to;
use sdm_test_processes::Scratch;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::path::Path;

/// Size of the files in MiB.
const MIB: u64 = 48;

fn import(sdm: &Sdm, file: &Path, name: &str, domain: &str) {
    sdm.done(&["disk", "import", text(file), "--name", name, "--domain", domain, "--format", "raw"]);
}

#[track_caller]
fn holds(sdm: &Sdm, disk: &str, file: &Path, dir: &Path) {
    let exported = dir.join(format!("{disk}.exported"));
    sdm.done(&["disk", "export", disk, text(&exported), "--overwrite"]);
    assert_eq!(differing_bytes(file, &exported), None, "{disk} is not what was imported");
    std::fs::remove_file(exported).expect("it was just made");
}

#[test]
fn imports_and_exports_restart_on_another_worker() {
    let mut cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    let (sdm, files, exports) = (cluster.sdm(), Scratch::new("files"), Scratch::new("exports"));
    let (first, second) = (noise(files.path(), "first", MIB), noise(files.path(), "second", MIB));
    import(&sdm, &first, "first", "share-1");
    let (export, stopped, target) = hold_export(&sdm, "first", exports.path());
    let place = Place { domain: "share-1", dir: &dir };
    let (_, held) = hold_import(&cluster, "host-1", &second, "second", place);
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-2"]);
    cluster.kill("host-1");
    stopped.resume();
    let imported = held.command.finish().result();
    let (_, history_lines) = txn_history(&sdm, text_of(&imported["transaction"], "id"));
    for part in ["worker host-1 is lost", "assigned to worker host-2"] {
        assert!(history_lines.iter().any(|line| line.contains(part)), "no mention of {part:?} in {history_lines:#?}");
    }
    export.finish().result();
    assert_eq!(differing_bytes(&first, &target), None);
    holds(&sdm, "second", &second, files.path());
    sdm.done(&["gc", "run"]);
    ovirt::nothing_is_left_over(&dir);
    nothing_is_open(&sdm);
}

#[test]
fn pull_restarts_when_the_source_worker_dies_or_returns() {
    let mut cluster = Cluster::start(&Topology::two_hosts());
    let (from, to) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "pulled", MIB);
    import(&sdm, &file, "pulled", "share-1");
    // A limit, because a paused target may already have received everything.
    let id = request_id(&sdm);
    let command = sdm.start(&["disk", "move", "pulled", "--to", "share-2", "--limit", "256KiB/s", "--request-id", &id]);
    until("the target has data", || {
        let names = dot_names(&to);
        if names.iter().any(|name| has_bytes(&to.join("images").join(name))) {
            Ok(())
        } else {
            Err(format!("{names:?}"))
        }
    });
    cluster.kill("host-1");
    sdm.done(&["job", "limit", &id, "none"]);
    // No other worker reaches the source, so the move waits.
    cluster.await_worker_state("host-1", "lost");
    assert_eq!(txn_history(&sdm, &id).0["phase"], "running");
    assert_eq!(sdm.done(&["disk", "show", "pulled"])["domain"], "share-1");
    cluster.start_node("host-1");
    assert_eq!(command.finish().result()["disk"]["domain"], "share-2");
    holds(&sdm, "pulled", &file, files.path());
    sdm.done(&["gc", "run"]);
    ovirt::nothing_is_left_over(&from);
    ovirt::nothing_is_left_over(&to);
    nothing_is_open(&sdm);
}

#[test]
fn late_worker_finds_its_work_done_and_changes_nothing() {
    let mut cluster = Cluster::start(&Topology::standard());
    let (from, to) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "late", MIB);
    import(&sdm, &file, "late", "share-1");
    let (id, held) = hold_move(&cluster, &sdm, "host-1", "late", "share-1", Place { domain: "share-2", dir: &to });
    let (temporary_name, command) = (held.temporary_name.clone(), held.command);
    // Stop the worker as well as its copy, so that its heartbeats stop too.
    let host = cluster.pid("host-1");
    let worker = Stopped::new([vec![host], children_of(host)].concat());
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    assert_eq!(command.finish().result()["disk"]["domain"], "share-2");
    let (_, history_lines) = txn_history(&sdm, &id);
    assert!(history_lines.iter().any(|line| line.contains("worker host-1 is lost")), "{history_lines:#?}");
    let moved = sdm.done(&["disk", "show", "late"]);
    sdm.done(&["gc", "run"]);
    assert!(!dot_names(&to).contains(&temporary_name), "the lost attempt's directory is there");

    drop(held.stopped);
    worker.resume();
    until("the late worker is one of us again", || {
        let workers = list(&sdm, "worker");
        let live = workers.iter().filter(|worker| worker["state"] == "live").count();
        if live == 2 { Ok(()) } else { Err(format!("{workers:?}")) }
    });
    until("its copy has ended", || {
        let writing: Vec<_> = children_of(host).into_iter().filter(|pid| writes_to(*pid, &temporary_name)).collect();
        if writing.is_empty() { Ok(()) } else { Err(format!("{writing:?}")) }
    });
    assert_eq!(sdm.done(&["disk", "show", "late"]), moved, "the late worker changed the disk");
    holds(&sdm, "late", &file, files.path());
    sdm.done(&["gc", "run"]);
    ovirt::nothing_is_left_over(&from);
    ovirt::nothing_is_left_over(&to);
    nothing_is_open(&sdm);
}
