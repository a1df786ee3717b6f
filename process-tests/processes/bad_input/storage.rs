//! Tests failures during an operation: full storage, hung storage, a killed import and concurrent commands on one disk.
//! No data is lost, and unrelated operations are not blocked.

use crate::images::differing_bytes;
use crate::images::noise;
use crate::images::noise_with_holes;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Held;
use sdm_test_cluster::Place;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::has_bytes;
use sdm_test_cluster::hold_export;
use sdm_test_cluster::hold_import;
use sdm_test_cluster::hold_move;
use sdm_test_cluster::import_line;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::Stopped;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_processes::within;
use sdm_test_support::TIMEOUT;
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use std::time::Instant;

/// Maximum attempts to pause an operation before it completes.
const TRIES: usize = 8;

const MIB: u64 = 1 << 20;

fn import(sdm: &Sdm, file: &Path, name: &str, domain: &str) -> Value {
    sdm.done(&["disk", "import", text(file), "--name", name, "--domain", domain, "--format", "raw"])
}

#[track_caller]
fn holds(sdm: &Sdm, disk: &str, file: &Path, work: &Scratch) {
    let exported = work.join("exported");
    sdm.done(&["disk", "export", disk, text(&exported), "--overwrite"]);
    assert_eq!(differing_bytes(file, &exported), None, "{disk} is not what was imported");
}

/// Fills the remaining space of a file system.
fn fill_up(path: &Path) {
    let mut file = File::create(path).expect("the file is made");
    for chunk in [vec![1; 1 << 20], vec![1; 4096]] {
        while file.write_all(&chunk).and_then(|()| file.sync_data()).is_ok() {}
    }
}

#[test]
fn copy_out_of_space_keeps_the_source_and_reports_missing_bytes() {
    let needs = [Need::Tool("mkfs.ext4"), Need::Root, Need::Device("/dev/loop-control")];
    if !ready("copy_out_of_space_keeps_the_source_and_reports_missing_bytes", &needs) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    let work = Scratch::new("files");
    cluster.make_domain("large");
    let path = cluster.path("small");
    let mount = Mount::small_ext4(&path, 128 * MIB);
    // The path is a mount point, so `--local` is not needed.
    let made = sdm.done(&["domain", "create", "small", "--path", text(&path)]);
    let dir = path.join(text_of(&made["domain"], "id"));
    until("its figures are known", || {
        let shown = sdm.done(&["domain", "show", "small"]);
        if shown["total_bytes"].as_u64() > Some(0) { Ok(()) } else { Err(shown.to_string()) }
    });
    let (file, too_large) = (noise_with_holes(work.path(), "128M", 128), noise(work.path(), "144M", 144));
    import(&sdm, &file, "web-01", "large");

    // What cannot fit is refused before a byte is written.
    let begin = ["disk", "import", text(&too_large), "--name", "db-01", "--domain", "small", "--format", "raw"];
    sdm.refused(&begin).says(7, "NO_SPACE", &["small", "lacks"]);
    assert_eq!(dot_names(&dir).len(), 0);

    let (id, held) = hold_move(&cluster, &sdm, "host-1", "web-01", "large", Place { domain: "small", dir: &dir });
    let filler = path.join("filler");
    fill_up(&filler);
    let refused = held.resume().finish().refusal();
    refused.says(7, "NO_SPACE", &["bytes"]);
    assert!(refused.message().chars().any(|c| c.is_ascii_digit()), "how much is missing? {refused:?}");
    let (txn, _) = txn_history(&sdm, &id);
    assert_eq!(txn["phase"], "aborted", "{txn}");
    assert_eq!(sdm.done(&["disk", "show", "web-01"])["domain"], "large");
    holds(&sdm, "web-01", &file, &work);
    let (_, held) = hold_import_into_the_full(&cluster, &file, &filler, Place { domain: "small", dir: &dir });
    held.resume().finish().refusal().says(7, "NO_SPACE", &["bytes"]);
    assert_eq!(names(&list(&sdm, "disk")), ["web-01"]);
    // The export's destination can be full too.
    let exported = path.join("exported");
    sdm.refused(&["disk", "export", "web-01", text(&exported)]).states(7, "NO_SPACE", &[text(&exported)]);
    sdm.done(&["gc", "run"]);
    assert_eq!(dot_names(&dir).len(), 0, "half a copy is there");
    let left: Vec<_> =
        std::fs::read_dir(&path).expect("it is listed").filter_map(|e| Some(e.ok()?.file_name())).collect();
    assert_eq!(left.len(), 3, "the domain, the filler and lost+found: {left:?}");
    nothing_is_open(&sdm);

    std::fs::remove_file(&filler).expect("it is there");
    // The move is refused until the worker reports the free space.
    within(TIMEOUT, "the move is done", || {
        let moved = sdm.run(&["disk", "move", "web-01", "--to", "small"]);
        if moved.code == 0 { Ok(()) } else { Err(moved.stderr) }
    });
    holds(&sdm, "web-01", &file, &work);
    drop(cluster);
    drop(mount);
}

