//! The catalog rows that a detach writes to a domain, so that another cluster can attach it. They are written before
//! they leave the catalog, in sections if they do not fit into one command.

use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::domain_spec::DomainContents;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use serde::Deserialize;
use serde::Serialize;

/// The newest format version. Readers refuse a higher one. From version 2 on, a detach removes the marks from the image
/// directories, and an attach writes them again.
pub const DOMAIN_CATALOG_VERSION: u32 = 2;

/// The catalog stored on a detached domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainCatalog {
    pub version: u32,
    /// The pool that detached the domain.
    pub pool: PoolId,
    pub cluster: ClusterId,
    /// The epoch at the detach.
    pub epoch: u64,
    pub domain: DomainId,
    /// The entry that began the detach. It differs between detaches and is the same for all attempts of one.
    #[serde(default)]
    pub detached_at: u64,
    /// The domain's name at the detach.
    pub name: Name,
    /// The rows of this section.
    pub contents: DomainContents,
    /// The section number. Section 0 is the head, which is written last and whose hash is in the domain's mark.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    #[serde(rename = "piece")]
    pub section: u32,
    /// In the head, the number of further sections.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    #[serde(rename = "pieces")]
    pub sections: u32,
}

/// Progress of writing or reading a domain's catalog.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Handover {
    /// The section that the current step writes or reads. For the head, the number of sections written before it.
    #[serde(rename = "piece")]
    pub section: u32,
    /// The first disk of the section being written; `None` for the head and when reading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<DiskId>,
    /// The attach is being rolled back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gives_back: bool,
    /// Set while an attach adopts oVirt's disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopting: Option<AdoptionProgress>,
}

/// Progress of adopting the image directories of a domain, in the order of their names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AdoptionProgress {
    /// The current page starts after this name.
    pub after: String,
    /// Ids on the current page that the cluster has in another domain. The worker replaces them on the storage.
    pub replaced_ids: Vec<Uuid>,
    /// Entries of `images/` that did not become disks.
    pub skipped: u64,
    /// Whether any id was replaced on an earlier page.
    pub has_replaced_ids: bool,
    /// Disks of the domain's catalog whose directories are gone. Set from level 9 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub deleted: u64,
}

impl Txn {
    /// Whether the remaining steps only read catalog sections.
    #[must_use]
    pub fn reads_catalog(&self) -> bool {
        self.hands_over_to_us(false) && self.adoption_progress().is_none()
    }

    #[must_use]
    pub fn adoption_progress(&self) -> Option<&AdoptionProgress> {
        self.handover()?.adopting.as_ref()
    }

    /// Whether the transaction is rolling back a partial attach by releasing the domain's mark.
    #[must_use]
    pub fn gives_back(&self) -> bool {
        self.hands_over_to_us(true)
    }

    fn hands_over_to_us(&self, gives_back: bool) -> bool {
        let handover = self.handover().filter(|handover| handover.gives_back == gives_back);
        handover.is_some() && matches!(self.spec, Spec::Domain(DomainChange::Attach(_)))
    }
}
