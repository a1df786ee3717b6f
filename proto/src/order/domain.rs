//! The parameters of orders that act on a whole storage domain.

use crate::block::BlockLayout;
use crate::block::BlockOptions;
use crate::location::DomainRoot;
use crate::ownership::OwnershipRequest;
use crate::token::Token;
use crate::token::temporary_name;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

/// Builds a domain's directory under a temporary name and publishes it with one rename.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateDomain {
    pub domain: DomainRoot,
    /// Token of the step, recorded in `dom_md/.sdm`.
    pub token: String,
    pub ownership: OwnershipRequest,
    /// The domain's name, written as DESCRIPTION (cut to 50 bytes).
    pub description: String,
    /// Write oVirt's checksum of the metadata, because no worker of the first release has to read it.
    pub ovirt_checksum: bool,
}

impl CreateDomain {
    /// The directory under the path in which the domain is built.
    pub fn temporary_name(&self) -> String {
        temporary_name(&self.token, self.domain.cluster)
    }
}

/// Deletes what a failed domain creation left: first the temporary name, then the domain's directory. Refused if the domain
/// holds a placement. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteDomain {
    pub domain: DomainRoot,
    /// The directory under `path` in which it was built. The cluster that named it may be an earlier one.
    #[serde(rename = "dot_name")]
    pub temporary_name: String,
    /// The token that `dom_md/.sdm` must carry. A domain with another token is refused and not changed.
    pub token: String,
    /// The temporary name of this deletion's own token.
    #[serde(rename = "deletion_dot_name")]
    pub deletion_name: String,
}

/// Lists a domain's contents, whichever cluster of the pool owns it. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectDomain {
    /// Only the path, the id and the pool must match. The nil id selects the only domain under the path.
    pub domain: DomainRoot,
    /// Lists only names after this one. Empty for the first page.
    pub after: String,
    /// Also accepts a domain that belongs to no pool.
    pub free_too: bool,
    /// Read the volumes' `.meta` files too.
    pub volumes: bool,
    /// Compare the catalog that the last detach wrote with the storage.
    pub compare_catalog: bool,
    /// Refuses a detached domain that is not on mounted storage.
    pub requires_mount: bool,
    /// Reads what an attach would adopt, instead of listing all entries.
    pub survey: bool,
    /// As [`AdoptImages::include_changed`], for a survey.
    pub include_changed: bool,
    /// An oVirt pool that the domain may still name.
    pub from_pool: Option<Uuid>,
}

/// Takes a domain over from an earlier cluster of the pool by writing this cluster's id and epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptDomain {
    /// The domain, with the cluster and the epoch that are to be written.
    pub domain: DomainRoot,
    /// The clusters that the domain may be taken from.
    pub from: Vec<Uuid>,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// Writes a new name to a domain's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenameDomain {
    pub domain: DomainRoot,
    /// The name, written as DESCRIPTION (cut to 50 bytes).
    pub description: String,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
    /// As [`CreateDomain::ovirt_checksum`].
    pub ovirt_checksum: bool,
}

/// Initializes lease files that are missing or empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitLeases {
    pub domain: DomainRoot,
    pub files: LeaseFiles,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseFiles {
    /// The lockspace and the domain's own leases.
    Domain {
        io_timeout_s: u16,
        /// An oVirt pool that the domain may still name.
        from_pool: Option<Uuid>,
    },
    Volume {
        placement: Uuid,
        volume: Uuid,
    },
}

