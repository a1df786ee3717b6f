//! Replicas that meet damage, a full domain, a reader and changes of their disks.

use super::Fixture;
use super::path_of;
use super::replicas::CLUSTER;
use super::replicas::flip_byte;
use crate::luns::Kind;
use rustix::process::Signal;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

impl Fixture {
    /// The messages of the status check with this code.
    pub(super) fn warnings(&self, code: &str) -> String {
        let status = self.done("status");
        let checks = status["checks"].as_array().unwrap().iter().filter(|check| check["code"] == code);
        checks.map(|check| format!("{} {}\n", text_of(check, "message"), text_of(check, "hint"))).collect()
    }

    /// Defines the VM `web` with these disks and devices.
    fn define(&self, disks: &[&str], devices: &str) {
        let disks: String = disks.iter().map(|disk| format!("<disk><source sdm='{disk}'/></disk>")).collect();
        let xml = format!(
            "<domain type='qemu'><name>web</name><memory unit='MiB'>16</memory><os><type>hvm</type></os>\
             <devices>{disks}{devices}</devices></domain>"
        );
        let file = self.cluster.path("web.xml");
        std::fs::write(&file, xml).unwrap();
        self.done(&format!("vm define {}", text(&file)));
    }
}

#[test]
fn damaged_points_stay_and_restore_in_part_until_they_are_dropped() {
    let Some(fixture) = Fixture::start() else { return };
    let points = fixture.with_points("bulk", 3);
    let file = path_of(&fixture.volumes("r.b")[1]);
    flip_byte(&file);
    assert_eq!(fixture.sdm.run(&["replica", "verify", "r"]).code, 8);
    fixture.refused("replica promote r --yes").says(5, "REPLICA_DAMAGED", &[]);
    assert!(fixture.warnings("REPLICA_DAMAGED").contains(&format!("newest sound point is {}", points[0])));

    fixture.done(&format!("replica hold r {}", points[2]));
    assert_eq!(fixture.sync()["method_reason"], "a file of the replica was damaged");
    let shown = fixture.done("replica show r");
    let damaged: Vec<bool> = shown["points"].as_array().unwrap().iter().map(|point| point["damaged"] == true).collect();
    assert_eq!((&shown["state"], damaged), (&json!("damaged"), vec![false, true, true, false]));
    fixture.done("replica restore r --to fast");
    for pattern in ["1 64k 64k", "2 128k 64k", "3 192k 64k"] {
        fixture.assert_holds("b-restored", pattern);
    }

    let restore = format!("replica restore r --point {} --to fast --suffix", points[2]);
    assert!(fixture.refused(&format!("{restore} -no")).hint().contains("--allow-damaged"));
    let salvage = |suffix: &str| {
        let finished = fixture.sdm.run(&format!("{restore} {suffix} --allow-damaged").split(' ').collect::<Vec<_>>());
        assert_eq!(finished.code, 10, "{finished:?}");
        for pattern in ["1 64k 64k", "3 192k 64k"] {
            fixture.assert_holds(&format!("b{suffix}"), pattern);
        }
        serde_json::from_str::<Value>(&finished.stdout).unwrap()["doubtful_ranges"].take()
    };
    let sound = std::fs::read(&file).unwrap();
    let cluster = sound.chunks(CLUSTER).position(|cluster| cluster.starts_with(&[2; 512])).unwrap();
    flip_byte(&file);
    std::fs::File::options().write(true).open(&file).unwrap().write_all_at(&[9], (cluster * CLUSTER) as u64).unwrap();
    assert_eq!(salvage("-rot"), json!({"b": [{"start": 128 << 10, "length": 64 << 10}]}));
    // Without its tables, the file may have had any range that the newer one lacks.
    std::fs::File::options().write(true).open(&file).unwrap().set_len(0).unwrap();
    let rest = json!({"start": 256 << 10, "length": (64 << 20) - (256 << 10)});
    assert_eq!(salvage("-cut"), json!({"b": [{"start": 0, "length": 192 << 10}, rest]}));

    fixture.refused("replica drop r --yes").says(5, "POINT_HELD", &[&points[2]]);
    fixture.done(&format!("replica unhold r {}", points[2]));
    fixture.done("replica drop r --yes");
    assert_eq!((fixture.points().len(), fixture.warnings("REPLICA_DAMAGED")), (2, String::new()));
    fixture.done("replica verify r");
    fixture.done(&format!("replica restore r --point {} --to fast --suffix -old", points[0]));
}

