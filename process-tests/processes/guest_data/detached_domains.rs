//! oVirt uses a domain while it is detached. It ignores sdm's marks and does not update sdm's catalog.

use super::Fixture;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::path::Path;
use std::path::PathBuf;

const OVIRT_POOL: &str = "11111111-2222-4333-8444-555555555555";

pub(super) fn detach(fixture: &Fixture) {
    fixture.done("gc run");
    fixture.done("domain maintenance fast");
    fixture.done("domain detach fast --yes");
}

pub(super) fn attach_line(fixture: &Fixture) -> String {
    format!("domain attach {} --local", text(&fixture.fast))
}

/// Sets a key in a `.meta` file or in `dom_md/metadata`. A missing checksum is valid.
pub(super) fn set_key(file: &Path, key: &str, value: &str) {
    let old = std::fs::read_to_string(file).expect("the file is there");
    let kept = old.lines().filter(|line| !line.starts_with("_SHA_CKSUM"));
    let lines =
        kept.map(
            |line| if line.starts_with(&format!("{key}=")) { format!("{key}={value}\n") } else { format!("{line}\n") },
        );
    std::fs::write(file, lines.collect::<String>()).expect("written");
}

/// Takes a snapshot as oVirt does, with a new leaf in the same directory, and lets a guest write. Returns that leaf.
fn ovirt_snapshot(old: &Path) -> PathBuf {
    let parent = old.file_name().and_then(|name| name.to_str()).expect("a name");
    let new = old.with_file_name("7c1e0b52-6a5f-4d0e-9a51-3b1f0a5d2c11");
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", parent, text(&new)]);
    std::fs::copy(old.with_extension("meta"), new.with_extension("meta")).expect("copied");
    set_key(&new.with_extension("meta"), "PUUID", parent);
    set_key(&old.with_extension("meta"), "VOLTYPE", "INTERNAL");
    run("qemu-io", &["-c", "write -P 2 0 64k", text(&new)]);
    new
}

fn illegal_disks(fixture: &Fixture) -> Vec<String> {
    names(&list(&fixture.sdm, "disk").into_iter().filter(|disk| disk["legal"] == false).collect::<Vec<_>>())
}

#[test]
fn attach_marks_disks_illegal_whose_change_is_incomplete() {
    let Some(fixture) = Fixture::start() else { return };
    let [snapshot, shrunk, merging, _] = ["snapshot", "shrunk", "merging", "untouched"].map(|disk| {
        fixture.import(disk, "compat=1.1");
        fixture.leaf(disk)
    });
    detach(&fixture);
    let new_leaf = ovirt_snapshot(&snapshot);
    set_key(&new_leaf.with_extension("meta"), "VOLTYPE", "INTERNAL");
    run("qemu-img", &["resize", "-q", "--shrink", text(&shrunk), "1M"]);
    set_key(&merging.with_extension("meta"), "LEGALITY", "ILLEGAL");

    let plan = fixture.done(&format!("{} --dry-run", attach_line(&fixture)));
    assert_eq!(plan["warnings"].as_array().map(Vec::len), Some(3), "{plan}");
    let attached = fixture.sdm.run(&attach_line(&fixture).split(' ').collect::<Vec<_>>());
    assert!(attached.code == 0 && attached.stderr.contains("3 illegal disks"), "{attached:?}");
    assert_eq!(illegal_disks(&fixture), ["merging", "shrunk", "snapshot"]);
    fixture.cluster.await_reach("fast", &["host-1"]);
    let new_id = new_leaf.file_name().and_then(|name| name.to_str()).expect("a name");
    for line in ["disk attach snapshot --host host-1", "disk move snapshot --to bulk"] {
        fixture.refused(line).says(5, "DISK_ILLEGAL", &[new_id, "is not a leaf"]);
    }
    fixture.refused("disk attach shrunk --host host-1").says(5, "DISK_ILLEGAL", &["has shrunk"]);
    let id = |disk| text_of(&fixture.volumes(disk)[0], "id").to_owned();
    fixture.refused(&format!("volume set-legal {} --reason why", id("snapshot"))).says(5, "VOLUME_MISSING", &[new_id]);

    // The `.meta` files are the only record of the real chain.
    fixture.done("volume repair snapshot");
    until("the projection is over", || {
        let shown = fixture.done(&format!("volume show {}", id("snapshot"))).to_string();
        if shown.contains("\"projection_pending\":false") { Ok(()) } else { Err(shown) }
    });
    assert!(std::fs::read_to_string(snapshot.with_extension("meta")).expect("a .meta").contains("VOLTYPE=INTERNAL"));

    // The frozen layer imports, but not without a warning.
    let line = ["disk", "import", text(&snapshot), "--name", "stale", "--domain", "bulk", "--format", "qcow2"];
    assert!(fixture.sdm.run(&line).stderr.contains("lacks all later writes"));
}

