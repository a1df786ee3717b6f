//! The storage probe, and operations on storage that is small, read-only, or lacks a feature.

use super::Fixture;
use sdm_demo_support::Process;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::skip;
use serde_json::Value;
use serde_json::json;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::time::SystemTime;

const MIB: u64 = 1 << 20;
const LOOP: &[Need] = &[Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")];
const FUSE: &[Need] = &[Need::Root, Need::Tool("bindfs"), Need::Tool("nsenter"), Need::Device("/dev/fuse")];

fn fixture(topology: &Topology, needs: &[Need]) -> Option<Fixture> {
    ready(std::thread::current().name().unwrap_or_default(), needs).then(|| Fixture::with_topology(topology)).flatten()
}

/// Hard links, locks, hole map, fallocate and reflink.
fn features(storage: &Value) -> Value {
    ["hard_links", "locks", "hole_map", "fallocate", "reflink"].map(|key| storage["probe"][key].clone()).to_vec().into()
}

fn codes(checks: &Value) -> Vec<&str> {
    checks.as_array().expect("a list").iter().map(|check| text_of(check, "code")).collect()
}

fn probe_files(domain: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(domain.join("dom_md")).expect("it is listed");
    entries.map(|entry| entry.expect("an entry").path()).filter(|path| text(path).contains(".sdm-probe")).collect()
}

/// Starts `host-2` in a mount namespace of its own. Returns the arguments with which nsenter enters it.
fn add_host(fixture: &mut Fixture) -> Vec<String> {
    let binary = program().get_program().to_string_lossy().into_owned();
    fixture.cluster.add_worker("host-2", &[]);
    fixture.cluster.arguments_mut("host-2").splice(0..0, ["--mount".to_owned(), binary]);
    fixture.cluster.use_binary(Some("unshare".into()));
    fixture.cluster.start_node("host-2");
    fixture.cluster.use_binary(None);
    fixture.cluster.await_reach("bulk", &["host-1", "host-2"]);
    vec!["--mount".to_owned(), format!("--target={}", fixture.cluster.pid("host-2"))]
}

fn start_on(fixture: &Fixture, host: &[String], name: &str, line: &[&str]) -> Process {
    let mut command = Command::new("nsenter");
    command.args(host).args(["setpriv", "--pdeathsig", "KILL"]).args(line);
    start_process(command, &fixture.cluster.path(&format!("{name}.log")))
}

fn await_mount(fixture: &Fixture, is_expected: impl Fn(&Value) -> bool) -> Value {
    until("host-2 reports its mount", || {
        let storage = fixture.done("domain show fast")["storage"].clone();
        if is_expected(&storage["hosts"][1]["mount"]) { Ok(storage) } else { Err(storage.to_string()) }
    })
}

#[test]
fn the_probe_finds_the_features_also_when_full_and_removes_its_leftovers() {
    let Some(fixture) = fixture(&Topology::standard(), LOOP) else { return };
    let path = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&path, 48 * MIB);
    let made = fixture.done(&format!("domain create small --path {}", text(&path)))["domain"].clone();
    let directory = path.join(text_of(&made, "id"));
    for storage in [&made["storage"], &fixture.done("domain show small")["storage"]] {
        assert_eq!(features(storage), json!([true, true, true, true, false]), "{storage}");
        assert_eq!((text_of(&storage["probe"]["mount"], "file_system"), codes(&storage["warnings"])), ("ext4", vec![]));
    }
    let shown = fixture.sdm.run_for_people(&["domain", "check", "small"]).stdout;
    assert!(shown.contains("hard links: yes, locks: this host only, hole map: yes"), "{shown}");

    // One file is from a killed probe, and the other from a probe that is running.
    let [killed, running] = ["killed", "running"].map(|name| directory.join(format!("dom_md/.sdm-probe-{name}")));
    let long_ago = SystemTime::now() - Duration::from_secs(600);
    File::create(&killed).and_then(|file| file.set_modified(long_ago)).expect("a file");
    File::create(&running).expect("a file");
    let mut filler = File::create(path.join("filler")).expect("a file");
    for chunk in [vec![1; 1 << 20], vec![1; 1024]] {
        while filler.write_all(&chunk).and_then(|()| filler.sync_data()).is_ok() {}
    }
    let storage = &fixture.done("domain check small")["storage"];
    assert_eq!(features(storage), json!([true, true, true, true, null]), "{storage}");
    assert!(text_of(&storage["probe"], "incomplete").contains("no space"), "{storage}");
    assert_eq!(probe_files(&directory), [running]);
}

