//! Tests `sdm domain drain`. QEMU reads the data, from the domain's files or from volumes that the tests extract from LUNs.

use super::Fixture;
use super::path_of;
use super::restored_clusters::back_up;
use super::restored_clusters::lose_and_restore;
use super::restored_clusters::release;
use super::restored_clusters::states;
use crate::luns;
use crate::luns::FoundDomain;
use crate::luns::Kind;
use crate::membership::backup::await_reach;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The disks of `create_family`, with the byte that fills each of their first MiB.
const FAMILY: [(&str, [u8; 3]); 3] = [("base", [1, 0, 0]), ("web", [1, 2, 3]), ("test", [1, 2, 4])];

impl Fixture {
    /// Creates the template `base`, its clone `web` with a snapshot, and the clone `test` of that snapshot.
    fn create_family(&self) {
        self.import("image", "compat=1.1");
        for line in ["template make image base", "disk delete image", "disk clone base web"] {
            self.done(line);
        }
        self.guest("web", &["write -P 2 1M 1M"]);
        self.done("snapshot create web first");
        self.done("disk clone web test --snapshot first");
        self.guest("web", &["write -P 3 2M 1M"]);
        self.guest("test", &["write -P 4 2M 1M"]);
    }

    #[track_caller]
    fn assert_family(&self, found: Option<&FoundDomain>) {
        for (name, bytes) in FAMILY {
            let mut disk = self.done(&format!("disk show {name}"));
            if let Some(found) = found {
                disk = luns::extract_disk(found, &disk, self.cluster.scratch().path());
            }
            let leaf = path_of(disk["volumes"].as_array().unwrap().last().unwrap());
            let reads = [0, 1, 2].map(|mib| format!("read -P {} {mib}M 1M", bytes[mib]));
            run("qemu-io", &["-r", "-f", "qcow2", "-c", &reads[0], "-c", &reads[1], "-c", &reads[2], text(&leaf)]);
        }
    }

    /// Runs a drain that leaves something behind, and returns those objects.
    #[track_caller]
    fn left_by(&self, line: &str) -> Vec<Value> {
        let finished = self.sdm.run(&split_arguments(line));
        assert_eq!(finished.code, 5, "{finished:?}");
        let report: Value = serde_json::from_str(&finished.stdout).expect("a report");
        report["left"].as_array().unwrap().clone()
    }

    #[track_caller]
    fn check_domains(&self, domains: &[&str]) {
        until("the metadata is written", || {
            let disks = list(&self.sdm, "disk");
            if disks.iter().all(|disk| disk["projection_pending"] == false) {
                Ok(())
            } else {
                Err(format!("{disks:?}"))
            }
        });
        for domain in domains {
            self.done(&format!("domain check {domain} --hash"));
        }
    }

    fn inode(&self, disk: &str, layer: usize) -> u64 {
        path_of(&self.volumes(disk)[layer]).metadata().unwrap().ino()
    }
}

#[test]
fn a_domain_is_drained_in_several_runs_and_its_clones_keep_sharing() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.create_family();
    fixture.done("domain set fast --retention 1h");
    fixture.done("disk clone base deleted");
    fixture.done("disk delete deleted");
    fixture.done("disk attach web --host host-1 --read-only");
    let planned = fixture.left_by("domain drain fast --to bulk --dry-run");
    assert_eq!(fixture.done("disk show base")["domain"], "fast");
    let left = fixture.left_by("domain drain fast --to bulk");
    assert_eq!(names(&left), names(&planned));
    assert_eq!([&left[0]["reason"], &left[1]["kind"]], ["ATTACHED", "garbage"], "{left:?}");
    fixture.check_domains(&["fast", "bulk"]);

    fixture.done("disk detach web");
    fixture.done(&format!("gc trash restore {}", text_of(&left[1], "name")));
    fixture.done("domain drain fast --to bulk");
    fixture.assert_family(None);
    for disk in ["web", "test", "deleted"] {
        assert_eq!(fixture.inode(disk, 0), fixture.inode("base", 0), "{disk}");
    }
    assert_eq!(fixture.inode("web", 1), fixture.inode("test", 1));
    fixture.check_domains(&["bulk"]);
    fixture.done("domain maintenance fast");
    fixture.done("domain delete fast --yes");
}

