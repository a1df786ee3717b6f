//! Tests the domain lifecycle: maintenance, rename, check, detach, attach, delete and forget, also during a move and
//! after a leader or worker crash.

use crate::images::differing_bytes;
use crate::images::noise;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Place;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::hold_move;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Scratch;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;

fn import(sdm: &Sdm, file: &Path, name: &str, domain: &str) {
    sdm.done(&["disk", "import", text(file), "--name", name, "--domain", domain, "--format", "raw"]);
}

#[track_caller]
fn holds(sdm: &Sdm, disk: &str, file: &Path, dir: &Path) {
    let exported = dir.join(format!("{disk}.exported"));
    sdm.done(&["disk", "export", disk, text(&exported), "--overwrite"]);
    assert_eq!(differing_bytes(file, &exported), None, "{disk} is not what was imported");
    std::fs::remove_file(exported).expect("it was just made");
}

fn create<'a>(disk: &'a str, domain: &'a str) -> [&'a str; 9] {
    ["disk", "create", disk, "--domain", domain, "--size", "16MiB", "--format", "raw"]
}

/// The DESCRIPTION that the domain's metadata has.
fn described(dir: &Path) -> String {
    let metadata = std::fs::read_to_string(dir.join("dom_md/metadata")).unwrap_or_default();
    let line = metadata.lines().find_map(|line| line.strip_prefix("DESCRIPTION=")).unwrap_or_default();
    line.to_owned()
}

#[test]
fn maintenance_refuses_new_work_and_reports_time_and_operator() {
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    let result = sdm.done(&["domain", "maintenance", "share-1", "--reason", "new switch"]);
    assert_eq!(result["still_running"], Value::Array(Vec::new()));
    let refused = sdm.refused(&create("a", "share-1"));
    refused.says(5, "DOMAIN_IN_MAINTENANCE", &["share-1", "new switch"]);
    assert_eq!(refused.hint(), "sdm domain activate share-1");
    let shown = sdm.done(&["domain", "show", "share-1"]);
    assert_eq!(text_of(&shown, "state"), "maintenance");
    assert_eq!(text_of(&shown["maintenance"], "reason"), "new switch");
    let status = sdm.done(&["status"]);
    assert!(status["checks"].to_string().contains("DOMAIN_MAINTENANCE"), "{status}");
    sdm.done(&["domain", "maintenance", "share-1"]);
    sdm.done(&["domain", "activate", "share-1"]);
    sdm.done(&create("a", "share-1"));
}

/// A move into a domain finishes during its maintenance, and the domain cannot be formatted meanwhile.
#[test]
fn running_move_finishes_during_maintenance_and_blocks_format() {
    let mut cluster = Cluster::start(&Topology::three_members());
    let (from, to) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "moved", 32);
    import(&sdm, &file, "moved", "share-1");
    let place = Place { domain: "share-2", dir: &to };
    let (id, held) = hold_move(&cluster, &sdm, "host-1", "moved", "share-1", place);
    let response = sdm.done(&["domain", "maintenance", "share-2"]);
    assert!(response["still_running"].to_string().contains(&id), "the answer names what runs: {response}");
    sdm.done(&["domain", "maintenance", "share-1"]);
    for line in [["domain", "delete", "share-2", "--yes"], ["domain", "detach", "share-1", "--yes"]] {
        let refused = sdm.refused(&line);
        refused.says(5, "DOMAIN_IN_USE", &["nothing was changed"]);
        assert!(
            refused.blockers().iter().any(|at| at.contains(&format!("sdm txn abort {id}"))),
            "{:?}",
            refused.blockers()
        );
    }
    // Kill the leader midway. The next leader must continue the operation.
    let leader = cluster.leader();
    cluster.kill(&leader);
    let command = held.resume();
    assert_eq!(command.finish().result()["disk"]["domain"], "share-2");
    cluster.start_node(&leader);
    sdm.done(&["gc", "run"]);
    sdm.refused(&["domain", "delete", "share-2", "--yes"]).says(5, "DOMAIN_IN_USE", &["share-2"]);
    sdm.done(&["domain", "delete", "share-1", "--yes"]);
    sdm.done(&["gc", "run"]);
    until("its directory is gone", || if from.exists() { Err(from.display().to_string()) } else { Ok(()) });
    sdm.done(&["domain", "activate", "share-2"]);
    holds(&sdm, "moved", &file, files.path());
    nothing_is_open(&sdm);
}

