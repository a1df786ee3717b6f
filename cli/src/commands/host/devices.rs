//! Finds a LUN among the host's block devices, in udev's database.

use super::system;
use sdm_host_io::driver::device_wwid;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

/// The most LUNs that a hint lists.
const LISTED_MAX: usize = 16;

/// A whole block device, with its udev properties.
#[derive(Clone, Debug)]
pub struct Device(BTreeMap<String, String>);

impl Device {
    pub fn property(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub fn node(&self) -> &str {
        self.property("DEVNAME")
    }

    pub fn is_multipath(&self) -> bool {
        self.property("DM_UUID").starts_with("mpath-")
    }

    pub fn is_scsi(&self) -> bool {
        self.node().starts_with("/dev/sd")
    }

    /// A namespace of NVMe, which is that protocol's word for a LUN.
    pub fn is_nvme(&self) -> bool {
        self.node().starts_with("/dev/nvme") || !self.property("ID_NSID").is_empty()
    }

    /// The property by which a rule of udev finds the paths of this LUN. On NVMe, `ID_SERIAL` names the controller.
    fn path_property(&self) -> &'static str {
        if self.is_nvme() { "ID_WWN" } else { "ID_SERIAL" }
    }

    /// The name that multipath and udev have for its LUN. Empty if there is none.
    pub fn wwid(&self) -> &str {
        self.property("DM_UUID").strip_prefix("mpath-").unwrap_or(self.property(self.path_property()))
    }

    /// Whether it is the LUN that a domain records with this WWID. The worker's definition decides that.
    fn is_recorded_as(&self, wwid: &str) -> bool {
        device_wwid(self.node().as_ref()).as_deref().unwrap_or(self.wwid()) == wwid
    }

    /// Whether it may be the LUN of a block domain, all of which have a label of LVM.
    pub fn may_hold_domain(&self) -> bool {
        is_usable_wwid(self.wwid()) && ["LVM2_member", "mpath_member"].contains(&self.property("ID_FS_TYPE"))
    }

    /// The iSCSI target of a path.
    pub fn iscsi_target(&self) -> Option<&str> {
        Some(self.property("ID_PATH").split_once("-iscsi-")?.1.rsplit_once("-lun-")?.0)
    }
}

#[derive(Default)]
pub struct Devices(Vec<Device>);

impl Devices {
    pub fn read() -> io::Result<Self> {
        system::run("udevadm", &["info", "--export-db"]).map(|text| Self::parse(&text))
    }

    fn parse(text: &str) -> Self {
        let mut devices = Vec::new();
        for record in text.split("\n\n") {
            let properties = record.lines().filter_map(|line| line.strip_prefix("E: ")?.split_once('='));
            let device = Device(properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
            // The paths of an NVMe namespace have no nodes.
            if device.property("SUBSYSTEM") == "block"
                && device.property("DEVTYPE") == "disk"
                && !device.node().is_empty()
            {
                devices.push(device);
            }
        }
        Self(devices)
    }

    /// The WWID of the LUN that a path leads to, or that is written in one of the usual forms.
    pub fn resolve(&self, text: &str) -> Option<&str> {
        let node = if text.starts_with('/') { fs::canonicalize(text).ok() } else { None };
        // A multipath device may not exist yet, so the last part of its path counts too.
        let name = text.trim().rsplit('/').next().unwrap_or_default().to_lowercase();
        let name = ["dm-uuid-mpath-", "nvme-"].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name);
        // Arrays and lsblk show a WWN without the digit that multipath puts before it.
        let wwn = ["0x", "naa.", "wwn-0x"].iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(name);
        // Arrays show an NVMe namespace by its NGUID or its UUID.
        let forms = [name.to_owned(), format!("3{wwn}"), format!("eui.{name}"), format!("uuid.{name}")];
        let is_named = |device: &&Device| match &node {
            Some(node) => Path::new(device.node()) == node,
            None => forms.contains(&device.wwid().to_lowercase()) || device.is_recorded_as(text.trim()),
        };
        self.usable().find(is_named).map(Device::wwid)
    }

    /// udev's name for the LUN that a domain records with this WWID.
    pub fn recorded(&self, wwid: &str) -> Option<&str> {
        self.usable().find(|device| device.is_recorded_as(wwid)).map(Device::wwid)
    }

    /// The rules of release 0.4 name an NVMe namespace by its `ID_SERIAL`.
    pub fn current_name<'n>(&'n self, name: &'n str) -> &'n str {
        self.usable().find(|device| device.is_nvme() && device.property("ID_SERIAL") == name).map_or(name, Device::wwid)
    }

