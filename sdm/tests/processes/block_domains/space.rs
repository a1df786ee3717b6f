//! Fills a block domain, and has lost hosts block a part of it.

use super::Site;
use crate::cluster::Finished;
use crate::cluster::Topology;
use crate::cluster::nothing_is_open;
use crate::cluster::split_arguments;
use crate::cluster::text_of;
use crate::hints::follow;
use crate::host::Stopped;
use crate::host::children_of;
use crate::host::until;
use crate::images::noise;
use crate::luns::MIB;
use crate::scheduled_backups::await_check;
use serde_json::Value;
use std::fs::File;

#[test]
fn full_domain_refuses_new_work_and_loses_nothing() {
    let site = Site::start(8);
    site.import("web", 6);
    site.done("snapshot create web first");
    site.done("disk create db --domain san --size 1MiB --format raw");
    assert_eq!(site.check().free.len(), 0);
    for line in [
        "disk create new --domain san --size 1MiB",
        "snapshot create web second",
        "snapshot delete web first",
        "disk copy db new",
        "disk resize db 2MiB",
    ] {
        site.refused(line).says(7, "NO_SPACE", &["san"]);
    }
    await_check(&site.sdm, "DOMAIN_LOW_SPACE", true);
    site.assert_holds("web", "web");

    site.done("disk delete db");
    site.done("gc run");
    site.done("snapshot create web second");
    site.check();
    nothing_is_open(&site.sdm);
}

/// The cluster does not know the size, so the volume starts with one extent.
fn import_through_a_pipe(site: &Site, disk: &str, mib: u64) -> Finished {
    let mut file = File::open(noise(site.cluster.scratch().path(), disk, mib)).unwrap();
    let (reader, mut writer) = std::io::pipe().unwrap();
    let line = format!("disk import - --name {disk} --domain san");
    let command = site.sdm.start_with(&["-o", "json"], &split_arguments(&line), |command| _ = command.stdin(reader));
    // A command that fails closes the pipe.
    std::thread::spawn(move || std::io::copy(&mut file, &mut writer));
    command.finish()
}

#[test]
fn import_through_a_pipe_grows_until_the_domain_is_full() {
    let site = Site::start(48);
    import_through_a_pipe(&site, "fits", 29).result();
    assert_eq!(site.free_extents(), 19, "the extents that it got in advance are free again");
    import_through_a_pipe(&site, "large", 24).refusal().says(7, "NO_SPACE", &["san"]);
    assert_eq!(site.check().free.len(), 19);
    import_through_a_pipe(&site, "rest", 19).result();
    for disk in ["fits", "rest"] {
        site.assert_holds(disk, disk);
    }
    site.check();
    nothing_is_open(&site.sdm);
}

/// Waits until exactly these lost workers block space, and returns what `domain show` says about them.
#[track_caller]
fn await_blockers(site: &Site, workers: &[&str]) -> Vec<Value> {
    until(&format!("{workers:?} block space"), || {
        let mut found = site.done("domain show san")["block"]["blocked_space"].as_array().expect("a list").clone();
        found.sort_by_key(|space| text_of(space, "worker").to_owned());
        let is_expected = found.iter().map(|space| text_of(space, "worker")).eq(workers.iter().copied());
        let are_lost = found.iter().all(|space| space["worker_lost"] == true);
        if is_expected && are_lost { Ok(found) } else { Err(format!("{found:?}")) }
    })
}

#[test]
fn lost_hosts_block_space_until_they_return_or_are_confirmed_down() {
    const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
    let mut site = Site::with_topology(&Topology::standard().hosts(&HOSTS.map(|host| (host, &[][..]))).http(), 24);
    site.import("web", 4);
    for host in HOSTS {
        _ = site.done(&format!("worker drain {host}"));
    }
    let jobs = ["host-1", "host-2"].map(|host| {
        site.done(&format!("worker undrain {host}"));
        let begun = site.done(&format!("disk copy web of-{host} --limit 1KiB/s --no-wait"));
        let job = text_of(&begun["transaction"], "id").to_owned();
        until("the copy has begun", || match site.done(&format!("job show {job}")) {
            shown if shown["progress"].is_null() => Err(shown.to_string()),
            _ => Ok(()),
        });
        site.done(&format!("worker drain {host}"));
        job
    });
    site.done("worker undrain host-3");
    let pid = site.cluster.pid("host-1");
    let stopped = Stopped::new([vec![pid], children_of(pid)].concat());
    site.cluster.kill("host-2");

    let blocked = await_blockers(&site, &["host-1", "host-2"]);
    assert_eq!([&blocked[0]["bytes"], &blocked[1]["bytes"]], [4 * MIB; 2]);
    assert!(text_of(&await_check(&site.sdm, "SPACE_BLOCKED", true), "hint").contains("confirm-down"));
    for line in ["domain show san", "status", "explain domain/san", "explain worker/host-2"] {
        let shown = site.sdm.run_for_people(&split_arguments(line)).stdout;
        assert!(shown.contains("worker host-2 is lost and not fenced"), "{line}:\n{shown}");
    }
    let series = format!("sdm_domain_blocked_bytes{{domain=\"san\"}} {}", 8 * MIB);
    assert!(site.cluster.get("node-a", "/metrics").contains(&series), "no {series}");

    // The third host repeats both copies in other extents, and fills the rest of the domain.
    for job in &jobs {
        site.done(&format!("job limit {job} none"));
        site.done(&format!("job watch {job}"));
    }
    site.import("db", 4);
    site.done("gc run");
    let import = site.import_line("new", 8);
    let refused = site.refused(&import);
    assert!(refused.says(7, "NO_SPACE", &["blocked by worker"]).hint().contains("confirm-down"), "{refused:?}");

    stopped.resume();
    await_blockers(&site, &["host-2"]);
    follow(&site.sdm, text_of(&blocked[1], "hint"), "sdm worker confirm-down");
    assert_eq!(site.check().free.len(), 8);
    await_check(&site.sdm, "SPACE_BLOCKED", false);
    site.done(&import);
    for (disk, original) in [("of-host-1", "web"), ("of-host-2", "web"), ("db", "db"), ("new", "new")] {
        site.assert_holds(disk, original);
    }
    site.check();
    nothing_is_open(&site.sdm);
}
