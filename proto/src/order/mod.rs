//! The work that a worker is given, as plain types. The state derives them, a member sends them as MessagePack with
//! named fields, and the worker executes them. Names and tokens come from the log entry that assigned the work.
//!
//! Builds are mixed during an upgrade, so never rename a field or a variant, and give a new field `#[serde(default)]`.
//!
//! - `assignment`: one attempt, with its order, its stream and its speed limit.
//! - `domain`, `placement`, `live`: the parameters of orders on a whole domain, on one placement and on a running VM.
//! - `backup`: increments, the changes that a sync copies, and the manifest of a replica.
//! - `guests`: the parameters of orders on the volumes of guests in a block domain.
//! - `luns`: the parameters and answers of orders that remove, accept and query LUNs.
//! - `keys`: the parameters of orders on the SCSI reservations of a block domain.
//! - `volume`, `hash`, `lease`: what orders say about volumes, their checksums and their leases.
//! - `resume_point`: what a later attempt needs to resume a copy.
//! - `wire`: assignments and reports in protobuf messages, and the parts of orders that direct calls to a worker carry.

mod assignment;
mod backup;
mod domain;
mod guests;
mod hash;
mod keys;
mod lease;
mod live;
mod luns;
mod placement;
mod resume_point;
mod volume;
#[cfg(feature = "grpc")]
pub mod wire;

pub use assignment::*;
pub use backup::*;
pub use domain::*;
pub use guests::*;
pub use hash::*;
pub use keys::*;
pub use lease::*;
pub use live::*;
pub use luns::*;
pub use placement::*;
pub use resume_point::*;
pub use volume::*;

use crate::location::DomainRoot;
use crate::location::Location;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

/// Stands in for the domain of an order that has none.
static NO_DOMAIN: DomainRoot = DomainRoot {
    location: Location::File { path: String::new(), local: false },
    domain: Uuid::nil(),
    pool: Uuid::nil(),
    cluster: Uuid::nil(),
    epoch: 0,
    extents: None,
    header_offsets: Vec::new(),
    stamps: None,
    floor_permille: None,
    luns: None,
};

/// One order: a step of a transaction, an attempt of a job, or the source side of a pull or an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Verifies that the domain is present and owned by this cluster, and reads its free space. Read-only.
    ProbeDomain(DomainRoot),
    /// Tests the features of the domain's storage with a temporary file.
    ProbeStorage(DomainRoot),
    CreateDomain(CreateDomain),
    /// Creates a placement with empty volumes.
    CreateDisk(CreateDisk),
    /// Creates a placement from existing files, byte for byte (import, move, pull).
    BuildPlacement(BuildPlacement),
    /// Creates a placement layer by layer (snapshot, merge, revert, clone, conversion).
    BuildChain(BuildChain),
    ResizeVolume(ResizeVolume),
    MergeInPlace(MergeInPlace),
    CommitLayer(CommitLayer),
    HashVolume(HashVolume),
    ProjectPlacement(ProjectPlacement),
    SendPlacement(SendPlacement),
    DeletePlacement(DeletePlacement),
    DeleteDomain(DeleteDomain),
    InspectDomain(InspectDomain),
    AdoptDomain(AdoptDomain),
    RenameDomain(RenameDomain),
    InitLeases(InitLeases),
    DetachDomain(DetachDomain),
    WriteCatalog(WriteCatalog),
    ReadCatalog(ReadCatalog),
    AttachDomain(AttachDomain),
    AdoptImages(AdoptImages),
    FormatDomain(FormatDomain),
    RequireNoWriter(RequireNoWriter),
    CheckPlacements(CheckPlacements),
    MeasureLeaves(MeasureLeaves),
    CreateBlockDomain(CreateBlockDomain),
    ExtendDomain(ExtendDomain),
    RepairDomain(RepairDomain),
    ReduceDomain(ReduceDomain),
    AcceptLuns(AcceptLuns),
    QueryLuns(QueryLuns),
    DiscardExtents(DiscardExtents),
    ReleaseExtents(ReleaseExtents),
    ScanRecords(ScanRecords),
    InspectLuns(InspectLuns),
    AttachLuns(AttachLuns),
    /// Undoes the attach of a block domain.
    RestoreGroup(DomainRoot),
    MapVolumes(MapVolumes),
    SealVolume(SealVolume),
    ChangeKeys(ChangeKeys),
    CheckKeys(CheckKeys),
    /// Changes a running VM through libvirt.
    Live(LiveOrder),
    /// Reports that there was nothing to do.
    Noop,
}

