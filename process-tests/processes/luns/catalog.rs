//! Compares a block domain's LUNs with the output of `sdm domain show` and `sdm disk show`.

use super::FoundDomain;
use super::MIB;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

/// Collects all garbage of a domain, compares its LUNs with the catalog, and looks for the marker in every volume.
#[track_caller]
pub fn collect_and_check(sdm: &Sdm, domain: &str, lun: &Path) -> FoundDomain {
    let disks = until("no garbage and no projection is left", || {
        let run = sdm.run(&["gc", "run", "--domain", domain]);
        let [garbage, disks] = ["gc", "disk"].map(|noun| items(&sdm.done(&[noun, "list", "--domain", domain])));
        let is_settled = garbage.is_empty() && disks.iter().all(|disk| disk["projection_pending"] == false);
        if is_settled { Ok(disks) } else { Err(format!("{garbage:?} {disks:?} {run:?}")) }
    });
    let found = FoundDomain::read(lun);
    check_domain(&found, &sdm.done(&["domain", "show", domain]), &disks.iter().collect::<Vec<_>>(), &[]);
    for volume in found.volumes.values() {
        drop(volume.read());
    }
    found
}

/// Checks that a domain without garbage holds exactly these disks and these placements of the trash, and that all other
/// extents and slots are free.
#[track_caller]
pub fn check_domain(found: &FoundDomain, domain: &Value, disks: &[&Value], trash: &[&str]) {
    let placements = disks.iter().map(|disk| text_of(disk, "placement_id")).chain(trash.iter().copied());
    let marked: BTreeSet<&str> = found.placements.keys().map(String::as_str).collect();
    assert_eq!(marked, placements.collect(), "marks on the LUN, and placements in the catalog");
    let named: BTreeSet<&u64> = found.placements.values().flat_map(|placement| &placement.slots).collect();
    assert_eq!(named, found.volumes.keys().collect(), "slots in marks, and in owner records");
    for disk in disks {
        check_disk(found, disk, disks);
    }
    let used: usize = found.volumes.values().map(|volume| volume.extents.len()).sum();
    let luns = domain["block"]["luns"].as_array().expect("a block domain has LUNs");
    let is_draining = |path: &Path| luns.iter().any(|lun| lun["state"] == "draining" && lun["path"] == text(path));
    let usable = found.free.iter().filter(|extent| !is_draining(&extent.data.lun)).count();
    let space = [usable, found.free.len() + used].map(|extents| extents as u64 * MIB);
    assert_eq!([&domain["free_bytes"], &domain["total_bytes"]], [space[0], space[1]], "free and total: {domain}");
    let slots = ["volume_slots", "free_volume_slots"].map(|key| domain["block"][key].as_u64().expect("a number"));
    assert_eq!(slots[0] - slots[1], named.len() as u64, "used slots: {domain}");
    assert_eq!(domain["block"]["blocked_bytes"], 0, "{domain}");
}

#[track_caller]
fn check_disk(found: &FoundDomain, disk: &Value, disks: &[&Value]) {
    let (name, placement) = (text_of(disk, "name"), text_of(disk, "placement_id"));
    assert_eq!(found.placements[placement].name, name, "the name in the mark, and in the catalog");
    let (chain, volumes) = (found.chain(placement), disk["volumes"].as_array().expect("a disk has volumes"));
    let ids: Vec<&str> = volumes.iter().map(|volume| text_of(volume, "id")).collect();
    assert_eq!(chain.iter().map(|volume| &volume.id).collect::<Vec<_>>(), ids, "the chain of {name}");
    for (found, volume) in chain.iter().zip(volumes) {
        // A volume takes no more extents than its length needs, so a new snapshot takes one.
        let extents = found.bytes.expect("the volume has a length").div_ceil(MIB).max(1);
        assert!(found.extents.keys().copied().eq(0..extents), "the extents of a volume of {name}: {found:?}");
        // The catalog has the size of only one copy.
        if volume["users_count"] == count_users(volume, disks) {
            assert_eq!(volume["allocated_bytes"], extents * MIB, "a volume of {name}: {volume}");
        }
    }
}

/// How many of these disks use the volume. It has another copy if it has further users.
pub fn count_users(volume: &Value, disks: &[&Value]) -> usize {
    let volumes = disks.iter().flat_map(|disk| disk["volumes"].as_array().expect("a disk has volumes"));
    volumes.filter(|other| other["id"] == volume["id"]).count()
}

/// Copies a disk's volumes into `dir`, unless they are there already. Returns the disk with the paths of these files.
#[track_caller]
pub fn extract_disk(found: &FoundDomain, disk: &Value, dir: &Path) -> Value {
    let mut disk = disk.clone();
    let chain = found.chain(text_of(&disk, "placement_id"));
    for (found, volume) in chain.iter().zip(disk["volumes"].as_array_mut().expect("a disk has volumes")) {
        let (path, bytes) = (dir.join(&found.id), found.read());
        if !std::fs::read(&path).is_ok_and(|known| known == bytes) {
            std::fs::write(&path, bytes).expect("the volume is written");
            if volume["format"] == "qcow2" {
                run("qemu-img", &["check", "-q", "-f", "qcow2", text(&path)]);
            }
        }
        volume["path"] = text(&path).into();
    }
    for snapshot in disk["snapshots"].as_array_mut().expect("a disk has a list of snapshots") {
        snapshot["path"] = text(&dir.join(text_of(snapshot, "volume_id"))).into();
    }
    disk
}