#[test]
fn a_prune_frees_a_full_domain_whose_nights_overwrite_and_add_data() {
    let needs = [Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")];
    if !ready("a prune of a full domain", &needs) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let mount = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&mount, 48 << 20);
    fixture.cluster.make_domain_at("small", &mount);
    // The disk takes more space than the domain has, but its data fits.
    fixture.done("disk create a --domain fast --size 64M --format raw --preallocate");
    fixture.done("replica create r --disks a --to small");
    for night in 1..=3 {
        fixture.guest("a", &[&format!("write -P {night} 0 3M"), &format!("write -P {night} {}M 5M", 5 * night)]);
        fixture.sync();
    }
    let free = rustix::fs::statvfs(&mount).map(|found| found.f_bavail * found.f_frsize).unwrap();
    std::fs::write(mount.join("filler"), vec![1; (free - (1 << 20)) as usize]).unwrap();
    fixture.guest("a", &["write -P 4 0 3M"]);
    fixture.refused("replica sync r").says(7, "NO_SPACE", &[]);

    fixture.done("replica set r --keep 1 --prune --yes");
    assert_eq!(fixture.points().len(), 1);
    fixture.done("replica verify r");
    fixture.done("gc run");
    let checked = fixture.sdm.run_for_people(&["replica", "verify", "r", "--dir", text(&mount)]);
    assert!(checked.stdout.contains(" verified "), "{checked:?}");
    let mirror = fixture.cluster.scratch().dir("mirror");
    fixture.done(&format!("replica mirror r --to {}", text(&mirror)));
    fixture.done(&format!("replica verify r --dir {}", text(&mirror)));
    fixture.done("replica sync r");
    for pattern in ["4 0 3M", "1 5M 5M", "2 10M 5M", "3 15M 5M"] {
        fixture.assert_holds("r.a", pattern);
    }
}

#[test]
fn a_sync_finds_damage_in_the_files_that_are_due_and_in_those_that_it_links() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_points("bulk", 1);
    std::fs::remove_file(path_of(&fixture.volumes("r.a")[0])).unwrap();
    assert_eq!(fixture.sync()["method_reason"], "a file of the replica was damaged");
    fixture.done("replica set r --verify-every 1s");
    flip_byte(&path_of(&fixture.volumes("r.b")[0]));
    until("a sync has verified the file", || {
        let point = fixture.sync();
        if point["method"] == "comparison" { Ok(()) } else { Err(point.to_string()) }
    });
    fixture.done("replica drop r --yes");
    fixture.done("replica verify r");
    assert!(fixture.done("replica show r")["files"].as_array().unwrap().iter().all(|file| file["result"] == "sound"));
}

#[test]
fn a_prune_frees_a_domain_that_has_no_space_for_a_merged_copy() {
    let needs = [Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")];
    if !ready("a prune of a full domain", &needs) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let mount = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&mount, 48 << 20);
    fixture.cluster.make_domain_at("small", &mount);
    fixture.done("disk create a --domain fast --size 32M --format raw");
    fixture.done("replica create r --disks a --to small");
    for write in ["1 0 12M", "2 0 4M", "3 0 4M", "4 0 4M"] {
        fixture.guest("a", &[&format!("write -P {write}")]);
        fixture.sync();
    }
    let free = rustix::fs::statvfs(&mount).map(|found| found.f_bavail * found.f_frsize).unwrap();
    std::fs::write(mount.join("filler"), vec![1; (free - (2 << 20)) as usize]).unwrap();
    let points = fixture.points();
    fixture.guest("a", &["write -P 5 0 4M"]);
    assert!(fixture.refused("replica sync r").says(7, "NO_SPACE", &[]).hint().contains("--prune"));

    fixture.done("replica set r --keep 1 --prune");
    // The full copy goes too if the other merges have freed enough space for it.
    assert!(!fixture.points().contains(&points[1]) && !fixture.points().contains(&points[2]), "{:?}", fixture.points());
    assert_eq!(fixture.done("replica show r")["state"], "failed", "only a new point ends the failure");
    fixture.done("replica verify r");
    fixture
        .done(&format!("replica restore r --dir {} --to fast", text_of(&fixture.done("replica show r"), "directory")));
    fixture.assert_holds("a-restored", "4 0 4M");
    fixture.assert_holds("a-restored", "1 4M 8M");
    // The point fits, but the merge after it may not.
    fixture.done("replica sync r");
    fixture.assert_holds("r.a", "5 0 4M");
    fixture.done(&format!("replica verify r --dir {}", text(&mount)));
}

