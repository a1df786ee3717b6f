//! All hosts return to earlier copies of their data directories, so only the storage knows what has happened since.

use super::Fixture;
use super::restored_clusters::back_up;
use super::restored_clusters::lose_and_restore;
use super::restored_clusters::release;
use super::restored_clusters::states;
use crate::luns::Kind;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;

const NODES: [&str; 2] = ["node-a", "host-1"];

impl Fixture {
    fn while_stopped(&mut self, change: impl Fn(&Path, &Path)) {
        for node in NODES {
            self.cluster.kill(node);
            change(&self.cluster.path(node), &self.cluster.path(&format!("{node}.copy")));
        }
        for node in NODES {
            self.cluster.start_node(node);
        }
        self.cluster.await_members(1);
        // Only a worker with a new session can do this, and it changes nothing.
        for domain in ["fast", "bulk"] {
            until("the worker serves", || {
                let checked = self.sdm.run(&["domain", "check", domain]);
                let is_over = checked.stderr.is_empty() || self.is_suspended();
                if is_over { Ok(()) } else { Err(checked.stderr) }
            });
        }
    }

    fn copy_directories(&mut self) {
        self.while_stopped(|directory, copy| drop(run("cp", &["-a", text(directory), text(copy)])));
    }

    /// Leaves the discovery of a rollback to the orders that meet its traces.
    fn without_audits() -> Option<Self> {
        let fixture = Self::start()?;
        fixture.done("settings set audit_interval 0s");
        Some(fixture)
    }

    fn roll_back(&mut self) {
        self.while_stopped(|directory, copy| {
            std::fs::remove_dir_all(directory).unwrap();
            std::fs::rename(copy, directory).unwrap();
        });
    }

    fn is_suspended(&self) -> bool {
        self.sdm.run(&["status"]).stdout.contains("OLD_COPY")
    }

    /// Follows the hint of the suspended cluster, up to the reconcile.
    fn restore_suspended_cluster(&mut self) {
        until("the cluster has suspended itself", || self.is_suspended().then_some(()).ok_or(String::new()));
        self.refused("disk create any --domain fast --size 1MiB").says(5, "OLD_COPY", &["forgotten"]);
        self.refused("backup reconcile").says(5, "OLD_COPY", &[]);
        self.done(&format!("backup create {}", text(&self.cluster.path("state.backup"))));
        lose_and_restore(self);
    }
}

/// Makes the collector refuse the directory, as if it had not come to it yet.
pub(super) fn delay_collection(leaf: &Path) -> PathBuf {
    let obstacle = leaf.with_file_name("notes");
    std::fs::write(&obstacle, "").unwrap();
    obstacle
}

#[test]
fn a_disk_that_has_left_the_trash_is_not_collected() {
    for domain in ["fast", "san"] {
        let Some(mut fixture) = Fixture::without_audits() else { return };
        Kind::Block.make_domain(&fixture.cluster, "san", 16);
        fixture.cluster.await_reach("san", &["host-1"]);
        fixture.import("wiki", "compat=1.1");
        if domain == "san" {
            fixture.done("disk move wiki --to san");
        }
        fixture.done(&format!("domain set {domain} --retention 7d"));
        fixture.done("disk delete wiki");
        fixture.done("gc run");
        fixture.copy_directories();
        fixture.done("gc trash restore wiki");
        fixture.roll_back();

        // The projection of the deletion may meet the stamp first.
        _ = fixture.sdm.run(&["gc", "trash", "purge", "wiki", "--yes"]);
        fixture.restore_suspended_cluster();
        fixture.done("backup reconcile");
        release(&fixture);
        fixture.done("gc run");
        if list(&fixture.sdm, "disk").is_empty() {
            fixture.done("gc trash restore wiki");
            fixture.done("backup reconcile");
        }
        fixture.done("disk copy wiki copy --to bulk");
        fixture.assert_holds("copy", "1 0 1M");
    }
}

