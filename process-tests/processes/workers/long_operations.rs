//! Tests inspecting, interrupting and aborting an operation while it runs.

use crate::images::differing_bytes;
use crate::images::noise;
use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Held;
use sdm_test_cluster::Place;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::hold_export;
use sdm_test_cluster::hold_import;
use sdm_test_cluster::hold_move;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Scratch;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;

/// Two domains of a test's own, and a disk in the first that holds `file`.
struct Fixture {
    sdm: Sdm,
    from: String,
    to: String,
    target: PathBuf,
    file: PathBuf,
    work: Scratch,
}

fn fixture(cluster: &Cluster, name: &str) -> Fixture {
    let (from, to) = (format!("{name}-1"), format!("{name}-2"));
    cluster.make_domain(&from);
    let target = cluster.make_domain(&to);
    let work = Scratch::new("files");
    let file = noise(work.path(), name, 64);
    let sdm = cluster.sdm();
    sdm.done(&["disk", "import", text(&file), "--name", name, "--domain", &from, "--format", "raw"]);
    Fixture { sdm, from, to, target, file, work }
}

impl Fixture {
    fn hold_move(&self, cluster: &Cluster, disk: &str) -> (String, Held) {
        let to = Place { domain: &self.to, dir: &self.target };
        hold_move(cluster, &self.sdm, "host-1", disk, &self.from, to)
    }

    #[track_caller]
    fn disk_is(&self, disk: &str, domain: &str) {
        assert_eq!(self.sdm.done(&["disk", "show", disk])["domain"], domain);
        let exported = self.work.join("exported");
        self.sdm.done(&["disk", "export", disk, text(&exported), "--overwrite"]);
        assert_eq!(differing_bytes(&self.file, &exported), None, "{disk} is not what was imported");
    }
}

fn ended(sdm: &Sdm, id: &str, phase: &str) -> Value {
    until(&format!("{id} is {phase}"), || {
        let (txn, _) = txn_history(sdm, id);
        if txn["phase"] == phase { Ok(txn) } else { Err(txn.to_string()) }
    })
}

#[test]
fn ctrl_c_leaves_the_move_running() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "left-alone");
    let (id, held) = fixture.hold_move(&cluster, "left-alone");
    let Held { command, stopped, .. } = held;
    send(command.pid(), Signal::INT);
    let refused = command.finish().refusal();
    refused.says(130, "INTERRUPTED", &[&id, "continues"]);
    assert!(refused.hint().contains(&format!("sdm txn show {id}")), "{refused:?}");
    assert_eq!(txn_history(&fixture.sdm, &id).0["phase"], "running");
    stopped.resume();
    ended(&fixture.sdm, &id, "committed");
    fixture.disk_is("left-alone", "left-alone-2");
}

#[test]
fn ctrl_c_aborts_an_import_and_releases_its_resources() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "not-wanted");
    let file = noise(fixture.work.path(), "unwanted", 64);
    let dir = Place { domain: &fixture.to, dir: &fixture.target };
    let (id, held) = hold_import(&cluster, "host-1", &file, "unwanted", dir);
    let Held { command, stopped, .. } = held;
    send(command.pid(), Signal::INT);
    let refused = command.finish().refusal();
    refused.says(130, "INTERRUPTED", &[&id, "was aborted", "locks are released"]);
    let (txn, _) = txn_history(&fixture.sdm, &id);
    assert_eq!(txn["phase"], "aborted", "{txn}");
    let held: Vec<_> =
        list(&fixture.sdm, "lock").into_iter().filter(|lock| text_of(lock, "why").contains("unwanted")).collect();
    assert!(held.is_empty(), "{held:?}");
    stopped.resume();
    // The name is free immediately.
    let line =
        ["disk", "create", "unwanted", "--domain", &fixture.to, "--size", "1MiB", "--format", "raw", "--no-wait-lock"];
    fixture.sdm.done(&line);
}

#[test]
fn a_move_that_is_aborted_leaves_the_disk_where_it_was() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "aborted");
    let (id, held) = fixture.hold_move(&cluster, "aborted");
    let Held { command, stopped, temporary_name } = held;
    let aborted = fixture.sdm.done(&["txn", "abort", &id, "--reason", "second thoughts"]);
    assert_eq!(aborted["phase"], "aborted", "{aborted}");
    command.finish().refusal().says(8, "ABORTED", &["second thoughts"]);
    stopped.resume();
    let (_, history_lines) = txn_history(&fixture.sdm, &id);
    assert!(history_lines.iter().any(|line| line.contains("second thoughts")), "{history_lines:#?}");
    // A repeated abort changes nothing, and a committed operation cannot be aborted.
    assert_eq!(fixture.sdm.done(&["txn", "abort", &id])["phase"], "aborted");
    fixture.disk_is("aborted", "aborted-1");
    fixture.sdm.done(&["gc", "run"]);
    assert!(!dot_names(&fixture.target).contains(&temporary_name), "half a copy is there");
    let done = request_id(&fixture.sdm);
    fixture.sdm.done(&["disk", "move", "aborted", "--to", "aborted-2", "--request-id", &done]);
    let refused = fixture.sdm.refused(&["txn", "abort", &done]);
    refused.says(5, "TXN_COMMITTED", &[&done]);
    fixture.disk_is("aborted", "aborted-2");
}

