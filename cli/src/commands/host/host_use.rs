//! Finds what the host itself stores on a LUN. sdm must not change the settings of such a LUN.

use super::system;
use std::io;

/// The tag of a volume group that is a storage domain, of sdm or of oVirt.
const DOMAIN_TAG: &str = "RHAT_storage_domain";

/// Describes what the host itself has on the device. `None` if it has nothing there.
pub fn host_use(node: &str) -> io::Result<Option<String>> {
    let tree = system::run("lsblk", &["--noheadings", "--raw", "--paths", "--output", "NAME,TYPE,FSTYPE", node])?;
    for line in tree.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [name, kind, content] = [0, 1, 2].map(|index| fields.get(index).copied().unwrap_or_default());
        match (kind, content) {
            ("sdm", _) | ("disk" | "mpath", "" | "mpath_member") => {}
            ("disk" | "mpath", "LVM2_member") if is_in_host_group(node) => {
                return Ok(Some("a volume group of this host".to_owned()));
            }
            ("disk" | "mpath", "LVM2_member") => {}
            ("disk" | "mpath", _) => return Ok(Some(format!("a signature of the type {content}"))),
            _ => return Ok(Some(format!("the device {name}"))),
        }
    }
    Ok(None)
}

/// Whether the host's LVM sees the device in a volume group that is no storage domain.
fn is_in_host_group(node: &str) -> bool {
    let group = system::run("lvm", &["pvs", "--noheadings", "--options", "vg_name,vg_tags", node]);
    group.is_ok_and(|group| !group.is_empty() && !group.contains(DOMAIN_TAG))
}
