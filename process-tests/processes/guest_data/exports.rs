//! Exports in each format, to files, block devices and standard output.

use super::Fixture;
use crate::images::noise;
use sdm_proto::digest::digest;
use sdm_test_cluster::Finished;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Need;
use sdm_test_processes::open_in_qemu;
use sdm_test_processes::qemu_name;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::spawn;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use serde_json::Value;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Child;
use std::process::Stdio;

impl Fixture {
    fn import_raw(&self, disk: &str, file: &Path) {
        self.done(&format!("disk import {} --name {disk} --domain fast --format raw", text(file)));
    }

    /// Starts an export whose standard output is a pipe that the caller reads.
    fn export_to_pipe(&self, arguments: &str) -> Child {
        let mut command = self.sdm.command(&["-o", "json", "disk", "export"]);
        command.args(arguments.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped());
        spawn(command)
    }
}

/// Returns the rest of the standard output, and how the command ended.
fn finish(export: Child) -> (Vec<u8>, Finished) {
    let output = export.wait_with_output().unwrap();
    let (code, stderr) = (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap());
    let line = "sdm disk export".to_owned();
    (output.stdout, Finished { line, code, stdout: String::new(), stderr, took: Default::default() })
}

/// A raw image with unaligned data, a long hole, and an end within a block. Returns its content.
fn odd_image(path: &Path) -> Vec<u8> {
    let file = File::create_new(path).unwrap();
    file.set_len((14 << 20) + 1536).unwrap();
    for (offset, length) in [(5000, 100), (70_000, 5 << 20), ((9 << 20) - 1, 2)] {
        file.write_all_at(&vec![7; length], offset).unwrap();
    }
    std::fs::read(path).unwrap()
}

#[test]
fn any_disk_exports_in_either_format() {
    let Some(fixture) = Fixture::start() else { return };
    let out = fixture.cluster.path("out");
    let export = |disk: &str, options: &str, format: &str, source: &Value| {
        let result = fixture.done(&format!("disk export {disk} {} --overwrite {options}", text(&out)));
        assert_eq!(text_of(&result, "format"), format, "{disk} {options}");
        run(
            "qemu-img",
            &["compare", "-f", text_of(source, "format"), "-F", format, text_of(source, "path"), text(&out)],
        );
        assert_eq!(result["bytes"], out.metadata().unwrap().len());
        if format == "qcow2" {
            run("qemu-img", &["check", "-f", "qcow2", text(&out)]);
            let bytes = std::fs::read(&out).unwrap();
            assert!(bytes.len() < 16 << 20, "{disk}: holes got clusters");
            assert_eq!(text_of(&result, "digest"), digest(&bytes).to_string());
            assert!(result["blake3"].as_str().is_none_or(|hash| hash == blake3::hash(&bytes).to_string()));
        }
        result
    };
    fixture.import("vm", "cluster_size=4k");
    let base = fixture.volumes("vm").remove(0);
    for unchanged in ["--no-blake3", "--format qcow2", "--format qcow2 --collapse"] {
        assert_eq!(export("vm", unchanged, "qcow2", &base)["digest"], base["digest"]);
    }
    export("vm", "--collapse", "raw", &base);

    // Several L2 tables, compressed data, allocated zeros, and zeros that hide the base.
    fixture.done("snapshot create vm first");
    fixture.done("disk resize vm 2GiB");
    fixture.guest("vm", &["write -P 2 511M 3M", "write -c -P 3 9M 128k", "write -P 0 20M 1M", "write -z 64k 64k"]);
    fixture.guest("vm", &["write -P 4 2147483136 512"]);
    let [base, leaf] = &fixture.volumes("vm")[..] else { panic!("two volumes") };
    export("vm", "--format qcow2", "qcow2", leaf);
    export("vm", "--format raw --no-blake3", "raw", leaf);
    export("vm", "--snapshot first --collapse", "raw", base);

    odd_image(&fixture.cluster.path("odd"));
    fixture.import_raw("odd", &fixture.cluster.path("odd"));
    fixture.done("disk create empty --domain fast --size 1TiB --format raw");
    for disk in ["empty", "odd"] {
        export(disk, "--format qcow2 --no-blake3", "qcow2", &fixture.volumes(disk)[0]);
    }
    File::options().write(true).open(fixture.leaf("odd")).unwrap().write_all_at(b"x", 1 << 20).unwrap();
    let damaged = fixture.cluster.path("damaged");
    fixture.refused(&format!("disk export odd {} --format qcow2", text(&damaged))).says(5, "HASH_MISMATCH", &[]);
    assert!(!damaged.exists());
}

