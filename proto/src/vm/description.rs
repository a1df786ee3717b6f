//! A VM as libvirt describes it.

use super::MachineLayout;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use uuid::Uuid;

/// A VM, as its XML describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    pub id: Uuid,
    pub name: String,
    /// The disks whose source is a stable path.
    pub disks: Vec<VmDisk>,
    /// The device names of all other disks.
    pub other_devices: Vec<String>,
    /// Those of the other disks that the guest writes.
    #[serde(default)]
    pub foreign_devices: Vec<String>,
    /// The volumes for which QEMU holds a sanlock lease while the guest runs. `qcow2` is not set.
    pub leases: Vec<StableVolume>,
    /// Whether it has a channel for the guest agent.
    pub has_agent: bool,
    /// The CD-ROM drives by device name, each with whether it has a medium.
    #[serde(default)]
    pub cdroms: BTreeMap<String, bool>,
    #[serde(default)]
    pub layout: MachineLayout,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmDisk {
    /// The device's name, such as `vda`.
    pub device: String,
    pub bus: String,
    pub read_only: bool,
    /// Whether QEMU may punch holes. Without that, a block copy allocates every block of a raw target.
    pub discards: bool,
    /// Root first, and never empty. It ends early, at the root's side, if the XML does not name the whole chain.
    pub chain: Vec<StableVolume>,
    /// Whether a layer is no volume under a stable path. It can also be an overlay above `chain`.
    pub has_foreign_layer: bool,
    /// The paths of the foreign layers above `chain`, lowest first. A layer that is no file has an empty path.
    #[serde(default)]
    pub overlays: Vec<String>,
    pub mirror: Option<Mirror>,
}

/// The target of a copy or an active commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// `None` if it is not a stable path.
    pub target: Option<StableVolume>,
    /// A ready mirror is not durable: a guest's flush reaches only the source.
    pub ready: bool,
}

/// A volume under its stable path, `/run/sdm/<domain>/<disk>/<volume>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StableVolume {
    pub domain: Uuid,
    pub disk: Uuid,
    pub volume: Uuid,
    pub qcow2: bool,
    /// Whether the path leads to a block device.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub block: bool,
}
