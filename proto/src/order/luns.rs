//! The orders that remove a LUN from a block domain, accept changed LUNs, and read what both need (docs/adr/0040).

use crate::block::BlockLayout;
use crate::block::Lun;
use crate::block::LunExtents;
use crate::block::PlacementMap;
use crate::ids::VolumeId;
use crate::location::DomainRoot;
use crate::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;
use uuid::Uuid;

/// The longest part of a directory's name that comes from the disk's name.
const NAME_CHARS_MAX: usize = 128;

/// Removes a LUN that has no owner record, or that is missing. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReduceDomain {
    pub domain: DomainRoot,
    pub path: String,
    /// With the extents that the cluster no longer allocates.
    pub lun: LunExtents,
}

/// Rewrites the labels, the header and the volume group for other LUNs, or for another owner. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptLuns {
    /// The identity that the LUNs get.
    pub domain: DomainRoot,
    /// The domain's name.
    pub description: String,
    pub found: AcceptedLuns,
}

/// The LUNs as a member has seen them. Transactions store this type, so never rename a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedLuns {
    /// In the order of the layout. Its other LUNs leave the domain.
    pub luns: Vec<Lun>,
    /// The owner, and the generation of the layout. The worker refuses LUNs on which either has changed.
    pub cluster: Uuid,
    pub generation: u32,
    /// Set if the records get new tokens, which derive from it. It replaces the clusters that the records name.
    pub signature: Option<Uuid>,
    /// Whether the former owner's hosts must be absent from the lockspace.
    pub needs_absence: bool,
    /// From feature level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renaming: Option<Renaming>,
}

/// The volumes that get new ids, because a disk outside the LUNs may have other data under theirs. LUNs store this type,
/// so never rename a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renaming {
    /// The new ids derive from it.
    pub salt: Uuid,
    pub volumes: BTreeSet<Uuid>,
}

impl Renaming {
    /// The header of a domain has room for this many.
    pub const VOLUMES_MAX: usize = 200;

    /// Idempotent, because no new id is one of `volumes`.
    #[must_use]
    pub fn applied_to(&self, volume: Uuid) -> Uuid {
        if self.volumes.contains(&volume) {
            VolumeId::derive("renamed volume", &[self.salt.as_bytes(), volume.as_bytes()]).uuid()
        } else {
            volume
        }
    }
}

/// Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryLuns {
    pub domain: DomainRoot,
    pub query: LunQuery,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LunQuery {
    /// The extents of the LUN with this WWID. Refused if the domain cannot work without that LUN.
    Extents {
        wwid: String,
        /// The path by which an operator has named the LUN. Refused if the host has the LUN elsewhere.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        path: Option<String>,
    },
    /// Which domain these devices hold, whichever cluster owns it.
    Identity { devices: Vec<String>, needs_absence: bool },
    /// One page of the disks on these devices, by rising placement id.
    Disks { devices: Vec<String>, after: Option<Uuid> },
    /// Compares a few records with what the cluster expects.
    Sample { maps: Vec<PlacementMap>, free_mark_slots: Vec<u32> },
}

impl LunQuery {
    #[must_use]
    pub fn devices(&self) -> &[String] {
        match self {
            Self::Identity { devices, .. } | Self::Disks { devices, .. } => devices,
            Self::Extents { .. } | Self::Sample { .. } => &[],
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LunAnswer {
    Extents(LunExtents),
    Identity(Box<LunIdentity>),
    Disks { disks: Vec<StoredDisk>, is_last: bool },
    Sample(RecordSample),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunIdentity {
    pub domain: Uuid,
    pub name: String,
    pub pool: Uuid,
    pub cluster: Uuid,
    pub epoch: u64,
    /// As the header has it, with the former paths and WWIDs.
    pub layout: BlockLayout,
    pub generation: u32,
    /// The devices, in the order of the layout.
    pub luns: Vec<Lun>,
    /// The LUNs of the header that were not named. `layout` is without them.
    pub absent: Vec<Lun>,
    /// The id that an interrupted acceptance has begun to give to the domain.
    pub pending_domain: Option<Uuid>,
}

/// One published placement of a disk. Its texts come from the LUN and cannot be trusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDisk {
    pub placement: Uuid,
    pub disk: Option<Uuid>,
    pub name: String,
    /// Base first, so the last one is the leaf.
    pub volumes: Vec<Uuid>,
    /// Of the leaf.
    pub format: Option<super::VolumeFormat>,
    pub virtual_bytes: u64,
    /// Of all volumes together.
    pub file_bytes: u64,
    pub is_template: bool,
    /// The disk is in the trash, or one of its volumes was marked illegal.
    pub is_illegal: bool,
    /// The domain has a later placement of the same disk.
    pub is_superseded: bool,
    /// Its data and its metadata are not all on one LUN.
    pub spans_luns: bool,
    /// A guest was writing a thin volume of it.
    pub was_in_use: bool,
    /// Whether a guest has switched to it, if it was built for a running one. Only a cluster's query sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_switched: Option<bool>,
    /// Why it cannot be recovered completely.
    pub problems: Vec<String>,
}

impl StoredDisk {
    /// A name that is unique, and safe in a path and in a shell.
    #[must_use]
    pub fn directory_name(&self) -> String {
        let safe = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
        let name: String = self.name.chars().take(NAME_CHARS_MAX).map(safe).collect();
        match name.trim_start_matches(['-', '.']) {
            "" => self.placement.to_string(),
            name => format!("{name}-{}", self.placement),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordSample {
    /// The placements that lack records, with the number of those. A damaged record does not count.
    pub lacking: Vec<(Uuid, u32)>,
    /// The creators of the marks in free slots, if they were attempts of this cluster.
    pub marks: Vec<Token>,
    #[serde(default)]
    pub has_lost_label: bool,
    /// The number of extents in the header. Workers before release 0.5 do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extents: Option<u32>,
}
