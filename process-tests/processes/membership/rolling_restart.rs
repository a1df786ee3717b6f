//! Rolling restarts and upgrades under load. No command may fail, whichever member receives it.

use crate::images::differing_bytes;
use crate::images::noise;
use crate::luns::Kind;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::Stopped;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::skip;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// What clients did while members came and went.
#[derive(Default)]
struct Load {
    over: AtomicBool,
    done: AtomicUsize,
    failed: std::sync::Mutex<Vec<String>>,
}

impl Load {
    /// Runs commands until it is over, each with other members first.
    fn run(&self, sdm: &Sdm, command: impl Fn(usize) -> Vec<String>) {
        let mut iteration = 0;
        while !self.over.load(Ordering::Relaxed) {
            let mut sdm = sdm.clone();
            let count = sdm.endpoints.len();
            sdm.endpoints.rotate_left(iteration % count);
            let arguments = command(iteration);
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let finished = sdm.run(&arguments);
            if finished.code == 0 {
                self.done.fetch_add(1, Ordering::Relaxed);
            } else {
                self.failed.lock().expect("no thread panicked").push(format!("{finished:?}"));
            }
            iteration += 1;
        }
    }

    fn assert_none_failed(&self) {
        let failed = self.failed.lock().expect("no thread panicked");
        assert!(failed.is_empty(), "{} failed: {}", failed.len(), failed.join("\n"));
    }

    /// Waits until so many more were done: the members that run serve.
    fn resume(&self, count: usize) {
        let begin = self.done.load(Ordering::Relaxed);
        until("the clients go on", || {
            let done = self.done.load(Ordering::Relaxed) - begin;
            let failed = self.failed.lock().expect("no thread panicked").len();
            if done >= count || failed > 0 { Ok(()) } else { Err(format!("{done} of {count} commands")) }
        });
    }
}

/// Ends the load with the test, also where that fails.
struct Ends<'a>(&'a Load);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.over.store(true, Ordering::Relaxed);
    }
}

/// Interrupts `sdm bench locks` and checks that none of its requests failed.
pub fn finish_bench(mut locks: Started) {
    send(locks.pid(), rustix::process::Signal::INT);
    until("the lock clients have ended", || if locks.is_running() { Err("not yet".to_owned()) } else { Ok(()) });
    let locked: serde_json::Value = serde_json::from_str(&locks.finish().stdout).expect("figures");
    assert!(locked["ops"].as_u64() > Some(0) && locked["errors"] == 0, "{locked}");
}

/// Names a binary of an earlier release. `.ci/long` builds each.
const OLDER_BINARY: &str = "SDM_OLDER_BINARY";

/// The feature level that the cluster is at.
pub fn level(sdm: &Sdm) -> u64 {
    sdm.done(&["status"])["feature_level"].as_u64().expect("a level")
}

/// The highest feature level that every member knows.
fn supported(sdm: &Sdm) -> u64 {
    let known = list(sdm, "member").into_iter();
    known.map(|member| member["feature_level_max"].as_u64().expect("a level")).min().expect("a member")
}

/// The number of entries between state hashes, which no release may change.
const STATE_HASH_EVERY: u64 = 4_096;

/// Waits until the log has grown by this many intervals between state hashes.
pub fn pass_hash_points(sdm: &Sdm, count: u64) {
    let index = || sdm.done(&["status"])["revision"].as_u64().expect("an index");
    let mut seen = index();
    let target = seen + count * STATE_HASH_EVERY;
    // The deadline is for progress, because an unoptimized release on a busy machine commits few entries per second.
    while seen < target {
        seen = until("the log grows", || match index() {
            now if now >= target.min(seen + 100) => Ok(now),
            now => Err(format!("it is at {now} of {target}")),
        });
    }
}

pub fn stop(cluster: &mut Cluster, name: &str) {
    send(cluster.pid(name), rustix::process::Signal::TERM);
    let status =
        cluster.process(name).expect("it runs").wait_for_exit(Duration::from_secs(30)).expect("it exits by itself");
    assert_eq!(status.code(), Some(0), "{name}: {}", cluster.read_log(name));
    cluster.kill(name);
}

pub fn start(cluster: &mut Cluster, name: &str, binary: Option<&PathBuf>) {
    cluster.use_binary(binary.cloned());
    cluster.start_node(name);
    cluster.await_members(3);
}

pub fn older_binary() -> Option<PathBuf> {
    let older = std::env::var_os(OLDER_BINARY).map(PathBuf::from);
    if older.is_none() {
        skip::missing(&format!("{OLDER_BINARY} names no binary of an earlier release"));
    }
    older
}

/// Creates the disk `db` in a block domain, and a replica of it with one point.
fn create_replicated_block_disk(cluster: &Cluster) {
    let sdm = cluster.sdm();
    Kind::Block.make_domain(cluster, "san", 32);
    cluster.await_reach("san", &["host-1"]);
    let image = noise(cluster.scratch().path(), "db", 2);
    sdm.done(&["disk", "import", text(&image), "--name", "db", "--domain", "san", "--format", "raw"]);
    sdm.done(&split_arguments("replica create nightly --disks db --to share-1 --keep 10"));
    sdm.done(&["replica", "sync", "nightly"]);
}

