//! A restored cluster adopts the disks that were changed or created after its backup.

use super::Site;
use crate::backup::await_reach;
use crate::backup::await_worker;
use crate::backup::restore;
use crate::cluster::list;
use crate::cluster::names;
use crate::cluster::text_of;
use crate::host::run;
use crate::host::text;
use serde_json::Value;

fn back_up(site: &Site) {
    site.done("gc run");
    site.done(&format!("backup create {}", text(&site.cluster.path("state.backup"))));
}

/// Loses the cluster and restores it from the backup.
fn lose_and_restore(site: &mut Site) {
    site.cluster.kill_members();
    site.cluster.kill("host-1");
    let file = site.cluster.path("state.backup");
    let id = restore(&mut site.cluster, text(&file), "node-r");
    site.cluster.readmit("host-1", "node-r", &id);
    site.cluster.start_node("host-1");
    site.sdm = site.cluster.sdm_at(&["node-r"]);
    await_worker(&site.sdm, "host-1");
}

fn release(site: &Site) {
    site.done("backup reconcile --release");
    for domain in ["fast", "bulk"] {
        await_reach(&site.sdm, domain, true);
    }
}

/// The name and the state of each recovered disk.
fn states(reconciled: &Value) -> Vec<String> {
    let disks = reconciled["disks"].as_array().expect("disks");
    disks.iter().map(|disk| format!("{} {}", text_of(disk, "name"), text_of(disk, "state"))).collect()
}

#[test]
fn disks_that_changed_or_were_created_after_the_backup_are_adopted_with_their_chains() {
    let Some(mut site) = Site::start() else { return };
    for disk in ["changed", "moved", "replaced"] {
        site.import(disk, "compat=1.1");
    }
    site.done("snapshot create changed before");
    back_up(&site);
    site.guest("changed", &["write -P 2 2M 1M"]);
    site.done("snapshot create changed after");
    site.guest("changed", &["write -P 3 3M 1M"]);
    site.done("disk clone changed clone --snapshot after");
    site.done("disk move moved --to bulk");
    site.done("template make moved base");
    site.done("disk clone base from-base");
    site.done("disk delete replaced");
    let replaced = site.done("disk create replaced --domain fast --size 5000 --format raw");
    site.done("gc run");
    lose_and_restore(&mut site);

    let renamed = format!("replaced-{:.8}", text_of(&replaced["disk"], "id"));
    let all = |state: &str| {
        ["base", "changed", "clone", "from-base", "moved", &renamed].map(|name| format!("{name} {state}"))
    };
    assert_eq!(states(&site.done("backup reconcile --dry-run")), all("adoptable"));
    assert_eq!(list(&site.sdm, "disk").len(), 3);
    let reconciled = site.done("backup reconcile");
    assert_eq!((states(&reconciled), &reconciled["illegal_disks"]), (all("adopted").into(), &1.into()), "{reconciled}");
    assert!(states(&site.done("backup reconcile")).is_empty());
    release(&site);

    for pattern in ["1 0 1M", "2 2M 1M", "3 3M 1M"] {
        site.assert_holds("changed", pattern);
    }
    site.assert_holds("clone", "2 2M 1M");
    assert_eq!(names(&list(&site.sdm, "template")), ["base"]);
    assert_eq!(site.done("disk show moved")["domain"], "bulk");
    let snapshots = names(site.done("snapshot list changed")["items"].as_array().expect("snapshots"));
    assert!(
        snapshots.len() == 2 && snapshots[0] == "before" && snapshots[1].starts_with("recovered-"),
        "{snapshots:?}"
    );

    // Adopted disks work like any other.
    site.done("disk delete replaced");
    site.done("disk delete clone");
    site.done(&format!("snapshot delete changed {}", snapshots[1]));
    site.done("disk move changed --to bulk");
    site.done("gc run");
    site.assert_holds("changed", "2 2M 1M");
    site.done("domain check fast --hash");
    site.done("domain check bulk --hash");
}

