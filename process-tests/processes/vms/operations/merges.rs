//! Tests the deletion of snapshots under a running guest, and the backup cycle.

use crate::membership::backup::restore;
use sdm_demo_support::batches::CLUSTER_BYTES;
use sdm_demo_support::batches::REQUESTS_PER_BATCH;
use sdm_test_cluster::Started;
use sdm_test_cluster::request_id;
use sdm_test_cluster::rig::DISK_BYTES;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::rig::done_unless_late;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The data of a disk before the guest starts. It is in the second half, from which the guest is kept.
const DATA_BYTES: u64 = 24 << 20;
const DATA_OFFSET: u64 = DISK_BYTES / 2;
const PATTERN: u8 = 0x5a;

/// A job with this limit does not end before the test lifts it.
const SLOW: &str = "1KiB/s";

fn volumes(rig: &Rig, disk: &str) -> Vec<Value> {
    rig.sdm.done(&["disk", "show", disk])["volumes"].as_array().expect("a disk has volumes").clone()
}

fn ids(rig: &Rig, disk: &str) -> Vec<String> {
    volumes(rig, disk).iter().map(|volume| text_of(volume, "id").to_owned()).collect()
}

fn create_disk(rig: &Rig, disk: &str, options: &[&str]) {
    let size = DISK_BYTES.to_string();
    rig.sdm.done(&[&["disk", "create", disk, "--domain", DOMAIN_1, "--size", &size], options].concat());
}

fn leaf_io(rig: &Rig, disk: &str, verb: &str) {
    let leaf = volumes(rig, disk).pop().expect("a leaf");
    let command = format!("{verb} -P {PATTERN} {DATA_OFFSET} {DATA_BYTES}");
    let said = run("qemu-io", &["-f", text_of(&leaf, "format"), "-c", &command, text_of(&leaf, "path")]);
    assert!(!said.contains("failed"), "{disk}: {said}");
}

/// Starts a guest on new raw disks. The snapshot `old` has 4 MiB of data, and the leaf has the rest.
fn vm_with_data(rig: &Rig, disks: &[&str]) -> Vm {
    for disk in disks {
        create_disk(rig, disk, &["--format", "raw"]);
        let path = volumes(rig, disk)[0]["path"].clone();
        let command = format!("write -P {PATTERN} {} {}", DATA_OFFSET + DATA_BYTES, 4 << 20);
        run("qemu-io", &["-f", "raw", "-c", &command, path.as_str().expect("a path")]);
        rig.sdm.done(&["snapshot", "create", disk, "old"]);
        leaf_io(rig, disk, "write");
    }
    let vm = rig.vm("web", disks).confined_to(DATA_OFFSET);
    rig.host(HOST_1).start_vm(&vm);
    vm
}

/// Takes a snapshot between writes of the guest, and returns it.
fn snapshot(rig: &Rig, vm: &Vm, disk: &str, name: &str) -> Value {
    let created = rig.sdm.done(&["snapshot", "create", disk, name])["snapshot"].clone();
    vm.await_writes(2);
    created
}

/// Starts a command at `SLOW`, and returns it with its transaction's id when its job makes progress.
fn start_slowly(rig: &Rig, line: &[&str]) -> (Started, String) {
    let id = request_id(&rig.sdm);
    let command = rig.sdm.start(&[line, &["--limit", SLOW, "--request-id", &id]].concat());
    until("the job reports progress", || {
        let shown = rig.sdm.run(&["job", "show", &id]);
        let total = (shown.code == 0).then(|| shown.result()["progress"]["total_bytes"].as_u64()).flatten();
        if total > Some(0) { Ok(()) } else { Err("it has none".to_owned()) }
    });
    (command, id)
}

/// Runs the `sdm` command at the end of a hint.
fn follow_hint(rig: &Rig, hint: &str) {
    let (_, command) = hint.rsplit_once(": sdm ").unwrap_or_else(|| panic!("no command in {hint:?}"));
    rig.sdm.done(&command.split(' ').collect::<Vec<_>>());
}

