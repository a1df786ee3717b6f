//! What a host is told about the volumes that its guests use in a block domain, and what it reports (docs/adr/0031).
//!
//! The log stores the reports, so never rename a field.

use crate::block::Allocation;
use crate::block::Run;
use crate::block::RunSet;
use crate::ids::DomainId;

use crate::order::DomainRoot;
use crate::token::Token;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

/// All that one host may map in one domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolumes {
    pub domain: DomainRoot,
    pub extent_bytes: u64,
    /// A thin volume is extended when fewer than this many of its extents are unwritten.
    pub headroom: u32,
    /// One for each allocation.
    pub volumes: Vec<HostVolume>,
    /// The grants under which this host has extended volumes or may do so, until those are sealed.
    pub growths: Vec<Token>,
    /// The extents that this host may give to its thin volumes.
    pub reserve: RunSet,
    /// Changes whenever the reserve does.
    pub revision: Token,
    /// The number of the reserve's extents that other hosts need.
    pub surplus: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolume {
    pub allocation: Allocation,
    /// The disks under whose stable paths it appears.
    pub disks: Vec<Uuid>,
    /// A new value makes the host read the volume's length again.
    pub virtual_bytes: u64,
    pub mode: MapMode,
    /// Whether QEMU may take its sanlock lease.
    pub has_lease: bool,
    /// The VM that writes it.
    pub vm: Option<Uuid>,
    /// libvirt sets no threshold while a VM migrates.
    pub is_migrating: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapMode {
    ReadOnly,
    /// Writable, with all the extents that it needs.
    Fixed,
    /// Writable, and this host extends it.
    Thin {
        grant: Token,
        min_extents: u32,
    },
    /// Writable, and the source of a migration extends it. QEMU reads zeros beyond the end of a device, so this device
    /// continues with a segment that fails all I/O.
    Incoming,
}

/// Extents that a host has moved from its reserve to the end of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    pub grant: Token,
    pub allocation: Token,
    /// The number of extents that the volume had before.
    pub position: u32,
    pub run: Run,
}

/// What a host has done with its reserve. It repeats this until its assignments show the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveReport {
    pub domain: DomainId,
    /// Oldest first.
    pub extensions: Vec<Extension>,
    /// Extents that the host gives up. They count only if the reserve still has this revision.
    pub returned: RunSet,
    pub revision: Token,
}

/// The most extensions, and the most returned runs, of one report.
pub const REPORT_ITEMS_MAX: usize = 512;

/// The result of [`crate::order::SealVolume`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedVolume {
    /// The extensions that its host had not reported, as far as the volume needs them.
    pub added: Vec<Run>,
    /// The volume's length. `None` if the order kept all of its extents for another host.
    pub bytes: Option<u64>,
}

/// The length of a preallocated qcow2 volume: all of the guest's data, and the usual tables.
#[must_use]
pub fn filled_bytes(virtual_bytes: u64) -> u64 {
    let bytes = virtual_bytes.saturating_add(virtual_bytes / 4096).saturating_add(1 << 20);
    bytes.checked_next_multiple_of(64 << 10).unwrap_or(u64::MAX)
}

/// The name of a volume's device. Each name of a domain starts with [`device_prefix`].
#[must_use]
pub fn device_name(domain: Uuid, allocation: Token) -> String {
    let Token { epoch, index, ordinal } = allocation;
    format!("{}{epoch}-{index}-{ordinal}", device_prefix(domain))
}

#[must_use]
pub fn device_prefix(domain: Uuid) -> String {
    format!("sdm-{domain}-")
}

/// Follows the name of a volume's device or link, for the one that leads to its lease.
pub const LEASE_SUFFIX: &str = ".lease";

impl HostVolume {
    /// The suffixes of its devices' names.
    pub fn suffixes(&self) -> impl Iterator<Item = &'static str> + use<> {
        [""].into_iter().chain(self.has_lease.then_some(LEASE_SUFFIX))
    }
}
