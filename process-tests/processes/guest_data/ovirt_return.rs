//! A detached domain has the files that oVirt reads, and none that it trips over.

use super::Fixture;
use super::detached_domains::attach_line;
use super::detached_domains::detach;
use super::detached_domains::set_key;
use sdm_test_cluster::list;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;

fn attach(fixture: &Fixture) {
    fixture.done(&attach_line(fixture));
    fixture.cluster.await_reach("fast", &["host-1"]);
}

/// Creates the template `base` and its linked clone `clone`.
fn make_clone(fixture: &Fixture) {
    fixture.import("vm", "compat=1.1");
    fixture.done("template make vm base");
    fixture.done("disk clone base clone");
}

/// A file of the base volume in a disk's directory.
fn base_file(fixture: &Fixture, disk: &str, extension: &str) -> PathBuf {
    fixture.leaf(disk).with_file_name(text_of(&fixture.volumes(disk)[0], "id")).with_extension(extension)
}

fn inode(file: &Path) -> u64 {
    file.metadata().unwrap_or_else(|error| panic!("{}: {error}", file.display())).ino()
}

fn content(file: &Path) -> String {
    std::fs::read_to_string(file).expect("the file is text")
}

fn assert_clean(fixture: &Fixture) {
    until("the storage matches the catalog", || match fixture.sdm.run(&["domain", "check", "fast"]) {
        checked if checked.code == 0 => Ok(()),
        checked => Err(checked.stdout + &checked.stderr),
    });
}

#[test]
fn a_path_beyond_ascii_gets_the_checksum_of_ovirt() {
    let Some(fixture) = Fixture::start() else { return };
    let path = fixture.cluster.scratch().dir("Müller-\u{1F600}");
    let dir = fixture.cluster.make_domain_at("umlaut", &path);
    ovirt::read_domain(&dir);

    // The first release hashed the UTF-8.
    let metadata = dir.join("dom_md/metadata");
    let lines: Vec<_> = content(&metadata).lines().filter(|line| !line.starts_with('_')).map(str::to_owned).collect();
    let old = format!("{}\n_SHA_CKSUM={}\n", lines.join("\n"), ovirt::sha1(&lines.concat()));
    assert_ne!(old, content(&metadata));
    std::fs::write(&metadata, old).expect("it is written");
    fixture.done("disk create a --domain umlaut --size 1MiB");
    fixture.done("domain maintenance umlaut");
    fixture.done("domain detach umlaut --yes");
    assert_eq!(ovirt::read_detached(&dir).len(), 1);
    fixture.done(&format!("domain attach {} --local", text(&dir)));
    ovirt::read_domain(&dir);
}

#[test]
fn a_clone_has_the_meta_file_of_its_template() {
    let Some(fixture) = Fixture::start() else { return };
    make_clone(&fixture);
    let is_linked =
        |template| inode(&base_file(&fixture, "clone", "meta")) == inode(&base_file(&fixture, template, "meta"));
    assert!(is_linked("base"));
    fixture.done("disk rename base golden");
    assert_clean(&fixture);
    fixture.done("snapshot create clone first");
    assert!(is_linked("golden"));

    fixture.done("gc run");
    fixture.done("domain set fast --retention 1h");
    fixture.done("disk delete clone");
    fixture.done("gc trash restore clone");
    fixture.done("disk rename clone other");
    assert_clean(&fixture);
    ovirt::read_domain(&fixture.fast);
    let template = content(&base_file(&fixture, "golden", "meta"));
    assert!(template.contains("golden") && template.contains("LEGALITY=LEGAL"), "{template}");
}