#[test]
fn domain_rename_updates_storage_metadata() {
    let cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    cluster.make_domain("share-2");
    let sdm = cluster.sdm();
    sdm.refused(&["domain", "rename", "share-1", "share-2"]).says(4, "DOMAIN_EXISTS", &["share-2"]);
    sdm.done(&["domain", "rename", "share-1", "archive"]);
    sdm.refused(&["domain", "show", "share-1"]).says(3, "DOMAIN_NOT_FOUND", &["share-1"]);
    until("the storage has the name", || {
        let (shown, name) = (sdm.done(&["domain", "show", "archive"]), described(&dir));
        if name == "archive" && shown["projection_pending"] == false { Ok(()) } else { Err(format!("{name}: {shown}")) }
    });
    sdm.done(&create("a", "archive"));
    ovirt::read_domain(&dir);
}

#[test]
fn reattached_domain_keeps_disk_contents() {
    let cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "kept", 24);
    import(&sdm, &file, "kept", "share-1");
    sdm.done(&["disk", "create", "thin", "--domain", "share-1", "--size", "16MiB", "--format", "qcow2"]);
    let before = [sdm.done(&["disk", "show", "kept"]), sdm.done(&["disk", "show", "thin"])];
    sdm.refused(&["domain", "detach", "share-1", "--yes"]).says(5, "DOMAIN_ACTIVE", &["share-1"]);
    sdm.done(&["domain", "maintenance", "share-1"]);
    sdm.refused(&["domain", "detach", "share-1"]).says(2, "CONFIRMATION_NEEDED", &["share-1"]);
    let plan = sdm.done(&["domain", "detach", "share-1", "--dry-run"]);
    assert!(plan.to_string().contains("detach domain share-1"), "{plan}");
    let given_up = sdm.done(&["domain", "detach", "share-1", "--yes"]);
    assert_eq!(text_of(&given_up, "folder"), text(&dir));
    sdm.refused(&["disk", "show", "kept"]).says(3, "DISK_NOT_FOUND", &["kept"]);
    assert!(dir.join("images").exists(), "its bytes stay where they are");
    sdm.refused(&["domain", "attach", text(&dir)]).says(5, "NOT_A_MOUNT_POINT", &["mount point"]);
    // A name conflict is refused with the names, before anything is adopted.
    cluster.make_domain("share-2");
    sdm.done(&create("kept", "share-2"));
    let refused = sdm.refused(&["domain", "attach", text(&dir), "--local"]);
    refused.says(4, "DISK_EXISTS", &["1 in total"]);
    assert!(refused.blockers().iter().any(|at| at.starts_with("disk kept")), "{:?}", refused.blockers());
    let id = request_id(&sdm);
    let line = ["domain", "attach", text(&dir), "--local", "--rename-prefix", "old-", "--request-id", &id];
    let attached = sdm.done(&line);
    assert_eq!(text_of(&attached["domain"], "name"), "share-1");
    assert_eq!(sdm.done(&line)["transaction"]["id"], attached["transaction"]["id"], "a repetition changes nothing");
    let after = sdm.done(&["disk", "show", "old-kept"]);
    let kept = |disk: &Value| ["id", "path", "blake3"].map(|key| disk["volumes"][0][key].clone());
    assert_eq!((&after["id"], kept(&after)), (&before[0]["id"], kept(&before[0])));
    for (disk, leaf) in [("old-kept", &before[0]), ("old-thin", &before[1])] {
        let now = sdm.done(&["disk", "show", disk]);
        assert_eq!(kept(&now), kept(leaf), "{disk} is what it was, where it was");
    }
    holds(&sdm, "old-kept", &file, files.path());
    sdm.done(&["domain", "check", "share-1", "--hash"]);
    sdm.refused(&["domain", "attach", text(&dir), "--local"]).says(4, "DOMAIN_EXISTS", &[]);
    nothing_is_open(&sdm);
}

#[test]
fn another_cluster_attaches_only_a_detached_domain() {
    let ours = Cluster::start(&Topology::standard());
    let theirs = Cluster::start(&Topology::standard());
    let dir = ours.make_domain("share-1");
    let (sdm, other, files) = (ours.sdm(), theirs.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "kept", 24);
    import(&sdm, &file, "kept", "share-1");
    let attach = ["domain", "attach", text(&dir), "--local", "--name", "taken"];
    sdm.done(&["domain", "maintenance", "share-1"]);
    let refused = other.refused(&attach);
    assert_eq!(refused.code, 5, "{}", refused.message());
    sdm.done(&["domain", "detach", "share-1", "--yes"]);
    other.done(&attach);
    holds(&other, "kept", &file, files.path());
    other.done(&["disk", "delete", "kept"]);
    other.done(&["gc", "run"]);
    ovirt::nothing_is_left_over(&dir);
}

