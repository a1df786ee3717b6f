//! Describes the volumes that a host's guests use in a block domain, and the host's reports on them (docs/adr/0031).
//!
//! The log stores the reports, so never rename a field.

use crate::block::Allocation;
use crate::block::ExtentRange;
use crate::block::ExtentSet;
use crate::ids::DomainId;

use crate::location::DomainRoot;
use crate::token::Token;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

/// All that one host may map in one domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolumes {
    pub domain: DomainRoot,
    pub extent_bytes: u64,
    /// See [`Headroom`].
    pub headroom: u32,
    /// One for each allocation.
    pub volumes: Vec<HostVolume>,
    /// The grants under which this host has extended volumes or may do so, until those are sealed.
    pub growths: Vec<Token>,
    /// The extents that this host may give to its thin volumes.
    pub reserve: ExtentSet,
    /// Changes whenever the reserve does.
    pub revision: Token,
    /// The number of the reserve's extents that other hosts need.
    pub surplus: u32,
    /// The extents of draining, missing and removed LUNs. The host gives up those that its reserve has.
    #[serde(default, skip_serializing_if = "ExtentSet::is_empty")]
    pub closed: ExtentSet,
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
    pub run: ExtentRange,
}

/// What a host has done with its reserve. It repeats this until its assignments show the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveReport {
    pub domain: DomainId,
    /// Oldest first.
    pub extensions: Vec<Extension>,
    /// Extents that the host gives up. They count only if the reserve still has this revision.
    pub returned: ExtentSet,
    pub revision: Token,
}

/// The most extensions, and the most returned runs, of one report.
pub const REPORT_ITEMS_MAX: usize = 512;

/// The result of [`crate::order::SealVolume`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedVolume {
    /// The extensions that its host had not reported, as far as the volume needs them.
    pub added: Vec<ExtentRange>,
    /// The volume's length. `None` if the order kept all of its extents for another host.
    pub bytes: Option<u64>,
}

/// The length of a preallocated qcow2 volume: all of the guest's data, and the usual tables.
#[must_use]
pub fn filled_bytes(virtual_bytes: u64) -> u64 {
    let bytes = virtual_bytes.saturating_add(virtual_bytes / 4096).saturating_add(1 << 20);
    bytes.checked_next_multiple_of(64 << 10).unwrap_or(u64::MAX)
}

/// Decides how many extents a qcow2 volume has beyond what its guest has written.
#[derive(Clone, Copy, Debug)]
pub struct Headroom {
    /// The setting `thin_headroom`.
    pub extents: u32,
    pub extent_bytes: u64,
    pub virtual_bytes: u64,
}

impl Headroom {
    /// The extents of a volume that is written up to this offset: the headroom, as far as the disk can use it.
    #[must_use]
    pub fn extents_after(self, offset: u64) -> u32 {
        let usable = filled_bytes(self.virtual_bytes).saturating_sub(offset).saturating_add(self.bitmap_bytes());
        self.extents_for(offset.saturating_add(usable.min(self.bytes())))
    }

    /// The extents of a disk that is full. A volume needs more only for internal snapshots, leaks or tiny clusters.
    #[must_use]
    pub fn full_extents(self) -> u32 {
        self.extents_for(filled_bytes(self.virtual_bytes).saturating_add(self.bitmap_bytes()))
    }

    /// A write beyond this offset makes a volume of `count` extents grow.
    #[must_use]
    pub fn threshold(self, count: u32) -> u64 {
        let unwritten = if count < self.full_extents() { self.bytes() } else { self.bytes().min(self.bitmap_bytes()) };
        self.extent_bytes.saturating_mul(count.into()).saturating_sub(unwritten)
    }

    /// The room for 64 dirty bitmaps, twice. QEMU stores them when it closes the image, and cannot wait for space then.
    fn bitmap_bytes(self) -> u64 {
        (16 << 20) + self.virtual_bytes / 4096
    }

    fn bytes(self) -> u64 {
        self.extent_bytes.saturating_mul(self.extents.into())
    }

    fn extents_for(self, bytes: u64) -> u32 {
        u32::try_from(bytes.div_ceil(self.extent_bytes.max(1))).unwrap_or(u32::MAX)
    }
}

impl HostVolumes {
    #[must_use]
    pub fn headroom_of(&self, volume: &HostVolume) -> Headroom {
        Headroom { extents: self.headroom, extent_bytes: self.extent_bytes, virtual_bytes: volume.virtual_bytes }
    }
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

/// The device or link of a volume's lease has the name of the volume's own, with this suffix.
pub const LEASE_SUFFIX: &str = ".lease";

impl HostVolume {
    /// The suffixes of its devices' names.
    pub fn suffixes(&self) -> impl Iterator<Item = &'static str> + use<> {
        let suffixes: &'static [&'static str] = if self.has_lease { &["", LEASE_SUFFIX] } else { &[""] };
        suffixes.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn of_disk(virtual_bytes: u64) -> Headroom {
        Headroom { extents: 8, extent_bytes: 128 << 20, virtual_bytes }
    }

    #[test]
    fn headroom_ends_where_the_disk_is_full() {
        assert_eq!([64 << 20, GIB / 2, 20 * GIB].map(|bytes| of_disk(bytes).extents_after(1 << 20)), [1, 5, 9]);
        assert_eq!(of_disk(20 * GIB).extents_after(20 * GIB), 161);
    }

    #[test]
    fn a_volume_needs_more_extents_exactly_beyond_its_threshold() {
        for headroom in [1 << 20, GIB, 20 * GIB, 16 << 40].map(of_disk) {
            let full = headroom.full_extents();
            for count in [9, full.max(10) - 1, full, full + 1] {
                let threshold = headroom.threshold(count);
                assert_eq!([threshold, threshold + 1].map(|at| headroom.extents_after(at)), [count, count + 1]);
            }
        }
    }
}
