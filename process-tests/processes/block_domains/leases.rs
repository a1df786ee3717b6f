//! Tests SANLock on a LUN, with a real daemon for each worker.

use super::Fixture;
use crate::luns;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::NEEDS_SANLOCK;
use sdm_test_processes::Sanlock;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;

const HOSTS: [&str; 2] = ["host-1", "host-2"];

#[test]
fn sanlock_is_on_by_default_and_a_held_lease_stops_a_second_writer() {
    if !ready("sanlock_is_on_by_default_and_a_held_lease_stops_a_second_writer", NEEDS_SANLOCK) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard().hosts(&HOSTS.map(|host| (host, &[][..]))));
    let [own, other] = HOSTS.map(|host| Sanlock::start(&cluster.sanlock_dir(host)));
    let fixture = Fixture { lun: cluster.path("lun"), sdm: cluster.sdm(), cluster };
    luns::make_first_lun(&fixture.lun, 16);
    luns::create_domain(&fixture.sdm, "san", &fixture.lun, &["--io-timeout", "1s"]);
    for host in HOSTS {
        until(&format!("{host} has joined"), || match fixture.done(&format!("worker show {host}")) {
            shown if shown["lockspaces"][0]["state"] == "joined" => Ok(()),
            shown => Err(shown.to_string()),
        });
    }
    fixture.done("worker drain host-2");
    fixture.import("web", 4);
    fixture.done("snapshot create web first");

    let merge = fixture.done("snapshot delete web first --in-place --yes --limit 1KiB/s --no-wait");
    let merge = text_of(&merge["transaction"], "id");
    let lease = until("sdm and the daemon show the same lease", || {
        let (lease, status) =
            (fixture.done(&format!("txn show {merge}"))["lease"].clone(), own.run(&["client", "status"]));
        let [lockspace, resource] = ["lockspace", "resource"].map(|key| lease[key].as_str().unwrap_or("none"));
        let name = format!("{lockspace}:{resource}:{}:{}", text(&fixture.lun), lease["offset"]);
        if status.contains(&format!("r {name}:")) { Ok(name) } else { Err(format!("{lease}\n{status}")) }
    });
    fixture.done(&format!("job limit {merge} none"));
    fixture.done(&format!("job watch {merge}"));
    fixture.assert_holds("web", "web");

    let holder = other.hold(&lease);
    let resize = fixture.done("disk resize web 8MiB --no-wait");
    let resize = text_of(&resize["transaction"], "id");
    until("the resize meets the lease", || match txn_history(&fixture.sdm, resize) {
        (_, lines) if lines.iter().any(|line| line.contains("is alive and holds it")) => Ok(()),
        (_, lines) => Err(lines.join("\n")),
    });
    drop(holder);
    fixture.done(&format!("txn watch {resize}"));
    fixture.check();

    // sanlock opens the LUN by its path for each lease.
    let renamed = fixture.cluster.path("renamed");
    std::fs::rename(&fixture.lun, &renamed).unwrap();
    super::paths::await_other_path(&fixture, 0, "host-1");
    fixture.done("disk resize web 9MiB");
    std::fs::rename(&renamed, &fixture.lun).unwrap();
    until("the LUN is at its path again", || match fixture.done("domain show san")["block"]["luns"][0].clone() {
        lun if lun["other_path_workers"][0].is_null() => Ok(()),
        lun => Err(lun.to_string()),
    });

    fixture.done("disk delete web");
    fixture.delete_domain();
    // A daemon lists a lockspace for up to a second after it has released its host id.
    for daemon in [own, other] {
        until("the host has left the lockspace", || match daemon.run(&["client", "status"]) {
            status if status.contains("\ns ") => Err(status),
            _ => Ok(()),
        });
    }
}