#[test]
fn a_snapshot_whose_volume_was_committed_into_after_the_backup_does_not_keep_its_name() {
    let Some(mut site) = Site::start() else { return };
    site.import("web", "compat=1.1");
    let before = site.done("snapshot create web before")["snapshot"]["id"].clone();
    back_up(&site);
    // This leaves the files as a live deletion and another snapshot do.
    site.guest("web", &["write -P 2 2M 1M"]);
    run("qemu-img", &["commit", "-f", "qcow2", text(&site.leaf("web"))]);
    site.done("snapshot revert web before");
    site.done("gc run");
    lose_and_restore(&mut site);
    site.done("backup reconcile");
    let found = site.done("snapshot list web")["items"][0].clone();
    assert!(text_of(&found, "name").starts_with("recovered-") && found["id"] != before, "{found}");
    assert_eq!(found["volume_id"], before);
}

#[test]
fn the_operator_chooses_between_two_placements_and_the_other_one_is_held() {
    let Some(mut site) = Site::start() else { return };
    let disks = ["keep-new", "keep-old"];
    for disk in disks {
        site.import(disk, "compat=1.1");
    }
    let old = disks.map(|disk| site.leaf(disk).parent().expect("a directory").to_owned());
    back_up(&site);
    for (disk, directory) in disks.iter().zip(&old) {
        // The cluster is lost before it has collected the source of the move.
        let saved = site.cluster.path(disk);
        run("cp", &["-a", text(directory), text(&saved)]);
        site.done(&format!("disk move {disk} --to bulk"));
        site.guest(disk, &["write -P 2 0 1M"]);
        site.done("gc run");
        std::fs::rename(saved, directory).expect("put back");
    }
    lose_and_restore(&mut site);

    let reconciled = site.done("backup reconcile");
    assert_eq!(states(&reconciled), ["keep-new undecided", "keep-old undecided"]);
    assert_eq!(reconciled["illegal_disks"], 2);
    let candidate =
        |disk: usize, which: usize| text_of(&reconciled["disks"][disk]["candidates"][which], "placement_id");
    let shown = site.sdm.run_for_people(&["backup", "reconcile"]).stdout;
    for part in [
        candidate(0, 0),
        "in fast (in the catalog)",
        candidate(0, 1),
        "in bulk (not in the catalog)",
        "--adopt PLACEMENT",
    ] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    let both = format!("backup reconcile --adopt {},{}", candidate(0, 0), candidate(0, 1));
    site.refused(&both).says(2, "BAD_CANDIDATE", &["same disk"]);
    site.refused(&format!("backup reconcile --adopt {}", text_of(&reconciled["disks"][0], "id"))).says(
        2,
        "BAD_CANDIDATE",
        &[],
    );

    // One choice before the release and one after it.
    let chosen = site.done(&format!("backup reconcile --adopt {}", candidate(0, 1)));
    assert_eq!(states(&chosen), ["keep-new adopted", "keep-old undecided"]);
    release(&site);
    let advice =
        format!("{} {}", site.refused("disk attach keep-old --host host-1").error, site.done("explain keep-old"));
    assert!(advice.contains("--adopt") && !advice.contains("set-legal") && !advice.contains("delete"), "{advice}");
    let audit = site.sdm.run(&["gc", "audit", "bulk", "--grace", "1s"]).stdout;
    assert!(audit.contains("newest data"), "{audit}");
    let chosen = site.done(&format!("backup reconcile --adopt {}", candidate(1, 0)));
    assert_eq!((states(&chosen), &chosen["illegal_disks"]), (vec!["keep-old adopted".to_owned()], &0.into()));
    site.assert_holds("keep-new", "2 0 1M");
    site.assert_holds("keep-old", "1 0 1M");

    let held = site.done("gc run")["held"].as_array().expect("held garbage").clone();
    assert!(held.len() == 2 && old[0].is_dir(), "{held:?}");
    for id in held {
        let row = site.done(&format!("gc show {}", id.as_str().expect("an id")));
        assert!(row["bytes"].as_u64() >= Some(1 << 20), "{row}");
        site.done(&format!("gc unhold {}", id.as_str().expect("an id")));
    }
    site.done("gc run");
    assert!(!old[0].exists() && old[1].is_dir());
}