/// Adds a point to that replica, and checks the bytes of the disk and of every point.
fn check_replicated_block_disk(cluster: &Cluster) {
    let sdm = cluster.sdm();
    cluster.await_reach("san", &["host-1"]);
    assert_eq!(sdm.done(&["replica", "sync", "nightly"])["point"]["method"], "increment");
    let exported = cluster.path("exported");
    let assert_holds_image = |source: &[&str]| {
        sdm.done(
            &[&["disk", "export"], source, &[text(&exported), "--collapse", "--format=raw", "--overwrite"]].concat(),
        );
        assert_eq!(differing_bytes(&cluster.path("db"), &exported), None, "{source:?}");
    };
    assert_holds_image(&["db"]);
    let replica = sdm.done(&["replica", "show", "nightly"]);
    for point in replica["points"].as_array().expect("a replica has points") {
        assert_holds_image(&["nightly.db", "--snapshot", text_of(point, "name")]);
    }
    sdm.done(&["domain", "check", "san", "--hash"]);
}

#[test]
fn upgrade_from_level_7_waits_for_the_lease_of_the_released_leader() {
    let Some(older) = older_binary() else { return };
    let mut cluster = Cluster::start_with(&Topology::three_members().hosts(&[]), Some(older));
    let upgraded = ["node-b", "node-c"];
    for name in upgraded {
        stop(&mut cluster, name);
        start(&mut cluster, name, None);
    }
    if cluster.leader() != "node-a" {
        cluster.sdm().done(&["member", "transfer-leader", "--to", "node-a"]);
    }
    let stopped = Stopped::new(vec![cluster.pid("node-a")]);
    assert_eq!(cluster.sdm_at(&upgraded).run(&["lock", "acquire", "after", "--", "true"]).code, 0);
    let logs: String = upgraded.iter().map(|name| cluster.read_log(name)).collect();
    assert!(!logs.contains("the leader is silent"), "{logs}");
    stopped.resume();
    cluster.await_members(3);
}

#[test]
fn upgrade_from_a_release_goes_member_by_member_and_no_command_fails() {
    let Some(older) = older_binary() else { return };
    let mut cluster = Cluster::start_with(&Topology::three_members(), Some(older.clone()));
    cluster.make_domain("share-1");
    let (load, sdm) = (Load::default(), cluster.sdm());
    let before = level(&sdm);
    let has_block_domains = before >= u64::from(LEVEL_9);
    if has_block_domains {
        create_replicated_block_disk(&cluster);
    }
    let locks = sdm.start(&["bench", "locks", "--clients", "16", "--seconds", "3600"]);
    std::thread::scope(|scope| {
        let _ends = Ends(&load);
        let (load, sdm) = (&load, &sdm);
        scope.spawn(move || {
            load.run(sdm, |iteration| {
                let name = format!("disk-{iteration}");
                ["disk", "create", &name, "--domain", "share-1", "--size", "1M"].map(str::to_owned).to_vec()
            });
        });
        scope.spawn(move || load.run(sdm, |_| ["domain", "list"].map(str::to_owned).to_vec()));
        pass_hash_points(sdm, 2);
        stop(&mut cluster, "node-a");
        start(&mut cluster, "node-a", None);
        pass_hash_points(sdm, 2);

        // A released member that installs a snapshot from an upgraded leader gets the new wording with it. It must
        // not be found to differ from the other released member.
        sdm.done(&["member", "transfer-leader", "--to", "node-a"]);
        if has_block_domains {
            // An upgraded leader, released followers and a released worker take part in this sync.
            check_replicated_block_disk(&cluster);
        }
        stop(&mut cluster, "node-b");
        pass_hash_points(sdm, 12);
        start(&mut cluster, "node-b", Some(&older));
        until("the released member installs a snapshot", || {
            let log = cluster.read_log("node-b");
            if log.contains("snapshot installed") { Ok(()) } else { Err(log) }
        });

        for name in ["node-c", "node-b"] {
            pass_hash_points(sdm, 2);
            assert_eq!(level(sdm), before, "a released member still runs");
            stop(&mut cluster, name);
            start(&mut cluster, name, None);
        }
        until("the level rises", || match (level(sdm), supported(sdm)) {
            (now, known) if now == known && now > before => Ok(()),
            (now, known) => Err(format!("it is {now} of {known}")),
        });
        pass_hash_points(sdm, 3);
        load.resume(3);
    });
    load.assert_none_failed();
    stop(&mut cluster, "host-1");
    start(&mut cluster, "host-1", None);
    cluster.await_reach("share-1", &["host-1"]);
    sdm.done(&["snapshot", "create", "disk-0", "upgraded"]);
    sdm.done(&["domain", "check", "share-1"]);
    if has_block_domains {
        check_replicated_block_disk(&cluster);
    }
    finish_bench(locks);
    until("all members have the same state hash", || {
        let hashes: Vec<_> = list(&sdm, "member").iter().map(|member| member["state_hash"].to_string()).collect();
        let agree = hashes.len() == 3 && hashes.iter().all(|hash| hash.len() > 64 && *hash == hashes[0]);
        if agree { Ok(()) } else { Err(format!("{hashes:?}")) }
    });
    // There is no way back, and the earlier build says so.
    let name = "node-b";
    let dir = cluster.path(name);
    cluster.kill(name);
    let back = Command::new(older)
        .args(["coordinator", "--name", name, "--listen", "127.0.0.1:0", "--data-dir"])
        .arg(dir)
        .output();
    let back = back.expect("it runs");
    let log = String::from_utf8_lossy(&back.stderr);
    assert!(!back.status.success() && log.contains("newer"), "{log}");
}

