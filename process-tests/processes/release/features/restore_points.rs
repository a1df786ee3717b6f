//! The hold, the damage and the mirrors of the release's restore points are kept.
//!
//! The replica `mail` has a held, a sound and a damaged point. Its mirror is from before the damage.

use super::UpgradedCluster;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;

/// The points of `mail`, oldest first.
fn points(upgraded: &UpgradedCluster) -> Vec<Value> {
    upgraded.done("replica show mail")["points"].as_array().expect("a replica has points").clone()
}

fn flags(points: &[Value], key: &str) -> Vec<bool> {
    points.iter().map(|point| point[key].as_bool().expect("the key is a flag")).collect()
}

fn warns_of_damage(upgraded: &UpgradedCluster) -> bool {
    upgraded.done("status").to_string().contains("REPLICA_DAMAGED")
}

fn mirrored_file(upgraded: &UpgradedCluster, volume_id: &str) -> PathBuf {
    for entry in std::fs::read_dir(upgraded.path("mirrors/mail/mail")).expect("the mirror is recorded") {
        let entry = entry.expect("the entry is readable");
        if entry.file_name().to_string_lossy().starts_with(volume_id) {
            return entry.path();
        }
    }
    panic!("the mirror lacks the volume {volume_id}");
}

fn the_damage_is_reported_until_the_file_is_copied_back_from_the_mirror(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    assert_eq!(flags(&points(&upgraded), "damaged"), [false, false, true]);
    assert!(warns_of_damage(&upgraded));
    let damaged = names(&points(&upgraded))[2].clone();
    let restore = ["replica", "restore", "mail", "--point", &damaged, "--to", "main"];
    assert_eq!(upgraded.sdm.refused(&restore).reason(), "HASH_MISMATCH");
    assert_eq!(upgraded.sdm.run(&["replica", "verify", "mail"]).code, 8);

    let volume = upgraded.done("disk show mail.mail")["volumes"][2].clone();
    let mirrored = mirrored_file(&upgraded, text_of(&volume, "id"));
    std::fs::copy(mirrored, text_of(&volume, "path")).expect("the file is copied back");
    upgraded.done("replica verify mail");
    assert!(!warns_of_damage(&upgraded));
    upgraded.sdm.done(&restore);
    upgraded.assert_holds("mail-restored", "mail@point-3");
}

fn the_held_point_outlasts_a_repair_and_a_prune(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    assert_eq!(flags(&points(&upgraded), "held"), [true, false, false]);
    let held = names(&points(&upgraded))[0].clone();
    upgraded.sdm.refused(&["replica", "delete", "mail", "--yes"]).says(5, "POINT_HELD", &[&held]);

    let repair = upgraded.done("replica sync mail")["point"].clone();
    let repair = text_of(&repair, "name");
    upgraded.done("replica set mail --keep 1 --prune --yes");
    assert_eq!(flags(&points(&upgraded), "damaged"), [false, false, true, false]);
    upgraded.done("replica drop mail --yes");
    // The second point ends the old chain, so it has no successor to be merged into.
    assert_eq!(flags(&points(&upgraded), "expired"), [false, true, false]);
    upgraded.done("replica verify mail");
    upgraded.assert_holds(&format!("mail.mail.old-1@{held}"), "mail@point-1");
    upgraded.assert_holds(&format!("mail.mail@{repair}"), "mail@point-3");
}

fn a_new_cluster_restores_from_the_mirror(release: &str) {
    restore_from_mirror(release, "mirrors/web");
}

/// From 0.5 on, `sdm replica mirror` makes a mirror.
fn a_new_cluster_restores_from_the_mirror_of_the_command(release: &str) {
    restore_from_mirror(release, "mirrors/site");
}

/// The inodes of the volumes in a mirror. rsync gives a file that it copies again a new one.
fn inodes_of_volumes(mirror: &str) -> BTreeMap<PathBuf, u64> {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().map(|entry| entry.unwrap().path());
    let files = entries(Path::new(mirror)).flat_map(|replica| entries(&replica)).flat_map(|disk| entries(&disk));
    let volumes = files.filter(|path| path.extension().is_none_or(|extension| extension != "json"));
    volumes.map(|path| (path.clone(), path.metadata().unwrap().ino())).collect()
}

fn the_mirror_is_continued_without_a_new_full_copy(release: &str) {
    if !ready("the continuation of a mirror", &[Need::Tool("rsync")]) {
        return;
    }
    let upgraded = UpgradedCluster::start(release);
    let mirror = upgraded.path("mirrors/site");
    let before = inodes_of_volumes(&mirror);
    upgraded.done("replica sync web");
    upgraded.done(&format!("replica mirror web --to {mirror}"));
    let after = inodes_of_volumes(&mirror);
    assert!(!before.is_empty() && before.iter().all(|(path, inode)| after.get(path) == Some(inode)), "{after:?}");
    assert_eq!(after.len(), before.len() + 2, "each disk has one more file: {after:?}");
    upgraded.done(&format!("replica verify web --dir {mirror}"));
}

fn restore_from_mirror(release: &str, mirror: &str) {
    if !ready("a restore from a mirror", &[Need::Tool("qemu-img")]) {
        return;
    }
    let upgraded = UpgradedCluster::start_new_cluster(release);
    // A restore must not depend on the files from which the mirror was made.
    std::fs::remove_dir_all(upgraded.path("spare")).expect("the recorded domain is removed");
    let restore = format!("replica restore web --dir {} --to main", upgraded.path(mirror));
    upgraded.done(&restore);
    for disk in ["web-root", "web-data"] {
        upgraded.assert_holds(&format!("{disk}-restored"), &format!("{disk}@point-3"));
    }
    upgraded.assert_firmware("web-restored", "web-root-restored", 3);

    let first = upgraded.recorded_text("first-point");
    upgraded.done(&format!("{restore} --point {first} --disks web-root --suffix -1"));
    upgraded.assert_holds("web-root-1", "web-root@point-1");
}

for_each_release!(
    [of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    the_damage_is_reported_until_the_file_is_copied_back_from_the_mirror,
    the_held_point_outlasts_a_repair_and_a_prune,
    a_new_cluster_restores_from_the_mirror
);
for_each_release!(
    [of_0_5: RELEASE_0_5],
    a_new_cluster_restores_from_the_mirror_of_the_command,
    the_mirror_is_continued_without_a_new_full_copy
);