impl Order {
    /// The domain that the order changes or reads; for a copy, its target. For logs and for choosing a process.
    pub fn domain(&self) -> &DomainRoot {
        match self {
            Self::ProbeDomain(domain) | Self::ProbeStorage(domain) => domain,
            Self::CreateDomain(order) => &order.domain,
            Self::CreateDisk(order) => &order.placement.domain,
            Self::BuildPlacement(order) => &order.placement.domain,
            Self::BuildChain(order) => &order.placement.domain,
            Self::ResizeVolume(order) => &order.domain,
            Self::MergeInPlace(order) => &order.domain,
            Self::CommitLayer(order) => &order.at.domain,
            Self::HashVolume(order) => &order.at.domain,
            Self::ProjectPlacement(order) => &order.domain,
            Self::SendPlacement(order) => &order.domain,
            Self::DeletePlacement(order) => &order.domain,
            Self::DeleteDomain(order) => &order.domain,
            Self::InspectDomain(order) => &order.domain,
            Self::AdoptDomain(order) => &order.domain,
            Self::RenameDomain(order) => &order.domain,
            Self::InitLeases(order) => &order.domain,
            Self::DetachDomain(order) => &order.domain,
            Self::WriteCatalog(order) => &order.domain,
            Self::ReadCatalog(order) => &order.domain,
            Self::AttachDomain(order) => &order.domain,
            Self::AdoptImages(order) => &order.domain,
            Self::FormatDomain(order) => &order.domain,
            Self::RequireNoWriter(order) => &order.domain,
            Self::CheckPlacements(order) => &order.domain,
            Self::MeasureLeaves(order) => &order.domain,
            Self::CreateBlockDomain(order) => &order.domain,
            Self::ExtendDomain(order) => &order.domain,
            Self::RepairDomain(order) => &order.domain,
            Self::ReduceDomain(order) => &order.domain,
            Self::AcceptLuns(order) => &order.domain,
            Self::QueryLuns(order) => &order.domain,
            Self::DiscardExtents(order) => &order.domain,
            Self::ReleaseExtents(order) => &order.domain,
            Self::ScanRecords(order) => &order.domain,
            Self::InspectLuns(order) => &order.inspect.domain,
            Self::AttachLuns(order) => &order.domain,
            Self::RestoreGroup(root) => root,
            Self::MapVolumes(order) => &order.domain,
            Self::SealVolume(order) => &order.domain,
            Self::ChangeKeys(order) => &order.domain,
            Self::CheckKeys(order) => &order.domain,
            Self::Live(order) => order.domains().next().unwrap_or(&NO_DOMAIN),
            Self::Noop => &NO_DOMAIN,
        }
    }

    /// Every domain that the order touches, with repetitions.
    pub fn domains(&self) -> Vec<&DomainRoot> {
        match self {
            Self::Live(order) => order.domains().collect(),
            Self::BuildPlacement(BuildPlacement { source: Source::Local(at), .. }) => vec![self.domain(), &at.domain],
            Self::BuildChain(order) => {
                let sources = order.source.iter().chain(order.changes().map(|changes| &changes.source));
                let placements = sources.map(|source| &source.at).chain(order.linked_placements());
                std::iter::once(self.domain()).chain(placements.map(|at| &at.domain)).collect()
            }
            Self::Noop => Vec::new(),
            _ => vec![self.domain()],
        }
    }

