//! An attach adopts what oVirt did to the disks of a detached domain.

use super::Site;
use super::attach_line;
use super::ovirt_domain::OvirtDomain;
use super::ovirt_domain::SIZE;
use super::ovirt_domain::alias;
use super::ovirt_domain::assert_blocks;
use super::ovirt_domain::name_of;
use super::ovirt_domain::set_meta;
use super::ovirt_domain::write_block;
use crate::cluster::Topology;
use crate::cluster::items;
use crate::cluster::list;
use crate::cluster::names;
use crate::cluster::split_arguments;
use crate::cluster::text_of;
use crate::host::run;
use crate::host::text;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;

/// Attaches an empty domain `data`, and creates these disks in it.
fn domain_with(site: &Site, disks: &[&str]) -> OvirtDomain {
    let domain = site.ovirt_domain(1, "data", 5);
    site.done(&attach_line(&domain, ""));
    for disk in disks {
        site.done(&format!("disk create {disk} --domain data --size {SIZE}B --format qcow2 --label env=prod"));
    }
    domain
}

fn attach(site: &Site, domain: &OvirtDomain) {
    site.done(&attach_line(domain, ""));
    site.cluster.await_reach("data", &["host-1"]);
}

fn snapshots(site: &Site, disk: &str) -> Vec<Value> {
    items(&site.done(&format!("snapshot list {disk}")))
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
    let Some(site) = Site::start(&Topology::standard()) else { return };
    let domain = domain_with(&site, &["deleted", "grown", "snapshot", "untouched"]);
    site.done("snapshot create snapshot ovirt-1");
    let [deleted, grown, snapshot] = ["deleted", "grown", "snapshot"].map(|disk| site.leaf(disk));
    let identity = |disk: &str| {
        let shown = site.done(&format!("disk show {disk}"));
        (shown["id"].clone(), shown["labels"].clone())
    };
    let before = ["grown", "snapshot"].map(identity);
    site.detach("data");
    std::fs::remove_dir_all(deleted.parent().expect("a directory")).expect("removed");
    run("qemu-img", &["resize", "-q", text(&grown), "8M"]);
    write_block(&grown, 100);
    write_block(&snapshot, 1);
    write_block(&domain.snapshot(&snapshot, 10, "compat=1.1", false), 2);

    let plan = site.done(&attach_line(&domain, "--dry-run"));
    let fates = plan["images"].as_array().expect("images").iter().map(|image| text_of(image, "state"));
    assert_eq!(fates.collect::<Vec<_>>(), ["skipped", "legal", "legal"], "{plan:#}");
    attach(&site, &domain);
    assert_eq!(names(&list(&site.sdm, "disk")), ["grown", "snapshot", "untouched"]);
    assert_eq!(["grown", "snapshot"].map(identity), before);
    assert_eq!(names(&snapshots(&site, "snapshot")), ["ovirt-1", "ovirt-2"]);
    assert_eq!(site.done("disk show grown")["volumes"][0]["virtual_size"], 2 * SIZE);
    site.assert_consistent("data");

    site.done("snapshot create grown later");
    site.done("snapshot delete snapshot ovirt-2 --yes");
    assert_blocks(&site.leaf("grown"), &[100]);
    assert_blocks(&site.leaf("snapshot"), &[1, 2]);
}

#[test]
fn a_snapshot_follows_its_contents_through_a_cold_merge() {
    let Some(site) = Site::start(&Topology::standard()) else { return };
    let domain = domain_with(&site, &["inner", "top"]);
    for line in ["inner first", "inner second", "top only"] {
        site.done(&format!("snapshot create {line}"));
    }
    let volume =
        |disk: &str, at: usize| PathBuf::from(text_of(&site.done(&format!("disk show {disk}"))["volumes"][at], "path"));
    let ([base, middle, leaf], [top_base, top_leaf]) =
        ([0, 1, 2].map(|at| volume("inner", at)), [0, 1].map(|at| volume("top", at)));
    let second = snapshots(&site, "inner")[1]["id"].clone();
    site.detach("data");
    write_block(&middle, 1);
    write_block(&leaf, 2);
    commit(&middle);
    run("qemu-img", &["rebase", "-u", "-F", "qcow2", "-b", name_of(&base), text(&leaf)]);
    set_meta(&leaf, &[("PUUID", name_of(&base))]);
    write_block(&top_leaf, 3);
    commit(&top_leaf);
    set_meta(&top_base, &[("VOLTYPE", "LEAF")]);

    attach(&site, &domain);
    let kept = snapshots(&site, "inner");
    assert_eq!((names(&kept), &kept[0]["id"]), (vec!["second".to_owned()], &second));
    assert_eq!(snapshots(&site, "top").len(), 0);
    site.assert_consistent("data");
    assert_blocks(&site.leaf("inner"), &[1, 2]);
    site.done("snapshot create top again");
    assert_blocks(&site.leaf("top"), &[3]);
}

#[test]
fn the_advice_for_a_leaf_that_a_live_merge_left_is_a_revert() {
    let Some(site) = Site::start(&Topology::standard()) else { return };
    let domain = site.ovirt_domain(1, "data", 5);
    let base = domain.qcow2(10, &alias("web"), "compat=1.1");
    let leaf = domain.snapshot(&base, 12, "compat=1.1", false);
    run("qemu-io", &["-c", "write -P 9 64k 64k", text(&leaf)]);
    set_meta(&leaf, &[("LEGALITY", "ILLEGAL")]);
    write_block(&base, 1);
    attach(&site, &domain);

    let revert = "sdm snapshot revert web ovirt-1";
    let explained = site.done("explain web").to_string();
    assert!(explained.find(revert).is_some_and(|at| Some(at) < explained.find("set-legal")), "{explained}");
    assert!(site.refused("disk attach web --host host-1").hint().contains(revert));
    let set_legal = format!("volume set-legal {} --reason checked", name_of(&leaf));
    assert!(site.done(&format!("{set_legal} --dry-run"))["warnings"].to_string().contains(revert));
    let made_legal = site.sdm.run(&split_arguments(&set_legal));
    assert!(made_legal.code == 0 && made_legal.stderr.contains(revert), "{made_legal:?}");
    site.done("snapshot revert web ovirt-1 --yes");
    assert_blocks(&site.leaf("web"), &[1]);
}
