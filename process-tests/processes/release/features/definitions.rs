//! The definition of a VM, the firmware states and the clone that the release stored come back.

use super::UpgradedCluster;
use sdm_test_cluster::text_of;
use serde_json::json;

fn the_definition_is_kept_and_a_revert_restores_the_earlier_firmware_state(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    assert_eq!(text_of(&upgraded.done("vm xml web"), "xml").trim_end(), upgraded.recorded_text("web.xml"));
    upgraded.sdm.refused(&["disk", "delete", "web-data"]).says(5, "DISK_IN_DEFINITION", &["web"]);
    assert_ne!(upgraded.recorded_vm(1)["firmware"], upgraded.recorded_vm(3)["firmware"]);

    upgraded.done("vm revert web first --discard-newer --yes");
    upgraded.assert_holds("web-root", "web-root@point-1");
    upgraded.assert_firmware("web", "web-root", 1);
}

fn the_clone_has_its_own_data_seed_and_firmware_and_outlives_its_original(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    assert_eq!(text_of(&upgraded.done("vm xml twin"), "xml").trim_end(), upgraded.recorded_text("twin.xml"));
    let base = |disk: &str| upgraded.done(&format!("disk show {disk}"))["volumes"][0]["id"].clone();
    assert_eq!(base("twin-disk1"), base("web-root"));

    upgraded.done("vm delete web --yes");
    upgraded.done("gc run");
    for disk in ["twin-disk1", "twin-disk2", "twin-seed"] {
        upgraded.assert_holds(disk, disk);
    }
    upgraded.assert_is_clean("main");

    // A clone gets the UEFI variables of the snapshot, but an empty TPM.
    let uefi = upgraded.recorded_vm(1)["firmware"]["uefi"].clone();
    assert_eq!(upgraded.firmware("twin", "twin-disk1"), json!({"tpm1.2": "", "tpm2": "", "uefi": uefi}));
}

for_each_release!([of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5], the_clone_has_its_own_data_seed_and_firmware_and_outlives_its_original);
for_each_release!(
    [of_0_3: RELEASE_0_3, of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    the_definition_is_kept_and_a_revert_restores_the_earlier_firmware_state
);