/// Pauses an import midway and fills the file system.
fn hold_import_into_the_full(cluster: &Cluster, file: &Path, filler: &Path, place: Place) -> (String, Held) {
    std::fs::remove_file(filler).expect("it is there");
    until("the worker has seen the room", || {
        let shown = cluster.sdm().done(&["domain", "show", place.domain]);
        if shown["free_bytes"].as_u64() > Some(100 << 20) { Ok(()) } else { Err(shown.to_string()) }
    });
    let held = hold_import(cluster, "host-1", file, "db-01", place);
    fill_up(filler);
    held
}

#[test]
fn hung_storage_does_not_block_other_domains() {
    let needs = [Need::Tool("bindfs"), Need::Tool("setpriv"), Need::Root, Need::Device("/dev/fuse")];
    if !ready("hung_storage_does_not_block_other_domains", &needs) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    let work = Scratch::new("files");
    let (behind, path) = (cluster.path("behind"), cluster.path("served"));
    let mount = Mount::served(&behind, &path, &work.join("bindfs.log"));
    cluster.make_domain("sound");
    let made = sdm.done(&["domain", "create", "served", "--path", text(&path)]);
    let dir = behind.join(text_of(&made["domain"], "id"));
    sdm.done(&["disk", "create", "served-disk", "--domain", "served", "--size", "1M"]);
    sdm.done(&["disk", "create", "doomed", "--domain", "served", "--size", "1M"]);
    let file = noise(work.path(), "96M", 96);
    import(&sdm, &file, "web-01", "sound");

    let (command, stopped) = hang_in_the_middle(&sdm, &mount, &dir);
    let shown = until("the domain is unreachable", || {
        let shown = sdm.done(&["domain", "show", "served"]);
        if shown["state"] == "unreachable" { Ok(shown) } else { Err(shown.to_string()) }
    });
    assert!(text_of(&shown, "state_reason").contains("hang"), "{shown}");
    everybody_else_continues(&cluster, &sdm);
    let refused = sdm.refused(&["disk", "create", "x", "--domain", "served", "--size", "1M"]);
    refused.says(5, "DOMAIN_UNREACHABLE", &["served"]);
    assert!(refused.blockers().iter().any(|line| line.contains("host-1") && line.contains("hang")), "{refused:?}");
    // The catalog deletion needs no storage and completes at once. The files are deleted when the domain is back.
    sdm.done(&["disk", "delete", "doomed"]);

    stopped.resume();
    until("the domain is back", || {
        let shown = sdm.done(&["domain", "show", "served"]);
        if shown["state"] == "reachable" { Ok(()) } else { Err(shown.to_string()) }
    });
    let moved = command.finish().result();
    assert_eq!(moved["disk"]["domain"], "served", "{moved}");
    holds(&sdm, "web-01", &file, &work);
    sdm.done(&["disk", "create", "afterwards", "--domain", "served", "--size", "1M"]);
    sdm.done(&["gc", "run"]);
    assert_eq!(dot_names(&dir).len(), 0);
    nothing_is_open(&sdm);
    drop(cluster);
    drop(mount);
}

/// Starts a move into the FUSE domain and stops the daemon midway. Inspects only the backing directory, because
/// accessing the mount would hang.
fn hang_in_the_middle(sdm: &Sdm, mount: &Mount, behind: &Path) -> (Started, Stopped) {
    for _ in 0..TRIES {
        let mut command = sdm.start(&["disk", "move", "web-01", "--to", "served"]);
        while command.is_running() {
            if dot_names(behind).iter().any(|name| has_bytes(&behind.join("images").join(name))) {
                let stopped = Stopped::new(vec![mount.daemon()]);
                if !dot_names(behind).is_empty() {
                    return (command, stopped);
                }
            }
            std::thread::sleep(Duration::from_micros(500));
        }
        command.finish().result();
        sdm.done(&["disk", "move", "web-01", "--to", "sound"]);
        sdm.done(&["gc", "run"]);
    }
    panic!("the disk was moved {TRIES} times before the storage could hang");
}