fn has_data(image: &Path) -> bool {
    let mut data = vec![0; DATA_BYTES as usize];
    std::fs::File::open(image).expect("it opens").read_exact_at(&mut data, DATA_OFFSET).expect("it is read");
    data == vec![PATTERN; data.len()]
}

#[test]
fn a_commit_a_pull_and_an_active_commit_leave_the_grown_raw_volume() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    create_disk(&rig, "root", &["--format", "raw", "--preallocate"]);
    let vm = rig.vm("web", &["root"]);
    rig.host(HOST_1).start_vm(&vm);
    let a = snapshot(&rig, &vm, "root", "a");
    let before_b = vm.acknowledged();
    let b = snapshot(&rig, &vm, "root", "b");
    snapshot(&rig, &vm, "root", "c");
    rig.sdm.done(&["disk", "resize", "root", &(2 * DISK_BYTES).to_string()]);
    let (chain, b_id) = (ids(&rig, "root"), text_of(&b, "id"));

    rig.sdm.done(&["snapshot", "delete", "root", "a"]);
    assert_eq!(ids(&rig, "root"), [0, 2, 3].map(|at| chain[at].clone()));
    let moved = rig.sdm.done(&["snapshot", "show", "root", b_id]);
    for key in ["id", "name", "created_at", "created_by"] {
        assert_eq!(moved[key], b[key], "{key}");
    }
    assert_eq!((&moved["volume_id"], &moved["format"]), (&a["id"], &json!("raw")));
    assert_eq!(rig.sdm.done(&["volume", "show", b_id])["volume"]["id"], a["id"]);
    assert_eq!(rig.sdm.done(&["explain", b_id])["name"], "snapshot/b");
    rig.sdm.refused(&["snapshot", "delete", "root", text_of(&a, "id")]).says(3, "SNAPSHOT_NOT_FOUND", &[]);
    let exported = rig.cluster.path("b.raw");
    rig.sdm.done(&["disk", "export", "root", text(&exported), "--snapshot", b_id]);
    assert_eq!(vm.missing_writes(&exported, &before_b), []);

    rig.sdm.done(&["snapshot", "delete", "root", "c"]);
    assert_eq!(ids(&rig, "root"), [0, 3].map(|at| chain[at].clone()));
    vm.await_writes(2);

    rig.sdm.done(&["snapshot", "delete", "root", b_id]);
    let [leaf] = &volumes(&rig, "root")[..] else { panic!("more than one volume is left") };
    assert_eq!(
        (&leaf["id"], &leaf["format"], &leaf["virtual_size"]),
        (&a["id"], &json!("raw"), &json!(2 * DISK_BYTES))
    );
    let blocks = std::fs::metadata(text_of(leaf, "path")).expect("it exists").blocks();
    assert!(leaf["preallocated"] == true && blocks * 512 >= 2 * DISK_BYTES, "{blocks} blocks in {leaf}");
    let last = snapshot(&rig, &vm, "root", "last");
    assert_ne!(last["id"], a["id"]);
    rig.verify(&[&vm]);

    let domain = rig.sdm.done(&["domain", "show", DOMAIN_1]);
    rig.sdm.done(&["domain", "maintenance", DOMAIN_1]);
    rig.sdm.done(&["domain", "detach", DOMAIN_1, "--yes"]);
    rig.sdm.done(&["domain", "attach", text_of(&domain, "path"), "--local"]);
    let (show, backup) = (["snapshot", "show", "root", text_of(&last, "id")], rig.cluster.path("state.backup"));
    assert_eq!(rig.sdm.done(&show)["name"], "last");
    rig.sdm.done(&["backup", "create", text(&backup)]);
    rig.cluster.kill_members();
    rig.cluster.kill(HOST_1);
    restore(&mut rig.cluster, text(&backup), "node-r");
    assert_eq!(rig.cluster.sdm_at(&["node-r"]).done(&show)["name"], "last");
}

