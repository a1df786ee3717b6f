//! Fills a block domain, and has lost hosts block a part of it.

use super::Fixture;
use crate::commands::hints::follow;
use crate::images::noise;
use crate::luns::MIB;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Topology;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::until;
use serde_json::Value;
use std::fs::File;

#[test]
fn full_domain_refuses_new_work_and_loses_nothing() {
    let fixture = Fixture::start(8);
    fixture.import("web", 6);
    fixture.done("snapshot create web first");
    fixture.done("disk create db --domain san --size 1MiB --format raw");
    assert_eq!(fixture.check().free.len(), 0);
    for line in [
        "disk create new --domain san --size 1MiB",
        "snapshot create web second",
        "snapshot delete web first",
        "disk copy db new",
        "disk resize db 2MiB",
    ] {
        fixture.refused(line).says(7, "NO_SPACE", &["san"]);
    }
    await_check(&fixture.sdm, "DOMAIN_LOW_SPACE", true);
    fixture.assert_holds("web", "web");

    fixture.done("disk delete db");
    fixture.done("gc run");
    fixture.done("snapshot create web second");
    fixture.check();
    nothing_is_open(&fixture.sdm);
}

/// The cluster does not know the size, so the volume starts with one extent.
fn import_through_a_pipe(fixture: &Fixture, disk: &str, mib: u64) -> Finished {
    let mut file = File::open(noise(fixture.cluster.scratch().path(), disk, mib)).unwrap();
    let (reader, mut writer) = std::io::pipe().unwrap();
    let line = format!("disk import - --name {disk} --domain san");
    let command = fixture.sdm.start_with(&["-o", "json"], &split_arguments(&line), |command| _ = command.stdin(reader));
    // A command that fails closes the pipe.
    std::thread::spawn(move || std::io::copy(&mut file, &mut writer));
    command.finish()
}

#[test]
fn import_through_a_pipe_grows_until_the_domain_is_full() {
    let fixture = Fixture::start(48);
    import_through_a_pipe(&fixture, "fits", 29).result();
    assert_eq!(fixture.free_extents(), 19, "the extents that it got in advance are free again");
    import_through_a_pipe(&fixture, "large", 24).refusal().says(7, "NO_SPACE", &["san"]);
    assert_eq!(fixture.check().free.len(), 19);
    import_through_a_pipe(&fixture, "rest", 19).result();
    for disk in ["fits", "rest"] {
        fixture.assert_holds(disk, disk);
    }
    fixture.check();
    nothing_is_open(&fixture.sdm);
}

/// Waits until exactly these lost workers block space, and returns what `domain show` says about them.
#[track_caller]
fn await_blockers(fixture: &Fixture, workers: &[&str]) -> Vec<Value> {
    until(&format!("{workers:?} block space"), || {
        let mut found = fixture.done("domain show san")["block"]["blocked_space"].as_array().expect("a list").clone();
        found.sort_by_key(|space| text_of(space, "worker").to_owned());
        let is_expected = found.iter().map(|space| text_of(space, "worker")).eq(workers.iter().copied());
        let are_lost = found.iter().all(|space| space["worker_lost"] == true);
        if is_expected && are_lost { Ok(found) } else { Err(format!("{found:?}")) }
    })
}

