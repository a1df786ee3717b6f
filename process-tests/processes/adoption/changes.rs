//! An attach adopts what oVirt did to the disks of a detached domain.

use super::Fixture;
use super::attach_line;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::ovirt_domain::SIZE;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::assert_blocks;
use sdm_test_cluster::ovirt_domain::name_of;
use sdm_test_cluster::ovirt_domain::set_meta;
use sdm_test_cluster::ovirt_domain::write_block;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;

/// Attaches an empty domain `data`, and creates these disks in it.
fn domain_with(fixture: &Fixture, disks: &[&str]) -> OvirtDomain {
    let domain = fixture.ovirt_domain(1, "data", 5);
    fixture.done(&attach_line(&domain, ""));
    for disk in disks {
        fixture.done(&format!("disk create {disk} --domain data --size {SIZE}B --format qcow2 --label env=prod"));
    }
    domain
}

fn attach(fixture: &Fixture, domain: &OvirtDomain) {
    fixture.done(&attach_line(domain, ""));
    fixture.cluster.await_reach("data", &["host-1"]);
}

fn snapshots(fixture: &Fixture, disk: &str) -> Vec<Value> {
    items(&fixture.done(&format!("snapshot list {disk}")))
}

/// Commits a volume into its parent and removes it, as a cold merge does.
fn commit(volume: &Path) {
    run("qemu-img", &["commit", "-q", text(volume)]);
    for file in [volume, &volume.with_extension("meta"), &volume.with_extension("lease")] {
        assert!(std::fs::remove_file(file).is_ok() || !file.exists(), "{}", file.display());
    }
}

#[test]
fn disks_keep_their_identity_after_a_snapshot_a_resize_or_a_deletion() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = domain_with(&fixture, &["deleted", "grown", "snapshot", "untouched"]);
    fixture.done("snapshot create snapshot ovirt-1");
    let [deleted, grown, snapshot] = ["deleted", "grown", "snapshot"].map(|disk| fixture.leaf(disk));
    let identity = |disk: &str| {
        let shown = fixture.done(&format!("disk show {disk}"));
        (shown["id"].clone(), shown["labels"].clone())
    };
    let before = ["grown", "snapshot"].map(identity);
    fixture.detach("data");
    std::fs::remove_dir_all(deleted.parent().expect("a directory")).expect("removed");
    run("qemu-img", &["resize", "-q", text(&grown), "8M"]);
    write_block(&grown, 100);
    write_block(&snapshot, 1);
    write_block(&domain.snapshot(&snapshot, 10, "compat=1.1", false), 2);

    let plan = fixture.done(&attach_line(&domain, "--dry-run"));
    let fates = plan["images"].as_array().expect("images").iter().map(|image| text_of(image, "state"));
    assert_eq!(fates.collect::<Vec<_>>(), ["skipped", "legal", "legal"], "{plan:#}");
    attach(&fixture, &domain);
    assert_eq!(names(&list(&fixture.sdm, "disk")), ["grown", "snapshot", "untouched"]);
    assert_eq!(["grown", "snapshot"].map(identity), before);
    assert_eq!(names(&snapshots(&fixture, "snapshot")), ["ovirt-1", "ovirt-2"]);
    assert_eq!(fixture.done("disk show grown")["volumes"][0]["virtual_size"], 2 * SIZE);
    fixture.assert_consistent("data");

    fixture.done("snapshot create grown later");
    fixture.done("snapshot delete snapshot ovirt-2 --yes");
    assert_blocks(&fixture.leaf("grown"), &[100]);
    assert_blocks(&fixture.leaf("snapshot"), &[1, 2]);
}

#[test]
fn a_snapshot_follows_its_contents_through_a_cold_merge() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = domain_with(&fixture, &["inner", "top"]);
    for line in ["inner first", "inner second", "top only"] {
        fixture.done(&format!("snapshot create {line}"));
    }
    let volume = |disk: &str, at: usize| {
        PathBuf::from(text_of(&fixture.done(&format!("disk show {disk}"))["volumes"][at], "path"))
    };
    let ([base, middle, leaf], [top_base, top_leaf]) =
        ([0, 1, 2].map(|at| volume("inner", at)), [0, 1].map(|at| volume("top", at)));
    let second = snapshots(&fixture, "inner")[1]["id"].clone();
    fixture.detach("data");
    write_block(&middle, 1);
    write_block(&leaf, 2);
    commit(&middle);
    run("qemu-img", &["rebase", "-u", "-F", "qcow2", "-b", name_of(&base), text(&leaf)]);
    set_meta(&leaf, &[("PUUID", name_of(&base))]);
    write_block(&top_leaf, 3);
    commit(&top_leaf);
    set_meta(&top_base, &[("VOLTYPE", "LEAF")]);

    attach(&fixture, &domain);
    let kept = snapshots(&fixture, "inner");
    assert_eq!((names(&kept), &kept[0]["id"]), (vec!["second".to_owned()], &second));
    assert_eq!(snapshots(&fixture, "top").len(), 0);
    fixture.assert_consistent("data");
    assert_blocks(&fixture.leaf("inner"), &[1, 2]);
    fixture.done("snapshot create top again");
    assert_blocks(&fixture.leaf("top"), &[3]);
}

#[test]
fn the_advice_for_a_leaf_that_a_live_merge_left_is_a_revert() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    let base = domain.qcow2(10, &alias("web"), "compat=1.1");
    let leaf = domain.snapshot(&base, 12, "compat=1.1", false);
    run("qemu-io", &["-c", "write -P 9 64k 64k", text(&leaf)]);
    set_meta(&leaf, &[("LEGALITY", "ILLEGAL")]);
    write_block(&base, 1);
    attach(&fixture, &domain);

    let revert = "sdm snapshot revert web ovirt-1";
    let explained = fixture.done("explain web").to_string();
    assert!(explained.find(revert).is_some_and(|at| Some(at) < explained.find("set-legal")), "{explained}");
    assert!(fixture.refused("disk attach web --host host-1").hint().contains(revert));
    let set_legal = format!("volume set-legal {} --reason checked", name_of(&leaf));
    assert!(fixture.done(&format!("{set_legal} --dry-run"))["warnings"].to_string().contains(revert));
    let made_legal = fixture.sdm.run(&split_arguments(&set_legal));
    assert!(made_legal.code == 0 && made_legal.stderr.contains(revert), "{made_legal:?}");
    fixture.done("snapshot revert web ovirt-1 --yes");
    assert_blocks(&fixture.leaf("web"), &[1]);
}