#[test]
fn a_move_that_shares_blocks_reads_its_target_once() {
    let Some(fixture) = fixture(&Topology::standard().http(), LOOP) else { return };
    if !ready("reflinks", &[Need::Tool("mkfs.xfs")]) {
        return;
    }
    let path = fixture.cluster.path("xfs");
    let _mount = Mount::xfs(&path);
    for domain in ["left", "right"] {
        std::fs::create_dir(path.join(domain)).expect("a directory");
        fixture.cluster.make_domain_at(domain, &path.join(domain));
    }
    let image = fixture.cluster.path("image");
    std::fs::write(&image, "data".repeat(4 << 20)).expect("an image");
    fixture.done(&format!("disk import {} --name d --domain left --format raw", text(&image)));
    fixture.done("disk move d --to right");
    let read = await_read_bytes(&fixture, 16 * MIB);
    assert!(read < 20 * MIB, "{read} bytes were read");
    fixture.done("disk verify d");
}

/// The bytes that the worker has read, once they are at least `least`.
fn await_read_bytes(fixture: &Fixture, least: u64) -> u64 {
    until("the reads are counted", || {
        let metrics = fixture.cluster.get("host-1", "/metrics");
        let line = metrics.lines().find_map(|line| line.strip_prefix("sdm_worker_read_bytes_total "));
        let bytes = line.and_then(|bytes| bytes.parse::<f64>().ok()).map(|bytes| bytes as u64);
        bytes.filter(|bytes| *bytes >= least).ok_or(metrics.clone())
    })
}

/// With four disks, `images/` has no room for a longer name, so XFS refuses the collector's rename.
#[test]
fn a_purge_frees_space_on_a_full_xfs() {
    let Some(fixture) = fixture(&Topology::standard(), LOOP) else { return };
    if !ready("a full XFS", &[Need::Tool("mkfs.xfs")]) {
        return;
    }
    let path = fixture.cluster.path("full");
    let _mount = Mount::xfs(&path);
    fixture.cluster.make_domain_at("full", &path);
    fixture.done("domain set full --retention 7d");
    for disk in ["d1", "d2", "d3", "d4"] {
        fixture.done(&format!("disk create {disk} --domain full --size 8MiB --format raw"));
    }
    fixture.guest("d1", &["write 0 8M"]);
    let leaf = fixture.leaf("d1");
    fixture.done("disk delete d1");
    until("the metadata says that the disk is in the trash", || {
        let metadata = std::fs::read_to_string(leaf.with_extension("meta")).unwrap();
        if metadata.contains("=ILLEGAL") { Ok(()) } else { Err(metadata) }
    });
    let filler = File::create(path.join("filler")).expect("a file");
    let mut filled = 0;
    for bytes in [16 * MIB, MIB, 4096] {
        while rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), filled, bytes).is_ok() {
            filled += bytes;
        }
    }
    let directory = leaf.parent().expect("a directory");
    let renamed = std::fs::rename(directory, directory.with_file_name(".sdm-1-1-0-00000000"));
    assert_eq!(renamed.expect_err("the rename needs space").kind(), std::io::ErrorKind::StorageFull);
    fixture.done("gc trash purge d1 --yes");
    fixture.done("gc run");
    assert!(!directory.exists());
}

#[test]
fn disks_grow_without_fallocate() {
    let Some(fixture) = fixture(&Topology::standard(), LOOP) else { return };
    let path = fixture.cluster.path("old");
    let _mount = Mount::small(&path, "ext3", 64 * MIB);
    let made = fixture.done(&format!("domain create old --path {}", text(&path)));
    assert_eq!(codes(&made["domain"]["storage"]["warnings"]), ["NO_FALLOCATE"]);
    for (disk, options, size) in [
        ("sparse", "--format raw", 1 << 30),
        ("reserved", "--format raw --preallocate", 16 * MIB),
        ("tables", "--format qcow2", 5 << 40),
    ] {
        fixture.done(&format!("disk create {disk} --domain old --size 8MiB {options}"));
        fixture.guest(disk, &["write -P 7 7M 1M"]);
        fixture.done(&format!("disk resize {disk} {size}"));
        fixture.assert_holds(disk, "7 7M 1M");
        fixture.assert_holds(disk, &format!("0 {} 1M", size - MIB));
    }
    fixture.done("domain check old");
}