#[test]
fn files_and_standard_output_get_the_same_bytes_with_any_compression() {
    let tools = ["gzip", "xz", "zstd"];
    if !ready("compressed exports", &tools.map(Need::Tool)) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let content = odd_image(&fixture.cluster.path("odd"));
    fixture.import_raw("vm", &fixture.cluster.path("odd"));
    let (bytes, finished) = finish(fixture.export_to_pipe("vm -"));
    let result: Value = serde_json::from_str(&finished.stderr).unwrap();
    assert!(bytes == content && finished.code == 0, "{finished:?}");
    assert_eq!((text_of(&result, "format"), text_of(&result, "digest")), ("raw", &*digest(&content).to_string()));
    let (bytes, planned) = finish(fixture.export_to_pipe("vm - --format qcow2 --dry-run"));
    assert!(bytes.is_empty() && planned.stderr.contains("as one qcow2 image"), "{planned:?}");

    let misnamed = fixture.cluster.path("vm.qcow2.gz");
    let warned = fixture.sdm.run(&["disk", "export", "vm", text(&misnamed)]);
    assert!(["--compress gzip", "--format qcow2"].iter().all(|hint| warned.stderr.contains(hint)), "{warned:?}");
    assert!(std::fs::read(&misnamed).unwrap() == content);

    let plain = fixture.cluster.path("plain");
    fixture.done(&format!("disk export vm {} --format qcow2", text(&plain)));
    for tool in tools {
        let file = fixture.cluster.path(tool);
        let unpacked = || Some(try_run(tool, &["-dc", text(&file)])).filter(|run| run.status.success()).unwrap().stdout;
        let result = fixture.done(&format!("disk export vm {} --compress {tool}", text(&file)));
        assert_eq!(result["compressed_bytes"], file.metadata().unwrap().len());
        assert!(result["compression"] == tool && unpacked() == content, "{tool}");
        let (bytes, _) = finish(fixture.export_to_pipe(&format!("vm - --format qcow2 --compress {tool}")));
        std::fs::write(&file, bytes).unwrap();
        assert!(unpacked() == std::fs::read(&plain).unwrap(), "{tool}");
    }

    // The mismatch is found at the end, and the output must not look complete.
    File::options().write(true).open(fixture.leaf("vm")).unwrap().write_all_at(b"x", 1 << 20).unwrap();
    let (bytes, finished) = finish(fixture.export_to_pipe("vm - --compress gzip"));
    finished.refusal().states(5, "HASH_MISMATCH", &[]);
    std::fs::write(&misnamed, bytes).unwrap();
    assert!(!try_run("gzip", &["-t", text(&misnamed)]).status.success());
}

#[test]
fn standard_output_fails_clearly_and_never_repeats_bytes() {
    let Some(mut fixture) = Fixture::start() else { return };
    // Larger than all buffers between the worker and the pipe.
    let image = noise(fixture.cluster.scratch().path(), "image", 64);
    fixture.import_raw("vm", &image);
    let start = |fixture: &Fixture, id: &str| {
        let (mut export, mut first) = (fixture.export_to_pipe(&format!("vm - --request-id {id}")), vec![0; 4096]);
        export.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
        (export, first)
    };
    let id = request_id(&fixture.sdm);
    let (mut export, _) = start(&fixture, &id);
    drop(export.stdout.take());
    finish(export).1.refusal().says(8, "PIPE_CLOSED", &["standard output"]);
    assert_eq!(txn_history(&fixture.sdm, &id).0["phase"], "aborted");

    let (export, first) = start(&fixture, &request_id(&fixture.sdm));
    fixture.cluster.kill("host-1");
    fixture.cluster.start_node("host-1");
    let (rest, finished) = finish(export);
    finished.refusal().says(8, "EXPORT_INTERRUPTED", &["rewound"]);
    assert!(std::fs::read(&image).unwrap().starts_with(&[first, rest].concat()));
    nothing_is_open(&fixture.sdm);

    if ready("export to a terminal", &[Need::Tool("script")]) {
        let program = fixture.sdm.command(&[]).get_program().display().to_string();
        let line = format!("'{program}' --endpoints {} disk export vm -", fixture.sdm.endpoints[0]);
        let output = try_run("script", &["-qec", &line, "/dev/null"]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("OUTPUT_IS_TERMINAL"), "{output:?}");
    }
}

/// A loop device that is detached on drop.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        try_run("losetup", &["-d", &self.0]);
    }
}

#[test]
fn a_block_device_gets_the_image_with_its_holes_zeroed() {
    if !ready("export to a block device", &[Need::Root, Need::Tool("losetup"), Need::Device("/dev/loop-control")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let content = odd_image(&fixture.cluster.path("odd"));
    fixture.import_raw("vm", &fixture.cluster.path("odd"));
    fixture.done("disk create large --domain fast --size 17MiB --format raw");
    let (backing, link, mut expected) =
        (fixture.cluster.path("backing"), fixture.cluster.path("link"), vec![0xee; 16 << 20]);
    std::fs::write(&backing, &expected).unwrap();
    let device = LoopDevice(run("losetup", &["--find", "--show", text(&backing)]).trim().to_owned());
    std::os::unix::fs::symlink(&device.0, &link).unwrap();
    let line = |disk: &str, options: &str| format!("disk export {disk} {} {options}", text(&link));

    fixture.refused(&line("vm", "--collapse")).says(4, "FILE_EXISTS", &["block device"]);
    fixture.refused(&line("vm", "--overwrite --compress xz")).says(2, "USAGE", &["block device"]);
    fixture.refused(&line("large", "--overwrite")).says(7, "NO_SPACE", &["16777216", "17825792"]);
    // A mount holds a device in the same way.
    let holder = rustix::fs::open(&link, rustix::fs::OFlags::EXCL | rustix::fs::OFlags::CLOEXEC, 0.into()).unwrap();
    fixture.refused(&line("vm", "--overwrite")).says(5, "VOLUME_IN_USE", &["mounted"]);
    drop(holder);
    let qemu = open_in_qemu(&link, &["-f", "raw"], &fixture.cluster.path("qemu.log"));
    fixture.refused(&line("vm", "--overwrite")).says(5, "VOLUME_IN_USE", &[&qemu_name(&qemu)]);
    drop(qemu);
    assert!(std::fs::read(&backing).unwrap() == expected, "a refused export wrote");

    fixture.done(&line("vm", "--overwrite"));
    expected[..content.len()].copy_from_slice(&content);
    assert!(std::fs::read(&backing).unwrap() == expected);
    fixture.done(&line("vm", "--overwrite --format qcow2"));
    run("qemu-img", &["check", "-f", "qcow2", &device.0]);
    run("qemu-img", &["compare", "-f", "raw", "-F", "qcow2", text(&fixture.leaf("vm")), &device.0]);
    nothing_is_open(&fixture.sdm);
}
