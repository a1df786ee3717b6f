//! Replicas of a running VM. Most tests are about the active commit of a sync, which needs the fixed QEMU.

use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::rig::DISK_BYTES;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::LibvirtHost;
use sdm_test_cluster::rig::MEDIUM_DISK_BYTES;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::os::unix::fs::MetadataExt;

/// The phases of the transactions that have renewed anchors by active commits.
pub(super) fn renewals(rig: &Rig) -> Vec<String> {
    let listed = items(&rig.sdm.done(&["txn", "list", "--kind", "replica-snapshot"]));
    listed.iter().map(|txn| text_of(txn, "phase").to_owned()).collect()
}

fn sync_under_a_guest(layout: Layout, disk_bytes: u64) {
    let Some(rig) = Rig::start(layout) else { return };
    let (vm, mut points) = (rig.create_vm_with_size("web", &["root", "data"], disk_bytes), Vec::new());
    rig.host(HOST_1).start_vm(&vm);
    rig.sdm.done(&["replica", "create", "r", "--vm", "web", "--to", DOMAIN_2, "--keep", "2"]);
    for round in 0..3 {
        if round == 2 {
            rig.host(HOST_1).kill_qemu(&vm);
            rig.await_run_ended(&vm);
            rig.await_transactions();
            if !layout.block_first_domain {
                rig.add_cold_tables(&vm);
            }
            rig.host(HOST_1).start_vm(&vm);
        }
        let (before, point) = (vm.acknowledged(), rig.sync_and_compare(&["root", "data"]));
        assert_eq!(point["method"], if round == 0 { "full" } else { "increment" });
        points.push((text_of(&point, "name").to_owned(), before));
        vm.await_writes(3);
        for (point, before) in points.iter().rev().take(2) {
            let all = vm.acknowledged();
            let [root, data] = ["r.root", "r.data"].map(|disk| rig.missing_in_snapshot(&vm, disk, point, &all));
            assert!(!root.is_empty() && before.iter().all(|write| !root.contains(write) && !data.contains(write)));
            // One write may have been in flight, and complete on only one disk.
            assert!(root.len().abs_diff(data.len()) <= 1, "root lacks {root:x?}, and data lacks {data:x?}");
        }
        let anchors = names(rig.sdm.done(&["disk", "show", "root"])["snapshots"].as_array().expect("a list"));
        assert_eq!(anchors, [format!("r.{}", text_of(&point, "name"))]);
    }
    assert_eq!(renewals(&rig), ["committed"; 2]);
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

#[test]
fn a_sync_compares_if_somebody_resumes_the_guest_between_the_pivot_and_the_snapshot() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    rig.sdm.done(&["replica", "create", "r", "--vm", "web", "--to", DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    let gate = host.gate("live.leaves.marked");
    let sync = rig.sdm.start(&["replica", "sync", "r"]);
    gate.await_reached();
    host.virsh(&["resume", "web"]);
    vm.await_writes(20);
    gate.open();
    assert_eq!(sync.finish().code, 0);
    let point = rig.sdm.done(&["replica", "show", "r"])["points"][1].take();
    assert_eq!(point["method"], "comparison");
    rig.compare_with_anchors(&["root"], text_of(&point, "name"));
    assert_eq!(rig.sync_and_compare(&["root"])["method"], "increment");
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

#[test]
fn a_point_has_the_unflushed_writes_that_a_killed_commit_has_left_in_the_anchor() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    let sdm = |line: &str| rig.sdm.done(&split_arguments(line));
    sdm(&format!("disk create data --domain {DOMAIN_1} --size 4MiB --format raw"));
    sdm("vm attach web data");
    sdm(&format!("replica create r --disks data --to {DOMAIN_2}"));
    sdm("replica sync r");
    let anchor = text_of(&sdm("disk show data")["volumes"][0], "path").to_owned();
    let gate = host.gate("live.commit.ready");
    let sync = rig.sdm.start(&["replica", "sync", "r"]);
    gate.await_reached();
    let write = "qemu-io -d /machine/peripheral/virtio-disk1/virtio-backend \"write -P 7 0 64k\"";
    host.virsh(&["qemu-monitor-command", "--hmp", "web", write]);
    until("the commit has copied the write", || match std::fs::read(&anchor).expect("the anchor")[0] {
        7 => Ok(()),
        byte => Err(byte.to_string()),
    });
    host.kill_qemu(&vm);
    gate.open();
    _ = sync.finish();
    rig.await_run_ended(&vm);
    rig.sync_and_compare(&["data"]);
}

#[test]
fn a_sync_fails_without_a_commit_if_another_program_has_changed_a_later_disk() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let (_vm, host) = (rig.running_vm("web", &["root", "data"]), rig.host(HOST_1));
    rig.sdm.done(&["replica", "create", "r", "--disks", "root,data", "--to", DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    let gate = host.gate("live.begun");
    let sync = rig.sdm.start(&["replica", "sync", "r"]);
    gate.await_reached();
    let overlay = format!("vdb,file={}", text(&rig.cluster.path("overlay")));
    let disks = ["--diskspec", "vda,snapshot=no", "--diskspec", "vdz,snapshot=no", "--diskspec", &overlay];
    host.virsh(&[&["snapshot-create-as", "web", "--disk-only", "--no-metadata"], &disks[..]].concat());
    gate.open();
    assert_ne!(sync.finish().code, 0);
    assert_eq!(renewals(&rig), ["aborted"]);
    assert_eq!(rig.sdm.done(&["disk", "show", "root"])["snapshots"].as_array().map(Vec::len), Some(1));
}

#[test]
fn an_abort_or_a_pause_at_a_ready_commit_leaves_no_anchor_locked() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root", "data"]), rig.host(HOST_1));
    rig.sdm.done(&["vm", "snapshot", "web", "base"]);
    rig.sdm.done(&["replica", "create", "r", "--disks", "root,data", "--to", DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    let open_renewal = || items(&rig.sdm.done(&["txn", "list", "--open", "--kind", "replica-snapshot"])).pop();
    for is_abort in [true, false] {
        let gate = host.gate("live.commit.ready");
        let sync = rig.sdm.start(&["replica", "sync", "r"]);
        gate.await_reached();
        let id = text_of(&open_renewal().expect("a renewal"), "id").to_owned();
        if is_abort {
            let abort = rig.sdm.start(&["txn", "abort", &id, "--reason", "test"]);
            await_history(&rig, &id, "abort deferred");
            gate.open();
            _ = abort.finish();
        } else {
            host.virsh(&["suspend", "web"]);
            gate.open();
            until("the renewal has ended, or waits for the guest", || match open_renewal() {
                Some(txn) if !txn_history(&rig.sdm, &id).1.join("\n").contains("is paused") => Err(txn.to_string()),
                Some(_) | None => Ok(()),
            });
            host.virsh(&["resume", "web"]);
        }
        _ = sync.finish();
        rig.await_transactions();
        rig.sync_and_compare(&["root", "data"]);
    }
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

fn await_history(rig: &Rig, id: &str, expected: &str) {
    until(&format!("the transaction's history says {expected:?}"), || {
        let history = txn_history(&rig.sdm, id).1.join("\n");
        if history.contains(expected) { Ok(()) } else { Err(history) }
    });
}

#[test]
fn points_have_all_disks_of_one_instant_and_survive_a_killed_qemu() {
    sync_under_a_guest(Layout::fixed_qemu(), MEDIUM_DISK_BYTES);
}

#[test]
fn two_replicas_share_one_anchor_across_a_resize() {
    two_replicas(Layout::fixed_qemu(), MEDIUM_DISK_BYTES);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn two_replicas_share_one_anchor_in_a_block_domain() {
    two_replicas(Layout { block_first_domain: true, ..Layout::fixed_qemu() }, DISK_BYTES);
}

/// The guest writes `root` all the time. QEMU's monitor writes and trims `data`, whose anchor is raw.
fn two_replicas(layout: Layout, disk_bytes: u64) {
    let Some(rig) = Rig::start(layout) else { return };
    let sdm = |line: &str| rig.sdm.done(&split_arguments(line));
    let vm = rig.create_vm_with_size("web", &["root"], disk_bytes);
    rig.host(HOST_1).start_vm(&vm);
    sdm(&format!("disk create data --domain {DOMAIN_1} --size 12MiB --format raw"));
    sdm("vm attach web data");
    for replica in ["near", "r"] {
        sdm(&format!("replica create {replica} --disks root,data --to {DOMAIN_2}"));
        sdm(&format!("replica sync {replica}"));
    }
    for command in ["write -P 1 0 1M", "discard 64k 128k", "resize", "write -P 2 14M 64k", "write -P 3 128k 4k"] {
        if command == "resize" {
            sdm("disk resize data 16MiB");
        } else {
            let line = format!("qemu-io -d /machine/peripheral/virtio-disk1/virtio-backend \"{command}\"");
            rig.host(HOST_1).virsh(&["qemu-monitor-command", "--hmp", "web", &line]);
        }
        vm.await_writes(3);
        assert_eq!(sdm("replica sync near")["point"]["method"], "increment");
        sdm("gc run");
    }
    let point = sdm("replica sync r")["point"].take();
    assert!(point["method"] == "increment", "{point}");
    rig.compare_with_anchors(&["root", "data"], text_of(&point, "name"));
    assert_eq!(sdm("replica sync near --compare")["point"]["method_reason"], "it was requested");
    assert!(renewals(&rig).iter().all(|phase| phase == "committed") && renewals(&rig).len() > 2);
    // The extents of a few leaves exceed the limit for a small disk in a block domain.
    if disk_bytes == MEDIUM_DISK_BYTES {
        assert_eq!((renewals(&rig).len(), items(&sdm("txn list --kind snapshot-delete")).len()), (8, 0));
    }
    for replica in ["near", "r"] {
        sdm(&format!("replica delete {replica} --yes"));
    }
    assert_eq!(sdm("disk show data")["snapshots"], serde_json::json!([]));
    rig.verify(&[&vm]);
}

#[test]
fn a_disk_that_another_program_plugs_into_the_vm_is_reported() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let _vm = rig.running_vm("web", &["root"]);
    rig.sdm.done(&["replica", "create", "r", "--vm", "web", "--to", DOMAIN_2]);
    let file = rig.cluster.path("own.raw");
    run("truncate", &["-s", "1M", text(&file)]);
    rig.host(HOST_1).virsh(&["attach-disk", "web", text(&file), "vdk", "--subdriver", "raw"]);
    let omissions = || rig.sdm.done(&["replica", "show", "r"])["omissions"].to_string();
    until("the replica reports the disk", || {
        if omissions().contains("--exclude vdk") { Ok(()) } else { Err(omissions()) }
    });
    rig.sdm.done(&["replica", "set", "r", "--exclude", "vdk"]);
    assert!(!omissions().contains("vdk"));
}

#[test]
fn a_sync_of_a_paused_guest_ends_and_a_later_one_deletes_its_old_anchor() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    let sync = || {
        rig.sdm.done(&["replica", "sync", "r"]);
        assert!(rig.sdm.done(&["replica", "show", "r"])["last_task"]["cleanup_error"].is_null());
        rig.sdm.done(&["disk", "show", "root"])["snapshots"].as_array().expect("a list").len()
    };
    rig.sdm.done(&["replica", "create", "r", "--vm", "web", "--to", DOMAIN_2]);
    assert_eq!(sync(), 1);
    host.virsh(&["suspend", "web"]);
    assert_eq!(sync(), 2);
    host.virsh(&["resume", "web"]);
    assert_eq!(sync(), 1);
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

#[test]
fn a_trim_that_exceeds_the_free_space_does_not_block_the_cleanup() {
    let Some(rig) = Rig::start(Layout { small_second_domain: Some(96 << 20), ..Layout::fixed_qemu() }) else { return };
    let sdm = |line: &str| rig.sdm.done(&split_arguments(line));
    let guest = |command: &str| {
        let line = format!("qemu-io -d /machine/peripheral/virtio-disk1/virtio-backend \"{command}\"");
        rig.host(HOST_1).virsh(&["qemu-monitor-command", "--hmp", "web", &line]);
    };
    let vm = rig.running_vm("web", &["root"]);
    sdm(&format!("disk create data --domain {DOMAIN_2} --size 256MiB --format qcow2"));
    sdm("vm attach web data");
    sdm(&format!("replica create r --disks data --to {DOMAIN_1}"));
    guest("write -P 1 0 4M");
    sdm("replica sync r");
    guest("discard 2M 254M");
    for (byte, method) in [(2, "increment"), (3, "increment"), (4, "increment"), (5, "comparison"), (6, "increment")] {
        // The anchor of a paused guest stays, so the next sync must commit the trimmed ranges between two snapshots.
        if byte == 4 {
            guest("discard 2M 254M");
            rig.host(HOST_1).virsh(&["suspend", "web"]);
            sdm("replica sync r");
            rig.host(HOST_1).virsh(&["resume", "web"]);
        }
        guest(&format!("write -P {byte} 0 64k"));
        assert_eq!(sdm("replica sync r")["point"]["method"], method);
        assert!(sdm("replica show r")["last_task"]["cleanup_error"].is_null());
        let disk = sdm("disk show r.data");
        let point = disk["snapshots"].as_array().and_then(|points| points.last()).expect("a point");
        let own = format!("read -P {byte} 0 64k");
        run("qemu-io", &["-r", "-c", &own, "-c", "read -P 1 1M 1M", "-c", "read -P 0 2M 2M", text_of(point, "path")]);
    }
    let source = sdm("disk show data");
    let files = source["volumes"].as_array().expect("a list").iter().map(|volume| text_of(volume, "path"));
    let bytes: u64 = files.map(|path| std::fs::metadata(path).expect("a volume").blocks() * 512).sum();
    assert!(bytes < 8 << 20, "{source}");
    rig.verify_writes(&vm);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn the_sources_may_be_in_a_block_domain() {
    sync_under_a_guest(Layout { block_first_domain: true, ..Layout::fixed_qemu() }, DISK_BYTES);
}

/// QEMU's monitor and `qemu-io` apply the same random changes to a hot-plugged disk and to a raw file.
#[test]
#[ignore = "slow; .ci/long runs it"]
fn every_point_of_a_running_vm_equals_the_model() {
    let Some(rig) = Rig::start(Layout { hosts: 2, ..Layout::fixed_qemu() }) else { return };
    let sdm = |line: &str| rig.sdm.done(&split_arguments(line));
    let (vm, model) = (rig.running_vm("web", &["root"]), rig.cluster.path("model"));
    rig.cluster.make_domain("nas");
    std::fs::write(&model, vec![0; 4 << 20]).unwrap();
    sdm(&format!("disk create data --domain {DOMAIN_1} --size 4MiB --format raw"));
    sdm("snapshot create data empty");
    sdm("replica create r --disks data --to nas --keep 4");
    sdm("vm attach web data");
    let (mut random, mut host) = (StdRng::seed_from_u64(3), rig.host(HOST_1));
    let mut scribble = |host: &LibvirtHost| {
        for verb in ["write -q -P 0", "write -q -z", "discard -q", "", "", ""] {
            // QEMU ignores the discard of a part of a cluster.
            let unit = if verb.starts_with("discard") { 64 << 10 } else { 512 };
            let [at, length] = [3 << 20, 400 << 10].map(|bytes| random.random_range(1..bytes / unit) * unit);
            let pattern = format!("write -q -P {}", random.random::<u8>());
            let command = format!("{} {at} {length}", if verb.is_empty() { &pattern } else { verb });
            run("qemu-io", &["-f", "raw", "-c", &command.replace("discard", "write -z"), text(&model)]);
            for command in [&command, "flush"] {
                let line = format!("qemu-io -d /machine/peripheral/virtio-disk1/virtio-backend \"{command}\"");
                host.virsh(&["qemu-monitor-command", "--hmp", "web", &line]);
            }
        }
    };
    for change in ["none", "snapshot", "kill", "move", "merge", "migrate", "pull", "revert", "no anchor", "none"] {
        scribble(host);
        match change {
            "snapshot" => _ = sdm("snapshot create data own"),
            "move" => _ = sdm(&format!("disk move data --to {DOMAIN_2}")),
            "merge" => _ = sdm("snapshot delete data own --yes"),
            "pull" => _ = ["snapshot create data top", "snapshot delete data top --yes"].map(sdm),
            "no anchor" => _ = sdm("replica set r --no-anchor"),
            "migrate" => {
                assert_eq!(host.migrate(&vm, rig.host(HOST_2), &[]).finish().code, 0);
                host = rig.host(HOST_2);
                rig.await_run_on(&vm, HOST_2);
            }
            "kill" | "revert" => {
                host.kill_qemu(&vm);
                rig.await_run_ended(&vm);
                if change == "revert" {
                    sdm("snapshot revert data empty --discard-newer --yes");
                    std::fs::write(&model, vec![0; 4 << 20]).unwrap();
                }
                host.start_vm(&vm);
                sdm("vm attach web data");
            }
            _ => {}
        }
        scribble(host);
        std::fs::copy(&model, rig.cluster.path(text_of(&sdm("replica sync r")["point"], "name"))).unwrap();
        for point in sdm("disk show r.data")["snapshots"].as_array().unwrap() {
            run("qemu-img", &["compare", text(&rig.cluster.path(text_of(point, "name"))), text_of(point, "path")]);
        }
    }
    rig.verify_writes(&vm);
}
