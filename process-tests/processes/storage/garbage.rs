//! Tests garbage collection: disks are restored from the trash unchanged, a plan deletes exactly what it lists, and
//! crashes or hung workers neither lose data nor leave files behind.

use crate::images::differing_bytes;
use crate::images::noise;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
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
use std::path::PathBuf;

/// The directory of a disk.
pub fn dir_of(sdm: &Sdm, disk: &str) -> PathBuf {
    PathBuf::from(text_of(&sdm.done(&["disk", "show", disk]), "path"))
}

/// Creates a small disk and returns its directory.
pub fn create(sdm: &Sdm, disk: &str, domain: &str) -> PathBuf {
    sdm.done(&["disk", "create", disk, "--domain", domain, "--size", "1MiB"]);
    dir_of(sdm, disk)
}

/// The only row of trash.
#[track_caller]
fn only_trash(sdm: &Sdm) -> Value {
    let rows = items(&sdm.done(&["gc", "trash", "list"]));
    let [row] = &rows[..] else { panic!("one row of trash, not {rows:#?}") };
    row.clone()
}

/// Deletes a disk into the trash and returns the trash id.
fn to_trash(sdm: &Sdm, disk: &str) -> String {
    sdm.done(&["disk", "delete", disk]);
    text_of(&only_trash(sdm), "id").to_owned()
}

/// Collects all garbage, and checks that these domains have no leftovers and that nothing is open.
#[track_caller]
pub fn collected(sdm: &Sdm, dirs: &[&Path]) {
    sdm.done(&["gc", "run"]);
    assert_eq!(list(sdm, "gc"), Vec::<Value>::new());
    for dir in dirs {
        ovirt::nothing_is_left_over(dir);
    }
    nothing_is_open(sdm);
}

#[test]
fn trash_is_restorable_until_its_deletion_is_assigned() {
    let cluster = Cluster::start(&Topology::standard());
    let domain_dir = cluster.make_domain("share");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "kept", 4);
    sdm.done(&["domain", "set", "share", "--retention", "1h"]);
    sdm.done(&["disk", "import", text(&file), "--name", "kept", "--domain", "share", "--format", "raw"]);
    let before = sdm.done(&["disk", "show", "kept"]);
    let trash = to_trash(&sdm, "kept");
    let row = only_trash(&sdm);
    assert_eq!((&row["disk"], &row["state"], &row["restorable"]), (&"kept".into(), &"trash".into(), &true.into()));
    assert_eq!(list(&sdm, "disk"), Vec::<Value>::new());
    sdm.done(&["gc", "run"]);
    assert!(Path::new(text_of(&before, "path")).is_dir(), "its retention is not over");

    // Restore as a dry run, for real, and again.
    sdm.done(&["gc", "trash", "restore", &trash, "--dry-run"]);
    only_trash(&sdm);
    let id = request_id(&sdm);
    let restored = sdm.done(&["gc", "trash", "restore", &trash, "--request-id", &id]);
    assert_eq!(sdm.done(&["gc", "trash", "restore", &trash, "--request-id", &id]), restored);
    let after = sdm.done(&["disk", "show", "kept"]);
    for same in ["id", "path", "volumes"] {
        assert_eq!(after[same], before[same], "{same}");
    }
    let exported = files.path().join("exported");
    sdm.done(&["disk", "export", "kept", text(&exported)]);
    assert_eq!(differing_bytes(&file, &exported), None);

    // Another disk takes the name before the restore.
    let trash = to_trash(&sdm, "kept");
    create(&sdm, "kept", "share");
    sdm.refused(&["gc", "trash", "restore", &trash]).says(4, "DISK_EXISTS", &["kept"]);
    sdm.done(&["gc", "trash", "restore", &trash, "--name", "kept-before"]);
    assert_eq!(sdm.done(&["disk", "show", "kept-before"])["id"], before["id"]);

    // Delete permanently.
    let trash = to_trash(&sdm, "kept-before");
    let purged = sdm.run_for_people(&["gc", "trash", "purge", &trash]).stdout;
    assert!(purged.starts_with("requested: ") && purged.contains("until it is collected"), "{purged}");
    collected(&sdm, &[&domain_dir]);
    sdm.refused(&["gc", "trash", "restore", &trash]).says(3, "GARBAGE_NOT_FOUND", &[&trash]);
    assert_eq!(ovirt::read_domain(&domain_dir).len(), 1);
}

