//! The rows of block domains: which placement names which allocation, and which hosts know of them (docs/adr/0030).
//!
//! ```text
//! grant ──▶ map ──▶ allocation ──▶ extents and a slot
//! ```
//!
//! A row stays for as long as another one points to it, so no extent is free while a host may still use it.

use crate::tables::shared_storage::leases::Lease;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::shared_storage::reservations::Reservation;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::Disposal;
use sdm_proto::block::ExpectedLuns;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::LunExtents;
use sdm_proto::block::PlacementMap;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::path::Path;

/// What a block domain has besides the fields of every domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BlockDomain {
    pub layout: BlockLayout,
    /// Unset from a restore or an acceptance until the maps have been read from the LUN. Nothing is granted meanwhile.
    pub is_mapped: bool,
    /// Set if lost hosts are fenced by SCSI reservations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<Reservation>,
    /// `None` until an operator changes it. From level 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disposal: Option<Disposal>,
    /// When the array last refused a write for lack of space, on the cluster's clock. From level 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array_full_ms: Option<u64>,
    /// The LUNs that an operator empties. This and the following fields exist from level 10 on (docs/adr/0040).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub draining: Vec<LunExtents>,
    /// The LUNs without which the domain works, because no host has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<LunExtents>,
    /// The evidence that the LUNs are older than the state. Nothing is allocated, collected or repaired while it is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated: Option<Text>,
    /// What that evidence points to. From level 11 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub suspicion: Suspicion,
    /// The last `sdm domain accept`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acceptance: Option<Acceptance>,
}

/// Why LUNs contradict the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Suspicion {
    /// They have something that was deleted.
    #[default]
    Restored,
    /// They only lack records.
    RestoredOrOverwritten,
    /// They lack records and a label, which no restore removes.
    Overwritten,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Acceptance {
    /// Later than the token of every placement that the LUNs had.
    pub token: Token,
    pub stage: AcceptanceStage,
    /// Whether the LUNs had something that the catalog had deleted, so that the disks which they lack are really gone.
    /// From level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_restore: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum AcceptanceStage {
    /// The transaction runs, or was aborted. SANLock is off meanwhile, so that the hosts leave the old lockspace.
    Relabeling {
        sanlock: Option<Sanlock>,
    },
    /// A reconcile drops the old maps, and then reads the new ones.
    Forgetting,
    Reading,
    Done,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainAllocation {
    pub domain: DomainId,
    pub allocation: Allocation,
    /// Set while no reading has compared its data with the volume's checksum, after an acceptance or a repair that
    /// trusts the catalog. From level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unconfirmed: bool,
}

impl DomainAllocation {
    pub(crate) fn new(domain: DomainId, allocation: Allocation) -> Self {
        Self { domain, allocation, is_unconfirmed: false }
    }
}

/// The storage of one placement, from the assignment of the attempt that builds it until its garbage is deleted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExtentMap {
    pub placement: PlacementId,
    pub domain: DomainId,
    /// The position of its mark. `None` for extents that a restore found without a mark.
    pub slot: Option<u32>,
    /// Base first.
    pub allocations: Vec<Token>,
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub reuse: Reuse,
}

/// When the space of a deleted map is used again. Fencing stops a host, but not a write that is already on its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reuse {
    #[default]
    AtOnce,
    /// A host that knew of one of its allocations was fenced, or belongs to the cluster before a restore.
    Last,
    /// It is deleted, and its space counts as free. The row stays until no other space is left.
    Retired,
}

/// The placements of one domain that one host may use for one attempt. It outlives the attempt, until the host has
/// released it or is fenced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// Also the token of the order that releases it.
    pub id: Token,
    pub attempt: Token,
    pub worker: WorkerId,
    /// It may have left the catalog.
    pub domain: DomainId,
    pub location: Location,
    pub placements: Vec<PlacementId>,
    /// The one of them whose volumes may get more extents.
    pub written: Option<PlacementId>,
    /// Why the attempt lacks extents.
    pub shortage: Option<Box<Refusal>>,
    /// Set if the attempt holds a storage lease while it writes.
    pub lease: Option<Lease>,
    /// When, on the cluster's clock.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub failed_releases: u32,
    /// No release is sent before this time; 0 if one may be.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub retry_at_ms: u64,
    /// Set if the grant is for an attachment, and not for an attempt. `attempt` is then the grant's first id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestUse>,
    /// The attempt sends what it reads to a client or a worker. A reservation stops only writes, so it does not end this grant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_sent: bool,
    /// See [`sdm_proto::block::GrantedExtents::successor`]. From level 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<PlacementMap>,
    /// The disk whose metadata the attempt rewrites. Set from level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projected_disk: Option<DiskId>,
}

