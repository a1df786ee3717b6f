//! A restored cluster names what has happened since its backup, keeps each finding, and has hints that end it.

use super::Fixture;
use super::restored_clusters::back_up;
use super::restored_clusters::lose_and_restore;
use super::restored_clusters::release;
use super::restored_clusters::states;
use super::rollbacks::delay_collection;
use crate::membership::backup::await_reach;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;

impl Fixture {
    /// The status's checks or notices with this code.
    fn findings(&self, key: &str, code: &str) -> Vec<Value> {
        let status = self.done("status");
        status[key].as_array().into_iter().flatten().filter(|check| check["code"] == code).cloned().collect()
    }

    /// Runs the commands that follow `purpose` in the hint of the finding about this disk.
    #[track_caller]
    fn decide(&self, disk: &str, purpose: &str) {
        let findings = self.findings("checks", "CHANGED_SINCE_BACKUP");
        let finding = findings.iter().find(|check| text_of(check, "message").starts_with(&format!("disk {disk} ")));
        let hint = text_of(finding.unwrap_or_else(|| panic!("no finding about {disk}: {findings:?}")), "hint");
        let commands = hint.split("; ").find_map(|way| way.strip_prefix(purpose)?.split_once(": sdm "));
        for line in commands.unwrap_or_else(|| panic!("no {purpose:?} in {hint:?}")).1.split(" && sdm ") {
            self.done(line);
        }
    }

    fn await_metadata(&self) {
        until("all metadata is written", || {
            let checked = ["fast", "bulk"].map(|domain| self.sdm.run(&["domain", "check", domain]));
            let is_pending = list(&self.sdm, "disk").iter().any(|disk| disk["projection_pending"] == true);
            if !is_pending && checked.iter().all(|checked| checked.code == 0) {
                Ok(())
            } else {
                Err(format!("{checked:?}"))
            }
        });
    }
}

fn await_text(path: &std::path::Path, wanted: &str) {
    until("the metadata has changed", || {
        let text = std::fs::read_to_string(path).unwrap();
        if text.contains(wanted) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn deleted_renamed_and_revived_disks_stay_findings_until_the_operator_decides() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.done("domain set fast --retention 7d");
    for disk in ["deleted", "wanted", "renamed", "revived", "trash", "same"] {
        fixture.import(disk, "compat=1.1");
    }
    let metadata = ["deleted", "wanted", "revived", "trash"].map(|disk| fixture.leaf(disk).with_extension("meta"));
    for (disk, path) in ["revived", "trash"].into_iter().zip(&metadata[2..]) {
        fixture.done(&format!("disk delete {disk}"));
        await_text(path, "=ILLEGAL");
    }
    back_up(&fixture);
    for (disk, path) in ["deleted", "wanted"].into_iter().zip(&metadata) {
        fixture.done(&format!("disk delete {disk}"));
        await_text(path, "=ILLEGAL");
    }
    fixture.done("disk rename renamed other");
    fixture.done("gc trash restore revived");
    fixture.guest("revived", &["write -P 2 0 1M"]);
    fixture.await_metadata();
    lose_and_restore(&mut fixture);

    for line in ["backup reconcile --dry-run", "backup reconcile", "backup reconcile"] {
        let report = fixture.done(line);
        let items = report["domains"].as_array().unwrap().iter().flat_map(|domain| domain["items"].as_array().unwrap());
        let mut kinds: Vec<&str> = items.map(|item| text_of(item, "kind")).collect();
        kinds.sort_unstable();
        assert_eq!(kinds, ["deleted", "deleted", "renamed", "revived"], "{line}");
    }
    release(&fixture);
    assert_eq!(fixture.findings("checks", "CHANGED_SINCE_BACKUP").len(), 4);
    assert_ne!(fixture.sdm.run(&["disk", "attach", "deleted", "--host", "host-1"]).code, 0);

    fixture.decide("deleted", "to delete it again");
    fixture.decide("wanted", "to use it");
    fixture.decide("renamed", "to rename it again");
    fixture.decide("revived", "to bring it back");
    assert_eq!(fixture.findings("checks", "CHANGED_SINCE_BACKUP"), Vec::<Value>::new());
    assert_eq!(names(&list(&fixture.sdm, "disk")), ["other", "revived", "same", "wanted"]);
    fixture.done("gc trash restore deleted");
    fixture.guest("deleted", &["read -P 1 0 1M"]);
    fixture.guest("wanted", &["read -P 1 0 1M"]);
    fixture.guest("revived", &["read -P 2 0 1M"]);
    let [waiting] = &fixture.findings("notices", "GARBAGE_HELD")[..] else { panic!("the trash must wait") };
    fixture.done(text_of(waiting, "hint").rsplit_once("sdm ").unwrap().1);
    assert!(fixture.findings("notices", "GARBAGE_HELD").is_empty());
}

#[test]
fn a_disk_that_has_moved_to_an_absent_domain_does_not_use_its_old_copy() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    let obstacle = delay_collection(&fixture.leaf("web"));
    back_up(&fixture);
    fixture.done("disk move web --to bulk");
    fixture.guest("web", &["write -P 2 0 1M"]);
    let current = text_of(&fixture.done("disk show web"), "placement_id").to_owned();
    lose_and_restore(&mut fixture);
    std::fs::remove_file(obstacle).unwrap();
    let (bulk, absent) = (fixture.cluster.path("bulk"), fixture.cluster.path("absent"));
    std::fs::rename(&bulk, &absent).unwrap();

    _ = fixture.refused("backup reconcile");
    fixture.done("backup reconcile --release --without bulk");
    await_reach(&fixture.sdm, "fast", true);
    assert_ne!(fixture.sdm.run(&["disk", "attach", "web", "--host", "host-1"]).code, 0);
    std::fs::rename(&absent, &bulk).unwrap();
    fixture.decide("web", "when that domain is reachable");
    fixture.done(&format!("backup reconcile --adopt {current}"));
    await_reach(&fixture.sdm, "bulk", true);
    fixture.guest("web", &["read -P 2 0 1M"]);
    assert!(fixture.findings("checks", "CHANGED_SINCE_BACKUP").is_empty());
}

#[test]
fn a_replica_continues_the_points_of_a_source_that_it_got_after_the_backup() {
    let Some(mut fixture) = Fixture::start() else { return };
    for disk in ["a", "b"] {
        fixture.import(disk, "compat=1.1");
    }
    fixture.done("replica create r --disks a --to bulk");
    fixture.done("replica sync r");
    back_up(&fixture);
    fixture.done("replica set r --include b");
    fixture.done("replica sync r");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);

    fixture.done("replica set r --include b");
    fixture.decide("r.b", "to continue its points");
    assert!(fixture.findings("checks", "CHANGED_SINCE_BACKUP").is_empty());
    assert_eq!(names(&list(&fixture.sdm, "disk")), ["a", "b", "r.a", "r.b"]);
}

