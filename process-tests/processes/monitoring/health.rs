//! The faults of a host are findings, which the lists and the metrics show too, and their remedies end them.

use super::await_value;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs;

#[test]
fn a_file_system_without_inodes_or_that_turns_read_only_is_a_finding() {
    if !ready(
        "the findings about a file system",
        &[Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")],
    ) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard().http());
    let (sdm, path) = (cluster.sdm(), cluster.path("small"));
    let _mount = Mount::small_ext4(&path, 8 << 20);
    sdm.done(&["domain", "create", "small", "--path", text(&path)]);
    let health = |noun, name| sdm.done(&[noun, "show", name])["health"].clone();

    let filler = path.join("filler");
    fs::create_dir(&filler).unwrap();
    let count = (0..).take_while(|n| fs::write(filler.join(n.to_string()), "").is_ok()).count();
    assert!(count > 100, "{count}");
    let check = await_check(&sdm, "DOMAIN_NO_INODES", true);
    assert_eq!(health("domain", "small")["message"], check["message"]);
    await_value(&cluster, "node-a", r#"sdm_object_health{kind="domain",name="small",state="bad"}"#, |value| {
        value == 1.0
    });

    fs::remove_dir_all(&filler).unwrap();
    run("mount", &["-o", "remount,ro", text(&path)]);
    await_check(&sdm, "DOMAIN_NO_INODES", false);
    let check = await_check(&sdm, "MOUNT_READ_ONLY", true);
    assert!(text_of(&check, "message").contains("host host-1 can no longer write to domain small"), "{check}");
    assert_eq!(health("worker", "host-1")["state"], "bad");
    run("mount", &["-o", "remount,rw", text(&path)]);
    await_check(&sdm, "MOUNT_READ_ONLY", false);
    assert_eq!([&health("worker", "host-1")["state"], &health("domain", "small")["state"]], ["ok"; 2]);
}

#[test]
fn nothing_is_ok_without_its_worker_or_in_a_stale_read() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "db", "--domain", "share-1", "--size", "1M"]);
    let await_all = |options: &[&str], state: &str| {
        for (noun, name) in [("worker", "host-1"), ("domain", "share-1"), ("disk", "db")] {
            until(&format!("{noun} {name} is {state}"), || {
                let health = sdm.done(&[&[noun, "show", name], options].concat())["health"].clone();
                if health["state"] == state { Ok(()) } else { Err(health.to_string()) }
            });
        }
    };
    await_all(&[], "ok");
    await_all(&["--stale"], "unknown");
    cluster.kill("host-1");
    await_all(&[], "unknown");
    cluster.start_node("host-1");
    await_all(&[], "ok");
}