/// A host's right to map one placement of a disk, or to extend one of its volumes (docs/adr/0031).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct GuestUse {
    pub disk: DiskId,
    pub is_open: bool,
    pub growth: Option<Growth>,
}

/// A thin volume that one host extends. The grant ends when a worker has sealed the volume.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Growth {
    pub allocation: Token,
    /// Whose reserve the extents come from. After it is fenced, the grant goes to another worker.
    pub host: WorkerId,
    pub min_extents: u32,
    pub fence: Fence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fence {
    /// The host seals the volume itself.
    NotFenced,
    /// The grant's worker is fenced, and no other one reaches the domain yet.
    NeedsWorker,
    /// The grant's worker seals it for the fenced host.
    Inherited,
}

/// The extents that one host may give to its thin volumes in one domain. It exists while a `Growth` names the host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reserve {
    pub domain: DomainId,
    pub worker: WorkerId,
    pub extents: ExtentSet,
    /// The entry that last changed `extents`.
    pub revision: Token,
    /// The extents that it should have while the domain has enough. 0 if no volume grows.
    pub target: u32,
    /// The extents that its volumes lack of their minimum, which it gets in addition.
    pub owed: u32,
    /// The host was fenced, so a write of it may still arrive.
    pub is_reused_last: bool,
}

impl Grant {
    #[must_use]
    pub fn growth(&self) -> Option<Growth> {
        self.guest?.growth
    }

    #[must_use]
    pub fn is_open_for_guest(&self) -> bool {
        self.guest.is_some_and(|guest| guest.is_open)
    }
}

impl BlockDomain {
    /// A domain that was created or attached just now.
    #[must_use]
    pub fn new(layout: BlockLayout) -> Self {
        Self {
            layout,
            is_mapped: true,
            reservation: None,
            disposal: None,
            array_full_ms: None,
            draining: Vec::new(),
            missing: Vec::new(),
            outdated: None,
            suspicion: Suspicion::default(),
            acceptance: None,
        }
    }

    pub(crate) fn clear_outdated(&mut self) {
        self.outdated = None;
        self.suspicion = Suspicion::default();
    }

    /// The extents of the draining, missing and removed LUNs.
    #[must_use]
    pub fn closed_extents(&self) -> ExtentSet {
        let luns = self.draining.iter().chain(&self.missing);
        self.union(luns.map(|lun| &lun.extents).chain([&self.layout.removed]))
    }

    /// Workers report the sets, so this leaves out extents that the domain lacks.
    pub(crate) fn union<'a>(&self, sets: impl IntoIterator<Item = &'a ExtentSet>) -> ExtentSet {
        let all = ExtentRange { first: 0, count: self.layout.extents };
        sets.into_iter().flat_map(|set| set.within(all)).collect()
    }

    #[must_use]
    pub fn is_missing(&self, wwid: &str) -> bool {
        self.missing.iter().any(|lun| lun.wwid == wwid)
    }

    /// A draining or missing LUN.
    #[must_use]
    pub fn closed_lun(&self, wwid: &str) -> Option<&LunExtents> {
        self.missing.iter().chain(&self.draining).find(|lun| lun.wwid == wwid)
    }

    /// What an order says about the LUNs. It works without the missing ones that `is_skipped` selects.
    pub fn expected_luns(&self, is_skipped: impl Fn(&LunExtents) -> bool) -> Option<Box<ExpectedLuns>> {
        let first = self.acceptance.and(self.layout.luns.first());
        let expected = ExpectedLuns {
            first_wwid: first.map(|lun| lun.wwid.clone()),
            sought_wwid: self.layout.luns.first().map(|lun| lun.wwid.clone()),
            directories: self
                .layout
                .luns
                .iter()
                .filter_map(|lun| Some(Path::new(&lun.path).parent()?.to_owned()))
                .collect(),
            missing: self.missing.iter().filter(|lun| is_skipped(lun)).map(|lun| lun.wwid.clone()).collect(),
            finds_missing: false,
        };
        (expected != ExpectedLuns::default()).then(|| Box::new(expected))
    }
}