#[test]
fn a_copy_that_cannot_fit_writes_nothing() {
    let Some(fixture) = fixture(&Topology::standard(), LOOP) else { return };
    let path = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&path, 24 * MIB);
    let directory = fixture.cluster.make_domain_at("small", &path);
    for disk in ["measured", "unmeasured"] {
        fixture.done(&format!("disk create {disk} --domain fast --size 64MiB --format raw"));
    }
    fixture.guest("measured", &["write 0 32M"]);
    // The catalog does not learn of a write without an attachment.
    run("qemu-io", &["-f", "raw", "-c", "write 0 32M", text(&fixture.leaf("unmeasured"))]);
    for disk in ["measured", "unmeasured"] {
        for line in ["move DISK --to small", "copy DISK new --to small", "copy DISK new --to small --format qcow2"] {
            fixture.refused(&format!("disk {}", line.replace("DISK", disk))).says(7, "NO_SPACE", &["lacks"]);
        }
    }
    assert_eq!(dot_names(&directory).len(), 0);
}

#[test]
fn scattered_data_is_estimated_by_its_clusters() {
    let Some(fixture) = fixture(&Topology::standard(), LOOP) else { return };
    let path = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&path, 24 * MIB);
    let directory = fixture.cluster.make_domain_at("small", &path);
    fixture.done("disk create scattered --domain fast --size 32MiB --format raw");
    let writes: Vec<String> = (0..512).map(|cluster| format!("write -P 1 {}k 4k", cluster * 64)).collect();
    fixture.guest("scattered", &writes.iter().map(String::as_str).collect::<Vec<_>>());
    for options in [" --dry-run", ""] {
        let line = format!("disk copy scattered new --to small --format qcow2{options}");
        fixture.refused(&line).says(7, "NO_SPACE", &["lacks"]);
    }
    assert_eq!(dot_names(&directory).len(), 0);
    fixture.done("disk copy scattered new --to small --format raw");
}

#[test]
fn compressed_data_that_cannot_fit_is_refused_with_the_missing_amount() {
    let Some(fixture) = fixture(&Topology::standard(), LOOP) else { return };
    let path = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&path, 24 * MIB);
    fixture.cluster.make_domain_at("small", &path);
    let image = fixture.cluster.path("image");
    run("qemu-img", &["create", "-q", "-f", "qcow2", text(&image), "1G"]);
    run("qemu-io", &["-c", "write -c -P 1 0 64M", text(&image)]);
    fixture.done(&format!("disk import {} --name d --domain small --format qcow2", text(&image)));
    let assert_refused = |line| {
        fixture.refused(line).says(7, "NO_SPACE", &["lacks", "67108864 bytes are needed"]);
    };
    assert_refused("disk copy d new --format raw");
    assert_refused("disk convert d --format raw");
    fixture.done("snapshot create d before");
    assert_refused("snapshot delete d before");
    fixture.assert_holds("d", "1 0 64M");
}

#[test]
fn the_hint_for_a_layer_that_cannot_be_merged_in_place_works() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("d", "compat=1.1");
    fixture.done("snapshot create d before");
    fixture.done("disk attach d --host host-1");
    let parent = text_of(&fixture.volumes("d")[0], "id").to_owned();
    let options = format!("extended_l2=on,backing_file={parent},backing_fmt=qcow2");
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", &options, text(&fixture.leaf("d"))]);
    fixture.done("disk detach d");
    let refused = fixture.refused("snapshot delete d before --in-place");
    assert!(refused.hint().contains("without --in-place"), "{refused:?}");
    fixture.done("snapshot delete d before");
    fixture.assert_holds("d", "1 0 1M");
}

