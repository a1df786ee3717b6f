//! Specifications of the transactions that change a storage domain.

use crate::tables::catalog::Disk;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::shared_storage::leases::Sanlock;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::location::Location;
use sdm_proto::names::Name;
use sdm_proto::order::AcceptedLuns;
use serde::Deserialize;
use serde::Serialize;

/// A change of a domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DomainChange {
    /// Puts the domain into maintenance.
    Maintenance { domain: DomainId },
    /// Ends maintenance.
    Activate { domain: DomainId },
    /// Renames the domain.
    Rename {
        domain: DomainId,
        /// The new name.
        name: Name,
    },
    /// Removes the domain and its disks from this cluster, so that any cluster can attach it.
    Detach { domain: DomainId },
    /// Deletes the domain and its directory.
    Delete { domain: DomainId },
    /// Removes a permanently lost domain, its disks and its garbage from the catalog without accessing the storage.
    Forget {
        /// May also be a domain of which only garbage remains.
        domain: DomainId,
    },
    /// Attaches a detached domain with its disks.
    Attach(Box<AttachDomain>),
    /// Initializes the domain's lease files, and commits when a worker has joined the lockspace.
    EnableSanlock { domain: DomainId, sanlock: Sanlock },
    /// Stops using leases. The lease files stay.
    DisableSanlock { domain: DomainId },
    /// Makes a block domain of empty LUNs.
    CreateBlock(Box<CreateBlockDomain>),
    /// Adds these empty LUNs to a block domain, and the space by which its LUNs have grown.
    Extend { domain: DomainId, devices: Vec<String> },
    /// Turns fencing by SCSI reservations on or off. The workers change the LUNs after the transaction.
    SetFencing { domain: DomainId, is_on: bool },
    /// Rewrites what is damaged of a block domain's labels, header and volume group.
    Repair {
        domain: DomainId,
        /// The records of all disks are then rewritten from the catalog. Only a task sets it, from level 11 on.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        trusts_catalog: bool,
    },
    /// Changes what a block domain does with the data of deleted volumes. `None` keeps a value.
    SetDisposal { domain: DomainId, discards: Option<bool>, erases: Option<bool> },
    /// Discards all free extents of a block domain.
    Discard { domain: DomainId },
    /// Stops or resumes the allocation of a LUN's extents.
    Drain { domain: DomainId, lun: LunExtents, is_on: bool },
    /// Removes a LUN on which no disk has extents, or a missing one that the operator declares lost.
    Reduce { domain: DomainId, lun: LunExtents, is_lost: bool },
    /// Relabels changed LUNs, and leaves their domain unmapped.
    Accept(Box<AcceptDomain>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AcceptDomain {
    pub domain: DomainId,
    pub found: AcceptedLuns,
    /// The name and the use of SANLock count only for a domain that the catalog lacks.
    pub name: Name,
    pub sanlock: Option<Sanlock>,
}

impl AcceptDomain {
    pub(crate) fn location(&self) -> Location {
        Location::Block { device: self.found.luns.first().map(|lun| lun.path.clone()).unwrap_or_default() }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CreateBlockDomain {
    /// Newly drawn by the member. Every attempt writes the same LUNs, and recognizes its predecessor's work by this id.
    pub domain: DomainId,
    pub name: Name,
    pub options: BlockOptions,
    /// Whether SANLock is turned on if the creating host runs it.
    pub sanlock: bool,
}

impl CreateBlockDomain {
    pub(crate) fn location(&self) -> Location {
        Location::Block { device: self.options.devices.first().cloned().unwrap_or_default() }
    }
}

/// The parameters for attaching a detached domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AttachDomain {
    pub domain: DomainId,
    /// The domain's name in this cluster.
    pub name: Name,
    /// The parent of the domain's directory, or the first LUN.
    pub path: String,
    /// Whether the path need not be a mount point.
    pub local: bool,
    pub contents: DomainContents,
    /// Whether disks were renamed, so that their `.meta` files must be rewritten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renamed: bool,
    /// The hex BLAKE3 of the catalog that `contents` came from. The worker claims the domain only if its mark still
    /// names this catalog; each detach writes a different one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub catalog: String,
    /// Set if `contents` is only the first section of the catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub more: Option<MoreSections>,
    /// Set if image directories that the catalog does not list are adopted after its last section. `more` is then set too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Adoption>,
    /// Set for a block domain. `adoption` is then set too, because its pages carry the maps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<BlockLayout>,
}

impl AttachDomain {
    pub(crate) fn location(&self) -> Location {
        match self.block {
            Some(_) => Location::Block { device: self.path.clone() },
            None => Location::File { path: self.path.clone(), local: self.local },
        }
    }
}

/// The options for adopting oVirt's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Adoption {
    /// An oVirt pool that the domain may still name, because its engine is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_pool: Option<PoolId>,
}

/// The remaining sections of a large catalog, which are read one by one after the domain is claimed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoreSections {
    /// The number of sections, which are numbered from 1.
    #[serde(rename = "pieces")]
    pub sections: u32,
    /// The entry that began the detach. Every section records it.
    pub detached_at: u64,
    /// A prefix for the disk names.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

/// The catalog rows that belong to a domain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DomainContents {
    pub disks: Vec<Disk>,
    /// All their volumes.
    pub volumes: Vec<Volume>,
    /// Their placements.
    pub placements: Vec<Placement>,
    /// The domain's own trash retention, if set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// Set if the domain is to use SANLock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sanlock: Option<Sanlock>,
}

