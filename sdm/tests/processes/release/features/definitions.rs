//! The definition of a VM and the firmware states that the release stored come back.

use super::UpgradedCluster;
use sdm_test_cluster::text_of;

#[test]
fn the_definition_is_kept_and_a_revert_restores_the_earlier_firmware_state() {
    let upgraded = UpgradedCluster::start();
    assert_eq!(text_of(&upgraded.done("vm xml web"), "xml").trim_end(), upgraded.recorded_text("web.xml"));
    upgraded.sdm.refused(&["disk", "delete", "web-data"]).says(5, "DISK_IN_DEFINITION", &["web"]);
    assert_ne!(upgraded.recorded_vm(1)["firmware"], upgraded.recorded_vm(3)["firmware"]);

    upgraded.done("vm revert web first --discard-newer --yes");
    upgraded.assert_holds("web-root", "web-root@point-1");
    upgraded.assert_firmware("web", "web-root", 1);
}