#[test]
fn trash_is_selected_by_disk_name_if_unambiguous() {
    let cluster = Cluster::start(&Topology::standard());
    let domain_dir = cluster.make_domain("share");
    let sdm = cluster.sdm();
    create(&sdm, "twice", "share");
    let plan = sdm.done(&["disk", "delete", "twice", "--dry-run"]).to_string();
    assert!(plan.contains("deleted permanently and immediately") && plan.contains("--retention"), "{plan}");
    create(&sdm, "once", "share");
    let deleted = sdm.run_for_people(&["disk", "delete", "once", "-v"]).stdout;
    assert!(deleted.contains("cannot be restored") && deleted.contains("until it is collected"), "{deleted}");
    sdm.done(&["gc", "run"]);
    sdm.done(&["domain", "set", "share", "--retention", "1h"]);
    let plan = sdm.done(&["disk", "delete", "twice", "--dry-run"]).to_string();
    assert!(plan.contains("3600 s") && plan.contains("sdm gc trash restore twice"), "{plan}");
    let first = to_trash(&sdm, "twice");
    sdm.done(&["gc", "trash", "restore", "twice"]);
    let second = to_trash(&sdm, "twice");
    assert_ne!(first, second);
    create(&sdm, "twice", "share");
    sdm.done(&["disk", "delete", "twice"]);
    for verb in ["restore", "purge"] {
        let refused = sdm.refused(&["gc", "trash", verb, "twice"]);
        refused.says(2, "AMBIGUOUS_NAME", &["twice"]);
        assert!(refused.blockers().iter().any(|at| at.contains(&second)), "{:?}", refused.blockers());
    }
    sdm.done(&["gc", "trash", "purge", &second]);
    sdm.done(&["gc", "trash", "purge", "twice"]);
    collected(&sdm, &[&domain_dir]);
}

#[test]
fn plan_deletes_exactly_its_items_and_keeps_held_ones() {
    let cluster = Cluster::start(&Topology::standard());
    let domain_dir = cluster.make_domain("share");
    let sdm = cluster.sdm();
    sdm.done(&["domain", "set", "share", "--retention", "1h"]);
    let dir = create(&sdm, "planned", "share");
    let trash = to_trash(&sdm, "planned");
    assert_eq!(items(&sdm.done(&["gc", "plan"])), Vec::<Value>::new(), "nothing is due");
    let plan = sdm.done(&["gc", "plan", "--trash", "--domain", "share"]);
    assert_eq!(plan["items"][0]["id"], trash.as_str());
    let id = plan["plan"].to_string();
    sdm.refused(&["gc", "hold", &trash]).says(2, "REASON_MISSING", &["--reason"]);
    sdm.done(&["gc", "hold", &trash, "--reason", "the auditors look at it"]);
    let refused = sdm.refused(&["gc", "apply", &id]);
    refused.says(5, "PLAN_CHANGED", &["nothing was deleted"]);
    assert!(refused.blockers().iter().any(|blocker| blocker.contains(&trash)), "{:?}", refused.blockers());
    let response = sdm.done(&["gc", "status"]);
    assert!(
        response["domains"][0]["blocked_by"][0].as_str().is_some_and(|why| why.contains("auditors")),
        "{response:#}"
    );
    sdm.refused(&["gc", "trash", "purge", &trash]).says(5, "GARBAGE_HELD", &["auditors"]);
    assert!(dir.is_dir());
    sdm.done(&["gc", "unhold", &trash]);
    // After the hold is released, a new plan deletes the trash.
    let id = sdm.done(&["gc", "plan", "--trash"])["plan"].to_string();
    sdm.done(&["gc", "apply", &id, "--dry-run"]);
    assert!(dir.is_dir());
    sdm.done(&["gc", "apply", &id]);
    collected(&sdm, &[&domain_dir]);
    assert!(!dir.exists());
    assert_eq!(sdm.done(&["gc", "show-plan", &id])["items"][0]["gone"], true);
    sdm.refused(&["gc", "apply", &id]).says(5, "PLAN_APPLIED", &[]);
}