fn everybody_else_continues(cluster: &Cluster, sdm: &Sdm) {
    for number in 0..3 {
        let name = format!("beside-{number}");
        let begun = Instant::now();
        sdm.done(&["disk", "create", &name, "--domain", "sound", "--size", "1M"]);
        sdm.done(&["disk", "delete", &name]);
        assert!(begun.elapsed() < Duration::from_secs(30), "{name} was held up for {:?}", begun.elapsed());
    }
    let exported = cluster.path("beside");
    sdm.done(&["disk", "create", "beside", "--domain", "sound", "--size", "1M"]);
    sdm.done(&["disk", "export", "beside", text(&exported)]);
    assert_eq!(sdm.done(&["domain", "show", "sound"])["state"], "reachable");
    let worker = &list(sdm, "worker")[0];
    assert_eq!((&worker["name"], &worker["state"]), (&"host-1".into(), &"live".into()), "{worker}");
}

#[test]
fn killed_import_is_taken_over_by_request_id() {
    let cluster = Cluster::start(&Topology::three_members());
    let dir = cluster.make_domain("taken-over");
    let work = Scratch::new("files");
    let file = noise(work.path(), "64M", 64);
    let (id, held) = hold_import(&cluster, "host-1", &file, "taken-over", Place { domain: "taken-over", dir: &dir });
    let Held { command, stopped, .. } = held;
    command.kill();
    stopped.resume();
    let sdm = cluster.sdm();
    until("the worker misses the sender", || {
        let (txn, history_lines) = txn_history(&sdm, &id);
        let missed = history_lines.iter().any(|line| line.contains("stream was disconnected"));
        if missed && txn["phase"] == "running" { Ok(()) } else { Err(txn.to_string()) }
    });
    assert!(!names(&list(&sdm, "disk")).contains(&"taken-over".to_owned()), "half of a disk is visible");
    // The retry may go to another member.
    let line = import_line(&file, "taken-over", "taken-over", &id);
    let other = cluster.sdm_at(&["node-c"]);
    let first = other.done(&line);
    assert_eq!(first["transaction"]["id"], id.as_str());
    holds(&sdm, "taken-over", &file, &work);
    // The import is complete, so a retry does not access the file.
    std::fs::remove_file(&file).expect("it is there");
    let again = sdm.done(&line);
    assert_eq!(again["disk"], first["disk"]);
}