#[test]
fn a_domain_that_the_cluster_has_forgotten_is_not_attached_without_its_disks() {
    let Some(mut fixture) = Fixture::without_audits() else { return };
    fixture.import("wiki", "compat=1.1");
    fixture.copy_directories();
    fixture.cluster.make_domain("vault");
    fixture.done("disk move wiki --to vault");
    fixture.roll_back();

    let path = fixture.cluster.path("vault");
    assert_eq!(fixture.refused(&format!("domain attach {} --local", text(&path))).reason(), "OLD_COPY");
    fixture.restore_suspended_cluster();
    let added = fixture.done(&format!("backup reconcile --add-domain {} --local", text(&path)));
    assert_eq!(added["disks"][0]["name"], "wiki", "{added}");
}

#[test]
fn a_detach_and_an_attach_do_not_hide_that_a_disk_has_left_the_trash() {
    let Some(mut fixture) = Fixture::without_audits() else { return };
    fixture.import("wiki", "compat=1.1");
    let (leaf, path) = (fixture.leaf("wiki"), fixture.cluster.path("fast"));
    fixture.done("domain set fast --retention 7d");
    await_new_stamp(&leaf, || drop(fixture.done("disk delete wiki")));
    fixture.copy_directories();
    fixture.done("gc trash restore wiki");
    fixture.done("domain maintenance fast");
    until("the domain is detached", || {
        let detached = fixture.sdm.run(&["domain", "detach", "fast", "--yes"]);
        if detached.code == 0 { Ok(()) } else { Err(detached.stderr) }
    });
    fixture.done(&format!("domain attach {} --local", text(&path)));
    fixture.cluster.await_reach("fast", &["host-1"]);
    assert_eq!(stamps(&leaf).len(), 1);
    fixture.roll_back();

    _ = fixture.sdm.run(&["gc", "trash", "purge", "wiki", "--yes"]);
    fixture.restore_suspended_cluster();
    assert!(leaf.exists());
}

#[test]
fn extents_that_a_disk_has_got_since_the_copy_are_never_erased() {
    let Some(mut fixture) = Fixture::without_audits() else { return };
    Kind::Block.make_domain(&fixture.cluster, "san", 16);
    fixture.cluster.await_reach("san", &["host-1"]);
    fixture.done("settings set lun_check_interval 0s");
    fixture.done("disk create grown --domain san --size 2MiB --format raw");
    fixture.copy_directories();
    // If the next disk got this one's token again, the cluster would notice the rollback instead.
    for _ in 0..20 {
        fixture.done("settings set lun_check_interval 0s");
    }
    // The next disk meets this one's mark first.
    fixture.done("disk create forgotten --domain san --size 1MiB --format raw");
    fixture.done("disk resize grown 8MiB");
    fixture.roll_back();

    let creation = "disk create other --domain san --size 8MiB --format raw";
    until("the creation meets the forgotten extents", || match fixture.refused(creation).reason() {
        "EVIDENCE_MISMATCH" => Ok(()),
        other => Err(other.to_owned()),
    });
    for _ in 0..2 {
        let hint = text_of(&await_check(&fixture.sdm, "EVIDENCE_MISMATCH", true), "hint").to_owned();
        assert!(hint.contains("sdm domain accept san") && !hint.contains("unhold"), "{hint}");
        fixture.done(&format!("gc unhold {} --yes", text_of(&list(&fixture.sdm, "gc")[0], "id")));
    }
    await_check(&fixture.sdm, "EVIDENCE_MISMATCH", true);
    for verb in ["maintenance", "accept", "activate"] {
        fixture.done(&format!("domain {verb} san"));
    }
    assert_eq!(fixture.volumes("grown")[0]["virtual_size"], 8 << 20);
    fixture.done("domain check san");
}