#[test]
fn a_detach_completes_a_domain_of_the_first_release_and_an_attach_restores_the_marks() {
    let Some(fixture) = Fixture::start() else { return };
    make_clone(&fixture);
    // That release gave a clone a separate file. TYPE stands in for an NFS mount, which only the lab has.
    let (meta, image) = (base_file(&fixture, "clone", "meta"), fixture.done("disk show clone"));
    let shared = content(&meta);
    std::fs::remove_file(&meta).expect("it is unlinked");
    std::fs::write(&meta, shared).expect("it is written");
    set_key(&meta, "IMAGE", text_of(&image, "placement_id"));
    set_key(&meta, "DESCRIPTION", r#"{"DiskAlias":"clone","DiskDescription":""}"#);
    for (key, value) in [("TYPE", "NFS"), ("REMOTE_PATH", "nas:/export")] {
        set_key(&fixture.fast.join("dom_md/metadata"), key, value);
    }
    assert_clean(&fixture);
    let leftover = fixture.fast.join("images/.sdm-9-9-9");
    std::fs::create_dir(&leftover).expect("it is created");
    std::fs::write(meta.with_extension("meta.new-1-2-3"), "").expect("it is written");

    detach(&fixture);
    assert_eq!(ovirt::read_detached(&fixture.fast).len(), 3);
    attach(&fixture);
    assert!(content(&fixture.fast.join("dom_md/metadata")).contains("\nREMOTE_PATH=nas:/export\n"));
    assert!(leftover.is_dir(), "an audit decides about it");
    assert_clean(&fixture);

    let lease = inode(&fixture.leaf("clone").with_extension("lease"));
    let frozen = fixture.leaf("clone").with_extension("lease");
    fixture.done("snapshot create clone first");
    assert_eq!(inode(&fixture.leaf("clone").with_file_name(frozen.file_name().expect("a name"))), lease);
    for line in ["disk move vm --to bulk", "disk move vm --to fast", "disk copy clone copy --collapse", "gc run"] {
        fixture.done(line);
    }
    ovirt::read_domain(&fixture.fast);
    fixture.assert_holds("clone", "1 0 1M");
    for disk in ["copy", "clone", "base", "vm"] {
        fixture.done(&format!("disk delete {disk}"));
    }
    fixture.done("gc run");
    assert!(ovirt::read_domain(&fixture.fast).is_empty());
}

#[test]
fn a_rewrite_keeps_the_keys_that_sdm_does_not_know() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    set_key(&base_file(&fixture, "vm", "meta"), "GEN", "7\nVENDOR=x");
    for line in ["disk rename vm web", "snapshot create web first"] {
        fixture.done(line);
        assert_clean(&fixture);
        let meta = content(&base_file(&fixture, "web", "meta"));
        assert!(["\"web\"", "\nGEN=7\n", "\nVENDOR=x\n"].iter().all(|part| meta.contains(part)), "{meta}");
    }
}

#[test]
fn an_aborted_attach_removes_the_marks_again() {
    let Some(fixture) = Fixture::start() else { return };
    // Long descriptions make the sections of the catalog small.
    let description = "x".repeat(200);
    for number in 0..90 {
        fixture.done(&format!("disk create d{number} --domain fast --size 1MiB --description {description}"));
    }
    let last =
        list(&fixture.sdm, "disk").into_iter().max_by_key(|disk| text_of(disk, "id").to_owned()).expect("a disk");
    detach(&fixture);
    // The name conflicts only in the last section, after the directories have their marks.
    fixture.done(&format!("disk create {} --domain bulk --size 1MiB", text_of(&last, "name")));
    assert_eq!(fixture.refused(&attach_line(&fixture)).reason(), "DISK_EXISTS");
    ovirt::has_no_file_of_sdm(&fixture.fast);
    fixture.done(&format!("{} --rename-prefix old-", attach_line(&fixture)));
    assert_clean(&fixture);
}

#[test]
fn a_detach_names_the_disks_that_ovirt_cannot_use_and_the_commands_fix_them() {
    let Some(fixture) = Fixture::start() else { return };
    make_clone(&fixture);
    fixture.done("snapshot create vm first");
    fixture.done("disk clone vm branch --snapshot first --linked");
    fixture.done("gc run");
    fixture.done("domain maintenance fast");
    let detached = fixture.sdm.run_for_people(&["domain", "detach", "fast", "--yes"]);
    assert!(detached.code == 0 && detached.stderr.contains("disks branch and vm"), "{detached:?}");
    let mut commands: Vec<_> = detached.stderr.split('`').skip(1).step_by(2).collect();
    commands.sort_unstable();
    assert_eq!(commands, ["sdm disk copy vm NEW_NAME --collapse", "sdm disk flatten branch", "sdm disk flatten clone"]);

    attach(&fixture);
    for command in commands {
        fixture.done(&command.replace("sdm ", "").replace("NEW_NAME", "flat"));
    }
    fixture.done("disk delete vm");
    fixture.done("gc run");
    fixture.done("domain maintenance fast");
    assert_eq!(fixture.done("domain detach fast --dry-run")["warnings"], json!([]));
    fixture.done("domain detach fast --yes");
    assert!(ovirt::read_detached(&fixture.fast).iter().all(|image| image.chain.len() == 1));
}