#[test]
fn a_replica_follows_its_vm_and_restores_it_over_itself() {
    let Some(fixture) = Fixture::start() else { return };
    for disk in ["root", "data", "scratch"] {
        fixture.done(&format!("disk create {disk} --domain fast --size 8M --format qcow2 --label role={disk}"));
    }
    fixture.done("disk describe root system");
    let log = "<serial type='file'><source path='/var/log/web.log'/></serial>";
    fixture.define(
        &["root", "scratch"],
        &format!("<disk type='file'><source file='/srv/own.raw'/><target dev='vdz'/></disk>{log}"),
    );
    fixture.guest("root", &["write -P 1 0 64k"]);
    assert_eq!(fixture.done("vm list --no-backup")["items"][0]["backup"], "none");
    assert!(fixture.done("status")["notices"].to_string().contains("1 VM without a complete backup: web"));
    fixture.done("replica create r --vm web --to bulk --exclude scratch");
    let first = fixture.sync();
    assert_eq!(fixture.done("vm show web")["backup"], "partial");
    assert!(fixture.warnings("REPLICA_INCOMPLETE").contains("sdm replica set r --exclude vdz"));
    fixture.done("replica set r --exclude vdz");
    assert_eq!(fixture.done("vm show web")["backup"], "complete");
    fixture.done("vm attach web data --persistent");
    assert!(fixture.warnings("REPLICA_INCOMPLETE").contains("disk data"));
    fixture.guest("root", &["write -P 2 0 64k"]);
    assert_eq!((&first["disks"], &fixture.sync()["disks"]), (&json!(["root"]), &json!(["root", "data"])));
    assert_eq!(fixture.warnings("REPLICA_INCOMPLETE"), "");

    for (suffix, from) in [("-1", String::new()), ("-2", format!(" --dir {}", text(&fixture.cluster.path("bulk"))))] {
        fixture.done(&format!("replica restore r --to fast --suffix {suffix}{from}"));
        let (xml, root) = (
            fixture.done(&format!("vm xml web{suffix}")).to_string(),
            fixture.done(&format!("disk show root{suffix}")),
        );
        assert!(
            !xml.contains("own.raw") && !xml.contains("scratch") && xml.contains(&format!("web.log{suffix}")),
            "{xml}"
        );
        assert!(root["labels"]["role"] == "root" && root["description"] == "system", "{root}");
    }

    let restore = format!("replica restore r --replace --point {}", text_of(&first, "name"));
    fixture.refused(&restore).says(2, "CONFIRMATION_NEEDED", &["web"]);
    let requested = fixture.sdm.run(&restore.split(' ').collect::<Vec<_>>());
    assert!(
        requested.stderr.contains("loses disk data") && !requested.stderr.contains("loses disk scratch"),
        "{requested:?}"
    );
    let (id, restored) = (fixture.done("vm show web")["id"].clone(), fixture.done(&format!("{restore} --yes")));
    fixture.assert_holds("root", "1 0 64k");
    fixture.assert_holds(restored["replaced_disks"][0].as_str().unwrap(), "2 0 64k");
    let vm = fixture.done("vm show web");
    let disks: BTreeSet<&str> = vm["disks"].as_array().unwrap().iter().map(|disk| text_of(disk, "disk")).collect();
    assert_eq!((&vm["id"], disks), (&id, ["root", "scratch"].into()));
    // The restored disk continues the points of the old one, and the VM of an older point still has its disk.
    let point = fixture.sync();
    assert!(point["method"] == "comparison" && point["disks"] == json!(["root"]), "{point}");
    fixture.assert_holds("r.root", "1 0 64k");
    fixture.done(&format!("replica restore r --to fast --suffix -3 --point {}", text_of(&first, "name")));
    assert_eq!(fixture.done("vm show web-3")["disks"][0]["disk"], "root-3");
}

#[test]
fn a_renamed_disk_is_replaced_under_its_new_name() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create old --domain fast --size 8M --format qcow2");
    fixture.define(&["old"], "");
    fixture.guest("old", &["write -P 1 0 64k"]);
    fixture.done("replica create r --vm web --to bulk");
    fixture.sync();
    fixture.done("disk rename old new");
    fixture.done("disk create old --domain fast --size 1M");
    fixture.refused("replica set r --exclude old").says(2, "BAD_REPLICA", &["neither"]);
    fixture.guest("new", &["write -P 2 0 64k"]);
    fixture.done("replica restore r --replace --yes");
    fixture.assert_holds("new", "1 0 64k");
    let vm = fixture.done("vm show web");
    assert!(vm["disks"][0]["disk"] == "new" && vm["disks"][1].is_null(), "{vm}");
}

#[test]
fn a_file_that_is_copied_back_from_a_mirror_costs_no_point() {
    let Some(fixture) = Fixture::start() else { return };
    let (points, copy) = (fixture.with_points("bulk", 2), fixture.cluster.path("copy"));
    let file = path_of(&fixture.volumes("r.b")[0]);
    run("cp", &["-p", text(&file), text(&copy)]);
    std::fs::remove_file(&file).unwrap();
    assert_eq!(fixture.sdm.run(&["replica", "verify", "r"]).code, 8);
    run("cp", &["-p", text(&copy), text(&file)]);
    fixture.done("replica verify r");
    assert_eq!(fixture.sync()["method"], "increment");
    assert!(fixture.points().starts_with(&points));
}