#[test]
fn no_wait_returns_the_started_transaction() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "not-waited");
    let id = request_id(&fixture.sdm);
    let line = ["disk", "move", "not-waited", "--to", "not-waited-2", "--no-wait", "--request-id", &id];
    let begun = fixture.sdm.done(&line);
    assert_eq!(begun["transaction"]["id"], id.as_str(), "{begun}");
    assert!(["running", "committed"].contains(&text_of(&begun["transaction"], "phase")), "{begun}");
    ended(&fixture.sdm, &id, "committed");
    assert_eq!(fixture.sdm.done(&line)["transaction"]["phase"], "committed");
    fixture.disk_is("not-waited", "not-waited-2");
    let left = fixture.sdm.done(&["gc", "run", "--no-wait"]);
    assert!(left["items"].is_array(), "{left}");
}

#[test]
fn running_operation_is_listed_as_transaction_job_and_lock() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "looked-at");
    let (id, held) = fixture.hold_move(&cluster, "looked-at");
    let sdm = &fixture.sdm;
    let open = items(&sdm.done(&["txn", "list", "--open"]));
    let txn = open.iter().find(|txn| txn["id"] == id.as_str()).expect("it is open");
    assert_eq!(text_of(txn, "summary"), "move disk looked-at from looked-at-1 to looked-at-2");
    let job = list(sdm, "job").into_iter().find(|job| job["transaction_id"] == id.as_str()).expect("it has a job");
    assert_eq!((&job["worker"], &job["attempt"]), (&"host-1".into(), &1.into()), "{job}");
    assert_eq!(job["total_bytes"], 64 << 20, "{job}");
    let lock = list(sdm, "lock").into_iter().find(|lock| lock["owner_id"] == id.as_str()).expect("it has a lock");
    let modes: Vec<&str> = items_of(&lock, "resources").iter().map(|of| text_of(of, "mode")).collect();
    assert_eq!(modes, ["IX", "IX", "X"], "{lock}");
    for noun in ["txn", "job", "lock"] {
        let shown = sdm.run_for_people(&[noun, "list"]);
        assert!(shown.code == 0 && shown.stdout.contains("looked-at"), "{shown:?}");
    }
    let shown = sdm.run_for_people(&["txn", "show", &id]);
    for part in ["looked-at", "running", "host-1", "attempt"] {
        assert!(shown.stdout.contains(part), "no {part} in {}", shown.stdout);
    }
    held.resume().finish().result();
}

fn items_of<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map(Vec::as_slice).unwrap_or_default()
}

#[test]
fn waiting_command_shows_the_lock_holder() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "told");
    let (id, held) = fixture.hold_move(&cluster, "told");
    let over = fixture.sdm.run_for_people(&["disk", "delete", "told", "--wait-lock", "1s"]);
    assert_eq!((over.code, over.stdout.as_str()), (5, ""), "{over:?}");

    let (own_id, stderr) = (request_id(&fixture.sdm), fixture.work.join("stderr"));
    let line = ["disk", "delete", "told", "--wait-lock", "1h", "--request-id", &own_id];
    let waiting = fixture.sdm.start_with(&[], &line, |command| {
        command.stderr(std::fs::File::create(&stderr).expect("it is created"));
    });
    until("the command names the holder", || {
        let shown = std::fs::read_to_string(&stderr).expect("it is there");
        let is_named = shown.lines().any(|line| !line.starts_with("error") && line.contains(&id));
        if is_named { Ok(()) } else { Err(shown) }
    });
    fixture.sdm.done(&["txn", "abort", &own_id, "--reason", "seen enough"]);
    let aborted = waiting.finish();
    assert_eq!((aborted.code, aborted.stdout.as_str()), (8, ""), "{aborted:?}");
    held.resume().finish().result();
    fixture.disk_is("told", "told-2");
}

#[test]
fn interrupted_command_aborts_operations_that_depend_on_it() {
    let cluster = Shared::cluster();
    let fixture = fixture(&cluster, "cut");
    // The file changes during the upload, so the result would match neither version.
    let file = noise(fixture.work.path(), "changing", 64);
    let target = cluster.path("cut-1").join(text_of(&fixture.sdm.done(&["domain", "show", "cut-1"]), "id"));
    let (id, held) = hold_import(&cluster, "host-1", &file, "changing", Place { domain: "cut-1", dir: &target });
    std::fs::File::options().write(true).open(&file).expect("it is there").set_len(1 << 20).expect("it is cut");
    let refused = held.resume().finish().refusal();
    refused.states(5, "FILE_CHANGED", &[text(&file)]);
    let txn = ended(&fixture.sdm, &id, "aborted");
    assert!(!names(&list(&fixture.sdm, "disk")).contains(&"changing".to_owned()), "{txn}");

    // The export's destination directory is removed.
    let exports = Scratch::new("exports");
    let dir = exports.dir("gone");
    let (command, stopped, _) = hold_export(&fixture.sdm, "cut", &dir);
    std::fs::rename(&dir, exports.join("elsewhere")).expect("it is renamed");
    stopped.resume();
    let over = command.finish();
    assert!(over.code == 0 || !over.stderr.contains("panicked"), "{over:?}");
    assert!(!Path::new(&dir).exists());
    until("the disk is unlocked", || {
        let locks: Vec<_> =
            list(&fixture.sdm, "lock").into_iter().filter(|lock| text_of(lock, "why").contains("disk cut")).collect();
        if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
    });
    fixture.disk_is("cut", "cut-1");
}
