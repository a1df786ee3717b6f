//! Clones a disk many times, and deletes a snapshot beneath the clones. QEMU reads the results.

use super::Fixture;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::time::Instant;

#[test]
fn clones_share_one_layer_until_their_source_is_written() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("gold", "compat=1.1");
    let clones = ["a", "b", "c"].map(|clone| fixture.sdm.start(&["disk", "clone", "gold", clone, "--linked"]));
    for clone in clones {
        clone.finish().result();
    }
    for disk in ["gold", "a", "b", "c"] {
        assert_eq!(fixture.volumes(disk).len(), 2, "{disk}");
        fixture.assert_holds(disk, "1 0 1M");
    }

    fixture.guest("gold", &["write -P 2 0 64k"]);
    fixture.done("disk clone gold attached --linked");
    fixture.assert_holds("attached", "2 0 64k");

    // The catalog cannot know of this write, so the worker must find it.
    run("qemu-io", &["-c", "write -P 3 0 64k", text(&fixture.leaf("gold"))]);
    fixture.done("disk clone gold unattached --linked");
    fixture.assert_holds("unattached", "3 0 64k");
    fixture.assert_holds("a", "1 0 1M");
    assert_eq!(fixture.volumes("gold").len(), 4);
}

#[test]
fn a_snapshot_beneath_a_clone_is_merged_when_the_clone_is_gone() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("gold", "compat=1.1");
    fixture.done("snapshot create gold old");
    fixture.guest("gold", &["write -P 2 0 64k"]);
    fixture.done("snapshot create gold new");
    fixture.done("disk clone gold web --snapshot new");
    let expected = fixture.cluster.path("expected");
    run("qemu-img", &["convert", text(&fixture.leaf("gold")), text(&expected)]);
    let compare = |disk| run("qemu-img", &["compare", text(&fixture.leaf(disk)), text(&expected)]);

    fixture.done("snapshot delete gold old");
    fixture.refused("snapshot show gold old").says(3, "SNAPSHOT_NOT_FOUND", &["old"]);
    assert!(text_of(&fixture.volumes("gold")[0], "pending_merge").contains("only one disk"));
    compare("web");

    fixture.done("disk delete web");
    until("the snapshot is merged", || match fixture.volumes("gold") {
        chain if chain.len() == 2 => Ok(()),
        chain => Err(format!("{chain:?}")),
    });
    compare("gold");

    let leaf = fixture.leaf("gold");
    let images = leaf.ancestors().nth(2).unwrap();
    fixture.done("disk delete gold");
    until("no garbage is left", || match (fixture.sdm.run(&["gc", "run"]), list(&fixture.sdm, "gc")) {
        (_, garbage) if garbage.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    });
    assert_eq!(std::fs::read_dir(images).unwrap().count(), 0);
}

#[test]
fn an_attachment_waits_until_a_postponed_merge_has_closed_its_files() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("gold", "compat=1.1");
    for line in [
        "snapshot create gold old",
        "snapshot create gold new",
        "disk clone gold web --snapshot new",
        "snapshot delete gold old",
        "domain limit fast 1K",
        "disk delete web",
    ] {
        fixture.done(line);
    }
    until("the merge runs", || match &list(&fixture.sdm, "job")[..] {
        [job] if job["state"] == "running" => Ok(()),
        jobs => Err(format!("{jobs:?}")),
    });
    let begun = Instant::now();
    fixture.done("disk attach gold --host host-1");
    // The attachment waits 3 s for the worker of the postponed merge.
    assert!(begun.elapsed().as_millis() + 1 >= 3_000);
    run("qemu-io", &["-c", "write -P 3 0 64k", text(&fixture.leaf("gold"))]);
}
