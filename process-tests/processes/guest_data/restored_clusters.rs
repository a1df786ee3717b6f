//! A restored cluster adopts the disks that were changed or created after its backup.

use super::Fixture;
use crate::membership::backup::await_reach;
use crate::membership::backup::await_worker;
use crate::membership::backup::restore;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;

pub(super) fn back_up(fixture: &Fixture) {
    fixture.done("gc run");
    fixture.done(&format!("backup create {}", text(&fixture.cluster.path("state.backup"))));
}

/// Loses the cluster and restores it from the backup.
pub(super) fn lose_and_restore(fixture: &mut Fixture) {
    fixture.cluster.kill_members();
    fixture.cluster.kill("host-1");
    let file = fixture.cluster.path("state.backup");
    let id = restore(&mut fixture.cluster, text(&file), "node-r");
    fixture.cluster.readmit("host-1", "node-r", &id);
    fixture.cluster.start_node("host-1");
    fixture.sdm = fixture.cluster.sdm_at(&["node-r"]);
    await_worker(&fixture.sdm, "host-1");
    // The member lists the worker shortly before the worker knows its cluster.
    until("the worker answers", || {
        let read = fixture.sdm.run(&["backup", "reconcile", "--dry-run"]);
        let printed = read.stdout + &read.stderr;
        if printed.contains("has not joined a cluster yet") { Err(printed) } else { Ok(()) }
    });
}

pub(super) fn release(fixture: &Fixture) {
    fixture.done("backup reconcile --release");
    for domain in ["fast", "bulk"] {
        await_reach(&fixture.sdm, domain, true);
    }
}

/// The name and the state of each recovered disk.
pub(super) fn states(reconciled: &Value) -> Vec<String> {
    let disks = reconciled["disks"].as_array().expect("disks");
    disks.iter().map(|disk| format!("{} {}", text_of(disk, "name"), text_of(disk, "state"))).collect()
}

#[test]
fn disks_that_changed_or_were_created_after_the_backup_are_adopted_with_their_chains() {
    let Some(mut fixture) = Fixture::start() else { return };
    for disk in ["changed", "moved", "replaced"] {
        fixture.import(disk, "compat=1.1");
    }
    fixture.done("snapshot create changed before");
    back_up(&fixture);
    fixture.guest("changed", &["write -P 2 2M 1M"]);
    fixture.done("snapshot create changed after");
    fixture.guest("changed", &["write -P 3 3M 1M"]);
    fixture.done("disk clone changed clone --snapshot after");
    fixture.done("disk move moved --to bulk");
    fixture.done("template make moved base");
    fixture.done("disk clone base from-base");
    fixture.done("disk delete replaced");
    let replaced = fixture.done("disk create replaced --domain fast --size 5000 --format raw");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);

    let renamed = format!("replaced-{:.8}", text_of(&replaced["disk"], "id"));
    let all = |state: &str| {
        ["base", "changed", "clone", "from-base", "moved", &renamed].map(|name| format!("{name} {state}"))
    };
    assert_eq!(states(&fixture.done("backup reconcile --dry-run")), all("adoptable"));
    assert_eq!(list(&fixture.sdm, "disk").len(), 3);
    let reconciled = fixture.done("backup reconcile");
    assert_eq!((states(&reconciled), &reconciled["illegal_disks"]), (all("adopted").into(), &1.into()), "{reconciled}");
    assert!(states(&fixture.done("backup reconcile")).is_empty());
    release(&fixture);

    for pattern in ["1 0 1M", "2 2M 1M", "3 3M 1M"] {
        fixture.assert_holds("changed", pattern);
    }
    fixture.assert_holds("clone", "2 2M 1M");
    assert_eq!(names(&list(&fixture.sdm, "template")), ["base"]);
    assert_eq!(fixture.done("disk show moved")["domain"], "bulk");
    let snapshots = names(fixture.done("snapshot list changed")["items"].as_array().expect("snapshots"));
    assert!(
        snapshots.len() == 2 && snapshots[0] == "before" && snapshots[1].starts_with("recovered-"),
        "{snapshots:?}"
    );

    // Adopted disks work like any other.
    fixture.done("disk delete replaced");
    fixture.done("disk delete clone");
    fixture.done(&format!("snapshot delete changed {}", snapshots[1]));
    fixture.done("disk move changed --to bulk");
    fixture.done("gc run");
    fixture.assert_holds("changed", "2 2M 1M");
    fixture.done("domain check fast --hash");
    fixture.done("domain check bulk --hash");
}

