//! Kills members and workers, and restarts them with the same data directories and arguments.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

/// Number of disks that are acknowledged before all processes are killed.
const ACKNOWLEDGED: usize = 12;

/// Number of concurrent clients that create disks.
const OPERATORS: usize = 4;

/// Creates disks until `stop` is set, and records the acknowledged names.
fn make_disks(sdm: &Sdm, operator: usize, acknowledged: &Mutex<BTreeSet<String>>, stop: &AtomicBool) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let name = format!("disk-{operator}-{number}");
        let made = sdm.run(&["disk", "create", &name, "--domain", "share-1", "--size", "64K", "--timeout", "20s"]);
        if made.code == 0 {
            acknowledged.lock().expect("no thread panics").insert(name);
        } else {
            assert!(!made.stderr.contains("panicked"), "{}", made.stderr);
        }
    }
}

#[test]
fn acknowledged_changes_survive_simultaneous_crash_of_all_members() {
    let mut cluster = Cluster::start(&Topology::three_members());
    let dir = cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    let (acknowledged, stop) = (Mutex::new(BTreeSet::new()), AtomicBool::new(false));
    for round in 0..2 {
        stop.store(false, Ordering::Relaxed);
        std::thread::scope(|scope| {
            for operator in 0..OPERATORS {
                let (sdm, acknowledged, stop) = (sdm.clone(), &acknowledged, &stop);
                scope.spawn(move || make_disks(&sdm, round * OPERATORS + operator, acknowledged, stop));
            }
            let enough = (round + 1) * ACKNOWLEDGED;
            until("enough disks are acknowledged", || {
                let count = acknowledged.lock().expect("no thread panics").len();
                if count >= enough { Ok(()) } else { Err(format!("{count} of {enough}")) }
            });
            cluster.kill_members();
            stop.store(true, Ordering::Relaxed);
        });
        for name in cluster.member_names() {
            cluster.start_node(&name);
        }
        cluster.await_members(3);
        let there: BTreeSet<String> = names(&list(&sdm, "disk")).into_iter().collect();
        let lost: Vec<_> = acknowledged.lock().expect("no thread panics").difference(&there).cloned().collect();
        assert!(lost.is_empty(), "acknowledged and lost in round {round}: {lost:?}");
        for disk in list(&sdm, "disk") {
            let path = text_of(&disk, "path").to_owned();
            assert!(std::path::Path::new(&path).starts_with(&dir) && std::path::Path::new(&path).is_dir(), "{disk}");
        }
        cluster.await_worker("host-1");
        sdm.done(&["disk", "create", &format!("after-{round}"), "--domain", "share-1", "--size", "64K"]);
    }
}

#[test]
fn member_and_worker_restart_from_their_data_directories() {
    let mut cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "before", "--domain", "share-1", "--size", "1M"]);
    let before = sdm.done(&["status"]);
    for name in cluster.member_names() {
        cluster.kill(&name);
        cluster.leader_other_than(&name);
        cluster.start_node(&name);
        cluster.await_members(3);
    }
    let identity = list(&sdm, "worker")[0]["id"].clone();
    cluster.kill("host-1");
    cluster.start_node("host-1");
    until("the worker has a new session", || {
        let worker = list(&sdm, "worker")[0].clone();
        let again = cluster.read_log("host-1").matches("listening").count() == 2;
        if again && worker["state"] == "live" { Ok(()) } else { Err(worker.to_string()) }
    });
    assert_eq!(list(&sdm, "worker")[0]["id"], identity, "the worker has another identity");
    cluster.await_reach("share-1", &["host-1"]);
    let after = sdm.done(&["status"]);
    assert_eq!((&before["cluster_id"], &before["pool_id"]), (&after["cluster_id"], &after["pool_id"]));
    let ids = |status: &serde_json::Value| -> BTreeSet<u64> {
        status["members"].as_array().into_iter().flatten().filter_map(|member| member["id"].as_u64()).collect()
    };
    assert_eq!(ids(&before), ids(&after), "members have other ids");
    sdm.done(&["disk", "create", "after", "--domain", "share-1", "--size", "1M"]);
    assert_eq!(names(&list(&sdm, "disk")).len(), 2);
}
