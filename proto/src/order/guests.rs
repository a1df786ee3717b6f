//! The parameters of orders on the volumes that guests use in a block domain.

use crate::block::Allocation;
use crate::block::ExtentSet;
use crate::guests::HostVolume;
use crate::location::DomainRoot;
use serde::Deserialize;
use serde::Serialize;

/// Makes this host's devices match these volumes, and lists the domain's devices. Only the supervisor sends it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapVolumes {
    pub domain: DomainRoot,
    /// With the extensions that the cluster does not know yet.
    pub volumes: Vec<HostVolume>,
    /// If set, the order lists the devices. It names those that `removes` must keep.
    pub kept: Option<Vec<String>>,
    /// Whether the order removes the devices that are neither in `kept` nor open, before it returns the list.
    pub removes: bool,
}

/// Ends the growth of a thin volume: finds its unreported extensions, and shortens it to its image. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealVolume {
    pub domain: DomainRoot,
    pub allocation: Allocation,
    /// The reserve of the host that extended the volume.
    pub reserve: ExtentSet,
    /// The guest has migrated and still writes it, so it keeps its length.
    pub is_in_use: bool,
    /// The length that a preallocated volume keeps, as far as it has the extents.
    #[serde(default)]
    pub kept_bytes: u64,
}
