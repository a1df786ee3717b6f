//! Tests local files that QEMU has open: sdm does not import a file that is open for writing, and does not replace an
//! open file.

use crate::images::differing_bytes;
use crate::images::noise;
use sdm_demo_support::Process;
use sdm_test_cluster::Place;
use sdm_test_cluster::Shared;
use sdm_test_cluster::hold_import;
use sdm_test_cluster::import_line;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::built_program;
use sdm_test_processes::qemu_name;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("stdbuf")];

fn open_in_qemu(image: &Path, options: &[&str]) -> Process {
    sdm_test_processes::open_in_qemu(image, options, &image.with_extension("log"))
}

#[test]
fn an_image_that_qemu_writes_is_imported_only_with_force_share() {
    if !ready("an_image_that_qemu_writes_is_imported_only_with_force_share", TOOLS) {
        return;
    }
    let (cluster, scratch) = (Shared::cluster(), Scratch::new("written"));
    cluster.make_domain("written");
    let sdm = cluster.sdm();
    for (format, option) in [("qcow2", "--force-share"), ("raw", "-U")] {
        let image = scratch.join(format);
        run("qemu-img", &["create", "-q", "-f", format, text(&image), "4M"]);
        let import = |name: &str, options: &[&str]| {
            let line = ["disk", "import", text(&image), "--name", name, "--domain", "written", "--format", format];
            sdm.run(&[&line, options].concat())
        };
        let qemu = open_in_qemu(&image, &["-f", format]);
        let refused = import(format, &[]).refusal();
        refused.says(5, "VOLUME_IN_USE", &[text(&image), &qemu_name(&qemu)]);
        assert!(refused.hint().contains("--force-share"), "{refused:?}");
        assert!(!names(&list(&sdm, "disk")).contains(&format.to_owned()));

        let forced = import(format, &[option]);
        assert!(
            forced.stderr.contains("may be inconsistent") && forced.stderr.contains(&qemu_name(&qemu)),
            "{forced:?}"
        );
        forced.result();
        drop(qemu);

        // A reader is no obstacle, and no reason for a warning.
        let _reader = open_in_qemu(&image, &["-r", "-f", format]);
        for (name, options) in [("beside-reader", &[][..]), ("forced-beside-reader", &[option])] {
            let imported = import(&format!("{format}-{name}"), options);
            assert!(!imported.stderr.contains("warning"), "{imported:?}");
            imported.result();
        }
    }
}

#[test]
fn qemu_cannot_write_a_file_until_its_import_ends() {
    if !ready("qemu_cannot_write_a_file_until_its_import_ends", TOOLS) {
        return;
    }
    let (cluster, scratch) = (Shared::cluster(), Scratch::new("held"));
    let (directory, sdm) = (cluster.make_domain("held"), cluster.sdm());
    let file = noise(scratch.path(), "held", 64);
    let (id, held) = hold_import(&cluster, "host-1", &file, "held", Place { domain: "held", dir: &directory });
    let write = try_run("qemu-io", &["-f", "raw", "-c", "write 0 512", text(&file)]);
    assert!(!write.status.success() && String::from_utf8_lossy(&write.stderr).contains("lock"), "{write:?}");
    held.resume().finish().result();

    // Repeating a completed request does not need the file.
    let _qemu = open_in_qemu(&file, &["-f", "raw"]);
    sdm.done(&import_line(&file, "held", "held", &id));
}

#[test]
fn a_file_that_cannot_be_locked_is_imported_with_a_warning() {
    let (cluster, scratch) = (Shared::cluster(), Scratch::new("unlockable"));
    cluster.make_domain("unlockable");
    let (sdm, file) = (cluster.sdm(), noise(scratch.path(), "unlockable", 1));
    // Not the binary under test, which may be a release build without failpoints.
    let mut command = Command::new(built_program());
    command.env("SDM_FAILPOINTS", "storage.lock=eio").args(["--endpoints", &sdm.endpoints.join(",")]);
    let output = command.args(import_line(&file, "unlockable", "unlockable", &request_id(&sdm))).output();
    let output = output.expect("the command starts");
    assert!(output.status.success(), "{output:?}");
    // Only debug builds have failpoints.
    if cfg!(debug_assertions) {
        assert!(String::from_utf8_lossy(&output.stderr).contains("cannot be locked"), "{output:?}");
    }
}

#[test]
fn exports_and_backups_do_not_replace_a_file_that_qemu_has_open() {
    if !ready("exports_and_backups_do_not_replace_a_file_that_qemu_has_open", TOOLS) {
        return;
    }
    let (cluster, scratch) = (Shared::cluster(), Scratch::new("replaced"));
    cluster.make_domain("replaced");
    let sdm = cluster.sdm();
    let (source, target) = (noise(scratch.path(), "source", 1), noise(scratch.path(), "target", 1));
    sdm.done(&import_line(&source, "replaced", "replaced", &request_id(&sdm)));
    let export = ["disk", "export", "replaced", text(&target), "--overwrite"];
    let inode = || std::fs::metadata(&target).expect("the target exists").ino();
    let before = inode();
    for options in [&["-f", "raw"][..], &["-r", "-f", "raw"]] {
        let qemu = open_in_qemu(&target, options);
        for line in [&export[..], &["backup", "create", text(&target), "--force"]] {
            sdm.refused(line).says(5, "VOLUME_IN_USE", &[text(&target), &qemu_name(&qemu)]);
            assert_eq!(inode(), before, "{line:?} replaced the file");
        }
    }
    sdm.done(&export);
    assert_eq!(differing_bytes(&source, &target), None);
}

#[test]
fn a_worker_names_the_process_that_holds_a_volume() {
    if !ready("a_worker_names_the_process_that_holds_a_volume", TOOLS) {
        return;
    }
    let (cluster, scratch) = (Shared::cluster(), Scratch::new("named"));
    cluster.make_domain("named");
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "named", "--domain", "named", "--size", "1M", "--format", "raw"]);
    let link = scratch.join("volume");
    let disk = sdm.done(&["disk", "show", "named"]);
    std::os::unix::fs::symlink(text_of(&disk["volumes"][0], "path"), &link).expect("a link");
    let qemu = open_in_qemu(&link, &["-f", "raw"]);
    sdm.refused(&["disk", "export", "named", text(&scratch.join("out"))]).says(
        5,
        "VOLUME_IN_USE",
        &[&qemu_name(&qemu)],
    );
}
