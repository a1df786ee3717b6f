//! Imports from compressed files, standard input and block devices.

use super::Fixture;
use super::read;
use crate::images::noise;
use crate::images::noise_with_holes;
use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::request_id;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::open_in_qemu;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use std::fs::File;
use std::io::Write;

const PACKERS: &[Need] = &[Need::Tool("gzip"), Need::Tool("xz"), Need::Tool("zstd"), Need::Tool("qemu-img")];
const LOOPS: &[Need] = &[Need::Root, Need::Device("/dev/loop-control"), Need::Tool("losetup"), Need::Tool("mkfs.ext4")];

#[test]
fn compressed_file_is_verified_and_decompressed() {
    if !ready("compressed_file_is_verified_and_decompressed", PACKERS) {
        return;
    }
    let fixture = Fixture::new("packed");
    noise(fixture.files.path(), "first", 1);
    fixture.shell("truncate -s 7M second; echo odd >> second; cat first second > raw");
    for tool in ["gzip", "xz", "zstd"] {
        // Two members, as parallel compressors write them.
        let sum = fixture.shell(&format!("for f in first second; do {tool} -1 < $f; done > {tool}; sha256sum {tool}"));
        let imported = fixture.import(&fixture.path(tool), tool, &["--checksum", &sum]).result();
        assert_eq!((&imported["source_format"], &imported["source_compression"]), (&"raw".into(), &tool.into()));
        assert!(imported["disk"]["volumes"][0]["allocated_bytes"].as_u64().unwrap() < 2 << 20, "{imported}");
        fixture.assert_holds(tool, &fixture.files.join("raw"));

        let wrong = fixture.import(&fixture.path(tool), "wrong", &["--checksum", &"0".repeat(64)]);
        wrong.refusal().says(8, "CHECKSUM_MISMATCH", &[&sum[..64]]);
        fixture.shell(&format!("head -c -5 {tool} > cut"));
        fixture.import(&fixture.path("cut"), "cut", &[]).refusal().says(
            8,
            "DECOMPRESSION_FAILED",
            &[tool, "truncated"],
        );
    }
    fixture.import(&fixture.path("zstd"), "large", &["--max-size", "4M"]).refusal().says(
        2,
        "SIZE_TOO_LARGE",
        &["--max-size"],
    );
    let wrong = fixture.import(&fixture.path("raw"), "wrong", &["--checksum", &"0".repeat(64)]);
    wrong.refusal().says(8, "CHECKSUM_MISMATCH", &[]);

    // As in the first release, `--format raw` keeps the bytes.
    let kept = fixture.import(&fixture.path("xz"), "kept", &["--format", "raw"]);
    assert!(kept.stderr.contains("warning") && kept.stderr.contains("--decompress"), "{kept:?}");
    fixture.assert_holds("kept", &fixture.files.join("xz"));
    fixture.import(&fixture.path("xz"), "asked", &["--format", "raw", "--decompress"]).result();
    fixture.assert_holds("asked", &fixture.files.join("raw"));

    fixture.shell("qemu-img convert -f raw -O qcow2 raw image; zstd -q image; head -c 500000 image | zstd > half");
    let line = ["disk", "import", &fixture.path("image.zst"), "--name", "packed-image", "--domain", "packed", "-v"];
    let said = fixture.sdm.run_for_people(&line);
    assert!(said.stderr.contains("found a qcow2 image") && said.stderr.contains("compressed with zstd"), "{said:?}");
    fixture.assert_holds("image", &fixture.files.join("image"));
    assert!(fixture.import(&fixture.path("half"), "half", &[]).refusal().reason().starts_with("QCOW2_"));

    fixture.shell("{ cat gzip; echo signature; } > signed");
    let signed = fixture.import(&fixture.path("signed"), "signed", &[]);
    assert!(signed.stderr.contains("10 trailing bytes"), "{signed:?}");
    fixture.assert_holds("signed", &fixture.files.join("raw"));
    fixture.assert_only_disks(7);
}