    /// The placements whose volumes an assigned order reads or writes, with their domains. One that it writes is first.
    pub fn placements_mut(&mut self) -> Vec<(&mut DomainRoot, Uuid)> {
        fn new(placement: &mut NewPlacement) -> (&mut DomainRoot, Uuid) {
            (&mut placement.domain, placement.placement)
        }
        fn local(at: &mut LocalPlacement) -> (&mut DomainRoot, Uuid) {
            (&mut at.domain, at.placement)
        }
        match self {
            Self::BuildPlacement(BuildPlacement { placement, source: Source::Local(at), .. }) => {
                vec![new(placement), local(at)]
            }
            Self::BuildChain(BuildChain { placement, source, layers, .. }) => {
                let mut placements = vec![new(placement)];
                placements.extend(source.as_mut().map(|source| local(&mut source.at)));
                for layer in layers {
                    if let LayerSource::Changes(changes) = layer {
                        placements.push(local(&mut changes.source.at));
                    } else if let LayerSource::LinkCopy(at) = layer {
                        placements.push(local(at));
                    }
                }
                placements
            }
            Self::CreateDisk(CreateDisk { placement, .. }) | Self::BuildPlacement(BuildPlacement { placement, .. }) => {
                vec![new(placement)]
            }
            Self::CommitLayer(order) => vec![local(&mut order.at)],
            Self::HashVolume(order) => vec![local(&mut order.at)],
            Self::ResizeVolume(ResizeVolume { domain, placement, .. })
            | Self::MergeInPlace(MergeInPlace { domain, placement, .. })
            | Self::ProjectPlacement(ProjectPlacement { domain, placement, .. })
            | Self::SendPlacement(SendPlacement { domain, placement, .. })
            | Self::DiscardExtents(DiscardExtents { domain, placement, .. })
            | Self::DeletePlacement(DeletePlacement { domain, placement: Some(placement), .. }) => {
                vec![(domain, *placement)]
            }
            Self::Live(order) => {
                let chains =
                    order.disks.iter_mut().flat_map(|disk| std::iter::once(&mut disk.old).chain(&mut disk.new));
                chains.map(|chain| (&mut chain.domain, chain.placement)).collect()
            }
            // A member sends these with their extents, and assigns none of them.
            Self::CheckPlacements(_) | Self::MeasureLeaves(_) | Self::RequireNoWriter(_) => Vec::new(),
            Self::DeletePlacement(_)
            | Self::ProbeDomain(_)
            | Self::ProbeStorage(_)
            | Self::CreateDomain(_)
            | Self::DeleteDomain(_)
            | Self::InspectDomain(_)
            | Self::AdoptDomain(_)
            | Self::RenameDomain(_)
            | Self::InitLeases(_)
            | Self::DetachDomain(_)
            | Self::WriteCatalog(_)
            | Self::ReadCatalog(_)
            | Self::AttachDomain(_)
            | Self::AdoptImages(_)
            | Self::FormatDomain(_)
            | Self::CreateBlockDomain(_)
            | Self::ExtendDomain(_)
            | Self::RepairDomain(_)
            | Self::ReduceDomain(_)
            | Self::AcceptLuns(_)
            | Self::QueryLuns(_)
            | Self::ReleaseExtents(_)
            | Self::ScanRecords(_)
            | Self::InspectLuns(_)
            | Self::AttachLuns(_)
            | Self::RestoreGroup(_)
            | Self::MapVolumes(_)
            | Self::ChangeKeys(_)
            | Self::CheckKeys(_)
            | Self::SealVolume(_)
            | Self::Noop => Vec::new(),
        }
    }