#[test]
fn lost_hosts_block_space_until_they_return_or_are_confirmed_down() {
    const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
    let mut fixture =
        Fixture::with_topology(&Topology::standard().hosts(&HOSTS.map(|host| (host, &[][..]))).http(), 24);
    fixture.import("web", 4);
    for host in HOSTS {
        _ = fixture.done(&format!("worker drain {host}"));
    }
    let jobs = ["host-1", "host-2"].map(|host| {
        fixture.done(&format!("worker undrain {host}"));
        let begun = fixture.done(&format!("disk copy web of-{host} --limit 1KiB/s --no-wait"));
        let job = text_of(&begun["transaction"], "id").to_owned();
        until("the copy has begun", || match fixture.done(&format!("job show {job}")) {
            shown if shown["progress"].is_null() => Err(shown.to_string()),
            _ => Ok(()),
        });
        fixture.done(&format!("worker drain {host}"));
        job
    });
    fixture.done("worker undrain host-3");
    let pid = fixture.cluster.pid("host-1");
    let stopped = Stopped::new([vec![pid], children_of(pid)].concat());
    fixture.cluster.kill("host-2");

    let blocked = await_blockers(&fixture, &["host-1", "host-2"]);
    assert_eq!([&blocked[0]["bytes"], &blocked[1]["bytes"]], [4 * MIB; 2]);
    assert!(text_of(&await_check(&fixture.sdm, "SPACE_BLOCKED", true), "hint").contains("confirm-down"));
    for line in ["domain show san", "status", "explain domain/san", "explain worker/host-2"] {
        let shown = fixture.sdm.run_for_people(&split_arguments(line)).stdout;
        assert!(shown.contains("worker host-2 is lost and not fenced"), "{line}:\n{shown}");
    }
    let series = format!("sdm_domain_blocked_bytes{{domain=\"san\"}} {}", 8 * MIB);
    assert!(fixture.cluster.get("node-a", "/metrics").contains(&series), "no {series}");

    // The third host repeats both copies in other extents, and fills the rest of the domain.
    for job in &jobs {
        fixture.done(&format!("job limit {job} none"));
        fixture.done(&format!("job watch {job}"));
    }
    fixture.import("db", 4);
    fixture.done("gc run");
    let import = fixture.import_line("new", 8);
    let refused = fixture.refused(&import);
    assert!(refused.says(7, "NO_SPACE", &["blocked by worker"]).hint().contains("confirm-down"), "{refused:?}");

    stopped.resume();
    await_blockers(&fixture, &["host-2"]);
    follow(&fixture.sdm, text_of(&blocked[1], "hint"), "sdm worker confirm-down");
    assert_eq!(fixture.check().free.len(), 8);
    await_check(&fixture.sdm, "SPACE_BLOCKED", false);
    fixture.done(&import);
    for (disk, original) in [("of-host-1", "web"), ("of-host-2", "web"), ("db", "db"), ("new", "new")] {
        fixture.assert_holds(disk, original);
    }
    fixture.check();
    nothing_is_open(&fixture.sdm);
}

#[test]
fn clones_and_a_snapshot_beneath_them_return_their_extents() {
    let fixture = Fixture::start(32);
    fixture.import("gold", 2);
    for line in ["snapshot create gold old", "snapshot create gold new", "disk clone gold a --linked"] {
        fixture.done(line);
    }
    let layers = |disk: &str| fixture.done(&format!("disk show {disk}"))["volumes"].as_array().unwrap().len();
    assert_eq!((layers("gold"), layers("a")), (3, 3));
    fixture.done("snapshot delete gold old");
    fixture.done("disk delete gold");
    until("the snapshot is merged", || if layers("a") == 2 { Ok(()) } else { Err("it has 3 layers".to_owned()) });
    fixture.assert_holds("a", "gold");
    fixture.done("disk delete a");
    assert_eq!(fixture.check().free.len(), 32);
}

#[test]
fn a_cloned_snapshot_is_deleted_without_room_for_its_copy() {
    let fixture = Fixture::start(10);
    fixture.import("gold", 6);
    for line in ["snapshot create gold base", "disk clone gold a --snapshot base", "snapshot delete gold base"] {
        fixture.done(line);
    }
    assert_eq!(fixture.done("snapshot list gold")["items"], serde_json::json!([]));
    for disk in ["gold", "a"] {
        fixture.assert_holds(disk, "gold");
        fixture.done(&format!("disk delete {disk}"));
    }
    assert_eq!(fixture.check().free.len(), 10);
}