#[test]
fn a_placement_whose_leaf_was_frozen_cannot_be_chosen() {
    let Some(mut site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    back_up(&site);
    let (old, saved) = (site.leaf("vm").parent().expect("a directory").to_owned(), site.cluster.path("saved"));
    run("cp", &["-al", text(&old), text(&saved)]);
    site.done("snapshot create vm first");
    site.done("gc run");
    std::fs::rename(saved, old).expect("put back");
    lose_and_restore(&mut site);
    let reconciled = site.done("backup reconcile");
    let adopt = |which: usize| {
        format!("backup reconcile --adopt {}", text_of(&reconciled["disks"][0]["candidates"][which], "placement_id"))
    };
    site.refused(&adopt(0)).says(5, "NOT_ADOPTABLE", &["lower layer"]);
    assert_eq!(states(&site.done(&adopt(1))), ["vm adopted"]);
}

#[test]
fn a_copy_is_not_adopted_while_the_recorded_placement_is_in_a_domain_that_was_not_read() {
    let Some(mut site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    back_up(&site);
    site.done("disk move vm --to bulk");
    site.done("disk create new --domain bulk --size 1MiB");
    site.done("gc run");
    lose_and_restore(&mut site);
    let away = site.cluster.path("away");
    std::fs::rename(&site.fast, &away).expect("unmounted");
    let failed = site.sdm.run_for_people(&["backup", "reconcile"]);
    assert!(failed.code == 5 && failed.stderr.contains("disk new: adopted"), "{failed:?}");
    assert_eq!(site.done("disk show vm")["domain"], "fast");
    std::fs::rename(&away, &site.fast).expect("mounted");
    assert_eq!(states(&site.done("backup reconcile")), ["vm adopted"]);
}

#[test]
fn the_next_sync_compares_and_its_manifest_has_all_digests() {
    let Some(mut site) = Site::start() else { return };
    site.import("web", "compat=1.1");
    site.done("replica create r --disks web --to bulk");
    site.done("replica sync r");
    back_up(&site);
    site.guest("web", &["write -P 2 2M 1M"]);
    site.done("replica sync r");
    site.done("gc run");
    lose_and_restore(&mut site);
    site.done("backup reconcile");
    release(&site);
    site.guest("web", &["write -z 2M 64k"]);
    assert_eq!(site.done("replica sync r")["point"]["method"], "comparison");
    site.done("replica verify r");
    let restored =
        site.sdm.run(&["replica", "restore", "r", "--dir", text(&site.cluster.path("bulk")), "--to", "fast"]);
    assert!(restored.code == 0 && !restored.stderr.contains("cannot be verified"), "{restored:?}");
    for pattern in ["1 0 1M", "0 2M 64k", "2 2112k 960k"] {
        site.assert_holds("web-restored", pattern);
    }
}

#[test]
fn a_damaged_point_gets_no_new_digest() {
    let Some(mut site) = Site::start() else { return };
    site.import("web", "compat=1.1");
    site.done("replica create r --disks web --to bulk");
    site.done("replica sync r");
    back_up(&site);
    run("qemu-io", &["-c", "write -P 9 0 512", text_of(&site.volumes("r.web")[0], "path")]);
    lose_and_restore(&mut site);
    site.done("backup reconcile");
    release(&site);
    site.done("replica sync r");
    assert_eq!(site.refused("replica restore r --to fast").reason(), "HASH_MISMATCH");
}
