//! Where a storage domain is. Code that depends on the kind of domain matches on [`Location`], so the compiler finds
//! all of it when a kind is added.

use crate::block::ExpectedLuns;
use crate::block::GrantedExtents;
use crate::ids::ClusterId;
use crate::ids::DomainId;
use crate::ids::PoolId;
use crate::stamp::StampOrder;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;
use std::path::Path;
use uuid::Uuid;

/// Rows flatten it into their own fields and store no tag, so each variant needs a field that no other one has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Location {
    /// A directory that is named after the domain's id.
    File {
        /// The parent of that directory.
        path: String,
        /// Whether the path need not be a mount point.
        local: bool,
    },
    /// A volume group on shared LUNs.
    Block {
        /// The first LUN, whose header names the others.
        device: String,
    },
}

impl Location {
    /// What a worker opens first, and what its `--reach` must cover.
    #[must_use]
    pub fn path(&self) -> &str {
        match self {
            Self::File { path, .. } | Self::Block { device: path } => path,
        }
    }

    #[must_use]
    pub fn is_block(&self) -> bool {
        match self {
            Self::File { .. } => false,
            Self::Block { .. } => true,
        }
    }

    /// What messages call the storage of a placement.
    #[must_use]
    pub fn placement_noun(&self) -> &'static str {
        if self.is_block() { "placement" } else { "directory" }
    }

    /// Where hosts find the volumes of a placement. Those of a block domain have no path.
    #[must_use]
    pub fn placement_path(&self, domain: DomainId, placement: impl fmt::Display) -> Option<String> {
        match self {
            Self::File { path, .. } => Some(format!("{}/{domain}/images/{placement}", path.trim_end_matches('/'))),
            Self::Block { .. } => None,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.path())
    }
}

/// A domain's location, and the identity that must be found there before anything is read or changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainRoot {
    pub location: Location,
    /// SDUUID.
    pub domain: Uuid,
    /// POOL_UUID.
    pub pool: Uuid,
    /// The Raft cluster that owns the domain. A restore from a backup creates a new one.
    pub cluster: Uuid,
    /// The cluster's epoch, which a restore from a backup increases.
    pub epoch: u64,
    /// Set for a block domain if the order works on volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extents: Option<Box<GrantedExtents>>,
    /// Where to look for a block domain's header if its first LUN has lost its label.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub header_offsets: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub luns: Option<Box<ExpectedLuns>>,
    /// Set if the order changes, replaces or deletes a placement here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamps: Option<Box<StampOrder>>,
    /// The setting `space_floor`, unless it is [`FLOOR_PERMILLE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floor_permille: Option<u64>,
}

/// The share of a file system that stays free by default.
pub const FLOOR_PERMILLE: u64 = 10;

#[must_use]
pub fn floor_bytes(total_bytes: u64, permille: u64) -> u64 {
    total_bytes / 1000 * permille
}

impl DomainRoot {
    /// The directory that holds the domain's directory, or the first LUN.
    pub fn path(&self) -> &Path {
        Path::new(self.location.path())
    }

    /// Whether the path must be at or beneath a mount point: an unmounted NFS share must not fill the root disk.
    pub fn requires_mount(&self) -> bool {
        match self.location {
            Location::File { local, .. } => !local,
            Location::Block { .. } => false,
        }
    }

    pub fn identity(&self) -> PoolIdentity {
        PoolIdentity {
            pool: PoolId::from_uuid(self.pool),
            cluster: ClusterId::from_uuid(self.cluster),
            epoch: self.epoch,
        }
    }
}

/// What all domains of a cluster carry. A worker's session ends when it changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PoolIdentity {
    pub pool: PoolId,
    pub cluster: ClusterId,
    pub epoch: u64,
}

impl PoolIdentity {
    pub fn root(self, domain: Uuid, location: Location) -> DomainRoot {
        DomainRoot {
            location,
            domain,
            pool: self.pool.uuid(),
            cluster: self.cluster.uuid(),
            epoch: self.epoch,
            extents: None,
            header_offsets: Vec::new(),
            stamps: None,
            floor_permille: None,
            luns: None,
        }
    }
}