    /// Sets whether the order may omit BLAKE3. See [`Verification`].
    pub fn set_digest_only(&mut self, digest_only: bool) {
        match self {
            Self::BuildPlacement(BuildPlacement { placement, .. }) | Self::BuildChain(BuildChain { placement, .. }) => {
                for spec in &mut placement.volumes {
                    spec.verification.digest_only = digest_only;
                }
            }
            Self::SendPlacement(order) => order.digest_only = digest_only,
            Self::HashVolume(order) => order.digest_only = digest_only,
            _ => {}
        }
    }

    /// The placement that the order creates.
    pub fn new_placement(&self) -> Option<&NewPlacement> {
        match self {
            Self::CreateDisk(CreateDisk { placement, .. })
            | Self::BuildPlacement(BuildPlacement { placement, .. })
            | Self::BuildChain(BuildChain { placement, .. }) => Some(placement),
            _ => None,
        }
    }

    /// The placement that the order copies data into, if a later attempt can resume that.
    pub fn resumable_placement(&self) -> Option<&NewPlacement> {
        match self {
            Self::BuildPlacement(order) => Some(&order.placement),
            Self::BuildChain(order) if !self.is_short() => Some(&order.placement),
            _ => None,
        }
    }

    /// The checkpoint whose files the order takes over.
    pub fn resume_point(&self) -> Option<&ResumePoint> {
        match self {
            Self::BuildPlacement(BuildPlacement { resume, .. }) | Self::BuildChain(BuildChain { resume, .. }) => {
                resume.as_ref().filter(|point| point.volumes().next().is_some())
            }
            _ => None,
        }
    }

    /// Sets the point from which the order continues.
    #[must_use]
    pub fn resumed(mut self, point: Option<ResumePoint>) -> Self {
        if let Self::BuildPlacement(BuildPlacement { resume, .. })
        | Self::BuildChain(BuildChain { resume, .. })
        | Self::SendPlacement(SendPlacement { resume, .. }) = &mut self
        {
            *resume = point;
        }
        self
    }

    /// Whether the order is quick enough to share the domain's I/O process. Other orders get a process of their own.
    pub fn is_short(&self) -> bool {
        // Preallocation may have to write every block, and a LUN has no holes.
        let is_filled =
            |format, preallocated| preallocated || (format == VolumeFormat::Raw && self.domain().location.is_block());
        match self {
            Self::CreateDisk(order) => {
                !order.placement.volumes.iter().any(|spec| is_filled(spec.format, spec.preallocated))
            }
            Self::ResizeVolume(order) => !is_filled(order.leaf.format, order.leaf.preallocated),
            Self::CreateBlockDomain(_) | Self::ExtendDomain(_) | Self::RepairDomain(_) | Self::SealVolume(_) => false,
            Self::ReduceDomain(_) | Self::AcceptLuns(_) => false,
            Self::AttachLuns(_) | Self::RestoreGroup(_) | Self::ChangeKeys(_) | Self::DiscardExtents(_) => false,
            Self::DeletePlacement(order) => {
                order.domain.extents.as_ref().is_none_or(|extents| extents.is_deletion_short())
            }
            Self::DetachDomain(order) => !order.domain.location.is_block(),
            Self::BuildChain(order) => {
                let is_short = |(layer, spec): (&LayerSource, &VolumeSpec)| match layer {
                    LayerSource::Link => true,
                    LayerSource::Fresh | LayerSource::Mirror => !is_filled(spec.format, spec.preallocated),
                    LayerSource::Bytes { .. }
                    | LayerSource::LinkCopy(_)
                    | LayerSource::Flatten { .. }
                    | LayerSource::Changes(_)
                    | LayerSource::Received(_) => false,
                };
                order.repair.is_none() && order.layers.iter().zip(&order.placement.volumes).all(is_short)
            }
            Self::BuildPlacement(_) | Self::HashVolume(_) | Self::SendPlacement(_) => false,
            Self::MergeInPlace(_) | Self::CommitLayer(_) => false,
            // It waits for libvirt, and a suspended guest must not depend on a domain's other work.
            Self::Live(_) => false,
            _ => true,
        }
    }
}