#[test]
fn the_backup_cycle_copies_only_the_changes_and_keeps_the_format() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let disks = [("raw", &["--format", "raw", "--preallocate"][..]), ("qcow2", &["--format", "qcow2"])];
    for (disk, options) in disks {
        create_disk(&rig, disk, options);
        leaf_io(&rig, disk, "write");
    }
    let vm = rig.vm("web", &["raw", "qcow2"]).confined_to(DATA_OFFSET);
    rig.host(HOST_1).start_vm(&vm);
    let exported = rig.cluster.path("backup.raw");
    let form = |disk| {
        let [leaf] = &volumes(&rig, disk)[..] else { panic!("{disk} has more than one volume") };
        let inode = std::fs::metadata(text_of(leaf, "path")).expect("it exists").ino();
        json!([leaf["id"], leaf["format"], leaf["preallocated"], inode])
    };
    for disk in ["raw", "qcow2"] {
        let original = form(disk);
        for _ in 0..3 {
            let before = vm.acknowledged();
            snapshot(&rig, &vm, disk, "nightly");
            let export =
                ["disk", "export", disk, text(&exported), "--snapshot", "nightly", "--format", "raw", "--overwrite"];
            rig.sdm.done(&export);
            assert!(has_data(&exported));
            assert_eq!(vm.missing_writes(&exported, &before), []);
            let latest = [vm.acknowledged().pop().expect("a write")];
            assert_ne!(vm.missing_writes(&exported, &latest), []);

            let deleted = rig.sdm.done(&["snapshot", "delete", disk, "nightly"]);
            let copied = deleted["transaction"]["outcome"]["bytes"].as_u64().expect("a number");
            // Each request makes one cluster dirty, and one more batch may be in flight.
            let changed = (vm.acknowledged().len() - before.len() + 1) as u64 * REQUESTS_PER_BATCH * CLUSTER_BYTES;
            assert!(copied > 0 && copied <= changed.min(DATA_BYTES / 2), "{copied} bytes for {changed} that changed");
            assert_eq!(form(disk), original);
        }
    }
    rig.verify(&[&vm]);
    for disk in ["raw", "qcow2"] {
        leaf_io(&rig, disk, "read");
    }
}

#[test]
fn death_after_a_finished_merge_under_an_idle_guest_loses_nothing() {
    let Some(rig) = Rig::start(Layout { sanlock: true, ..Layout::default() }) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.running_vm("web", &["root"]));
    snapshot(&rig, &vm, "root", "a");
    snapshot(&rig, &vm, "root", "b");
    for (name, failpoint) in [("b", "live.pull.finished"), ("a", "live.commit.finished")] {
        host.make_idle(&vm);
        let chain = ids(&rig, "root");
        let backing = || {
            let leaf = volumes(&rig, "root").pop().expect("a leaf");
            let info = run("qemu-img", &["info", "--force-share", "--output=json", text_of(&leaf, "path")]);
            serde_json::from_str::<Value>(&info).expect("JSON")["backing-filename"].clone()
        };
        let gate = host.gate(failpoint);
        let command = rig.sdm.start(&["snapshot", "delete", "root", name]);
        gate.await_reached();
        assert_eq!(backing(), chain[0], "QEMU has rewritten the header");
        host.kill_qemu(&vm);
        gate.open();
        assert_eq!(command.finish().refusal().reason(), "VM_NOT_RUNNING");
        assert_eq!((backing(), ids(&rig, "root")), (json!(chain[1]), chain));
        rig.verify_writes(&vm);
        host.start_vm(&vm);
    }
    rig.sdm.done(&["snapshot", "delete", "root", &ids(&rig, "root")[0]]);
    rig.sdm.done(&["snapshot", "delete", "root", "b"]);
    vm.await_writes(2);
    rig.verify(&[&vm]);
}