    pub fn usable(&self) -> impl Iterator<Item = &Device> {
        self.0.iter().filter(|device| is_usable_wwid(device.wwid()))
    }

    /// The condition of a udev rule for the paths of a LUN.
    pub fn path_condition(&self, wwid: &str) -> String {
        let path = self.of_lun(wwid).find(|device| !device.is_multipath());
        format!("ENV{{{}}}==\"{wwid}\"", path.map_or("ID_SERIAL", Device::path_property))
    }

    /// The multipath device and the paths of a LUN.
    pub fn of_lun<'d>(&'d self, wwid: &'d str) -> impl Iterator<Item = &'d Device> {
        self.0.iter().filter(move |device| device.wwid() == wwid)
    }

    /// The device through which sdm uses a LUN: its multipath device, if it has one.
    pub fn main_device(&self, wwid: &str) -> Option<Device> {
        self.of_lun(wwid).max_by_key(|device| device.is_multipath()).cloned()
    }

    /// Lists the WWIDs, for a hint.
    pub fn summary(&self) -> String {
        let mut wwids: Vec<_> = self.usable().map(Device::wwid).collect();
        wwids.sort_unstable();
        wwids.dedup();
        wwids.truncate(LISTED_MAX);
        if wwids.is_empty() {
            "this host sees no LUN".to_owned()
        } else {
            format!("this host sees {}", wwids.join(", "))
        }
    }
}

/// Whether it can be written into file names, rules and patterns as it is.
pub fn is_usable_wwid(wwid: &str) -> bool {
    wwid.starts_with(|first: char| first.is_ascii_alphanumeric())
        && wwid.chars().all(|character| character.is_ascii_alphanumeric() || "_-.:".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATABASE: &str = "\
P: /devices/platform/host2/block/sdb\nE: SUBSYSTEM=block\nE: DEVTYPE=disk\nE: DEVNAME=/dev/sdb\nE: ID_SERIAL=36001405abc
E: ID_PATH=ip-192.0.2.10:3260-iscsi-iqn.2026-01.example:a-lun-1-lun-0

P: /devices/virtual/block/dm-3\nE: SUBSYSTEM=block\nE: DEVTYPE=disk\nE: DEVNAME=/dev/dm-3\nE: DM_UUID=mpath-36001405abc

P: /devices/pci/block/sdc\nE: SUBSYSTEM=block\nE: DEVTYPE=disk\nE: DEVNAME=/dev/sdc\nE: ID_SERIAL=a\"b

P: /devices/virtual/nvme-subsystem/nvme-subsys9/nvme9n1\nE: SUBSYSTEM=block\nE: DEVTYPE=disk\nE: DEVNAME=/dev/nvme9n1
E: ID_SERIAL=Array_1A2B_1\nE: ID_WWN=eui.00a1b2
";

    #[test]
    fn a_lun_is_found_by_each_form_of_its_name() {
        let devices = Devices::parse(DATABASE);
        for text in ["36001405abc", "6001405ABC", "0x6001405abc", "naa.6001405abc", "/dev/mapper/36001405abc"] {
            assert_eq!(devices.resolve(text), Some("36001405abc"), "{text}");
        }
        assert_eq!(["", "3", "a\"b"].map(|text| devices.resolve(text)), [None; 3]);
        assert_eq!(devices.main_device("36001405abc").unwrap().node(), "/dev/dm-3");
        let targets: Vec<_> = devices.of_lun("36001405abc").filter_map(Device::iscsi_target).collect();
        assert_eq!(targets, ["iqn.2026-01.example:a-lun-1"]);
    }

    #[test]
    fn a_namespace_is_found_by_its_own_identifier() {
        let devices = Devices::parse(DATABASE);
        for text in ["eui.00a1b2", "00A1B2", "/dev/disk/by-id/nvme-eui.00a1b2"] {
            assert_eq!(devices.resolve(text), Some("eui.00a1b2"), "{text}");
        }
        assert_eq!(devices.recorded("eui.00a1b2"), Some("eui.00a1b2"));
        assert_eq!(["Array_1A2B_1", "3abc"].map(|name| devices.current_name(name)), ["eui.00a1b2", "3abc"]);
        assert_eq!(devices.path_condition("eui.00a1b2"), r#"ENV{ID_WWN}=="eui.00a1b2""#);
        assert_eq!(devices.path_condition("36001405abc"), r#"ENV{ID_SERIAL}=="36001405abc""#);
    }
}