#[test]
fn deleting_a_clone_preserves_its_template() {
    let cluster = Cluster::start(&Topology::standard());
    let domain_dir = cluster.make_domain("share");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "base", 4);
    sdm.done(&["disk", "import", text(&file), "--name", "base", "--domain", "share", "--format", "raw"]);
    sdm.done(&["template", "make", "base", "golden"]);
    sdm.done(&["disk", "clone", "golden", "web", "--linked"]);
    let clone = dir_of(&sdm, "web");
    sdm.done(&["domain", "set", "share", "--retention", "1h"]);
    let trash = to_trash(&sdm, "web");
    sdm.done(&["gc", "trash", "restore", &trash]);
    let trash = to_trash(&sdm, "web");
    sdm.done(&["gc", "trash", "purge", &trash]);
    collected(&sdm, &[&domain_dir]);
    assert!(!clone.exists());
    let exported = files.path().join("exported");
    sdm.done(&["disk", "export", "golden", text(&exported)]);
    assert_eq!(differing_bytes(&file, &exported), None, "the template is not what it was");
}

/// Moves a disk, holds the resulting garbage and returns its id. The worker is drained until then, so that it cannot
/// collect the garbage first.
fn move_and_hold(cluster: &Cluster, sdm: &Sdm, disk: &str, to: &str) -> String {
    let host = cluster.pid("host-1");
    let worker = Stopped::new([vec![host], children_of(host)].concat());
    let id = request_id(sdm);
    let moving = sdm.start(&["disk", "move", disk, "--to", to, "--request-id", &id]);
    until("the move is assigned", || {
        let txn = sdm.run(&["txn", "show", &id]);
        if txn.stdout.contains("host-1") { Ok(()) } else { Err(txn.stdout + &txn.stderr) }
    });
    sdm.done(&["worker", "drain", "host-1", "--reason", "nothing but this move"]);
    worker.resume();
    moving.finish().result();
    let rows = list(sdm, "gc");
    let [row] = &rows[..] else { panic!("one row of garbage, not {rows:#?}") };
    let garbage = text_of(row, "id").to_owned();
    sdm.done(&["gc", "hold", &garbage, "--reason", "caught"]);
    sdm.done(&["worker", "undrain", "host-1"]);
    garbage
}

fn state_of(sdm: &Sdm, id: &str) -> String {
    let rows = list(sdm, "gc");
    rows.iter().find(|row| row["id"] == id).map_or_else(|| "gone".to_owned(), |row| text_of(row, "state").to_owned())
}

/// Whether all threads of a process are sleeping in several consecutive polls.
fn is_idle(pid: u32) -> bool {
    let sleeps = || {
        let Ok(tasks) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
        let states = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("stat")).ok());
        // The state follows the name's closing parenthesis.
        states.into_iter().all(|stat| stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('S')))
    };
    (0..5).all(|_| {
        std::thread::yield_now();
        sleeps()
    })
}

#[track_caller]
fn is_being_deleted(sdm: &Sdm, id: &str) {
    until("the deletion is assigned", || {
        let state = state_of(sdm, id);
        if state == "deleting" { Ok(()) } else { Err(state) }
    });
}