#[test]
fn the_old_directory_of_a_moved_disk_is_neither_attached_nor_changed() {
    for line in ["disk attach web --host host-1", "snapshot create web again", "disk resize web 128MiB"] {
        let Some(mut fixture) = Fixture::without_audits() else { return };
        fixture.import("web", "compat=1.1");
        let obstacle = delay_collection(&fixture.leaf("web"));
        fixture.copy_directories();
        fixture.done("disk move web --to bulk");
        fixture.guest("web", &["write -P 2 0 1M"]);
        let current = text_of(&fixture.done("disk show web"), "placement_id").to_owned();
        fixture.roll_back();
        std::fs::remove_file(obstacle).unwrap();

        assert_eq!(fixture.refused(line).reason(), "OLD_COPY");
        fixture.restore_suspended_cluster();
        assert_eq!(states(&fixture.done("backup reconcile")), ["web undecided"]);
        // The refused attempt may have got the token of the forgotten move, so its garbage goes first.
        release(&fixture);
        fixture.done("gc run");
        fixture.done(&format!("backup reconcile --adopt {current}"));
        fixture.assert_holds("web", "2 0 1M");
    }
}

#[test]
fn a_token_that_is_issued_again_deletes_no_disk() {
    let Some(mut fixture) = Fixture::without_audits() else { return };
    fixture.copy_directories();
    let later: Vec<String> = (0..12).map(|number| format!("later-{number:02}")).collect();
    for disk in &later {
        fixture.done(&format!("disk create {disk} --domain fast --size 1MiB"));
    }
    let leaves: Vec<PathBuf> = later.iter().map(|disk| fixture.leaf(disk)).collect();
    fixture.roll_back();
    for number in 0..later.len() {
        _ = fixture.sdm.run(&["disk", "create", &format!("other-{number}"), "--domain", "fast", "--size", "1MiB"]);
        // It shifts the log by one entry, so that a token repeats although the two logs began differently.
        _ = fixture.sdm.run(&["domain", "set", "bulk", "--retention", &format!("{}d", number + 1)]);
    }
    fixture.restore_suspended_cluster();
    let adopted: Vec<String> = later.iter().map(|disk| format!("{disk} adopted")).collect();
    assert_eq!(states(&fixture.done("backup reconcile")), adopted);
    release(&fixture);
    fixture.done("gc run");
    assert!(leaves.iter().all(|leaf| leaf.exists()));
}

#[test]
fn a_token_that_is_issued_again_in_another_domain_hides_no_disk() {
    let Some(mut fixture) = Fixture::without_audits() else { return };
    fixture.copy_directories();
    let create = |fixture: &Fixture, disk: &str, domain: &str| {
        fixture.done(&format!("disk create {disk} --domain {domain} --size 1MiB"));
        text_of(&fixture.done(&format!("disk show {disk}")), "placement_id").to_owned()
    };
    let later: Vec<String> = (0..12).map(|number| create(&fixture, &format!("later-{number}"), "fast")).collect();
    fixture.roll_back();
    let others = (0..later.len()).find_map(|number| {
        let id = create(&fixture, &format!("other-{number}"), "bulk");
        // It shifts the log by one entry, so that a token repeats although the two logs began differently.
        fixture.done(&format!("domain set bulk --retention {}d", number + 1));
        later.contains(&id).then_some(number + 1)
    });
    back_up(&fixture);
    lose_and_restore(&mut fixture);

    let report = fixture.done("backup reconcile");
    let failed: Vec<_> = report["disks"].as_array().unwrap().iter().filter(|disk| disk["state"] == "failed").collect();
    let [failed] = failed[..] else { panic!("one disk must wait for its id: {report}") };
    release(&fixture);
    for line in text_of(failed, "hint").split_once("then: sdm ").unwrap().1.split(" && sdm ") {
        fixture.done(line);
    }
    assert_eq!(list(&fixture.sdm, "disk").len(), later.len() + others.unwrap());
    assert!(!fixture.sdm.run(&["status"]).stdout.contains("CHANGED_SINCE_BACKUP"));
}