#[test]
fn a_cancelled_pull_keeps_the_snapshot_and_a_cancelled_commit_leaves_a_layer() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = vm_with_data(&rig, &["root"]);
    let chain = ids(&rig, "root");
    let cancel = |options: &[&str]| {
        let (command, id) = start_slowly(&rig, &[&["snapshot", "delete", "root", "old"], options].concat());
        assert_eq!(rig.sdm.done(&["job", "pause", &id])["job"]["state"], "paused");
        vm.await_writes(2);
        rig.sdm.done(&["job", "cancel", &id]);
        let refused = command.finish().refusal();
        assert_eq!((refused.reason(), ids(&rig, "root")), ("ABORTED", chain.clone()));
        refused.hint().to_owned()
    };
    cancel(&["--in-place"]);
    assert_eq!(rig.sdm.done(&["snapshot", "show", "root", "old"])["id"], chain[0]);

    let hint = cancel(&[]);
    let file = rig.cluster.path("layer.raw");
    for line in [&["disk", "export", "root", text(&file)][..], &["disk", "clone", "root", "copy"]] {
        rig.sdm.refused(&[line, &["--snapshot", &chain[0]]].concat()).says(3, "SNAPSHOT_NOT_FOUND", &[]);
    }
    follow_hint(&rig, &hint);
    assert_eq!(ids(&rig, "root").len(), 1);
    vm.await_writes(2);
    rig.verify(&[&vm]);
    leaf_io(&rig, "root", "read");
}

#[test]
fn merges_of_two_disks_outlast_their_commands_the_worker_and_libvirtd() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = vm_with_data(&rig, &["root", "data"]);
    let lines = [&["snapshot", "delete", "root", "old"][..], &["snapshot", "delete", "data", "old", "--in-place"]];
    let jobs = lines.map(|line| {
        let (command, id) = start_slowly(&rig, line);
        command.kill();
        id
    });
    rig.cluster.kill(HOST_1);
    // The pull ends while nobody watches it.
    rig.host(HOST_1).virsh(&["blockjob", vm.name(), "vdb", "--bandwidth", "0"]);
    rig.host(HOST_1).restart_libvirtd();
    rig.start_worker(HOST_1);
    for id in &jobs {
        done_unless_late(&rig.sdm, &["job", "limit", id, "none"], &["JOB_ENDED"]);
    }
    rig.await_transactions();
    for (id, disk) in jobs.iter().zip(["root", "data"]) {
        assert_eq!(txn_history(&rig.sdm, id).0["phase"], "committed");
        assert_eq!(ids(&rig, disk).len(), 1);
    }
    vm.await_writes(2);
    rig.verify(&[&vm]);
    for disk in ["root", "data"] {
        leaf_io(&rig, disk, "read");
    }
}

#[test]
fn a_failed_merge_leaves_a_legal_disk_on_which_the_vm_starts() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), vm_with_data(&rig, &["root"]));
    let chain = ids(&rig, "root");

    host.virsh(&["blockpull", vm.name(), "vda", "--bandwidth", "1", "--bytes"]);
    assert_eq!(rig.sdm.refused(&["snapshot", "delete", "root", "old", "--in-place"]).reason(), "BLOCK_JOB_ACTIVE");
    host.virsh(&["blockjob", vm.name(), "vda", "--abort"]);

    let (command, _) = start_slowly(&rig, &["snapshot", "delete", "root", "old"]);
    host.virsh(&["blockjob", vm.name(), "vda", "--abort"]);
    assert_eq!(command.finish().refusal().reason(), "BLOCK_JOB_FAILED");

    let (command, _) = start_slowly(&rig, &["snapshot", "delete", "root", &chain[0]]);
    host.kill_qemu(&vm);
    let refused = command.finish().refusal();
    assert_eq!((refused.reason(), ids(&rig, "root")), ("VM_NOT_RUNNING", chain));
    assert!(volumes(&rig, "root").iter().all(|volume| volume["legal"] == true));
    host.start_vm(&vm);
    follow_hint(&rig, refused.hint());
    rig.verify(&[&vm]);
    leaf_io(&rig, "root", "read");
}