#[test]
fn check_reports_catalog_differences_and_changes_nothing() {
    let cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    import(&sdm, &noise(files.path(), "good", 8), "good", "share-1");
    import(&sdm, &noise(files.path(), "spoilt", 8), "spoilt", "share-1");
    let clean = sdm.done(&["domain", "check", "share-1", "--hash"]);
    assert_eq!((&clean["placements"], &clean["findings"]), (&2.into(), &Value::Array(Vec::new())));
    let shown = sdm.done(&["disk", "show", "spoilt"]);
    let volume = Path::new(text_of(&shown["volumes"][0], "path")).to_owned();
    let mut bytes = std::fs::read(&volume).expect("the volume");
    bytes[4096] ^= 0xff;
    std::fs::write(&volume, bytes).expect("written");
    assert_eq!(sdm.done(&["domain", "check", "share-1"])["findings"], Value::Array(Vec::new()), "sizes are as before");
    let found = sdm.run(&["domain", "check", "share-1", "--hash"]);
    assert_eq!(found.code, 8, "{}{}", found.stdout, found.stderr);
    assert!(found.stdout.contains("HASH_WRONG") && found.stdout.contains("spoilt"), "{}", found.stdout);
    std::fs::remove_file(&volume).expect("removed");
    let found = sdm.run(&["domain", "check", "share-1"]);
    assert_eq!(found.code, 8);
    assert!(found.stdout.contains("VOLUME_MISSING"), "{}", found.stdout);
    let mut after = sdm.done(&["disk", "show", "spoilt"]);
    assert_eq!(after["health"]["code"], "VOLUME_DAMAGED");
    for health in ["/health", "/volumes/0/health"] {
        *after.pointer_mut(health).unwrap() = shown.pointer(health).unwrap().clone();
    }
    assert_eq!(after, shown, "a check changes nothing else");
    assert!(dir.exists());
}

/// An unmounted domain appears as an empty directory. Nothing is deleted or forgotten meanwhile.
#[test]
fn deletion_waits_for_missing_storage_to_return() {
    let cluster = Cluster::start(&Topology::standard());
    let (dir, other) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, away) = (cluster.sdm(), Scratch::new("away"));
    sdm.done(&create("a", "share-1"));
    sdm.done(&create("b", "share-2"));
    let placement = Path::new(text_of(&sdm.done(&["disk", "show", "a"]), "path")).to_owned();
    sdm.done(&["domain", "maintenance", "share-1"]);
    sdm.done(&["domain", "activate", "share-1"]);
    let unmount = |dir: &Path| {
        let hidden = away.path().join(dir.file_name().expect("a name"));
        std::fs::rename(dir, &hidden).expect("moved away");
        hidden
    };
    // The deletion of a disk's garbage starts before the missing storage is detected.
    let hidden = unmount(&dir);
    sdm.done(&["disk", "delete", "a"]);
    let failed = sdm.run(&["gc", "run", "--domain", "share-1"]);
    assert_eq!(failed.code, 8, "{}{}", failed.stdout, failed.stderr);
    assert!(failed.stderr.contains("sdm domain forget"), "{}", failed.stderr);
    // Other deletions are not blocked.
    sdm.done(&["disk", "delete", "b"]);
    sdm.done(&["gc", "run", "--domain", "share-2"]);
    assert_eq!(list(&sdm, "gc").len(), 1);
    std::fs::rename(&hidden, &dir).expect("mounted again");
    cluster.await_reach("share-1", &["host-1"]);
    until("it is gone", || if placement.exists() { Err(placement.display().to_string()) } else { Ok(()) });
    until("its row is gone", || if list(&sdm, "gc").is_empty() { Ok(()) } else { Err("garbage".to_owned()) });
    // The same for the deletion of a domain.
    sdm.done(&["domain", "maintenance", "share-2"]);
    let hidden = unmount(&other);
    sdm.done(&["domain", "delete", "share-2", "--yes"]);
    until("the deletion is refused", || {
        let rows = list(&sdm, "gc");
        let error = rows.first().map(|row| text_of(row, "last_error").to_owned()).unwrap_or_default();
        if error.contains("is not at") { Ok(()) } else { Err(error) }
    });
    std::fs::rename(&hidden, &other).expect("mounted again");
    until("its row is gone", || if list(&sdm, "gc").is_empty() { Ok(()) } else { Err("garbage".to_owned()) });
    let rest: Vec<_> = std::fs::read_dir(other.parent().expect("a path")).expect("a directory").flatten().collect();
    assert!(!other.exists() && rest.is_empty(), "{rest:?}");
    nothing_is_open(&sdm);
}