#[test]
fn a_move_that_was_open_in_the_copy_keeps_its_result() {
    let Some(mut fixture) = Fixture::without_audits() else { return };
    fixture.import("web", "compat=1.1");
    let moving = fixture.done("disk move web --to bulk --limit 64KiB --no-wait");
    let id = text_of(&moving["transaction"], "id").to_owned();
    fixture.done("job pause web");
    // A snapshot of the running hosts.
    for node in NODES {
        run("cp", &["-a", text(&fixture.cluster.path(node)), text(&fixture.cluster.path(&format!("{node}.copy")))]);
    }
    std::thread::sleep(std::time::Duration::from_secs(1));
    fixture.done("job limit web none");
    fixture.done("job resume web");
    fixture.done(&format!("txn watch {id}"));
    let leaf = fixture.leaf("web");
    until("the new directory has its stamp", || if stamps(&leaf).is_empty() { Err(String::new()) } else { Ok(()) });
    fixture.done("gc run");
    fixture.roll_back();

    fixture.restore_suspended_cluster();
    assert_eq!(states(&fixture.done("backup reconcile")), ["web adopted"]);
    release(&fixture);
    fixture.done("gc run");
    fixture.assert_holds("web", "1 0 1M");
}

#[test]
fn a_cluster_notices_a_forgotten_placement_when_it_starts() {
    for domain in ["fast", "san"] {
        let Some(mut fixture) = Fixture::start() else { return };
        Kind::Block.make_domain(&fixture.cluster, "san", 16);
        fixture.cluster.await_reach("san", &["host-1"]);
        fixture.copy_directories();
        fixture.done(&format!("disk create later --domain {domain} --size 1MiB"));
        fixture.roll_back();

        fixture.restore_suspended_cluster();
        assert_eq!(states(&fixture.done("backup reconcile")), ["later adopted"]);
    }
}

#[test]
fn a_disk_that_was_deleted_or_renamed_since_the_copy_is_not_attached() {
    for line in ["disk delete web", "disk rename web old"] {
        let Some(mut fixture) = Fixture::without_audits() else { return };
        fixture.done("domain set fast --retention 7d");
        fixture.import("web", "compat=1.1");
        let leaf = fixture.leaf("web");
        fixture.copy_directories();
        await_new_stamp(&leaf, || drop(fixture.done(line)));
        fixture.roll_back();
        assert_eq!(fixture.refused("disk attach web --host host-1").reason(), "OLD_COPY");
    }
}

#[test]
fn forgotten_holds_keep_the_trash_and_a_restore_point() {
    for is_trash in [true, false] {
        let Some(mut fixture) = Fixture::without_audits() else { return };
        fixture.done("domain set fast --retention 7d");
        fixture.import("db", "compat=1.1");
        fixture.done("replica create nightly --disks db --to bulk --keep 1");
        fixture.done("replica sync nightly");
        fixture.guest("db", &["write -P 2 0 1M"]);
        fixture.import("old", "compat=1.1");
        let leaf = fixture.leaf(if is_trash { "old" } else { "nightly.db" });
        await_new_stamp(&fixture.leaf("old"), || drop(fixture.done("disk delete old")));
        fixture.copy_directories();
        let (hold, end) = if is_trash {
            let id = text_of(&fixture.done("gc trash list")["items"][0], "id").to_owned();
            (format!("gc hold {id} --reason audit"), "gc trash purge old --yes")
        } else {
            let point = text_of(&fixture.done("replica show nightly")["points"][0], "name").to_owned();
            (format!("replica hold nightly {point}"), "replica sync nightly --no-wait")
        };
        await_new_stamp(&leaf, || drop(fixture.done(&hold)));
        fixture.roll_back();

        _ = fixture.sdm.run(&end.split(' ').collect::<Vec<_>>());
        until("the cluster has suspended itself", || fixture.is_suspended().then_some(()).ok_or(String::new()));
        assert!(leaf.exists());
    }
}

fn stamps(leaf: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(leaf.parent().unwrap()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with(".sdm.at.")).collect()
}

fn await_new_stamp(leaf: &Path, change: impl FnOnce()) {
    let before = stamps(leaf);
    change();
    until(
        "the placement has a new stamp",
        || if stamps(leaf).is_subset(&before) { Err(String::new()) } else { Ok(()) },
    );
}