#[test]
fn syncs_continue_while_snapshots_are_served() {
    let Some(fixture) = Fixture::start() else { return };
    let points = fixture.with_points("bulk", 2);
    fixture.done("replica set r --keep 1 --keep-replaced 0");
    let mut servers = Vec::new();
    for (disk, snapshot) in [("r.a", points[0].clone()), ("a", format!("r.{}", points[0]))] {
        let socket = fixture.cluster.path(&format!("{disk}.sock"));
        let server = fixture.sdm.start(&["disk", "nbd", disk, "--snapshot", &snapshot, "--socket", text(&socket)]);
        let uri = format!("nbd+unix:///?socket={}", text(&socket));
        super::nbd::await_server(&socket);
        run("qemu-img", &["info", &uri]);
        servers.push((server, socket, uri));
    }
    fixture.guest("b", &["write -P 9 64k 64k"]);
    fixture.done("replica sync r --no-wait-lock");
    fixture.done("gc run");
    assert!(fixture.points().starts_with(&points));
    assert!(fixture.warnings("REPLICA_CLEANUP_BLOCKED").contains("cannot merge its expired points"));
    for (server, socket, uri) in servers {
        run("qemu-io", &["-r", "-f", "raw", "-c", "read -P 1 64k 64k", "-c", "read -P 0 128k 64k", &uri]);
        send(server.pid(), Signal::TERM);
        server.finish().result();
        assert!(!socket.exists());
    }
    nothing_is_open(&fixture.sdm);
}

#[test]
fn a_dropped_point_leaves_every_disk_and_the_directory() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_points("bulk", 2);
    flip_byte(&path_of(&fixture.volumes("r.a")[1]));
    assert_eq!(fixture.sdm.run(&["replica", "verify", "r"]).code, 8);
    fixture.done("replica drop r --yes");
    let directory = text_of(&fixture.done("replica show r"), "directory").to_owned();
    fixture.done("gc run");
    fixture.done(&format!("replica verify r --dir {directory}"));
    fixture.done("replica promote r --yes");
    for disk in ["r.a", "r.b"] {
        fixture.assert_holds(disk, "1 64k 64k");
        fixture.assert_holds(disk, "0 128k 64k");
    }
}

#[test]
fn the_stable_names_of_a_lost_directory_go_with_its_points() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_points("bulk", 2);
    std::fs::remove_dir_all(fixture.leaf("r.a").parent().unwrap()).unwrap();
    assert_eq!(fixture.sdm.run(&["replica", "verify", "r"]).code, 8);
    let directory = text_of(&fixture.done("replica show r"), "directory").to_owned();
    fixture.done(&format!("replica verify r --dir {directory}"));

    fixture.done("replica drop r --yes");
    until("the names are gone", || {
        fixture.done("gc run");
        if std::fs::exists(&directory).unwrap() { Err(run("find", &[&directory])) } else { Ok(()) }
    });
    assert_eq!(fixture.sync()["method"], "full");
}

#[test]
fn the_last_point_of_a_deleted_disk_stays_after_it_has_left_the_vm() {
    let Some(fixture) = Fixture::start() else { return };
    for disk in ["root", "data"] {
        fixture.done(&format!("disk create {disk} --domain fast --size 8M --format qcow2"));
    }
    fixture.guest("data", &["write -P 7 0 1M"]);
    fixture.define(&["root", "data"], "");
    fixture.done("replica create r --vm web --to bulk --keep 1");
    let point = text_of(&fixture.sync(), "name").to_owned();
    fixture.done("vm detach web data --persistent");
    fixture.done("disk delete data");
    fixture.done("replica sync r");
    fixture.done("replica set r --prune --yes");
    assert_eq!(fixture.done("replica show r")["state"], "incomplete");
    fixture.done(&format!("replica restore r --point {point} --disks data --to fast"));
    fixture.assert_holds("data-restored", "7 0 1M");
}

#[test]
fn a_block_domain_merges_expired_points_at_once() {
    let Some(fixture) = Fixture::start() else { return };
    Kind::Block.make_domain(&fixture.cluster, "san", 128);
    fixture.done("disk create a --domain fast --size 16M --format qcow2");
    fixture.guest("a", &["write -P 1 0 8M"]);
    fixture.done("replica create r --disks a --to san --keep 1");
    for _ in 0..4 {
        fixture.sync();
    }
    // Only the large base waits for its weekly merge.
    assert_eq!(fixture.points().len(), 2);
}
