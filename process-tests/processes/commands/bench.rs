//! Tests the report of `sdm bench`, and its cleanup after completion, interruption or timeout.

use rustix::process::Signal;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::send;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::PoisonError;

/// The tests count sessions, so only one load may run at a time.
static ONE: Mutex<()> = Mutex::new(());

fn sessions(sdm: &Sdm) -> u64 {
    sdm.done(&["status"])["counts"]["sessions"].as_u64().expect("a number")
}

fn check(report: &Value, clients: u64) {
    let number = |field: &str| report[field].as_f64().unwrap_or_else(|| panic!("no {field} in {report}"));
    assert_eq!((report["clients"].as_u64(), report["errors"].as_u64()), (Some(clients), Some(0)), "{report}");
    assert!(number("ops") > 0.0 && number("ops_per_sec") > 0.0 && number("seconds") > 0.0, "{report}");
    assert!(number("p50_us") > 0.0 && number("p50_us") <= number("p99_us"), "{report}");
    assert!(number("p99_us") <= number("max_us"), "{report}");
}

/// Runs a load for a number of seconds, which doubles until an operation completes in that time. Returns the report.
#[track_caller]
fn with_operations(mut seconds: u64, mut load: impl FnMut(&str) -> Value) -> Value {
    until("the load completes an operation", || {
        let report = load(&seconds.to_string());
        seconds *= 2;
        if report["ops"].as_u64() > Some(0) { Ok(report) } else { Err(report.to_string()) }
    })
}

#[test]
fn loads_report_results_and_clean_up() {
    let _one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let before = sessions(&sdm);
    check(&with_operations(1, |seconds| sdm.done(&["bench", "locks", "--clients", "5", "--seconds", seconds])), 5);
    check(&with_operations(1, |seconds| sdm.done(&["bench", "txns", "--clients", "2", "--seconds", seconds])), 2);
    assert_eq!(sessions(&sdm), before);
    assert!(list(&sdm, "lock").is_empty());
}

#[test]
fn load_disks_are_counted_and_removed_with_their_garbage() {
    let _one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let domains = ["bench-1", "bench-2"].map(|name| {
        let dir = cluster.make_domain(name);
        cluster.await_reach(name, &["host-1"]);
        dir
    });
    sdm.done(&["domain", "set", "bench-1", "--retention", "1d"]);
    let keeper = sdm.done(&["disk", "create", "keeper", "--domain", "bench-1", "--size", "1GiB"]);
    sdm.done(&["disk", "delete", "keeper"]);
    let trash = list(&sdm, "gc").len();
    let report = with_operations(1, |seconds| {
        sdm.done(&["bench", "disks", "--clients", "4", "--seconds", seconds, "--domain", "bench-1,bench-2"])
    });
    check(&report, 4);
    assert!(report["deleted"].as_u64() >= report["ops"].as_u64(), "{report}");
    assert_eq!((report["disks_left"].as_u64(), report["garbage_left"].as_u64()), (Some(0), Some(0)), "{report}");
    assert!(list(&sdm, "disk").iter().all(|disk| !disk["name"].as_str().unwrap_or_default().starts_with("bench-")));
    assert_eq!(list(&sdm, "gc").len(), trash, "what others deleted stays in the trash");
    let left = |dir: &std::path::Path| std::fs::read_dir(dir.join("images")).expect("images").count();
    assert_eq!(domains.iter().map(|dir| left(dir)).sum::<usize>(), 1, "{keeper}");
}

#[test]
fn interrupted_load_reports_results_and_closes_its_sessions() {
    let _one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let before = sessions(&sdm);
    let load = sdm.start(&["bench", "locks", "--clients", "3", "--seconds", "3600"]);
    // A client that holds its second lock has completed its first operation.
    let mut seen = BTreeSet::new();
    until("one of the clients is at its second lock", || {
        seen.extend(list(&sdm, "lock").iter().map(|lock| text_of(lock, "id").to_owned()));
        if seen.len() > 3 { Ok(()) } else { Err(format!("{seen:?}")) }
    });
    send(load.pid(), Signal::INT);
    let ended = load.finish();
    assert_eq!(ended.code, 130, "{ended:?}");
    check(&serde_json::from_str(&ended.stdout).expect("figures"), 3);
    assert_eq!(sessions(&sdm), before);
}

#[test]
fn timed_out_load_reports_results() {
    let _one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let before = sessions(&sdm);
    for kind in ["locks", "txns"] {
        let report = with_operations(3, |seconds| {
            let timeout = format!("{seconds}s");
            let ended = sdm.run(&["--timeout", &timeout, "bench", kind, "--clients", "2", "--seconds", "3600"]);
            assert_eq!(ended.code, 9, "{ended:?}");
            serde_json::from_str(&ended.stdout).expect("figures")
        });
        // Each client had at most one operation in flight.
        assert!(report["errors"].as_u64() <= Some(2), "{report}");
    }
    assert_eq!(sessions(&sdm), before);
}

#[test]
fn invalid_loads_are_usage_errors() {
    let sdm = Sdm::default();
    for arguments in [["--clients", "0"], ["--clients", "5000"], ["--seconds", "0"], ["--seconds", "x"]] {
        let ended = sdm.run(&[&["bench", "locks"], &arguments[..]].concat());
        assert_eq!(ended.code, 2, "{ended:?}");
    }
}