#[test]
fn standard_input_is_imported_once_and_ctrl_c_aborts_it() {
    let fixture = Fixture::new("piped");
    let file = noise_with_holes(fixture.files.path(), "raw", 4);
    let id = request_id(&fixture.sdm);
    let import = |options: &[&str]| {
        fixture.start("-", "whole", options, |command| _ = command.stdin(File::open(&file).unwrap())).finish()
    };
    assert_eq!(import(&["--dry-run"]).result()["reserved_bytes"], 0);
    assert_eq!(import(&["--request-id", &id]).result()["file_bytes"], 4 << 20);
    fixture.assert_holds("whole", &file);
    assert!(import(&["--request-id", &id]).stderr.contains("had already completed"));

    let (reader, mut writer) = std::io::pipe().unwrap();
    let started = fixture.start("-", "stopped", &[], |command| _ = command.stdin(reader));
    writer.write_all(&read(&file)).unwrap();
    until("the worker writes", || dot_names(&fixture.directory).pop_first().ok_or_else(String::new));
    send(started.pid(), Signal::INT);
    started.finish().refusal().says(130, "INTERRUPTED", &["was aborted"]);
    fixture.assert_only_disks(1);
}

#[test]
fn redirected_file_is_guarded_and_a_fifo_points_to_standard_input() {
    if !ready("redirected_file_is_guarded_and_a_fifo_points_to_standard_input", &[Need::Tool("qemu-io")]) {
        return;
    }
    let fixture = Fixture::new("guarded");
    let file = noise(fixture.files.path(), "raw", 1);
    let _qemu = open_in_qemu(&file, &["-f", "raw"], &fixture.files.join("log"));
    let import = |options: &[&str]| {
        fixture.start("-", "a", options, |command| _ = command.stdin(File::open(&file).unwrap())).finish()
    };
    import(&[]).refusal().says(5, "VOLUME_IN_USE", &["qemu-io"]);
    assert!(import(&["--force-share"]).stderr.contains("may be inconsistent"));
    fixture.assert_holds("a", &file);

    fixture.shell("mkfifo fifo");
    let refused = fixture.import(&fixture.path("fifo"), "b", &[]).refusal();
    assert!(refused.says(2, "NOT_A_FILE", &["FIFO"]).hint().contains("| sdm disk import -"), "{refused:?}");
}

#[test]
fn stream_stops_when_the_domain_is_full() {
    if !ready("stream_stops_when_the_domain_is_full", LOOPS) {
        return;
    }
    let scratch = Scratch::new("small");
    let path = scratch.join("mount");
    let _mount = Mount::small_ext4(&path, 32 << 20);
    let cluster = Cluster::start(&Topology::standard());
    let fixture = Fixture::of(&cluster, "small", cluster.make_domain_at("small", &path));
    let file = File::open(noise(fixture.files.path(), "raw", 48)).unwrap();
    let refused = fixture.start("-", "large", &[], |command| _ = command.stdin(file)).finish().refusal();
    refused.says(7, "NO_SPACE", &["no space left"]);
    fixture.assert_only_disks(0);
}

/// A loop device, which is detached when dropped.
struct Loop(String);

impl Drop for Loop {
    fn drop(&mut self) {
        try_run("losetup", &["-d", &self.0]);
    }
}

#[test]
fn block_device_is_imported_unless_it_is_in_use() {
    if !ready("block_device_is_imported_unless_it_is_in_use", LOOPS) {
        return;
    }
    let fixture = Fixture::new("device");
    let file = noise_with_holes(fixture.files.path(), "raw", 4);
    let device = Loop(run("losetup", &["--find", "--show", text(&file)]).trim().to_owned());
    let imported = fixture.import(&device.0, "free", &[]).result();
    assert!(imported["disk"]["volumes"][0]["allocated_bytes"].as_u64().unwrap() < 3 << 20, "{imported}");
    fixture.assert_holds("free", &file);

    // A mount claims the device in the same way.
    let flags = rustix::fs::OFlags::EXCL | rustix::fs::OFlags::CLOEXEC;
    let _claim = rustix::fs::open(&device.0, flags, rustix::fs::Mode::empty()).unwrap();
    fixture.import(&device.0, "busy", &[]).refusal().says(5, "VOLUME_IN_USE", &[&device.0]);
    fixture.import(&device.0, "busy", &["--force-share"]).result();
    let redirected = |options: &[&str]| {
        fixture.start("-", "piped", options, |command| _ = command.stdin(File::open(&device.0).unwrap())).finish()
    };
    redirected(&[]).refusal().says(5, "VOLUME_IN_USE", &["mounted"]);
    redirected(&["--force-share"]).result();
    fixture.assert_holds("piped", &file);
}