#[test]
fn a_snapshot_whose_volume_was_committed_into_after_the_backup_does_not_keep_its_name() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    let before = fixture.done("snapshot create web before")["snapshot"]["id"].clone();
    back_up(&fixture);
    // This leaves the files as a live deletion and another snapshot do.
    fixture.guest("web", &["write -P 2 2M 1M"]);
    run("qemu-img", &["commit", "-f", "qcow2", text(&fixture.leaf("web"))]);
    fixture.done("snapshot revert web before");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    let found = fixture.done("snapshot list web")["items"][0].clone();
    assert!(text_of(&found, "name").starts_with("recovered-") && found["id"] != before, "{found}");
    assert_eq!(found["volume_id"], before);
}

#[test]
fn the_operator_chooses_between_two_placements_and_the_other_one_is_held() {
    let Some(mut fixture) = Fixture::start() else { return };
    let disks = ["keep-new", "keep-old"];
    for disk in disks {
        fixture.import(disk, "compat=1.1");
    }
    let old = disks.map(|disk| fixture.leaf(disk).parent().expect("a directory").to_owned());
    back_up(&fixture);
    for (disk, directory) in disks.iter().zip(&old) {
        // The cluster is lost before it has collected the source of the move.
        let saved = fixture.cluster.path(disk);
        run("cp", &["-a", text(directory), text(&saved)]);
        fixture.done(&format!("disk move {disk} --to bulk"));
        fixture.guest(disk, &["write -P 2 0 1M"]);
        fixture.done("gc run");
        std::fs::rename(saved, directory).expect("put back");
    }
    lose_and_restore(&mut fixture);

    let reconciled = fixture.done("backup reconcile");
    assert_eq!(states(&reconciled), ["keep-new undecided", "keep-old undecided"]);
    assert_eq!(reconciled["illegal_disks"], 2);
    let candidate =
        |disk: usize, which: usize| text_of(&reconciled["disks"][disk]["candidates"][which], "placement_id");
    let shown = fixture.sdm.run_for_people(&["backup", "reconcile"]).stdout;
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
    fixture.refused(&both).says(2, "BAD_CANDIDATE", &["same disk"]);
    fixture.refused(&format!("backup reconcile --adopt {}", text_of(&reconciled["disks"][0], "id"))).says(
        2,
        "BAD_CANDIDATE",
        &[],
    );

    // One choice before the release and one after it.
    let chosen = fixture.done(&format!("backup reconcile --adopt {}", candidate(0, 1)));
    assert_eq!(states(&chosen), ["keep-new adopted", "keep-old undecided"]);
    release(&fixture);
    let advice =
        format!("{} {}", fixture.refused("disk attach keep-old --host host-1").error, fixture.done("explain keep-old"));
    assert!(advice.contains("--adopt") && !advice.contains("set-legal") && !advice.contains("delete"), "{advice}");
    let audit = fixture.sdm.run(&["gc", "audit", "bulk", "--grace", "1s"]).stdout;
    assert!(audit.contains("newest data"), "{audit}");
    let chosen = fixture.done(&format!("backup reconcile --adopt {}", candidate(1, 0)));
    assert_eq!((states(&chosen), &chosen["illegal_disks"]), (vec!["keep-old adopted".to_owned()], &0.into()));
    fixture.assert_holds("keep-new", "2 0 1M");
    fixture.assert_holds("keep-old", "1 0 1M");

    let held = fixture.done("gc run")["held"].as_array().expect("held garbage").clone();
    assert!(held.len() == 2 && old[0].is_dir(), "{held:?}");
    for id in held {
        let row = fixture.done(&format!("gc show {}", id.as_str().expect("an id")));
        assert!(row["bytes"].as_u64() >= Some(1 << 20), "{row}");
        fixture.done(&format!("gc unhold {}", id.as_str().expect("an id")));
    }
    fixture.done("gc run");
    assert!(!old[0].exists() && old[1].is_dir());
}

