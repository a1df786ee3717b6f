//! Tests the `sdm lock` commands with real processes: disks locked by a script, commands that run under a lock token,
//! and explaining, releasing and breaking locks.

use crate::images::noise;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Place;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::hold_move;
use sdm_test_cluster::list;
use sdm_test_cluster::program;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Scratch;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;
use std::sync::LazyLock;

/// A script that reports its start and runs until it is terminated.
const HOLD: &str =
    "echo $SDM_LOCK_SESSION > \"$1.new\" && mv \"$1.new\" \"$1\"; while [ ! -e \"$2\" ]; do sleep 0.1; done";

/// Starts a command under a lock, and also returns its session.
fn hold(sdm: &Sdm, dir: &Scratch, name: &str, resources: &[&str]) -> (Started, String) {
    let (session, stop) = (dir.join(&format!("{name}.session")), dir.join(&format!("{name}.stop")));
    let mut line = vec!["lock", "acquire", "--wait", "1h"];
    line.extend(resources);
    line.extend(["--", "sh", "-c", HOLD, "sh", text(&session), text(&stop)]);
    let started = sdm.start(&line);
    let session = until("the lock is held", || {
        std::fs::read_to_string(&session).map(|contents| contents.trim().to_owned()).map_err(|error| error.to_string())
    });
    (started, session)
}

fn let_go(dir: &Scratch, name: &str) {
    std::fs::write(dir.join(&format!("{name}.stop")), "").expect("the directory is writable");
}

/// The id of the lock set that holds this resource.
#[track_caller]
fn lock_on(sdm: &Sdm, name: &str) -> String {
    let named = |lock: &Value| lock["names"].as_array().is_some_and(|names| names.iter().any(|own| own == name));
    let held = |lock: &Value| lock["state"] != "waiting";
    let locks = list(sdm, "lock");
    let lock = locks.iter().find(|lock| named(lock) && held(lock));
    text_of(lock.unwrap_or_else(|| panic!("{name} is not locked: {locks:#?}")), "id").to_owned()
}

fn disk(sdm: &Sdm, name: &str, domain: &str) {
    sdm.done(&["disk", "create", name, "--domain", domain, "--size", "1MiB"]);
}

fn commands(explained: &Value) -> Vec<&str> {
    let ways = explained["ways_out"].as_array().expect("ways out");
    ways.iter().filter_map(|way| way["command"].as_str()).collect()
}

fn roles(explained: &Value) -> Vec<String> {
    let links = explained["chain"].as_array().expect("a chain");
    links.iter().map(|link| format!("{} {}", text_of(link, "role"), text_of(link, "kind"))).collect()
}

