//! The definition of a VM and the firmware states that the release stored come back.

use super::Site;
use crate::cluster::text_of;

#[test]
fn the_definition_is_kept_and_a_revert_restores_the_earlier_firmware_state() {
    let site = Site::start();
    assert_eq!(text_of(&site.done("vm xml web"), "xml").trim_end(), site.recorded_text("web.xml"));
    site.sdm.refused(&["disk", "delete", "web-data"]).says(5, "DISK_IN_DEFINITION", &["web"]);
    assert_ne!(site.recorded_vm(1)["firmware"], site.recorded_vm(3)["firmware"]);

    site.done("vm revert web first --discard-newer --yes");
    site.assert_holds("web-root", "web-root@point-1");
    site.assert_firmware("web", "web-root", 1);
}