impl DomainContents {
    #[must_use]
    pub fn rows(&self) -> u64 {
        (self.disks.len() + self.volumes.len() + self.placements.len()) as u64
    }

    /// Drops the details of illegal volumes: they use another cluster's clock, and older builds would not store them.
    pub fn clear_illegal_marks(&mut self) {
        for volume in &mut self.volumes {
            volume.illegal_mark = None;
        }
    }

    /// Drops the fields that a member at level 7 does not store.
    pub(crate) fn clear_level_8_fields(&mut self) {
        for disk in &mut self.disks {
            disk.created_unix_ms = 0;
            disk.labels.clear();
            disk.ovirt = None;
        }
        for volume in &mut self.volumes {
            volume.digest = None;
            volume.overwritten = false;
            if let Some(snapshot) = &mut volume.snapshot {
                snapshot.id = None;
                snapshot.created_unix_ms = 0;
            }
        }
    }

    /// Drops the fields that a member at level 8 does not store.
    pub(crate) fn clear_level_9_fields(&mut self) {
        for disk in &mut self.disks {
            disk.foreign_chain = None;
        }
        for volume in &mut self.volumes {
            if let Some(snapshot) = &mut volume.snapshot {
                snapshot.clear_level_9_fields();
            }
        }
    }
}

impl DomainChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Maintenance { .. } => "domain-maintenance",
            Self::Activate { .. } => "domain-activate",
            Self::Rename { .. } => "domain-rename",
            Self::Detach { .. } => "domain-detach",
            Self::Delete { .. } => "domain-delete",
            Self::Forget { .. } => "domain-forget",
            Self::Attach(_) => "domain-attach",
            Self::EnableSanlock { .. } => "domain-sanlock-enable",
            Self::DisableSanlock { .. } => "domain-sanlock-disable",
            Self::CreateBlock(_) => "domain-create",
            Self::Extend { .. } => "domain-extend",
            Self::Repair { .. } => "domain-repair",
            Self::Drain { .. } => "domain-drain",
            Self::Reduce { .. } => "domain-reduce",
            Self::Accept(_) => "domain-accept",
            Self::SetDisposal { .. } => "domain-set",
            Self::Discard { .. } => "domain-discard",
            Self::SetFencing { is_on: true, .. } => "domain-fencing-enable",
            Self::SetFencing { is_on: false, .. } => "domain-fencing-disable",
        }
    }

    #[must_use]
    pub fn domain(&self) -> DomainId {
        match self {
            Self::Maintenance { domain }
            | Self::Activate { domain }
            | Self::Rename { domain, .. }
            | Self::Detach { domain }
            | Self::Delete { domain }
            | Self::EnableSanlock { domain, .. }
            | Self::DisableSanlock { domain }
            | Self::Extend { domain, .. }
            | Self::Repair { domain, .. }
            | Self::Drain { domain, .. }
            | Self::Reduce { domain, .. }
            | Self::SetDisposal { domain, .. }
            | Self::Discard { domain }
            | Self::SetFencing { domain, .. }
            | Self::Forget { domain } => *domain,
            Self::CreateBlock(create) => create.domain,
            Self::Accept(accept) => accept.domain,
            Self::Attach(attach) => attach.domain,
        }
    }

    /// The empty LUNs that the change takes, if it writes a volume group.
    pub(crate) fn devices(&self) -> Option<&[String]> {
        if let Self::CreateBlock(create) = self {
            return Some(&create.options.devices);
        }
        if let Self::Repair { .. } | Self::Reduce { .. } | Self::Accept(_) = self {
            return Some(&[]);
        }
        if let Self::Extend { devices, .. } = self { Some(devices) } else { None }
    }

    /// Whether the change needs a worker.
    #[must_use]
    pub fn has_step(&self) -> bool {
        matches!(
            self,
            Self::Detach { .. }
                | Self::Attach(_)
                | Self::EnableSanlock { .. }
                | Self::CreateBlock(_)
                | Self::Extend { .. }
                | Self::Repair { .. }
                | Self::Reduce { .. }
                | Self::Accept(_)
                | Self::Discard { .. }
        )
    }
}