/// Releases a domain from its pool. The disks stay in the domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetachDomain {
    pub domain: DomainRoot,
    /// The catalog of the domain's disks, stored for a later attach. If empty, no catalog is stored.
    pub catalog: String,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// Writes one additional section of a domain's catalog before a detach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCatalog {
    pub domain: DomainRoot,
    /// The section number, from 1.
    #[serde(rename = "piece")]
    pub section: u32,
    pub catalog: String,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// Reads one additional section of the catalog of an attached domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCatalog {
    pub domain: DomainRoot,
    /// The section number, from 1.
    #[serde(rename = "piece")]
    pub section: u32,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// Attaches a domain that belongs to no pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachDomain {
    /// The domain, with the pool, cluster and epoch that are to be written.
    pub domain: DomainRoot,
    /// Token of the step, recorded in `dom_md/.sdm`.
    pub token: String,
    /// The domain's new name.
    pub description: String,
    /// Also accepts a domain or disks that sdm did not create.
    pub foreign: bool,
    /// Whether the order runs under the domain lease.
    pub holds_lease: bool,
    /// An oVirt pool that the domain may still name.
    pub from_pool: Option<Uuid>,
    /// The hex BLAKE3 of the catalog that the domain's mark must name. If empty, the mark must name none.
    pub catalog_blake3: String,
    /// As [`CreateDomain::ovirt_checksum`].
    pub ovirt_checksum: bool,
}

/// Makes placements of the next page of the image directories that oVirt created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptImages {
    pub domain: DomainRoot,
    /// Only names after this one. Empty for the first page.
    pub after: String,
    /// Image and volume ids to replace on the storage.
    pub replaced_ids: Vec<Uuid>,
    /// Also reports the directories that differ from the domain's catalog.
    pub include_changed: bool,
    /// The transaction, recorded in each `.sdm`.
    pub transaction: String,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
    /// Whether an earlier attempt may have written without a sync.
    pub is_retry: bool,
}

/// Deletes a domain's whole directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatDomain {
    pub domain: DomainRoot,
    /// The temporary name of this deletion's own token, under `path`.
    #[serde(rename = "dot_name")]
    pub temporary_name: String,
    /// Also deletes entries that the catalog does not know.
    pub unknown_names_too: bool,
    /// The cluster has recorded that the domain is empty, so the empty dot directory can be removed too.
    pub emptied: bool,
}

/// Makes a volume group of empty LUNs. The LUNs are written in place, so every attempt has the same domain id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateBlockDomain {
    pub domain: DomainRoot,
    /// The domain's name.
    pub description: String,
    pub options: BlockOptions,
}

/// Adds empty LUNs to a block domain, and the space by which its LUNs have grown. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtendDomain {
    pub domain: DomainRoot,
    pub devices: Vec<String>,
}

/// Rewrites what is damaged of a block domain's labels, header, volume group and leases. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairDomain {
    pub domain: DomainRoot,
    /// The domain's name.
    pub description: String,
    /// SANLock is on, so hosts may hold the leases, which must stay as they are.
    pub keeps_leases: bool,
}

/// Discards free extents, which the attempt holds as the map of a placement that is never published. Idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardExtents {
    pub domain: DomainRoot,
    pub placement: Uuid,
    pub attempt: Token,
}

/// Completes when this host can no longer read or write the extents of a closed attempt. It never fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseExtents {
    pub domain: DomainRoot,
    pub attempt: Token,
    /// Also waits until the LUNs answer, because a write that has failed may still be on its way until then. Unset if
    /// the domain no longer exists.
    pub probe: bool,
    /// The allocations whose devices must be gone or still be wanted, because guests had them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<Token>,
}

/// Reads one page of the marks and owner records of a block domain, whichever cluster of the pool owns it. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRecords {
    pub domain: DomainRoot,
    /// Lists only placements after this one.
    pub after: Option<Uuid>,
    /// A missing owner record breaks its volume, because the LUNs may be from different instants.
    #[serde(default)]
    pub is_strict: bool,
}

/// Inspects a detached block domain. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectLuns {
    pub inspect: InspectDomain,
    /// All of its LUNs, in any order.
    pub devices: Vec<String>,
}

/// Claims a detached volume group, and writes the records of its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachLuns {
    pub domain: DomainRoot,
    /// The domain's new name.
    pub description: String,
    /// The layout that the inspection has announced. The order is refused if the group now has another one.
    pub layout: BlockLayout,
    /// As in [`AttachDomain`].
    pub catalog_blake3: String,
    pub from_pool: Option<Uuid>,
    pub holds_lease: bool,
    /// The transaction, recorded in each mark.
    pub transaction: String,
    /// If set, the order only makes its checks, and initializes an empty lockspace with this I/O timeout.
    pub prepares_lockspace: Option<u16>,
}