#[test]
fn hint_after_unfinished_foreign_merge_advises_import_not_delete_or_repair() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    fixture.done("snapshot create vm first");
    fixture.guest("vm", &["write -P 2 0 64k"]);
    let leaf = fixture.leaf("vm");
    detach(&fixture);
    run("qemu-img", &["commit", "-q", text(&leaf)]);
    for file in [&leaf, &leaf.with_extension("meta")] {
        std::fs::remove_file(file).expect("removed");
    }
    fixture.done(&attach_line(&fixture));
    fixture.cluster.await_reach("fast", &["host-1"]);

    let explained = fixture.done("explain vm").to_string();
    assert!(explained.contains("sdm domain check fast") && !explained.contains("disk delete"), "{explained}");
    let checked = fixture.sdm.run(&["domain", "check", "fast"]).stdout;
    assert!(checked.contains("VOLTYPE=LEAF"), "{checked}");
    assert!(!checked.contains("disk delete") && !checked.contains("volume repair"), "{checked}");
}

#[test]
fn attach_compares_every_section_of_a_large_catalog() {
    let Some(fixture) = Fixture::start() else { return };
    // Long descriptions make the sections small.
    let description = "x".repeat(200);
    for number in 0..90 {
        fixture.done(&format!(
            "disk create d{number} --domain fast --size 1MiB --format qcow2 --description {description}"
        ));
    }
    let mut disks = list(&fixture.sdm, "disk");
    disks.sort_by_key(|disk| text_of(disk, "id").to_owned());
    let last = text_of(disks.last().expect("a disk"), "name");
    let leaf = fixture.leaf(last);
    detach(&fixture);
    let section = std::fs::read_to_string(fixture.fast.join("dom_md/.sdm-catalog.1")).expect("a second piece");
    assert!(section.contains(&format!("\"{last}\"")));
    ovirt_snapshot(&leaf);
    fixture.done(&attach_line(&fixture));
    assert_eq!((illegal_disks(&fixture).len(), fixture.volumes(last).len()), (0, 2));
}

#[test]
fn the_collector_keeps_a_directory_with_a_volume_that_its_row_does_not_list() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    let new_leaf = ovirt_snapshot(&fixture.leaf("vm"));
    let new_id = new_leaf.file_name().and_then(|name| name.to_str()).expect("a name");
    fixture.refused("disk attach vm --host host-1").says(5, "VOLUME_MISSING", &[new_id]);
    fixture.done("disk delete vm");
    until("gc status names the volume", || {
        let status = fixture.done("gc status")["domains"].to_string();
        if status.contains(new_id) { Ok(()) } else { Err(status) }
    });
    run("qemu-io", &["-r", "-c", "read -P 2 0 64k", "-c", "read -P 1 64k 64k", text(&new_leaf)]);

    for file in [&new_leaf, &new_leaf.with_extension("meta")] {
        std::fs::remove_file(file).expect("removed");
    }
    let directory = new_leaf.parent().expect("a directory");
    until("the rest is collected", || if directory.exists() { Err("it is there".to_owned()) } else { Ok(()) });
}

#[test]
fn a_domain_that_another_pool_has_attached_is_refused() {
    let Some(fixture) = Fixture::start() else { return };
    detach(&fixture);
    let metadata = fixture.fast.join("dom_md/metadata");
    let free = "00000000-0000-0000-0000-000000000000";
    for pools in [OVIRT_POOL.to_owned(), format!("{free},{OVIRT_POOL}")] {
        set_key(&metadata, "POOL_UUID", &pools);
        let before = std::fs::read(&metadata).expect("the metadata");
        for options in ["", " --dry-run"] {
            fixture.refused(&format!("{}{options}", attach_line(&fixture))).says(5, "DOMAIN_TAKEN", &[OVIRT_POOL]);
        }
        assert_eq!(std::fs::read(&metadata).expect("the metadata"), before);
    }
    set_key(&metadata, "POOL_UUID", free);
    fixture.done(&attach_line(&fixture));
}