#[test]
fn lost_domain_is_forgotten_with_its_disks_and_unowned_on_return() {
    let cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    cluster.make_domain("share-2");
    let (sdm, away) = (cluster.sdm(), Scratch::new("away"));
    sdm.done(&["domain", "set", "share-1", "--retention", "1h"]);
    sdm.done(&create("lost", "share-1"));
    sdm.done(&create("trashed", "share-1"));
    let deleted = sdm.done(&["disk", "delete", "trashed"]);
    let trash = text_of(&deleted["transaction"]["outcome"], "trash_id").to_owned();
    assert_eq!(deleted["transaction"]["outcome"]["kept_ms"], 3_600_000);
    sdm.done(&["gc", "trash", "restore", "trashed"]);
    sdm.refused(&["gc", "trash", "restore", "trashed"]).says(3, "TRASH_NOT_FOUND", &["trashed"]);
    sdm.refused(&["gc", "trash", "restore", &trash]).says(3, "GARBAGE_NOT_FOUND", &[&trash]);
    sdm.done(&["disk", "delete", "trashed"]);
    let forget = ["domain", "forget", "share-1", "--reason", "its server burnt down", "--confirm", "share-1"];
    sdm.refused(&forget).says(5, "DOMAIN_REACHED", &["share-1"]);
    let hidden = away.path().join("hidden");
    std::fs::rename(&dir, &hidden).expect("moved away");
    until("the domain is unreachable", || {
        let state = text_of(&sdm.done(&["domain", "show", "share-1"]), "state").to_owned();
        if state == "unreachable" { Ok(()) } else { Err(state) }
    });
    sdm.refused(&["domain", "forget", "share-1"]).says(2, "CONFIRMATION_NEEDED", &["share-1"]);
    sdm.refused(&["domain", "forget", "share-1", "--confirm", "share-2"]).says(2, "CONFIRMATION_NEEDED", &["share-2"]);
    sdm.refused(&["domain", "forget", "share-1", "--confirm", "share-1"]).says(2, "REASON_MISSING", &[]);
    let plan = sdm.done(&["domain", "forget", "share-1", "--reason", "fire", "--dry-run"]).to_string();
    assert!(
        plan.contains("disks from the catalog (1): lost") && plan.contains("including the trashed disks trashed"),
        "{plan}"
    );
    sdm.done(&["disk", "show", "lost"]);
    let id = request_id(&sdm);
    let line = [&forget[..], &["--request-id", &id]].concat();
    sdm.done(&line);
    sdm.done(&line);
    sdm.refused(&["disk", "show", "lost"]).says(3, "DISK_NOT_FOUND", &["lost"]);
    assert!(list(&sdm, "gc").is_empty());
    assert_eq!(list(&sdm, "domain").len(), 1);
    // The storage comes back.
    std::fs::rename(&hidden, &dir).expect("there again");
    let refused = sdm.refused(&["domain", "attach", text(&dir), "--local"]);
    refused.says(5, "DOMAIN_FORGOTTEN", &["its server burnt down"]);
    let path = dir.parent().expect("a path");
    let refused = sdm.refused(&["domain", "create", "again", "--path", text(path), "--local"]);
    assert!(refused.message().contains("already holds"), "{}", refused.message());
    assert!(dir.join("images").exists(), "nothing of it was touched");
    nothing_is_open(&sdm);
}

#[test]
fn two_domains_cannot_share_a_path() {
    let cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    let path = dir.parent().expect("a path");
    for path in [path, &dir] {
        sdm.refused(&["domain", "create", "again", "--path", text(path), "--local"]).says(
            4,
            "DOMAIN_PATH_TAKEN",
            &["share-1"],
        );
    }
}

/// Detach and attach write in place, so only the original worker may finish them.
#[test]
fn detach_and_attach_finish_after_worker_restart() {
    let mut cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "kept", 8);
    import(&sdm, &file, "kept", "share-1");
    sdm.done(&["domain", "maintenance", "share-1"]);
    let detach = ["domain", "detach", "share-1", "--yes"];
    let attach = ["domain", "attach", text(&dir), "--local"];
    for line in [&detach[..], &attach[..]] {
        let id = request_id(&sdm);
        let host = cluster.pid("host-1");
        // An attach queries the worker before it begins, so the worker is paused only afterwards.
        let begun = |sdm: &Sdm| {
            until("it is begun", || {
                let txn = sdm.run(&["txn", "show", &id]);
                if txn.code == 0 { Ok(()) } else { Err(txn.stderr) }
            });
        };
        let stopped = (line[1] == "detach").then(|| Stopped::new([vec![host], children_of(host)].concat()));
        let command = sdm.start(&[line, &["--request-id", &id]].concat());
        begun(&sdm);
        cluster.kill("host-1");
        drop(stopped);
        cluster.start_node("host-1");
        command.finish().result();
    }
    cluster.await_reach("share-1", &["host-1"]);
    holds(&sdm, "kept", &file, files.path());
    nothing_is_open(&sdm);
}