/// The program under test, as a command under a lock runs it.
fn inner<'a>(endpoints: &'a str, rest: &[&'a str]) -> Vec<&'a str> {
    static PROGRAM: LazyLock<String> = LazyLock::new(|| program().get_program().to_string_lossy().into_owned());
    [&[PROGRAM.as_str(), "-o", "json", "--endpoints", endpoints], rest].concat()
}

#[test]
fn script_holds_its_disk_lock_until_it_exits() {
    let cluster = Cluster::start(&Topology::standard());
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    for domain in ["share-1", "share-2"] {
        cluster.make_domain(domain);
    }
    disk(&sdm, "a", "share-1");
    let (script, session) = hold(&sdm, &files, "a", &["disk/a"]);
    let lock = lock_on(&sdm, "disk/a");
    let refused = sdm.refused(&["disk", "delete", "a", "--no-wait-lock"]);
    refused.says(5, "LOCKED", &[&lock]);
    assert!(refused.hint().contains(&format!("sdm lock explain {lock}")), "{}", refused.hint());
    // Other disks in the same domain are not blocked.
    disk(&sdm, "b", "share-1");
    let explained = sdm.done(&["lock", "explain", "disk/a"]);
    assert_eq!((text_of(&explained, "id"), text_of(&explained, "state")), (lock.as_str(), "held"));
    assert_eq!(roles(&explained), ["held by session"]);
    assert!(commands(&explained).contains(&format!("sdm lock release {lock} --session {session}").as_str()));
    let people = sdm.run_for_people(&["lock", "explain", &lock]).stdout;
    assert!(people.contains(" safe actions\n   1. ") && people.contains("   not safe: "), "{people}");
    let shown = sdm.done(&["lock", "show", &lock]);
    assert_eq!(text_of(&shown, "owner_id"), session);
    for name in ["disk/a", "disk/a:X"] {
        let on_disk = sdm.done(&["lock", "show", name]);
        assert_eq!(on_disk["items"].as_array().map(Vec::len), Some(1), "{on_disk}");
        assert_eq!(text_of(&on_disk["items"][0], "id"), lock);
    }
    sdm.refused(&["lock", "show", "disk/b"]).says(3, "LOCK_NOT_FOUND", &["disk/b"]);
    // The explanation lists the waiting request.
    let waiting = sdm.start(&["disk", "delete", "a"]);
    until("the deletion waits", || {
        let explained = sdm.done(&["lock", "explain", &lock]);
        let blocks = explained["blocks"].as_array().map(Vec::len).unwrap_or_default();
        if blocks == 1 { Ok(()) } else { Err(explained.to_string()) }
    });
    let explanation = sdm.done(&["explain", "disk/a"]);
    assert_eq!((text_of(&explanation, "kind"), text_of(&explanation, "state")), ("disk", "locked"), "{explanation}");
    let_go(&files, "a");
    assert_eq!(script.finish().code, 0);
    waiting.finish().result();
    cluster.assert_no_panics();
}

#[test]
fn command_under_a_lock_acquires_none_and_needs_full_coverage() {
    let cluster = Cluster::start(&Topology::three_members());
    let sdm = cluster.sdm();
    for domain in ["share-1", "share-2"] {
        cluster.make_domain(domain);
    }
    disk(&sdm, "a", "share-1");
    let endpoints = cluster.member_names().iter().map(|name| cluster.address_of(name).to_owned()).collect::<Vec<_>>();
    let endpoints = endpoints.join(",");
    let id = request_id(&sdm);
    let command = inner(&endpoints, &["disk", "move", "a", "--to", "share-2", "--request-id", &id]);
    let short = sdm.run(&[&["lock", "acquire", "disk/a", "--"], command.as_slice()].concat());
    assert_eq!(short.code, 5, "{short:?}");
    assert!(short.stderr.contains("TOKEN_DOES_NOT_COVER"), "{short:?}");
    assert!(short.stderr.contains("lacks domain/share-2:IX"), "{short:?}");
    let id = request_id(&sdm);
    let command = inner(&endpoints, &["disk", "move", "a", "--to", "share-2", "--request-id", &id]);
    let whole = sdm.run(&[&["lock", "acquire", "disk/a", "domain/share-2:IX", "--"], command.as_slice()].concat());
    assert_eq!(whole.code, 0, "{whole:?}");
    let (txn, _) = txn_history(&sdm, &id);
    assert!(txn["under_token"].is_string() && txn["phase"] == "committed", "{txn}");
    // Under a user-named lock, an operation still takes its own locks.
    let command = inner(&endpoints, &["disk", "delete", "a"]);
    let own = sdm.run(&[&["lock", "acquire", "mine", "--"], command.as_slice()].concat());
    assert_eq!(own.code, 0, "{own:?}");
    until("all locks are free", || {
        let locks = list(&sdm, "lock");
        if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
    });
}

#[test]
fn breaking_a_lock_ends_its_command_and_grants_the_waiter() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let (first, session) = hold(&sdm, &files, "first", &["torn"]);
    let lock = lock_on(&sdm, "user/torn");
    let files_of_second = Scratch::new("files");
    let second = {
        let (sdm, files) = (cluster.sdm(), &files_of_second);
        let stop = files.join("second.stop");
        std::fs::write(&stop, "").expect("the directory is writable");
        sdm.start(&["lock", "acquire", "torn", "--wait", "1h", "--", "true"])
    };
    until("a waiter is queued", || {
        let waiters = sdm.done(&["lock", "show", &lock])["waiters"].as_u64().unwrap_or_default();
        if waiters == 1 { Ok(()) } else { Err(format!("{waiters} wait")) }
    });
    let planned = sdm.done(&["lock", "break", &lock, "--reason", "it hangs", "--dry-run"]);
    assert!(planned["dry_run"] == true && planned["would"][0].as_str().is_some_and(|line| line.contains("user/torn")));
    assert_eq!(lock_on(&sdm, "user/torn"), lock, "a dry run does nothing");
    sdm.refused(&["lock", "release", &lock]).says(6, "SESSION_NOT_NAMED", &[&session]);
    let broken = sdm.done(&["lock", "break", &lock, "--reason", "it hangs"]);
    assert_eq!(broken["lock"]["id"], lock.as_str());
    assert_eq!(second.finish().code, 0, "the waiter gets the lock immediately");
    let ended = first.finish().refusal();
    assert_eq!((ended.code, ended.reason()), (12, "LOCK_BROKEN"));
    assert!(ended.message().contains("it hangs"), "{}", ended.message());
    sdm.refused(&["lock", "break", &lock, "--reason", "again"]).says(3, "LOCK_NOT_FOUND", &[&lock]);
}

