//! The directories, domains and backup that the release wrote still work.

use super::answers::Comparison;
use super::answers::replay;
use super::fixture::Fixture;
use super::fixture::RELEASE_0_1;
use super::fixture::root;
use sdm_proto::digest::digest;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::json;
use std::path::Path;

/// The disks and snapshots (`DISK@SNAPSHOT`) that the recorded cluster can export.
const IMAGES: [&str; 8] = ["web", "web@first", "web@second", "linked", "imported", "moved", "base", "from-template"];

/// Checks that each image exports with the bytes that the release exported.
fn assert_contents(fixture: &Fixture, sdm: &Sdm, images: &[&str]) {
    let file = fixture.cluster.path("export.raw");
    for image in images {
        let recorded = std::fs::read(fixture.cluster.path("contents").join(image)).expect("the content is recorded");
        // Release 0.1 did not apply --collapse to a single qcow2 volume.
        let form = if recorded.starts_with(b"QFI") { "--format=qcow2" } else { "--collapse" };
        let mut arguments = vec!["disk", "export", form, "--overwrite"];
        match image.split_once('@') {
            Some((disk, snapshot)) => arguments.extend([disk, text(&file), "--snapshot", snapshot]),
            None => arguments.extend([image, text(&file)]),
        }
        sdm.done(&arguments);
        assert!(std::fs::read(&file).expect("the export exists") == recorded, "{image} has other bytes");
    }
}

fn assert_domains_are_clean(sdm: &Sdm) {
    for domain in list(sdm, "domain") {
        let check = sdm.done(&["domain", "check", text_of(&domain, "name"), "--hash"]);
        assert_eq!(check["findings"], json!([]), "{check}");
    }
}

/// Release 0.1 recorded only BLAKE3.
fn assert_checks_add_digests(sdm: &Sdm) {
    let base = |disk: &str| sdm.done(&["disk", "show", disk])["volumes"][0].clone();
    let assert_adds = |disk: &str, check: &dyn Fn()| {
        let before = base(disk);
        assert!(before["blake3"].is_string() && before["digest"].is_null(), "{before}");
        check();
        let (after, content) = (base(disk), std::fs::read(text_of(&before, "path")).expect("the volume is read"));
        assert_eq!((&after["blake3"], text_of(&after, "digest")), (&before["blake3"], &*digest(&content).to_string()));
    };
    assert_adds("imported", &|| assert_eq!(sdm.done(&["disk", "verify", "imported"])["status"], "verified"));
    assert_adds("moved", &|| assert_domains_are_clean(sdm));
}

fn the_member_and_worker_directories_open_and_the_cluster_works(release: &str) {
    let mut fixture = Fixture::start(release);
    let sdm = fixture.cluster.sdm();
    if release == RELEASE_0_1 {
        assert_checks_add_digests(&sdm);
    }
    assert_contents(&fixture, &sdm, &IMAGES);

    sdm.done(&["gc", "trash", "restore", "trashed"]);
    sdm.done(&["disk", "detach", "attached"]);
    sdm.done(&["disk", "detach", "imported"]);
    assert_contents(&fixture, &sdm, &["trashed", "attached"]);

    // These operations link, merge and copy the recorded volumes.
    sdm.done(&["snapshot", "create", "web", "third"]);
    sdm.done(&["snapshot", "delete", "web", "third"]);
    sdm.done(&["disk", "flatten", "from-template"]);
    sdm.done(&["disk", "convert", "from-template", "--format", "raw"]);
    sdm.done(&["disk", "move", "imported", "--to", "spare"]);
    sdm.done(&["gc", "run"]);

    // The log now has entries of both builds.
    fixture.cluster.kill("node-a");
    fixture.cluster.start_node("node-a");
    fixture.cluster.await_members(1);
    assert_contents(&fixture, &sdm, &IMAGES);
    assert_domains_are_clean(&sdm);
    nothing_is_open(&sdm);
}

fn the_recorded_garbage_is_collected(release: &str) {
    let fixture = Fixture::start(release);
    let sdm = fixture.cluster.sdm();
    let images = Path::new(&root(release))
        .join("main")
        .join(text_of(&sdm.done(&["domain", "show", "main"]), "id"))
        .join("images");
    let placements = || std::fs::read_dir(&images).expect("the domain has images").count();
    let before = placements();

    let superseded = items(&sdm.done(&["gc", "list", "--kind", "superseded"]));
    assert_eq!(superseded.len(), 2, "{superseded:?}");
    for row in &superseded {
        sdm.done(&["gc", "unhold", text_of(row, "id")]);
    }
    sdm.done(&["gc", "trash", "purge", "trashed"]);
    sdm.done(&["gc", "run"]);
    until("no garbage is left", || match list(&sdm, "gc") {
        rows if rows.is_empty() => Ok(()),
        rows => Err(format!("{rows:?}")),
    });
    assert_eq!(placements(), before - 3);
    // One of the deleted placements had hard links to the volumes of `web`.
    assert_contents(&fixture, &sdm, &IMAGES);
    assert_domains_are_clean(&sdm);
}

fn the_detached_domain_attaches_to_another_cluster(release: &str) {
    let fixture = Fixture::unpack(release);
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    let mut entries = std::fs::read_dir(fixture.cluster.path("detached")).expect("the directory is recorded");
    let domain = entries.next().expect("it holds a domain").expect("the entry is readable").path();
    sdm.done(&["domain", "attach", text(&domain), "--local"]);
    cluster.await_reach("detached", &["host-1"]);
    assert_contents(&fixture, &sdm, &["archive", "archive@old", "archive-clone"]);
    assert_domains_are_clean(&sdm);
}

fn the_backup_restores_and_reconciles(release: &str) {
    let mut fixture = Fixture::unpack(release);
    let cluster = &mut fixture.cluster;
    cluster.add_member("node-r");
    let (backup, directory) = (cluster.path("backup"), cluster.path("node-r"));
    let restore = ["backup", "restore", text(&backup), "--data-dir", text(&directory), "--name", "node-r"];
    let restored = Sdm::default().done(&[&restore[..], &["--advertise", cluster.address_of("node-r")]].concat());
    cluster.start_node("node-r");
    cluster.add_worker("host-2", &[]);
    cluster.readmit("host-2", "node-r", text_of(&restored, "cluster_id"));
    cluster.start_node("host-2");
    let sdm = cluster.sdm_at(&["node-r"]);
    sdm.done(&["status", "--wait"]);
    sdm.done(&["worker", "list", "--wait", "1"]);

    replay(release, &sdm, "reconcile", Comparison::NewObjects);
    until("the worker reaches all domains", || match list(&sdm, "domain") {
        domains if domains.iter().all(|domain| domain["workers"] == json!(["host-2"])) => Ok(()),
        domains => Err(format!("{domains:?}")),
    });
    assert_contents(&fixture, &sdm, &IMAGES);
    assert_domains_are_clean(&sdm);
    sdm.done(&["snapshot", "create", "web", "third"]);
}

for_each_release!(
    the_member_and_worker_directories_open_and_the_cluster_works,
    the_recorded_garbage_is_collected,
    the_detached_domain_attaches_to_another_cluster,
    the_backup_restores_and_reconciles
);
