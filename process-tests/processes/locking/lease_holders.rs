//! Tests the worker's side of sanlock against real daemons, one for each worker. They have no watchdog, so automatic
//! fencing is tested in the lab.

use crate::images::differing_bytes;
use crate::images::noise;
use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::NEEDS_SANLOCK;
use sdm_test_processes::Sanlock;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;
use serde_json::Value;
use std::path::PathBuf;

const HOSTS: [&str; 2] = ["host-1", "host-2"];
const ENABLE: &[&str] = &["domain", "sanlock", "enable", "d1", "--io-timeout", "1s"];

/// Two workers and the domain d1, whose disk `vm` has a snapshot and is older than the lockspace.
struct World {
    cluster: Cluster,
    sdm: Sdm,
    directory: PathBuf,
    content: PathBuf,
}

impl World {
    fn new() -> Self {
        let cluster = Cluster::start(&Topology::standard().hosts(&[("host-1", &[]), ("host-2", &[])]));
        let (directory, sdm) = (cluster.make_domain("d1"), cluster.sdm());
        cluster.await_reach("d1", &HOSTS);
        let content = noise(cluster.scratch().path(), "content", 8);
        sdm.done(&["disk", "import", text(&content), "--name", "vm", "--domain", "d1", "--format", "raw"]);
        sdm.done(&["snapshot", "create", "vm", "base"]);
        Self { cluster, sdm, directory, content }
    }

    /// Starts both daemons, enables sanlock, and waits until both workers have joined.
    fn joined() -> (Self, [Sanlock; 2]) {
        let world = Self::new();
        let daemons = HOSTS.map(|host| world.daemon(host));
        world.sdm.done(ENABLE);
        for host in HOSTS {
            _ = world.host(host);
        }
        (world, daemons)
    }

    fn daemon(&self, host: &str) -> Sanlock {
        Sanlock::start(&self.cluster.sanlock_dir(host))
    }

    fn domain_id(&self) -> &str {
        self.directory.file_name().and_then(|name| name.to_str()).expect("an id")
    }

    fn ids(&self) -> String {
        format!("{}/dom_md/ids", self.directory.display())
    }

    /// The lockspace in sanlock's notation.
    fn lockspace(&self, host_id: u64) -> String {
        format!("{}:{host_id}:{}:0", self.domain_id(), self.ids())
    }

    /// The id and the lease file of the disk's leaf.
    fn leaf(&self) -> (String, String) {
        let disk = self.sdm.done(&["disk", "show", "vm"]);
        let leaf = disk["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a leaf");
        (text_of(leaf, "id").to_owned(), format!("{}.lease", text_of(leaf, "path")))
    }

    #[track_caller]
    fn lockspace_where(&self, host: &str, what: &str, is: impl Fn(&Value) -> bool) -> Value {
        until(&format!("{host} {what}"), || {
            let shown = self.sdm.done(&["worker", "show", host])["lockspaces"][0].clone();
            if is(&shown) { Ok(shown) } else { Err(shown.to_string()) }
        })
    }

    /// Waits until the worker has joined, and returns its host id and generation.
    #[track_caller]
    fn host(&self, host: &str) -> (u64, u64) {
        let shown = self.lockspace_where(host, "has joined", |shown| shown["state"] == "joined");
        assert_eq!(shown["watchdog"], false, "{shown}");
        shown["host_id"].as_u64().zip(shown["generation"].as_u64()).expect("numbers")
    }

    #[track_caller]
    fn fails_to_join(&self, host: &str, reason: &str, mention: &str) {
        self.lockspace_where(host, &format!("fails with {reason}: {mention}"), |shown| {
            let shown = shown.to_string();
            shown.contains(reason) && shown.contains(mention)
        });
    }