#[test]
fn restored_disk_is_untouched_by_a_hung_deletion() {
    let mut cluster = Cluster::start(&Topology::standard());
    let (a, b) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "there-and-back", 4);
    sdm.done(&["disk", "import", text(&file), "--name", "web", "--domain", "share-1", "--format", "raw"]);
    let garbage = move_and_hold(&cluster, &sdm, "web", "share-2");
    // Stop the worker's I/O processes, then let it receive the deletion.
    let host = cluster.pid("host-1");
    let hands = Stopped::new(children_of(host));
    let begun = || cluster.read_log("host-1").matches("starting an attempt").count();
    let before = begun();
    sdm.done(&["gc", "unhold", &garbage]);
    is_being_deleted(&sdm, &garbage);
    // Wait until the worker has passed the deletion to a stopped I/O process.
    until("the worker began the deletion", || if begun() > before { Ok(()) } else { Err(format!("{before}")) });
    until("and has nothing left to do", || if is_idle(host) { Ok(()) } else { Err("it runs".to_owned()) });
    let worker = Stopped::new(vec![host]);
    cluster.await_worker_state("host-1", "lost");
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-2"]);
    cluster.await_reach("share-2", &["host-2"]);
    sdm.done(&["disk", "move", "web", "--to", "share-1"]);
    collected(&sdm, &[&a, &b]);
    let moved = sdm.done(&["disk", "show", "web"]);

    // A deletion first removes what its own earlier run renamed. An empty directory with that name therefore shows when
    // the late deletion has run.
    let cluster_id = text_of(&sdm.done(&["status"]), "cluster_id").replace('-', "");
    let trace = a.join("images").join(format!(".sdm-{garbage}-{}", &cluster_id[..8]));
    std::fs::create_dir(&trace).expect("the other worker's deletion is over");
    // Keep the worker stopped, or it would kill its I/O processes before they act.
    hands.resume();
    until("the late deletion has run", || if trace.exists() { Err(trace.display().to_string()) } else { Ok(()) });
    worker.resume();
    cluster.await_worker("host-1");
    cluster.await_reach("share-1", &["host-1", "host-2"]);
    assert_eq!(sdm.done(&["disk", "show", "web"]), moved);
    let exported = files.path().join("exported");
    sdm.done(&["disk", "export", "web", text(&exported)]);
    assert_eq!(differing_bytes(&file, &exported), None, "the late deletion took what is in use");
    collected(&sdm, &[&a, &b]);
    assert_eq!(ovirt::read_domain(&a).len(), 1);
}

#[test]
fn collection_survives_any_process_death_without_loss_or_leftovers() {
    let mut cluster = Cluster::start(&Topology::three_members());
    let (a, b) = (cluster.make_domain("share-1"), cluster.make_domain("share-2"));
    let sdm = cluster.sdm();
    create(&sdm, "stays", "share-1");
    let stays = sdm.done(&["disk", "show", "stays"]);
    for round in 0..3 {
        let disk = format!("goes-{round}");
        create(&sdm, &disk, "share-1");
        let garbage = move_and_hold(&cluster, &sdm, &disk, "share-2");
        let hands = Stopped::new(children_of(cluster.pid("host-1")));
        let proposed = |name: &str| cluster.read_log(name).matches("deleting garbage").count();
        let before: Vec<(String, usize)> =
            cluster.member_names().into_iter().map(|name| (name.clone(), proposed(&name))).collect();
        sdm.done(&["gc", "unhold", &garbage]);
        // Its first entry is in the log, its second is not.
        is_being_deleted(&sdm, &garbage);
        let proposer = until("a member says that it proposed the collection", || {
            let more = before.iter().find(|(name, before)| proposed(name) > *before);
            more.map(|(name, _)| name.clone()).ok_or_else(|| format!("{before:?}"))
        });
        let leader = cluster.leader();
        let follower = cluster.member_names().into_iter().find(|name| *name != leader).expect("three members");
        let victim = [proposer, follower, "host-1".to_owned()][round].clone();
        cluster.kill(&victim);
        hands.resume();
        // Restart immediately, while the operation continues.
        cluster.start_node(&victim);
        cluster.await_members(3);
        cluster.await_worker("host-1");
        cluster.await_reach("share-1", &["host-1"]);
        cluster.await_reach("share-2", &["host-1"]);
        // Kill the leader right after the disk deletion is requested.
        sdm.done(&["disk", "delete", &disk]);
        let leader = cluster.leader();
        cluster.kill(&leader);
        cluster.start_node(&leader);
        cluster.await_members(3);
        cluster.await_reach("share-2", &["host-1"]);
        until("the collectors have done it by themselves", || {
            let left = sdm.run(&["gc", "list"]);
            let rows = if left.code == 0 { items(&left.result()) } else { return Err(format!("{left:?}")) };
            if rows.is_empty() { Ok(()) } else { Err(format!("{rows:?}")) }
        });
        collected(&sdm, &[&a, &b]);
        assert_eq!(sdm.done(&["disk", "show", "stays"]), stays);
    }
    cluster.assert_no_panics();
}