#[test]
fn the_clone_of_a_deleted_disk_a_later_replica_and_the_space_of_an_interrupted_move_come_back() {
    let Some(mut fixture) = Fixture::start() else { return };
    for disk in ["base", "db", "big"] {
        fixture.import(disk, "compat=1.1");
    }
    back_up(&fixture);
    fixture.done("disk move base --to bulk");
    fixture.done("disk clone base web --linked");
    fixture.done("disk delete base");
    fixture.done("replica create nightly --disks db --to bulk");
    for pattern in ["write -P 2 0 1M", "write -P 3 0 1M"] {
        fixture.guest("db", &[pattern]);
        fixture.done("replica sync nightly");
    }
    fixture.done("gc run");
    fixture.done("disk move big --to bulk --limit 64KiB --no-wait");
    let images = fixture.leaf("web").ancestors().nth(2).unwrap().to_owned();
    let partial = || {
        let mut entries = std::fs::read_dir(&images).unwrap();
        entries.any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with(".sdm-"))
    };
    until("the move has begun", || partial().then_some(()).ok_or(String::new()));
    lose_and_restore(&mut fixture);

    assert_eq!(states(&fixture.done("backup reconcile")), ["db adopted", "nightly.db adopted", "web adopted"]);
    release(&fixture);
    assert_eq!(names(&list(&fixture.sdm, "disk")), ["big", "db", "nightly.db", "web"]);
    fixture.guest("web", &["read -P 1 0 1M"]);
    fixture.guest("big", &["read -P 1 0 1M"]);

    fixture.decide("nightly.db", "to bring the replica back");
    assert!(fixture.findings("checks", "CHANGED_SINCE_BACKUP").is_empty());
    fixture.guest("db", &["write -P 4 0 1M"]);
    fixture.done("replica sync nightly");
    fixture.assert_holds("nightly.db", "4 0 1M");
    assert_eq!(fixture.done("snapshot list nightly.db")["items"].as_array().unwrap().len(), 3);

    while let [waiting] = &fixture.findings("notices", "GARBAGE_HELD")[..] {
        fixture.done(text_of(waiting, "hint").rsplit_once("sdm ").unwrap().1);
    }
    fixture.done("gc run");
    assert!(!partial());
}

#[test]
fn a_held_point_keeps_its_other_disk_when_a_domain_is_forgotten() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.cluster.make_domain("new");
    for disk in ["root", "data"] {
        fixture.import(disk, "compat=1.1");
    }
    fixture.done("replica create web --disks root,data --to bulk --keep 1");
    fixture.done("replica sync web");
    let point = text_of(&fixture.done("replica show web")["points"][0], "name").to_owned();
    fixture.done(&format!("replica hold web {point}"));
    fixture.done("disk move web.data --to new --keep-sharing");
    fixture.done("domain maintenance bulk");
    fixture.done("domain forget bulk --confirm bulk --reason lost");
    for pattern in ["write -P 2 0 2M", "write -P 3 0 2M"] {
        fixture.guest("data", &[pattern]);
        fixture.done("replica sync web");
    }
    assert_eq!(fixture.done("replica show web")["points"][0]["name"], point.as_str());
    fixture.done(&format!("disk copy web.data old --snapshot {point} --to fast"));
    fixture.assert_holds("old", "1 0 1M");
}