#[test]
fn an_interrupted_drain_of_a_lun_continues_and_copies_each_volume_on_it_once() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.create_family();
    // The first LUN has room for the template only.
    let first = Kind::Block.make_domain(&fixture.cluster, "san", 2);
    fixture.cluster.await_reach("san", &["host-1"]);
    let [old, new] = ["old-lun", "new-lun"].map(|name| fixture.cluster.path(name));
    let extend = |lun: &Path| {
        luns::append(lun, 12);
        fixture.done(&format!("domain extend san --device {}", text(lun)));
    };
    extend(&old);
    fixture.done("domain drain fast --to san");
    let drain = format!("domain drain san --device {}", text(&old));
    fixture.sdm.refused(&split_arguments(&drain)).says(7, "NO_SPACE", &["cannot fit"]);
    fixture.done(&format!("{drain} --mark-only"));
    let notices = || fixture.done("status")["notices"].to_string();
    assert!(notices().contains("LUN_DRAINING") && notices().contains(&format!("`sdm {drain}`")), "{}", notices());

    extend(&new);
    assert_eq!(names(fixture.done(&format!("{drain} --dry-run"))["moved"].as_array().unwrap()), ["test", "web"]);
    let interrupted = fixture.sdm.start(&split_arguments(&format!("{drain} --limit 64K")));
    let job = until("the first move runs", || list(&fixture.sdm, "job").pop().ok_or_else(String::new));
    interrupted.kill();
    let id = text_of(&fixture.done(&format!("{drain} --no-wait")), "task_id").to_owned();
    fixture.done(&format!("job limit {} 100M", text_of(&job, "id")));
    let report = fixture.done(&format!("{drain} --request-id {id}"));
    assert_eq!(report["removed"], true, "{report}");
    assert!(report["moved"][1]["bytes"].as_u64().unwrap() < 2 << 20, "only the leaf of web is copied: {report}");
    assert!(!notices().contains("LUN_DRAINING"));

    std::fs::remove_file(&old).unwrap();
    let found = luns::collect_and_check(&fixture.sdm, "san", &first);
    assert_eq!(found.volumes.len(), 4);
    fixture.assert_family(Some(&found));
    fixture.check_domains(&["san"]);
}

#[test]
fn a_replica_syncs_increments_during_and_after_its_move_and_that_of_its_sources() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.cluster.make_domain("vault");
    fixture.with_points("bulk", 1);
    assert_eq!(fixture.left_by("domain drain bulk --to fast")[0]["reason"], "BAD_REPLICA");
    fixture.done("disk move r.a --to vault --keep-sharing");
    fixture.guest("b", &["write -P 7 1M 64k"]);
    assert_eq!(fixture.sync()["method"], "increment");
    fixture.done("domain drain bulk --to vault");
    let replica = fixture.done("replica show r");
    assert_eq!(replica["domain"], "vault");
    fixture.done(&format!("replica verify r --dir {}", text_of(&replica, "directory")));

    fixture.done("domain drain fast --to bulk");
    fixture.guest("a", &["write -P 8 1M 64k"]);
    assert_eq!(fixture.sync()["method"], "increment");
    for (disk, pattern) in [("r.a", "1 64k 64k"), ("r.b", "1 64k 64k"), ("r.a", "8 1M 64k"), ("r.b", "7 1M 64k")] {
        fixture.assert_holds(disk, pattern);
    }
    fixture.check_domains(&["bulk", "vault"]);
}