    /// Starts a merge on host-1 that would take hours, and returns its transaction and the process that holds its lease.
    fn start_merge(&self, daemon: &Sanlock) -> (String, u32) {
        self.sdm.done(&["worker", "drain", "host-2"]);
        let line = ["snapshot", "delete", "vm", "base", "--in-place", "--yes", "--limit", "1KiB/s", "--no-wait"];
        let txn = text_of(&self.sdm.done(&line)["transaction"], "id").to_owned();
        let (volume, file) = self.leaf();
        let holder = until("the daemon shows the volume lease", || {
            let status = daemon.run(&["client", "status"]);
            let line =
                status.lines().find(|line| line.starts_with(&format!("r {}:{volume}:{file}:0:", self.domain_id())));
            line.and_then(|line| line.rsplit_once(" p ")?.1.trim().parse().ok()).ok_or_else(|| status.clone())
        });
        self.sdm.done(&["worker", "undrain", "host-2"]);
        (txn, holder)
    }

    #[track_caller]
    fn await_line(&self, txn: &str, part: &str) {
        until(&format!("the history says {part:?}"), || {
            let (_, lines) = txn_history(&self.sdm, txn);
            if lines.iter().any(|line| line.contains(part)) { Ok(()) } else { Err(lines.join("\n")) }
        });
    }

    #[track_caller]
    fn await_commit(&self, txn: &str) {
        until("the transaction commits", || match txn_history(&self.sdm, txn) {
            (shown, _) if shown["phase"] == "committed" => Ok(()),
            (_, lines) => Err(lines.join("\n")),
        });
    }

    #[track_caller]
    fn finish_merge(&self, txn: &str) {
        self.sdm.done(&["job", "limit", txn, "none"]);
        self.await_commit(txn);
        let exported = self.content.with_extension("exported");
        self.sdm.done(&["disk", "export", "vm", text(&exported), "--format", "raw"]);
        assert_eq!(differing_bytes(&self.content, &exported), None);
    }

    fn stop(&mut self, host: &str) {
        send(self.cluster.pid(host), Signal::TERM);
        assert!(
            self.cluster.process(host).expect("it runs").wait_for_exit(TIMEOUT).expect("it exits by itself").success()
        );
        self.cluster.kill(host);
    }
}

/// The name, host id and generation of each record that is not free, by `sanlock direct dump`.
fn owners(daemon: &Sanlock, file: &str) -> Vec<(String, (u64, u64))> {
    let owner = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        let (timestamp, host) = (number(3)?, (number(4)?, number(5)?));
        (timestamp > 0).then(|| (fields[2].to_owned(), host))
    };
    let mut owners: Vec<_> = daemon.run(&["direct", "dump", file]).lines().filter_map(owner).collect();
    owners.sort();
    owners
}

#[track_caller]
fn await_no_lockspace(daemon: &Sanlock) {
    until("the daemon has left the lockspace", || match daemon.run(&["client", "status"]) {
        status if status.contains("\ns ") => Err(status),
        _ => Ok(()),
    });
}

#[test]
fn sanlock_agrees_with_sdm_through_restarts_until_it_is_disabled() {
    if !ready("sanlock_agrees_with_sdm_through_restarts_until_it_is_disabled", NEEDS_SANLOCK) {
        return;
    }
    let (mut world, daemons) = World::joined();
    let hosts = HOSTS.map(|host| world.host(host));
    for (daemon, (host_id, _)) in daemons.iter().zip(hosts) {
        let status = daemon.run(&["client", "status"]);
        assert!(status.contains(&format!("\ns {}\n", world.lockspace(host_id))), "{status}");
    }
    let names = HOSTS.map(|host| format!("sl-{host}"));
    assert_eq!(owners(&daemons[0], &world.ids()), names.into_iter().zip(hosts).collect::<Vec<_>>());

    let (txn, holder) = world.start_merge(&daemons[0]);
    let (volume, file) = world.leaf();
    assert!(children_of(world.cluster.pid("host-1")).contains(&holder), "an I/O process holds the lease");
    assert_eq!(owners(&daemons[1], &file), [(volume, hosts[0])]);
    world.finish_merge(&txn);
    assert_eq!(owners(&daemons[1], &world.leaf().1), []);

    // A restart after a crash keeps the generation.
    world.cluster.kill("host-1");
    world.cluster.start_node("host-1");
    world.cluster.await_worker("host-1");
    assert_eq!(world.host("host-1"), hosts[0]);

    // A worker that was down meanwhile leaves when it returns.
    world.cluster.kill("host-2");
    world.sdm.done(&["domain", "sanlock", "disable", "d1"]);
    world.cluster.start_node("host-2");
    for daemon in &daemons {
        await_no_lockspace(daemon);
    }
}

