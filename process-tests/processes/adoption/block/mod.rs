//! Tests that sdm adopts oVirt's volume groups and returns them, with stock LVM and qemu-img as the readers.
//!
//! - `round_trips`: disks that go from oVirt to sdm and back, and from sdm to oVirt and back.
//! - `metadata`: LVM's text with many segments and LUNs, at its size limit, and after damage.
//! - `refusals`: volume groups that must not be attached.
//! - `interruptions`: crashes and aborts.

mod interruptions;
mod metadata;
mod refusals;
mod round_trips;

use super::Fixture;
use sdm_test_cluster::Topology;
use sdm_test_cluster::ovirt_domain::NO_PARENT;
use sdm_test_cluster::ovirt_domain::format_of;
use sdm_test_cluster::ovirt_domain::keys_of;
use sdm_test_cluster::text_of;
use sdm_test_cluster::volume_group::EXTENT;
use sdm_test_cluster::volume_group::MIB;
use sdm_test_cluster::volume_group::NEEDS_LVM;
use sdm_test_cluster::volume_group::SPECIAL;
use sdm_test_cluster::volume_group::VolumeGroup;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;

/// Fills the 64 KiB block with this number with that byte, in the first and in the second extent of a guest's disk.
fn write_blocks(volume: &Path, block: u8) {
    let writes = [0, EXTENT].map(|start| format!("write -P {block} {} 64k", start + (u64::from(block) << 16)));
    run("qemu-io", &["-f", format_of(volume), "-c", &writes[0], "-c", &writes[1], text(volume)]);
}

/// The longer of the two must end with zeros.
#[track_caller]
fn assert_same_data(expected: &Path, found: &Path) {
    run("qemu-img", &["compare", text(expected), text(found)]);
}

/// Checks what vdsm relies on in a detached domain, and returns the files of its volumes by id.
#[track_caller]
fn read_detached(group: &VolumeGroup) -> BTreeMap<String, PathBuf> {
    group.lvm(&format!("vgck {}", group.name));
    let (keys, volumes, files) = (group.keys(), group.volumes(), group.extract());
    let row = group.report("vgs", "vg_uuid,vg_tags,vg_systemid,vg_autoactivation,vg_permissions").remove(0);
    assert!(row[1].split(',').any(|tag| tag == "RHAT_storage_domain") && row[2..] == ["", "", "writeable"], "{row:?}");
    assert_eq!(["SDUUID", "VGUUID", "VERSION", "POOL_UUID"].map(|key| &keys[key]), [&group.name, &row[0], "5", ""]);
    for row in group.report("pvs", "pv_uuid,pv_pe_count") {
        let value = format!("uuid:{},pestart:0,pecount:{},", row[0], row[1]);
        assert_eq!(keys.values().filter(|found| found.contains(&value)).count(), 1, "{value} in {keys:?}");
    }
    let names: BTreeSet<&str> = files.keys().map(String::as_str).chain(SPECIAL.map(|(name, _)| name)).collect();
    assert_eq!(volumes.keys().map(String::as_str).collect::<BTreeSet<_>>(), names);
    assert!(volumes.values().all(|volume| volume.attributes.starts_with("-wi")), "{volumes:?}");
    let slots: BTreeSet<u64> = volumes.values().filter_map(|volume| volume.slot()).collect();
    assert_eq!(slots.len(), files.len(), "{volumes:?}");

    for (name, file) in &files {
        let (volume, meta) = (&volumes[name], keys_of(&file.with_extension("meta")));
        let tagged = [volume.tag("IU_"), volume.tag("PU_"), Some(&group.name)];
        assert_eq!(["IMAGE", "PUUID", "DOMAIN"].map(|key| Some(meta[key].as_str())), tagged, "{name}");
        let children: Vec<_> = volumes.values().filter(|child| child.tag("PU_") == Some(name)).collect();
        let has_clone = children.iter().any(|child| child.tag("IU_") != volume.tag("IU_"));
        let role = if children.is_empty() { "LEAF" } else { "INTERNAL" };
        assert!(meta["VOLTYPE"] == "SHARED" || (!has_clone && meta["VOLTYPE"] == role), "{name}: {meta:?}");
        let lease = group.read(&volumes["leases"], (100 + volume.slot().expect("a slot")) * MIB, 152);
        let lease = String::from_utf8_lossy(&lease);
        assert!(lease.contains(&group.name) && lease.contains(name), "the lease of {name}: {lease:?}");
        if format_of(file) == "raw" {
            assert_eq!([&meta["TYPE"], &meta["PUUID"]], ["PREALLOCATED", NO_PARENT], "{name}");
        } else {
            run("qemu-img", &["check", "-q", text(file)]);
        }
    }
    files
}

impl Fixture {
    fn start_with_lvm() -> Option<Self> {
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        ready(&test, NEEDS_LVM).then(|| Self::start(&Topology::standard()))?
    }

    fn volume_group(&self, number: u32, name: &str, sizes: &[u64]) -> VolumeGroup {
        VolumeGroup::create(&self.cluster.scratch().dir(name), number, name, sizes)
    }

    #[track_caller]
    fn attach_group(&self, group: &VolumeGroup) {
        self.done(&group.attach_line(""));
        self.cluster.await_reach(&group.name, &["host-1"]);
    }

    #[track_caller]
    fn leaf_id(&self, disk: &str) -> String {
        let shown = self.done(&format!("disk show {disk}"));
        text_of(shown["volumes"].as_array().and_then(|chain| chain.last()).expect("a leaf"), "id").to_owned()
    }

    #[track_caller]
    fn assert_holds(&self, disk: &str, expected: &Path) {
        let file = self.cluster.path("exported");
        self.done(&format!("disk export {disk} {} --collapse --overwrite --no-blake3", text(&file)));
        assert_same_data(expected, &file);
    }
}