#[test]
fn a_placement_whose_leaf_was_frozen_cannot_be_chosen() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    back_up(&fixture);
    let (old, saved) = (fixture.leaf("vm").parent().expect("a directory").to_owned(), fixture.cluster.path("saved"));
    run("cp", &["-al", text(&old), text(&saved)]);
    fixture.done("snapshot create vm first");
    fixture.done("gc run");
    std::fs::rename(saved, old).expect("put back");
    lose_and_restore(&mut fixture);
    let reconciled = fixture.done("backup reconcile");
    let adopt = |which: usize| {
        format!("backup reconcile --adopt {}", text_of(&reconciled["disks"][0]["candidates"][which], "placement_id"))
    };
    fixture.refused(&adopt(0)).says(5, "NOT_ADOPTABLE", &["lower layer"]);
    assert_eq!(states(&fixture.done(&adopt(1))), ["vm adopted"]);
}

#[test]
fn a_copy_is_not_adopted_while_the_recorded_placement_is_in_a_domain_that_was_not_read() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    back_up(&fixture);
    fixture.done("disk move vm --to bulk");
    fixture.done("disk create new --domain bulk --size 1MiB");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    let away = fixture.cluster.path("away");
    std::fs::rename(&fixture.fast, &away).expect("unmounted");
    let failed = fixture.sdm.run_for_people(&["backup", "reconcile"]);
    assert!(failed.code == 5 && failed.stderr.contains("disk new: adopted"), "{failed:?}");
    assert_eq!(fixture.done("disk show vm")["domain"], "fast");
    std::fs::rename(&away, &fixture.fast).expect("mounted");
    assert_eq!(states(&fixture.done("backup reconcile")), ["vm adopted"]);
}

#[test]
fn the_next_sync_compares_and_its_manifest_has_all_digests() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    fixture.done("replica create r --disks web --to bulk");
    fixture.done("replica sync r");
    back_up(&fixture);
    fixture.guest("web", &["write -P 2 2M 1M"]);
    fixture.done("replica sync r");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    fixture.guest("web", &["write -z 2M 64k"]);
    assert_eq!(fixture.done("replica sync r")["point"]["method"], "comparison");
    fixture.done("replica verify r");
    let restored =
        fixture.sdm.run(&["replica", "restore", "r", "--dir", text(&fixture.cluster.path("bulk")), "--to", "fast"]);
    assert!(restored.code == 0 && !restored.stderr.contains("cannot be verified"), "{restored:?}");
    for pattern in ["1 0 1M", "0 2M 64k", "2 2112k 960k"] {
        fixture.assert_holds("web-restored", pattern);
    }
}

#[test]
fn a_damaged_point_gets_no_new_digest() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    fixture.done("replica create r --disks web --to bulk");
    fixture.done("replica sync r");
    back_up(&fixture);
    run("qemu-io", &["-c", "write -P 9 0 512", text_of(&fixture.volumes("r.web")[0], "path")]);
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    assert_eq!(fixture.refused("replica restore r --to fast").reason(), "HASH_MISMATCH");
}

/// Creates the replica `r` of the disk `web`, and syncs it before and after the cluster's backup.
fn sync_around_the_backup(fixture: &Fixture) {
    fixture.import("web", "compat=1.1");
    fixture.done("replica create r --disks web --to bulk");
    fixture.done("replica sync r");
    back_up(fixture);
    fixture.guest("web", &["write -P 2 2M 1M"]);
    fixture.done("replica sync r");
    fixture.done("gc run");
}

#[test]
fn the_damage_of_an_adopted_replica_is_found_and_cannot_be_accepted_or_served() {
    let Some(mut fixture) = Fixture::start() else { return };
    sync_around_the_backup(&fixture);
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    fixture.done("replica verify r");
    let base = fixture.volumes("r.web").remove(0);
    run("qemu-io", &["-c", "write -P 9 0 512", text_of(&base, "path")]);
    assert!(fixture.sdm.run(&["replica", "verify", "r"]).stdout.contains("HASH_WRONG"));
    let point = text_of(&fixture.done("replica show r")["points"][0], "name").to_owned();
    let accept = format!("volume accept {} --reason hint", text_of(&base, "id"));
    assert_eq!(fixture.refused(&accept).reason(), "REPLICA_READ_ONLY");
    assert_eq!(fixture.refused(&format!("disk clone r.web copy --snapshot {point}")).reason(), "REPLICA_DAMAGED");
    let serve = format!("disk nbd r.web --snapshot {point} --socket {}", text(&fixture.cluster.path("nbd")));
    assert_eq!(fixture.refused(&serve).reason(), "REPLICA_DAMAGED");
}