#[test]
fn lock_is_released_by_its_session() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let (holder, session) = hold(&sdm, &files, "own", &["given-back"]);
    let lock = lock_on(&sdm, "user/given-back");
    sdm.refused(&["lock", "release", &lock, "--session", "1"]).says(6, "LOCK_OF_ANOTHER", &[&session]);
    sdm.done(&["lock", "release", &lock, "--session", &session]);
    assert_eq!(sdm.run(&["lock", "acquire", "given-back", "--", "true"]).code, 0);
    let_go(&files, "own");
    assert_eq!(holder.finish().code, 0);
}

#[test]
fn a_disks_lock_is_not_broken_while_its_session_lives() {
    let cluster = Cluster::start(&Topology::standard());
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    cluster.make_domain("share-1");
    disk(&sdm, "a", "share-1");
    let (holder, session) = hold(&sdm, &files, "a", &["disk/a"]);
    let lock = lock_on(&sdm, "disk/a");
    let refused = sdm.refused(&["lock", "break", &lock, "--reason", "impatient"]);
    refused.says(5, "FENCE_REQUIRED", &["disk/a"]);
    assert!(refused.hint().contains("the lease and the lock expire within"), "{}", refused.hint());
    let explained = sdm.done(&["lock", "explain", &lock]);
    assert!(!commands(&explained).iter().any(|command| command.contains("lock break")), "{session}: {explained}");
    let_go(&files, "a");
    assert_eq!(holder.finish().code, 0);
    sdm.done(&["disk", "delete", "a"]);
}

#[test]
fn running_transaction_is_traced_from_lock_to_worker_session_and_aborted() {
    let mut cluster = Cluster::start(&Topology::standard());
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    cluster.make_domain("share-1");
    let dir = cluster.make_domain("share-2");
    let file = noise(files.path(), "a", 32);
    import(&sdm, &file, "a", "share-1");
    let place = Place { domain: "share-2", dir: &dir };
    let (id, held) = hold_move(&cluster, &sdm, "host-1", "a", "share-1", place);
    let lock = lock_on(&sdm, "disk/a");
    let explained = sdm.done(&["lock", "explain", &lock]);
    assert_eq!(roles(&explained), ["held for transaction", "through job", "at worker", "lease session"]);
    assert_eq!(explained["chain"][3]["state"], "live");
    assert!(commands(&explained).contains(&format!("sdm txn abort {id}").as_str()), "{explained}");
    sdm.refused(&["lock", "break", &lock, "--reason", "now"]).says(5, "FENCE_REQUIRED", &["host-1"]);
    sdm.refused(&["txn", "retry", &id]).says(5, "TXN_RUNNING", &["host-1"]);
    let (txn, _) = txn_history(&sdm, &id);
    let standing = &txn["standing"];
    assert_eq!((text_of(standing, "state"), text_of(standing, "owner")), ("running", "host-1"), "{txn}");
    // Kill the worker. Its output becomes garbage, and the transaction reports what it is waiting for.
    drop(held.stopped);
    cluster.kill("host-1");
    until("no worker runs it", || {
        let explained = sdm.done(&["lock", "explain", &lock]);
        if text_of(&explained, "state") == "stale" { Ok(()) } else { Err(explained.to_string()) }
    });
    let (txn, _) = txn_history(&sdm, &id);
    assert!(["retrying", "unassigned"].contains(&text_of(&txn["standing"], "state")), "{txn}");
    let explained = sdm.done(&["lock", "explain", &lock]);
    assert!(commands(&explained).contains(&format!("sdm txn retry {id}").as_str()), "{explained}");
    sdm.done(&["txn", "retry", &id, "--dry-run"]);
    let planned = sdm.done(&["txn", "abort", &id, "--dry-run"]);
    assert!(planned["would"].as_array().is_some_and(|lines| lines.len() >= 2), "{planned}");
    assert_eq!(txn_history(&sdm, &id).0["phase"], "running", "a dry run does nothing");
    sdm.done(&["txn", "retry", &id]);
    sdm.done(&["txn", "abort", &id, "--reason", "enough"]);
    let refused = sdm.refused(&["txn", "retry", &id]);
    refused.says(5, "TXN_FINAL", &["aborted"]);
    let logged = sdm.done(&["txn", "log", "--object", "disk/a"]);
    let logged = logged["items"].as_array().expect("a list");
    let entry = logged.iter().find(|txn| text_of(txn, "id") == id).expect("it is in the log");
    assert!(!entry["history"].as_array().expect("a history").is_empty());
    let moves = sdm.done(&["txn", "list", "--kind", "disk-move", "--object", "a"]);
    assert!(moves["items"].as_array().is_some_and(|items| items.iter().all(|txn| txn["kind"] == "disk-move")));
    assert_eq!(held.command.finish().code, 8);
}

fn import(sdm: &Sdm, file: &Path, name: &str, domain: &str) {
    sdm.done(&["disk", "import", text(file), "--name", name, "--domain", domain, "--format", "raw"]);
}