#[test]
fn a_held_lease_stops_a_second_writer() {
    if !ready("a_held_lease_stops_a_second_writer", NEEDS_SANLOCK) {
        return;
    }
    let (world, [_own, other]) = World::joined();
    let held = format!("host id {} is alive and holds it", world.host("host-2").0);
    world.sdm.done(&["worker", "drain", "host-2"]);
    // This also creates the volume's lease file.
    world.sdm.done(&["disk", "resize", "vm", "16MiB"]);
    let (volume, file) = world.leaf();
    let image = || std::fs::read(file.trim_end_matches(".lease")).expect("the leaf is readable");
    let before = image();
    let holder = other.hold(&format!("{}:{volume}:{file}:0", world.domain_id()));
    let resize = world.sdm.done(&["disk", "resize", "vm", "32MiB", "--no-wait"]);
    let txn = text_of(&resize["transaction"], "id");
    world.await_line(txn, &format!("worker host-1 cannot hold the lease of volume {volume}: {held}"));
    assert!(image() == before, "the volume changed while another host held its lease");
    drop(holder);
    world.await_commit(txn);
    assert!(image() != before);

    let metadata = || std::fs::read_to_string(world.directory.join("dom_md/metadata")).expect("metadata");
    let holder = other.hold(&format!("{}:SDM:{}/dom_md/leases:1048576", world.domain_id(), world.directory.display()));
    world.sdm.done(&["domain", "rename", "d1", "renamed"]);
    until("the worker meets the domain lease", || match world.cluster.read_log("host-1") {
        log if log.contains(&format!("the lease of domain {}: {held}", world.domain_id())) => Ok(()),
        log => Err(log),
    });
    assert!(metadata().contains("DESCRIPTION=d1\n"), "{}", metadata());
    drop(holder);
    until(
        "the name is written",
        || if metadata().contains("DESCRIPTION=renamed\n") { Ok(()) } else { Err(metadata()) },
    );
}

#[test]
fn a_missing_or_killed_daemon_stops_the_work_until_it_returns() {
    if !ready("a_missing_or_killed_daemon_stops_the_work_until_it_returns", NEEDS_SANLOCK) {
        return;
    }
    let world = World::new();
    let refused = world.sdm.refused(ENABLE);
    assert_eq!(refused.reason(), "SANLOCK_UNAVAILABLE", "{}", refused.message());
    assert!(refused.message().contains("sanlock.sock is not running"), "{}", refused.message());
    assert!(refused.hint().contains("systemctl start"), "{}", refused.hint());

    let daemon = world.daemon("host-1");
    world.sdm.done(ENABLE);
    world.fails_to_join("host-2", "SANLOCK_UNAVAILABLE", "is not running");
    let (host_id, generation) = world.host("host-1");
    let (txn, holder) = world.start_merge(&daemon);
    drop(daemon);
    // The daemon "is not running", or it "closed the connection" if it died before it answered the holder.
    world.await_line(&txn, "sanlock.sock");
    assert!(!children_of(world.cluster.pid("host-1")).contains(&holder), "the process outlived its lease");
    world.fails_to_join("host-1", "SANLOCK_UNAVAILABLE", "is not running");

    // The process may have left unsynced writes, so the merge stays with its host.
    let _other = world.daemon("host-2");
    world.host("host-2");
    let (_, lines) = txn_history(&world.sdm, &txn);
    assert!(!lines.iter().any(|line| line.contains("assigned to worker host-2")), "{lines:#?}");

    let _daemon = world.daemon("host-1");
    assert_eq!(world.host("host-1"), (host_id, generation + 1));
    world.finish_merge(&txn);
}

