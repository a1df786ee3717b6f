//! Tests the commands that turn SANLock on and off, and what the CLI, the status page and the metrics show of it.

use crate::images::noise;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::NEEDS_SANLOCK;
use sdm_test_processes::Sanlock;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

#[track_caller]
fn shows(sdm: &Sdm, command: &[&str], parts: &[&str]) {
    let shown = sdm.run_for_people(command).stdout;
    for part in parts {
        assert!(shown.contains(part), "{command:?} lacks {part:?}:\n{shown}");
    }
}

fn sanlock_of(sdm: &Sdm) -> Value {
    sdm.done(&["domain", "show", "d1"])["sanlock"].clone()
}

#[test]
fn without_a_daemon_enabling_fails_and_the_domain_works_without_leases() {
    let cluster = Cluster::start(&Topology::standard());
    let (sdm, path) = (cluster.sdm(), cluster.path("d1"));
    std::fs::create_dir_all(&path).unwrap();
    let create = ["domain", "create", "d1", "--path", text(&path), "--local", "--sanlock"];
    for timeout in ["0", "61s", "1500ms"] {
        let refused = sdm.refused(&[&create[..], &["--io-timeout", timeout]].concat());
        assert_eq!(refused.reason(), "BAD_IO_TIMEOUT", "{}", refused.message());
    }
    assert_eq!(list(&sdm, "domain"), Vec::<Value>::new());

    let refused = sdm.refused(&create);
    assert_eq!(refused.reason(), "SANLOCK_UNAVAILABLE");
    assert!(refused.message().starts_with("domain d1 was created, but SANLock is not on"), "{}", refused.message());
    assert!(refused.hint().ends_with("sdm domain sanlock enable d1"), "{}", refused.hint());
    assert_eq!(sanlock_of(&sdm), Value::Null);
    sdm.done(&["disk", "create", "vm", "--domain", "d1", "--size", "1MiB"]);
    sdm.done(&["disk", "resize", "vm", "2MiB"]);
    shows(&sdm, &["domain", "sanlock", "disable", "d1"], &["done: ", "leave the lockspace in the background"]);
}

#[test]
fn both_layers_are_shown_and_the_setting_survives_a_detach() {
    if !ready("both_layers_are_shown_and_the_setting_survives_a_detach", NEEDS_SANLOCK) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard().http());
    let daemon = Sanlock::start(&cluster.sanlock_dir("host-1"));
    let (sdm, path) = (cluster.sdm(), cluster.path("d1"));
    std::fs::create_dir_all(&path).unwrap();
    sdm.done(&["domain", "create", "d1", "--path", text(&path), "--local", "--sanlock", "--io-timeout", "1s"]);
    shows(
        &sdm,
        &["domain", "show", "d1"],
        &["1 of 1 workers joined", "none is fenced automatically", "host id 1: joined"],
    );
    let enable = ["domain", "sanlock", "enable", "d1", "--io-timeout", "1s"];
    shows(&sdm, &enable, &["1 of 1 workers joined", "none is fenced automatically"]);
    shows(&sdm, &["status"], &["NO_WATCHDOG", "sanlock   d1: 1 of 1 workers joined"]);

    let content = noise(cluster.scratch().path(), "content", 4);
    sdm.done(&["disk", "import", text(&content), "--name", "vm", "--domain", "d1", "--format", "raw"]);
    sdm.done(&["snapshot", "create", "vm", "base"]);
    let merge =
        sdm.done(&["snapshot", "delete", "vm", "base", "--in-place", "--yes", "--limit", "1KiB/s", "--no-wait"]);
    let txn = text_of(&merge["transaction"], "id");
    let (lease, name) = until("sdm and the daemon show the same lease", || {
        let (lease, status) = (sdm.done(&["txn", "show", txn])["lease"].clone(), daemon.run(&["client", "status"]));
        let parts = ["lockspace", "resource", "path"].map(|key| lease[key].as_str().unwrap_or("none"));
        let name = format!("{}:{}", parts.join(":"), lease["offset"]);
        if status.contains(&format!("r {name}:")) { Ok((lease, name)) } else { Err(format!("{lease}\n{status}")) }
    });
    let (lock, holder) = (text_of(&lease, "lock_id"), "worker host-1, host id 1, generation 1");
    let commands: [&[&str]; 5] = [
        &["status"],
        &["worker", "show", "host-1"],
        &["lock", "explain", lock],
        &["txn", "show", txn],
        &["explain", txn],
    ];
    for command in commands {
        shows(&sdm, command, &[&name, holder]);
    }
    let page = cluster.get("node-a", "/locks");
    assert!([name.as_str(), holder, &format!("lock/{lock}")].iter().all(|part| page.contains(part)), "{page}");
    let metrics = cluster.get("node-a", "/metrics");
    for series in [r#"sdm_sanlock_leases{state="live"} 1"#, r#"sdm_sanlock_hosts{state="no_watchdog"} 1"#] {
        assert!(metrics.contains(series), "no {series}");
    }
    assert_eq!(sdm.refused(&["domain", "sanlock", "disable", "d1"]).reason(), "DOMAIN_IN_USE");
    sdm.done(&["job", "limit", txn, "none"]);
    sdm.done(&["txn", "watch", txn]);

    let reattach = |options: &[&str]| {
        sdm.done(&["gc", "run"]);
        sdm.done(&["domain", "maintenance", "d1"]);
        let has_sanlock = !sanlock_of(&sdm).is_null();
        let detached = until("the domain is detached", || {
            let detach = sdm.run_for_people(&["domain", "detach", "d1", "--yes"]);
            if detach.code == 0 { Ok(detach.stdout) } else { Err(detach.stdout + &detach.stderr) }
        });
        assert_eq!(detached.contains("leave the lockspace in the background"), has_sanlock, "{detached}");
        until("the host has left the lockspace", || match daemon.run(&["client", "status"]) {
            status if status.contains("\ns ") => Err(status),
            _ => Ok(()),
        });
        sdm.done(&[&["domain", "attach", text(&path), "--local"], options].concat());
        sanlock_of(&sdm)["io_timeout_s"].clone()
    };
    assert_eq!(reattach(&[]), 1);
    assert_eq!(reattach(&["--no-sanlock"]), Value::Null);
    assert_eq!(reattach(&["--sanlock", "--io-timeout", "1s"]), 1);

    drop(daemon);
    until("the status names the worker", || match sdm.run_for_people(&["status"]).stdout {
        status if status.contains("LOCKSPACE_NOT_JOINED  worker host-1") => Ok(()),
        status => Err(status),
    });
    let refused = sdm.refused(&["disk", "resize", "vm", "8MiB"]);
    assert_eq!(refused.reason(), "SANLOCK_UNAVAILABLE");
    assert!(refused.hint().ends_with("sdm domain sanlock disable d1"), "{}", refused.hint());
    sdm.done(&["domain", "sanlock", "disable", "d1"]);
    sdm.done(&["disk", "resize", "vm", "8MiB"]);
}