#[test]
fn a_slow_backup_does_not_stall_the_guest_and_the_deletion_waits_for_it() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    create_disk(&rig, "root", &["--format", "raw"]);
    leaf_io(&rig, "root", "write");
    let vm = rig.vm("web", &["root"]).confined_to(DATA_OFFSET);
    rig.host(HOST_1).start_vm(&vm);
    let before = vm.acknowledged();
    snapshot(&rig, &vm, "root", "nightly");
    let (exported, copied) = (rig.cluster.path("backup.raw"), rig.cluster.path("copy.raw"));
    let (export, job) = start_slowly(&rig, &["disk", "export", "root", text(&exported), "--snapshot", "nightly"]);
    let after = vm.acknowledged().len();
    vm.await_writes(5);
    // A snapshot that was taken under a guest has no checksum, so only its structure is checked.
    let checked = rig.sdm.run(&["disk", "verify", "root"]);
    let checked: Value = serde_json::from_str(&checked.stdout).expect("JSON");
    assert_eq!((&checked["status"], &checked["findings"]), (&json!("unverified"), &json!([])));
    rig.sdm.done(&["disk", "clone", "root", "copy", "--snapshot", "nightly", "--full"]);
    assert_eq!(rig.sdm.refused(&["snapshot", "delete", "root", "nightly", "--no-wait-lock"]).reason(), "LOCKED");

    let deletion = rig.sdm.start(&["snapshot", "delete", "root", "nightly"]);
    vm.await_writes(5);
    let later = vm.acknowledged().split_off(after);
    rig.sdm.done(&["job", "limit", &job, "none"]);
    export.finish().result();
    deletion.finish().result();
    rig.sdm.done(&["disk", "export", "copy", text(&copied)]);
    for image in [&exported, &copied] {
        assert!(has_data(image));
        assert_eq!(vm.missing_writes(image, &before), []);
        assert_eq!(vm.missing_writes(image, &later), later);
    }

    // A linked clone shares the snapshot, which must then stay as it is.
    let shared = snapshot(&rig, &vm, "root", "shared");
    rig.sdm.done(&["disk", "clone", "root", "linked", "--snapshot", text_of(&shared, "id")]);
    let content = || std::fs::read(text_of(&volumes(&rig, "linked")[0], "path")).expect("it is read");
    let unchanged = content();
    rig.sdm.done(&["snapshot", "delete", "root", "shared"]);
    vm.await_writes(2);
    assert!(content() == unchanged);
    rig.verify(&[&vm]);
    leaf_io(&rig, "root", "read");
}

#[test]
fn a_merge_waits_for_a_paused_guest_and_does_not_resume_it() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), vm_with_data(&rig, &["root"]));
    host.virsh(&["suspend", vm.name()]);
    let id = request_id(&rig.sdm);
    rig.sdm.done(&["snapshot", "delete", "root", "old", "--in-place", "--no-wait", "--request-id", &id]);
    until("the transaction says why it waits", || {
        let (_, history) = txn_history(&rig.sdm, &id);
        if history.iter().any(|line| line.contains("GUEST_PAUSED")) { Ok(()) } else { Err(history.join("\n")) }
    });
    assert_eq!((host.state(&vm).as_deref(), ids(&rig, "root").len()), (Some("paused (user)"), 2));
    rig.sdm.done(&["domain", "check", DOMAIN_1]);
    host.virsh(&["resume", vm.name()]);
    rig.await_transactions();
    assert_eq!(ids(&rig, "root").len(), 1);
    rig.verify(&[&vm]);
}

#[test]
fn a_merge_that_does_not_fit_is_refused_before_it_fills_the_domain() {
    let Some(rig) = Rig::start(Layout { small_second_domain: Some(48 << 20), ..Layout::default() }) else { return };
    rig.sdm.done(&[
        "disk",
        "create",
        "root",
        "--domain",
        DOMAIN_2,
        "--size",
        &DISK_BYTES.to_string(),
        "--format",
        "raw",
    ]);
    rig.sdm.done(&["snapshot", "create", "root", "old"]);
    leaf_io(&rig, "root", "write");
    let vm = rig.vm("web", &["root"]).confined_to(DATA_OFFSET);
    rig.host(HOST_1).start_vm(&vm);
    assert_eq!(rig.sdm.refused(&["snapshot", "delete", "root", "old"]).reason(), "NO_SPACE");
    // The snapshot is empty, so a pull fits.
    rig.sdm.done(&["snapshot", "delete", "root", "old", "--in-place"]);
    vm.await_writes(2);
    rig.verify(&[&vm]);
}