#[test]
fn a_restore_and_a_promotion_name_the_points_that_the_catalog_lacks() {
    let Some(mut fixture) = Fixture::start() else { return };
    sync_around_the_backup(&fixture);
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    let restored = fixture.sdm.run(&["replica", "restore", "r", "--to", "fast"]);
    assert!(restored.code == 0 && restored.stderr.contains("newer points"), "{restored:?}");
    assert!(fixture.done("replica promote r --dry-run").to_string().contains("an unlisted point"));

    fixture.import("added", "compat=1.1");
    fixture.done("replica set r --include added");
    fixture.done("replica sync r");
    fixture.done(&format!("replica verify r --dir {}", text(&fixture.cluster.path("bulk"))));
}

#[test]
fn a_domain_that_is_newer_than_the_backup_is_added_with_its_disks() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("moved", "compat=1.1");
    back_up(&fixture);
    let later = fixture.cluster.make_domain("later");
    fixture.done("disk move moved --to later");
    fixture.guest("moved", &["write -P 2 2M 1M"]);
    fixture.done("disk create new --domain later --size 1M");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    assert_eq!(fixture.done("backup reconcile")["illegal_disks"], 1);
    release(&fixture);
    let refused = fixture.refused(&format!("domain attach {} --local", text(&later)));
    assert!(text_of(&refused.error, "hint").contains("--add-domain"), "{}", refused.error);
    let added = fixture.done(&format!("backup reconcile --add-domain {} --local", text(&later)));
    assert_eq!(states(&added), ["moved adopted", "new adopted"]);
    await_reach(&fixture.sdm, "later", true);
    fixture.done("snapshot create moved again");
    fixture.assert_holds("moved", "2 2M 1M");
    fixture.done("domain check later --hash");
}

#[test]
fn a_domain_that_was_detached_during_the_backup_is_added_with_its_older_disks() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    let path = fixture.cluster.path("fast");
    fixture.done("domain maintenance fast");
    fixture.done("domain detach fast --yes");
    back_up(&fixture);
    fixture.done(&format!("domain attach {} --local", text(&path)));
    lose_and_restore(&mut fixture);
    let added = fixture.done(&format!("backup reconcile --add-domain {} --local", text(&path)));
    assert_eq!(states(&added), ["web adopted"]);
    release(&fixture);
    fixture.assert_holds("web", "1 0 1M");
}

#[test]
fn a_domain_that_was_detached_after_the_backup_is_attached_as_the_hint_says() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    back_up(&fixture);
    fixture.done("snapshot create web later");
    fixture.done("gc run");
    fixture.done("domain maintenance fast");
    fixture.done("domain detach fast --yes");
    lose_and_restore(&mut fixture);
    let refused = fixture.refused("backup reconcile");
    for command in text_of(&refused.error, "hint").split('`').filter_map(|part| part.strip_prefix("sdm ")) {
        fixture.done(command);
    }
    fixture.done(&format!("domain attach {} --local", text(&fixture.fast)));
    fixture.done("snapshot show web later");
    fixture.assert_holds("web", "1 0 1M");
}

#[test]
fn the_hints_keep_the_disks_that_have_left_or_entered_a_domain_before_its_detach() {
    let Some(mut fixture) = Fixture::start() else { return };
    for disk in ["left", "entered"] {
        fixture.import(disk, "compat=1.1");
    }
    fixture.done("disk move entered --to bulk");
    back_up(&fixture);
    fixture.done("disk move left --to bulk");
    fixture.done("disk move entered --to fast");
    fixture.done("gc run");
    fixture.done("domain maintenance fast");
    fixture.done("domain detach fast --yes");
    lose_and_restore(&mut fixture);
    let follow = |hint: &str| {
        for command in hint.split('`').filter_map(|part| part.strip_prefix("sdm ")) {
            fixture.done(command);
        }
    };

    let report = fixture.sdm.run_for_people(&["backup", "reconcile"]).stderr;
    let (_, adoption) = report.split_once("before you forget it: sdm ").expect(&report);
    let refused = fixture.refused(adoption.lines().next().unwrap());
    follow(text_of(&refused.error, "hint"));
    await_reach(&fixture.sdm, "bulk", true);
    let attach = format!("domain attach {} --local", text(&fixture.fast));
    follow(text_of(&fixture.refused(&attach).error, "hint"));
    fixture.done(&attach);
    for disk in ["left", "entered"] {
        fixture.assert_holds(disk, "1 0 1M");
    }
}