#[test]
fn abandoned_import_is_aborted() {
    let cluster = Cluster::start(&Topology::standard());
    cluster.sdm().done(&["settings", "set", "peer_timeout", "30s"]);
    let dir = cluster.make_domain("given-up");
    let work = Scratch::new("files");
    let file = noise(work.path(), "64M", 64);
    let (id, held) = hold_import(&cluster, "host-1", &file, "given-up", Place { domain: "given-up", dir: &dir });
    let Held { command, stopped, .. } = held;
    command.kill();
    stopped.resume();
    let sdm = cluster.sdm();
    let txn = within(Duration::from_secs(120), "it is given up", || {
        let (txn, _) = txn_history(&sdm, &id);
        if txn["phase"] == "aborted" { Ok(txn) } else { Err(txn.to_string()) }
    });
    assert_eq!(txn["refusal"]["reason"], "SOURCE_GONE", "{txn}");
    assert!(!text_of(&txn["refusal"], "hint").is_empty(), "{txn}");
    until("what was received is gone", || {
        let left = dot_names(&dir);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    // Its name is free again.
    import(&sdm, &file, "given-up", "given-up");
    let line = import_line(&file, "given-up", "given-up", &id);
    let again = sdm.refused(&line);
    assert_eq!(again.reason(), "SOURCE_GONE", "{again:?}");
}

/// The locks of a transaction's disk, as listed.
fn waiting(sdm: &Sdm, why: &str) -> Vec<Value> {
    let of = |lock: &Value| lock["state"] == "waiting" && text_of(lock, "why").contains(why);
    list(sdm, "lock").into_iter().filter(of).collect()
}

#[test]
fn second_command_on_a_disk_waits_or_names_the_holder() {
    let cluster = Shared::cluster();
    cluster.make_domain("two-at-once");
    let sdm = cluster.sdm();
    let (work, exports) = (Scratch::new("files"), Scratch::new("exports"));
    let file = noise(work.path(), "96M", 96);
    import(&sdm, &file, "two-at-once", "two-at-once");
    let (export, stopped, target) = hold_export(&sdm, "two-at-once", exports.path());
    let open = items(&sdm.done(&["txn", "list", "--open"]));
    let of = |txn: &&Value| txn["kind"] == "disk-export" && text_of(txn, "summary").contains("two-at-once");
    let holder = text_of(open.iter().find(of).expect("the export goes on"), "id").to_owned();

    let refused = sdm.refused(&["disk", "delete", "two-at-once", "--no-wait-lock"]);
    refused.says(5, "LOCKED", &["two-at-once", &holder]);
    assert!(refused.blockers().iter().any(|line| line.starts_with("lock ") && line.contains(&holder)), "{refused:?}");
    let refused = sdm.refused(&["disk", "delete", "two-at-once", "--wait-lock", "1s"]);
    refused.says(5, "LOCK_WAIT_OVER", &["two-at-once", &holder]);
    // Concurrent readers do not block each other.
    holds(&sdm, "two-at-once", &file, &work);

    let mut delete = sdm.start(&["disk", "delete", "two-at-once"]);
    let lock = until("the second command waits", || {
        let waiting = waiting(&sdm, "delete disk two-at-once");
        waiting.first().cloned().ok_or_else(|| "no lock waits".to_owned())
    });
    assert!(lock["blockers"].to_string().contains(&holder), "{lock}");
    assert!(delete.is_running());
    stopped.resume();
    export.finish().result();
    assert_eq!(differing_bytes(&file, &target), None);
    assert_eq!(delete.finish().result()["transaction"]["phase"], "committed");
    sdm.refused(&["disk", "show", "two-at-once"]).says(3, "DISK_NOT_FOUND", &["two-at-once"]);
}

#[test]
fn change_during_a_wait_is_reported_and_refuses_the_command() {
    let cluster = Shared::cluster();
    cluster.make_domain("changing-1");
    let dir = cluster.make_domain("changing-2");
    let sdm = cluster.sdm();
    let work = Scratch::new("files");
    let file = noise(work.path(), "64M", 64);
    import(&sdm, &file, "changing", "changing-1");
    let (id, held) =
        hold_move(&cluster, &sdm, "host-1", "changing", "changing-1", Place { domain: "changing-2", dir: &dir });
    let second = sdm.start(&["disk", "move", "changing", "--to", "changing-2"]);
    until("the second move waits", || {
        let waiting = waiting(&sdm, "move disk changing");
        waiting.first().map(|_| ()).ok_or_else(|| "no lock waits".to_owned())
    });
    held.resume().finish().result();
    second.finish().refusal().says(5, "CHANGED_WHILE_WAITING", &["changing"]);
    assert_eq!(txn_history(&sdm, &id).0["phase"], "committed");
    assert_eq!(sdm.done(&["disk", "show", "changing"])["domain"], "changing-2");
    holds(&sdm, "changing", &file, &work);
}

#[test]
fn name_is_reserved_when_creation_starts() {
    let cluster = Shared::cluster();
    let dir = cluster.make_domain("one-name");
    let sdm = cluster.sdm();
    let work = Scratch::new("files");
    let file = noise(work.path(), "64M", 64);
    let (id, held) = hold_import(&cluster, "host-1", &file, "one-name", Place { domain: "one-name", dir: &dir });
    let create = ["disk", "create", "one-name", "--domain", "one-name", "--size", "1M"];
    let refused = sdm.refused(&[&create[..], &["--no-wait-lock"]].concat());
    refused.says(5, "LOCKED", &["one-name", &id]);
    let second = sdm.start(&create);
    until("the second waits", || {
        let waiting = waiting(&sdm, "create disk one-name");
        waiting.first().map(|_| ()).ok_or_else(|| "no lock waits".to_owned())
    });
    held.resume().finish().result();
    second.finish().refusal().says(4, "DISK_EXISTS", &["one-name", "during the wait for locks"]);
    holds(&sdm, "one-name", &file, &work);
}
