//! oVirt uses a domain while it is detached. It ignores sdm's marks and does not update sdm's catalog.

use super::Site;
use crate::cluster::list;
use crate::cluster::names;
use crate::cluster::text_of;
use crate::host::run;
use crate::host::text;
use crate::host::until;
use std::path::Path;
use std::path::PathBuf;

const OVIRT_POOL: &str = "11111111-2222-4333-8444-555555555555";

pub(super) fn detach(site: &Site) {
    site.done("gc run");
    site.done("domain maintenance fast");
    site.done("domain detach fast --yes");
}

pub(super) fn attach_line(site: &Site) -> String {
    format!("domain attach {} --local", text(&site.fast))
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

fn illegal_disks(site: &Site) -> Vec<String> {
    names(&list(&site.sdm, "disk").into_iter().filter(|disk| disk["legal"] == false).collect::<Vec<_>>())
}

#[test]
fn attach_marks_disks_illegal_whose_change_is_incomplete() {
    let Some(site) = Site::start() else { return };
    let [snapshot, shrunk, merging, _] = ["snapshot", "shrunk", "merging", "untouched"].map(|disk| {
        site.import(disk, "compat=1.1");
        site.leaf(disk)
    });
    detach(&site);
    let new_leaf = ovirt_snapshot(&snapshot);
    set_key(&new_leaf.with_extension("meta"), "VOLTYPE", "INTERNAL");
    run("qemu-img", &["resize", "-q", "--shrink", text(&shrunk), "1M"]);
    set_key(&merging.with_extension("meta"), "LEGALITY", "ILLEGAL");

    let plan = site.done(&format!("{} --dry-run", attach_line(&site)));
    assert_eq!(plan["warnings"].as_array().map(Vec::len), Some(3), "{plan}");
    let attached = site.sdm.run(&attach_line(&site).split(' ').collect::<Vec<_>>());
    assert!(attached.code == 0 && attached.stderr.contains("3 illegal disks"), "{attached:?}");
    assert_eq!(illegal_disks(&site), ["merging", "shrunk", "snapshot"]);
    site.cluster.await_reach("fast", &["host-1"]);
    let new_id = new_leaf.file_name().and_then(|name| name.to_str()).expect("a name");
    for line in ["disk attach snapshot --host host-1", "disk move snapshot --to bulk"] {
        site.refused(line).says(5, "DISK_ILLEGAL", &[new_id, "is not a leaf"]);
    }
    site.refused("disk attach shrunk --host host-1").says(5, "DISK_ILLEGAL", &["has shrunk"]);
    let id = |disk| text_of(&site.volumes(disk)[0], "id").to_owned();
    site.refused(&format!("volume set-legal {} --reason why", id("snapshot"))).says(5, "VOLUME_MISSING", &[new_id]);

    // The `.meta` files are the only record of the real chain.
    site.done("volume repair snapshot");
    until("the projection is over", || {
        let shown = site.done(&format!("volume show {}", id("snapshot"))).to_string();
        if shown.contains("\"projection_pending\":false") { Ok(()) } else { Err(shown) }
    });
    assert!(std::fs::read_to_string(snapshot.with_extension("meta")).expect("a .meta").contains("VOLTYPE=INTERNAL"));

    // The frozen layer imports, but not without a warning.
    let line = ["disk", "import", text(&snapshot), "--name", "stale", "--domain", "bulk", "--format", "qcow2"];
    assert!(site.sdm.run(&line).stderr.contains("lacks all later writes"));
}

#[test]
fn hint_after_unfinished_foreign_merge_advises_import_not_delete_or_repair() {
    let Some(site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    site.done("snapshot create vm first");
    site.guest("vm", &["write -P 2 0 64k"]);
    let leaf = site.leaf("vm");
    detach(&site);
    run("qemu-img", &["commit", "-q", text(&leaf)]);
    for file in [&leaf, &leaf.with_extension("meta")] {
        std::fs::remove_file(file).expect("removed");
    }
    site.done(&attach_line(&site));
    site.cluster.await_reach("fast", &["host-1"]);

    let explained = site.done("explain vm").to_string();
    assert!(explained.contains("sdm domain check fast") && !explained.contains("disk delete"), "{explained}");
    let checked = site.sdm.run(&["domain", "check", "fast"]).stdout;
    assert!(checked.contains("VOLTYPE=LEAF"), "{checked}");
    assert!(!checked.contains("disk delete") && !checked.contains("volume repair"), "{checked}");
}

#[test]
fn attach_compares_every_section_of_a_large_catalog() {
    let Some(site) = Site::start() else { return };
    // Long descriptions make the sections small.
    let description = "x".repeat(200);
    for number in 0..90 {
        site.done(&format!(
            "disk create d{number} --domain fast --size 1MiB --format qcow2 --description {description}"
        ));
    }
    let mut disks = list(&site.sdm, "disk");
    disks.sort_by_key(|disk| text_of(disk, "id").to_owned());
    let last = text_of(disks.last().expect("a disk"), "name");
    let leaf = site.leaf(last);
    detach(&site);
    let section = std::fs::read_to_string(site.fast.join("dom_md/.sdm-catalog.1")).expect("a second piece");
    assert!(section.contains(&format!("\"{last}\"")));
    ovirt_snapshot(&leaf);
    site.done(&attach_line(&site));
    assert_eq!((illegal_disks(&site).len(), site.volumes(last).len()), (0, 2));
}

#[test]
fn the_collector_keeps_a_directory_with_a_volume_that_its_row_does_not_list() {
    let Some(site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    let new_leaf = ovirt_snapshot(&site.leaf("vm"));
    let new_id = new_leaf.file_name().and_then(|name| name.to_str()).expect("a name");
    site.refused("disk attach vm --host host-1").says(5, "VOLUME_MISSING", &[new_id]);
    site.done("disk delete vm");
    until("gc status names the volume", || {
        let status = site.done("gc status")["domains"].to_string();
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
    let Some(site) = Site::start() else { return };
    detach(&site);
    let metadata = site.fast.join("dom_md/metadata");
    let free = "00000000-0000-0000-0000-000000000000";
    for pools in [OVIRT_POOL.to_owned(), format!("{free},{OVIRT_POOL}")] {
        set_key(&metadata, "POOL_UUID", &pools);
        let before = std::fs::read(&metadata).expect("the metadata");
        for options in ["", " --dry-run"] {
            site.refused(&format!("{}{options}", attach_line(&site))).says(5, "DOMAIN_TAKEN", &[OVIRT_POOL]);
        }
        assert_eq!(std::fs::read(&metadata).expect("the metadata"), before);
    }
    set_key(&metadata, "POOL_UUID", free);
    site.done(&attach_line(&site));
}