#[test]
fn a_replica_that_was_drained_after_the_backup_continues_in_its_new_domain() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.cluster.make_domain("vault");
    fixture.with_points("bulk", 1);
    back_up(&fixture);
    fixture.done("domain drain bulk --to vault");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    assert_eq!(fixture.done("replica show r")["domain"], "vault");
    assert!(!fixture.sdm.run(&["status"]).stdout.contains("REPLICA_SPLIT"));
}

#[test]
fn a_disk_that_is_undecided_only_after_the_release_cannot_be_used() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    back_up(&fixture);
    let (old, saved) = (fixture.leaf("web").parent().expect("a directory").to_owned(), fixture.cluster.path("saved"));
    run("cp", &["-a", text(&old), text(&saved)]);
    fixture.done("disk move web --to bulk");
    fixture.done("gc run");
    std::fs::rename(saved, old).expect("put back");
    lose_and_restore(&mut fixture);
    let (bulk, away) = (fixture.cluster.path("bulk"), fixture.cluster.path("away"));
    std::fs::rename(&bulk, &away).expect("unmounted");
    fixture.refused("backup reconcile");
    let released = fixture.sdm.run_for_people(&["backup", "reconcile", "--release", "--without", "bulk"]);
    assert!(released.code == 0 && released.stderr.contains("moved to bulk"), "{released:?}");
    std::fs::rename(&away, &bulk).expect("mounted");
    assert_eq!(states(&fixture.done("backup reconcile")), ["web undecided"]);
    assert_eq!(fixture.refused("disk attach web --host host-1").reason(), "DISK_ILLEGAL");
}

#[test]
fn a_disk_from_the_trash_is_legal_after_another_reconcile() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    fixture.done("domain set fast --retention 7d");
    fixture.done("disk delete web");
    back_up(&fixture);
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    fixture.done("gc trash restore web");
    assert_eq!(fixture.done("backup reconcile")["illegal_disks"], 0);
    fixture.guest("web", &["read -P 1 0 1M"]);
}

#[test]
fn reconcile_says_that_a_vm_has_its_replaced_disk_again() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    let xml = fixture.cluster.path("vm.xml");
    let devices = "<devices><disk><source sdm='web'/><target dev='vda'/></disk></devices>";
    std::fs::write(&xml, format!("<domain type='kvm'><name>shop</name><os><type>hvm</type></os>{devices}</domain>"))
        .unwrap();
    fixture.done(&format!("vm define {}", text(&xml)));
    fixture.done("replica create r --vm shop --to bulk");
    fixture.done("replica sync r");
    back_up(&fixture);
    let mode = fixture.cluster.path("state.backup").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "a backup has the secrets of VMs");
    fixture.done("replica restore r --replace --yes");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    let reconciled = fixture.done("backup reconcile");
    assert!(reconciled["disks"].to_string().contains("VM shop has the older disk"), "{reconciled}");
}

#[test]
fn a_point_that_was_held_after_the_backup_outlives_the_next_syncs() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.done("disk create web --domain fast --size 8M --format raw");
    fixture.done("replica create r --disks web --to bulk --keep 1");
    // Points of equal sizes are cheap to merge, so nothing else postpones their expiry.
    let sync = |fixture: &Fixture, byte: u8| {
        fixture.guest("web", &[&format!("write -P {byte} 0 2M")]);
        text_of(&fixture.done("replica sync r")["point"], "name").to_owned()
    };
    let point = sync(&fixture, 1);
    back_up(&fixture);
    fixture.done(&format!("replica hold r {point}"));
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    sync(&fixture, 2);
    sync(&fixture, 3);
    fixture.done(&format!("replica restore r --point {point} --to fast"));
    fixture.assert_holds("web-restored", "1 0 2M");
}