#[test]
fn no_command_fails_while_every_member_is_restarted_and_one_is_killed() {
    let mut cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    let load = Load::default();
    let sdm = cluster.sdm();
    // Clients that stay: their sessions and their streams go from member to member.
    let locks = sdm.start(&["bench", "locks", "--clients", "4", "--seconds", "3600"]);
    std::thread::scope(|scope| {
        let _ends = Ends(&load);
        let owned = |line: &[&str]| line.iter().map(|argument| (*argument).to_owned()).collect::<Vec<String>>();
        let (load, sdm) = (&load, &sdm);
        scope.spawn(move || {
            load.run(sdm, |iteration| {
                owned(&["disk", "create", &format!("disk-{iteration}"), "--domain", "share-1", "--size", "1M"])
            });
        });
        scope.spawn(move || load.run(sdm, |_| owned(&["request-id"])));
        scope.spawn(move || load.run(sdm, |_| owned(&["disk", "list"])));
        load.resume(6);
        for name in ["node-a", "node-b", "node-c"] {
            stop(&mut cluster, name);
            load.resume(3);
            cluster.start_node(name);
            cluster.await_members(3);
            load.resume(3);
        }
        let leader = cluster.leader();
        cluster.kill(&leader);
        load.resume(6);
        cluster.start_node(&leader);
        cluster.await_members(3);
    });
    finish_bench(locks);
    load.assert_none_failed();
}

#[test]
fn a_cluster_moves_from_a_secret_to_tls_and_no_command_fails() {
    let mut cluster = Cluster::start(&Topology::three_members().hosts(&[("host-1", &[]), ("host-2", &[])]).secret());
    cluster.make_domain("share-1");
    let (load, plain) = (Load::default(), cluster.sdm());
    let sdm = Sdm { tls: Some(cluster.identity(Role::Admin, "root")), ..plain.clone() };
    let unfinished = || sdm.done(&["status"])["checks"].to_string().matches("PLAIN_TEXT_ACCEPTED").count();
    let nodes = ["node-a", "host-1", "node-b", "node-c", "host-2"];
    let restart = |cluster: &mut Cluster, name: &str| {
        stop(cluster, name);
        start(cluster, name, None);
        if name.starts_with("host-") {
            cluster.await_reach("share-1", &[name]);
        }
        load.resume(2);
    };
    let locks = sdm.start(&["bench", "locks", "--clients", "3", "--seconds", "3600"]);
    std::thread::scope(|scope| {
        let _ends = Ends(&load);
        scope.spawn(|| {
            load.run(&sdm, |iteration| {
                let name = format!("disk-{iteration}");
                ["disk", "create", &name, "--domain", "share-1", "--size", "1M"].map(str::to_owned).to_vec()
            });
        });
        assert_eq!(unfinished(), 0);
        for name in nodes {
            let identity = cluster.identity(if name.starts_with("host-") { Role::Worker } else { Role::Member }, name);
            cluster.arguments_mut(name).extend(["--tls-dir".to_owned(), text(&identity).to_owned()]);
            restart(&mut cluster, name);
            plain.done(&["disk", "list"]);
        }
        assert_eq!(unfinished(), nodes.len());
        // Having a TLS port does not make the secret optional.
        Sdm { secret: None, ..plain.clone() }.refused(&["status"]).says(6, "BAD_SECRET", &[]);
        let dir = cluster.path("eve");
        let issue = ["cert", "issue", "eve", "--role", "admin", "--dir", text(&dir)];
        plain.refused(&issue).says(6, "TLS_REQUIRED", &["certificate"]);
        plain.refused(&["cert", "token", "create"]).says(6, "TLS_REQUIRED", &["join token"]);
        cluster.switch_commands_to_tls();
        for name in nodes {
            let arguments = cluster.arguments_mut(name);
            let at = arguments.iter().position(|argument| argument == "--secret-file").expect("a secret");
            arguments.drain(at..at + 2);
            restart(&mut cluster, name);
        }
    });
    finish_bench(locks);
    load.assert_none_failed();
    assert_eq!(unfinished(), 0);
    plain.refused(&["status"]).says(6, "TLS_REQUIRED", &[]);
}