#[test]
fn a_hung_daemon_is_reported_and_a_dropped_lockspace_is_joined_again() {
    if !ready("a_hung_daemon_is_reported_and_a_dropped_lockspace_is_joined_again", NEEDS_SANLOCK) {
        return;
    }
    let (world, [dropped, hung]) = World::joined();
    let _hung = Stopped::new(vec![hung.pid()]);
    let (host_id, generation) = world.host("host-1");
    let (txn, _) = world.start_merge(&dropped);
    // This kills the holder, as the loss of the storage does.
    dropped.run(&["client", "rem_lockspace", "-s", &world.lockspace(host_id)]);
    world.await_line(&txn, &format!("sanlock dropped host id {host_id} from the lockspace"));
    world.lockspace_where("host-1", "has rejoined", |shown| shown["generation"] == generation + 1);
    world.fails_to_join("host-2", "SANLOCK_UNAVAILABLE", "did not respond within 5 s");
    world.finish_merge(&txn);
}

#[test]
fn a_host_without_a_watchdog_is_not_fenced_automatically() {
    if !ready("a_host_without_a_watchdog_is_not_fenced_automatically", NEEDS_SANLOCK) {
        return;
    }
    let (mut world, [daemon, _other]) = World::joined();
    let (txn, _) = world.start_merge(&daemon);
    world.stop("host-1");
    await_no_lockspace(&daemon);
    until("host-2 reports that host-1 has left", || match world.cluster.read_log("host-2") {
        log if log.contains("state: Free") => Ok(()),
        log => Err(log),
    });
    // host-2 sends its answer to this after that report.
    world.sdm.done(&["disk", "create", "later", "--domain", "d1", "--size", "1MiB"]);
    let worker = world.sdm.done(&["worker", "show", "host-1"]);
    assert_eq!(worker["leases"][0]["fencing"], "no_watchdog", "{worker}");
    let (_, lines) = txn_history(&world.sdm, &txn);
    assert!(!lines.iter().any(|line| line.contains("assigned to worker host-2")), "{lines:#?}");

    let session = text_of(&worker, "session_id");
    world.sdm.done(&["worker", "confirm-down", "host-1", "--session", session, "--reason", "it was stopped"]);
    world.finish_merge(&txn);
}

/// A host id that another host uses is left out, because sanlock watches it for over a minute before it says so.
#[test]
fn each_reason_not_to_join_is_named() {
    if !ready("each_reason_not_to_join_is_named", NEEDS_SANLOCK) {
        return;
    }
    let mut world = World::new();
    let first = world.daemon("host-1");
    world.sdm.done(ENABLE);
    let (host_id, _) = world.host("host-1");

    let second = world.cluster.sanlock_dir("host-2");
    std::os::unix::fs::symlink(world.cluster.sanlock_dir("host-1"), &second).expect("a link");
    world.fails_to_join("host-2", "HOST_ID_IN_USE", &format!("in the lockspace as host id {host_id}"));
    world.cluster.kill("host-2");

    let away = world.directory.join("dom_md/away");
    std::fs::rename(world.ids(), &away).expect("the file is renamed");
    first.run(&["client", "rem_lockspace", "-s", &world.lockspace(host_id)]);
    world.fails_to_join("host-1", "LOCKSPACE_UNUSABLE", &format!("cannot open {}", world.ids()));
    std::fs::write(world.ids(), "").expect("an empty file");
    world.fails_to_join("host-1", "LOCKSPACE_UNUSABLE", "finds no valid lease record");
    // This follows the hint.
    world.sdm.done(&["domain", "sanlock", "disable", "d1"]);
    world.sdm.done(ENABLE);
}