#[test]
fn without_a_hole_map_an_empty_disk_is_not_read_and_a_copy_stays_sparse() {
    let Some(fixture) = fixture(&Topology::standard().http(), FUSE) else { return };
    let path = fixture.cluster.path("plain");
    let _mount = Mount::served(&fixture.cluster.path("behind"), &path, &fixture.cluster.path("bindfs.log"));
    let made = fixture.done(&format!("domain create plain --path {}", text(&path)));
    if made["domain"]["storage"]["probe"]["hole_map"] == true {
        skip::notice("this version of bindfs has a hole map");
        return;
    }
    assert!(codes(&made["domain"]["storage"]["warnings"]).contains(&"NO_HOLE_MAP"), "{made}");
    for disk in ["empty", "written"] {
        fixture.done(&format!("disk create {disk} --domain plain --size 64MiB --format raw"));
    }
    fixture.done("disk move empty --to fast");
    let read = await_read_bytes(&fixture, 256 << 10);
    assert!(read < 8 * MIB, "{read} bytes were read");
    fixture.assert_holds("empty", "0 0 64M");

    fixture.guest("written", &["write -P 3 30M 4k"]);
    fixture.done("disk move written --to fast");
    fixture.assert_holds("written", "3 30M 4k");
    assert!(fixture.leaf("written").metadata().expect("a file").blocks() * 512 <= 2 * MIB);
}

#[test]
fn a_host_with_a_read_only_mount_only_reads() {
    let Some(mut fixture) = fixture(&Topology::standard(), &[Need::Root, Need::Tool("nsenter")]) else { return };
    fixture.import("vm", "compat=1.1");
    let (host, path) = (add_host(&mut fixture), fixture.cluster.path("fast"));
    run("nsenter", &[&host[0], &host[1], "mount", "--bind", "-o", "ro", text(&path), text(&path)]);
    let storage = await_mount(&fixture, |mount| mount["read_only"] == true);
    assert!(codes(&storage["warnings"]).contains(&"MOUNT_READ_ONLY"), "{storage}");

    let refused = fixture.refused("disk attach vm --host host-2");
    refused.says(5, "MOUNT_READ_ONLY", &["host-2", "fast", "read-only"]);
    fixture.done(refused.hint().split_once(": sdm ").expect("a command").1);
    fixture.done("disk detach vm");
    // A slow job makes host-1 the busier worker.
    fixture.done("worker drain host-2");
    let busy = fixture.done("disk copy vm busy --to bulk --limit 64KiB/s --no-wait");
    fixture.done("worker undrain host-2");
    let made = fixture.done("disk create new --domain fast --size 1MiB");
    let history = fixture.done(&format!("txn show {}", text_of(&made["transaction"], "id"))).to_string();
    assert!(history.contains("host-1") && !history.contains("host-2"), "{history} {busy}");

    fixture.cluster.kill("host-1");
    let probe = until("host-2 probes the storage", || {
        let checked = fixture.done("domain check fast");
        Some(checked["storage"].clone()).filter(|found| found["probe"]["worker"] == "host-2").ok_or(checked.to_string())
    });
    assert_eq!(features(&probe), json!([null, true, true, null, null]), "{probe}");
}

/// bindfs keeps locks in the client, as NFS does with `nolock`.
#[test]
fn a_qemu_is_found_on_a_host_whose_locks_no_other_host_sees() {
    let Some(mut fixture) = fixture(&Topology::standard(), FUSE) else { return };
    fixture.import("vm", "compat=1.1");
    let (host, path, leaf) = (add_host(&mut fixture), fixture.cluster.path("fast"), fixture.leaf("vm"));
    let _bindfs = start_on(&fixture, &host, "bindfs", &["bindfs", "-f", "-o", "nonempty", text(&path), text(&path)]);
    await_mount(&fixture, |mount| mount["file_system"].as_str().is_some_and(|name| name.starts_with("fuse")));
    let line = ["stdbuf", "-oL", "qemu-io", "-f", "qcow2", "-c", "read 0 512", "-c", "sleep 300000", text(&leaf)];
    let qemu = start_on(&fixture, &host, "qemu-io", &line);
    until("QEMU runs", || if qemu.output().contains("read 512") { Ok(()) } else { Err(qemu.output()) });
    fixture.assert_holds("vm", "1 0 1M");

    fixture.done("worker drain host-2");
    for line in ["disk delete vm", "disk move vm --to bulk", "snapshot create vm a", "disk attach vm --host host-1"] {
        fixture.refused(line).says(5, "VOLUME_IN_USE", &["host-2"]);
    }
    drop(qemu);
    fixture.done("worker undrain host-2");
    fixture.done("disk attach vm --host host-2");
    fixture.cluster.kill("host-2");
    fixture.cluster.await_worker_state("host-2", "lost");
    let detached = fixture.sdm.run(&["disk", "detach", "vm", "--stopped", "--reason", "checked"]);
    assert!(detached.code == 0 && detached.stderr.contains("could not test"), "{}", detached.stderr);
}
