//! Digests skip holes, and every operation records the digest of the file that it wrote.

use super::Fixture;
use super::path_of;
use sdm_proto::digest::Digester;
use sdm_proto::digest::digest;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::open_in_qemu;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Hashing these holes would take half an hour, far beyond the timeout of a command.
const HUGE_BYTES: u64 = 8 << 40;

#[test]
fn no_operation_reads_or_hashes_holes() {
    let topology = Topology::standard().hosts(&[("host-1", &["fast"]), ("host-2", &["bulk"])]);
    let Some(fixture) = Fixture::with_topology(&topology) else { return };
    let (image, mut expected) = (fixture.cluster.path("image"), Digester::default());
    let file = File::create_new(&image).unwrap();
    file.set_len(HUGE_BYTES).unwrap();
    for offset in [70_000, 5 << 40, HUGE_BYTES - (9 << 20)] {
        file.write_all_at(&[7; 100_000], offset).unwrap();
        expected.update(offset, &[7; 100_000]);
    }
    let expected = expected.finish(HUGE_BYTES).to_string();
    let imported =
        fixture.done(&format!("disk import {} --name vm --domain fast --format raw --no-blake3", text(&image)));
    assert_eq!((text_of(&imported, "file_digest"), imported["file_blake3"].is_null()), (expected.as_str(), true));
    for line in [
        "disk move vm --to bulk",
        "disk copy vm copy",
        "disk convert vm --format qcow2",
        "snapshot create vm first",
        "disk copy vm raw --collapse --format raw",
        "domain check bulk --hash",
    ] {
        fixture.done(line);
    }
    let exported = fixture.cluster.path("exported");
    let import = format!("disk import {} --name other --domain fast --format raw", text(&image));
    for line in [import, format!("disk export raw {}", text(&exported))] {
        let warnings =
            |options: &str| fixture.sdm.run(&format!("{line} {options}").split(' ').collect::<Vec<_>>()).stderr;
        assert!(warnings("--dry-run").contains("also hashes 8"), "{line}");
        assert_eq!(warnings("--dry-run --no-blake3"), "");
    }
    for disk in ["copy", "raw", "vm --collapse"] {
        let export = fixture.done(&format!("disk export {disk} {} --overwrite --no-blake3", text(&exported)));
        assert_eq!(text_of(&export, "digest"), expected, "{disk}");
        run("qemu-img", &["compare", "-f", "raw", "-F", "raw", text(&image), text(&exported)]);
    }
    assert_eq!(text_of(&fixture.volumes("raw")[0], "digest"), expected);
}

#[test]
fn conversions_verify_sources_of_any_layout_and_record_the_digest_of_the_result() {
    let Some(fixture) = Fixture::start() else { return };
    // The clusters are allocated out of guest order, and one is compressed.
    let writes = ["write -P 2 40M 3M", "write -P 3 9M 5M", "write -c -P 4 20M 2M", "write -P 5 4100k 4k"];
    for (number, options) in
        ["cluster_size=4k", "compression_type=zstd", "cluster_size=2M", "extended_l2=on"].iter().enumerate()
    {
        let disk = format!("vm{number}");
        fixture.import(&disk, options);
        fixture.guest(&disk, &writes);
        fixture.done(&format!("disk move {disk} --to bulk"));
        let source = fixture.leaf(&disk);
        for format in ["raw", "qcow2"] {
            fixture.done(&format!("disk copy {disk} {disk}-{format} --collapse --format {format}"));
            let copy = fixture.volumes(&format!("{disk}-{format}")).remove(0);
            assert_eq!(text_of(&copy, "digest"), digest(&std::fs::read(path_of(&copy)).unwrap()).to_string());
            run("qemu-img", &["compare", "-f", "qcow2", "-F", format, text(&source), text_of(&copy, "path")]);
        }
        for change in ["write -P 9 41M 512", "write -P 9 10M 512"] {
            fixture.done(&format!("volume accept {} --reason test", text_of(&fixture.volumes(&disk)[0], "id")));
            run("qemu-io", &["-f", "qcow2", "-c", change, text(&source)]);
            fixture.refused(&format!("disk convert {disk} --format raw")).says(5, "HASH_MISMATCH", &[]);
        }
    }
}

#[test]
fn verify_reports_each_volume_also_beneath_a_running_guest() {
    let Some(fixture) = Fixture::start() else { return };
    let run_json = |line: &[&str]| {
        let finished = fixture.sdm.run(line);
        (finished.code, serde_json::from_str::<Value>(&finished.stdout).unwrap_or_else(|_| panic!("{finished:?}")))
    };
    let verify = |code: i32, status: &str, volumes: &[&str]| {
        let (exit_code, result) = run_json(&["disk", "verify", "vm"]);
        let found: Vec<_> = result["volumes"].as_array().unwrap().iter().map(|one| text_of(one, "status")).collect();
        assert_eq!((exit_code, text_of(&result, "status"), &found[..]), (code, status, volumes), "{result}");
        result
    };
    fixture.refused("disk verify vm").states(3, "DISK_NOT_FOUND", &["vm"]);
    fixture.import("vm", "cluster_size=64k");
    let base = fixture.volumes("vm").remove(0);
    assert_eq!(verify(0, "verified", &["verified"])["volumes"][0]["digest"], base["digest"]);

    fixture.done("snapshot create vm first");
    fixture.guest("vm", &["write -P 2 0 64k"]);
    let leaf = fixture.volumes("vm").remove(1);
    verify(10, "unverified", &["verified", "no_checksum"]);
    let (code, check) = run_json(&["domain", "check", "fast", "--hash"]);
    assert_eq!((code, &check["verified"], &check["unverified"]), (0, &1.into(), &1.into()), "{check}");
    assert_eq!(check["volumes"][0]["volume_id"], leaf["id"]);
    for line in [&["disk", "verify", "vm", "-v"][..], &["domain", "check", "fast", "--hash", "-v"]] {
        let shown = fixture.sdm.run_for_people(line).stdout;
        let row = shown.lines().find(|row| row.contains(text_of(&leaf, "id"))).unwrap_or_default();
        assert!(row.contains("no checksum") && row.contains("guest") && shown.contains("1 of 2 volumes"), "{shown}");
    }
    fixture.done(&format!("volume accept {} --reason test", text_of(&leaf, "id")));
    verify(0, "verified", &["verified", "verified"]);

    fixture.done("disk attach vm --host host-1");
    run("qemu-io", &["-f", "qcow2", "-c", "write -P 9 512k 512", text_of(&fixture.volumes("vm")[0], "path")]);
    let _guest = open_in_qemu(&fixture.leaf("vm"), &["-f", "qcow2"], &fixture.cluster.path("qemu.log"));
    assert_eq!(verify(8, "differs", &["damaged", "no_checksum"])["findings"][0]["reason"], "HASH_WRONG");
    std::fs::remove_file(fixture.leaf("vm")).unwrap();
    verify(8, "differs", &["damaged", "damaged"]);
}