#[test]
fn a_restored_cluster_adopts_half_a_drain_and_links_only_an_equal_copy() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.create_family();
    fixture.done("gc run");
    fixture.cluster.make_domain("vault");
    back_up(&fixture);
    fixture.done("disk move test --to bulk --keep-sharing");
    fixture.done("gc run");
    let copy = path_of(&fixture.volumes("test")[0]);
    let intact = std::fs::read(&copy).unwrap();
    let file = std::fs::File::options().write(true).open(&copy).unwrap();
    file.set_len(1 << 20).unwrap();
    assert_eq!(fixture.refused("disk move web --to bulk --keep-sharing").reason(), "SHARED_VOLUME");
    file.write_all_at(&intact, 0).unwrap();
    fixture.done("gc run");

    lose_and_restore(&mut fixture);
    assert_eq!(states(&fixture.done("backup reconcile")), ["test adopted"]);
    release(&fixture);
    file.write_all_at(&[9], 1 << 20).unwrap();
    // This move records a checksum, which says nothing about the changed copy.
    await_reach(&fixture.sdm, "vault", true);
    fixture.done("disk move web --to vault --keep-sharing");
    assert_eq!(fixture.refused("disk move web --to bulk --keep-sharing").reason(), "SHARED_VOLUME");
    file.write_all_at(&intact, 0).unwrap();
    fixture.done("domain drain vault --to bulk");
    fixture.done("domain drain fast --to bulk");
    fixture.assert_family(None);
    assert_eq!(fixture.inode("base", 0), fixture.inode("test", 0));
    fixture.check_domains(&["bulk"]);
}

#[test]
fn a_lost_lun_stops_only_the_users_of_its_copies_and_a_sync_repairs_a_replica() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.create_family();
    let first = Kind::Block.make_domain(&fixture.cluster, "san", 1);
    fixture.cluster.await_reach("san", &["host-1"]);
    let lost = fixture.cluster.path("lost-lun");
    luns::append(&lost, 24);
    fixture.done(&format!("domain extend san --device {}", text(&lost)));
    fixture.done("disk move base --to san --keep-sharing");
    fixture.done("disk move test --to san --keep-sharing");
    fixture.done("replica create r --disks web --to san");
    fixture.sync();
    luns::append(&first, 16);
    fixture.done("domain extend san");
    fixture.check_domains(&[]);

    std::fs::remove_file(&lost).unwrap();
    let reduce = format!("domain reduce san --device {}", text(&lost));
    fixture.refused(&reduce);
    assert_eq!(fixture.refused("replica sync r").reason(), "LUN_MISSING");
    fixture.done(&format!("{reduce} --lost"));
    for line in ["disk clone base new", "snapshot create test new"] {
        assert_eq!(fixture.refused(line).reason(), "DISK_ILLEGAL", "{line}");
    }
    fixture.sync();
    fixture.done("disk move r.web --to bulk --keep-sharing");
    // The lost copies must not be linked.
    fixture.done("disk move web --to san --keep-sharing");
    fixture.done("template delete base");
    fixture.done("disk move web --to fast --keep-sharing");
    for disk in ["web", "r.web"] {
        fixture.assert_holds(disk, "1 0 1M");
        fixture.assert_holds(disk, "2 1M 1M");
    }
}

#[test]
fn a_lun_from_before_a_move_stops_only_the_disks_that_moved_to_it() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.create_family();
    let lun = Kind::Block.make_domain(&fixture.cluster, "san", 16);
    fixture.cluster.await_reach("san", &["host-1"]);
    let older = fixture.cluster.path("older-lun");
    run("cp", &[text(&lun), text(&older)]);
    fixture.done("disk move base --to san --keep-sharing");
    fixture.done("disk move test --to san --keep-sharing");
    fixture.done("replica create r --disks web --to san");
    fixture.sync();
    fixture.check_domains(&[]);
    fixture.done("domain maintenance san");
    fixture.done(&format!("domain accept san --device {}", text(&older)));
    fixture.done("domain activate san");
    for line in ["disk clone base new", "snapshot create test new"] {
        assert_eq!(fixture.refused(line).reason(), "DISK_ILLEGAL", "{line}");
    }
    fixture.done("template delete base");
    fixture.sync();
    fixture.done("replica drop r --yes");
    fixture.done("replica verify r");
}
