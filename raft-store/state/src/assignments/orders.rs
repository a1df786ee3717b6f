//! The orders that a worker can be given.

use super::live::LiveOrder;
use crate::plan::blueprint::Layer;
use crate::tables::catalog::Volume;
use crate::tables::domain_catalog::DomainCatalog;
use crate::tables::txn::domain_spec::Adoption;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::location::Location;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::Uuid;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::token::Token;

/// The location of a domain, for a worker.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    /// Also the name of the domain's directory.
    pub domain: DomainId,
    pub location: Location,
}

/// A placement that is to be built.
#[derive(Clone, Debug, PartialEq)]
pub struct NewPlacement {
    pub target: Target,
    /// Also the final directory name.
    pub placement: PlacementId,
    pub disk: DiskId,
    /// The disk's name.
    pub description: String,
    /// The user's description of the disk.
    pub disk_description: String,
    pub disk_type: DiskType,
    pub template: bool,
}

/// The storage operation of an assignment.
#[derive(Clone, Debug, PartialEq)]
pub enum Order {
    /// Make a domain.
    CreateDomain { target: Target, ownership: OwnershipRequest, name: String },
    /// Make an empty disk.
    CreateDisk { new: NewPlacement, volumes: Vec<Volume> },
    /// Copy a placement.
    Copy { new: NewPlacement, volumes: Vec<Volume>, source_placement: PlacementId, source: CopySource },
    /// Receive a volume's data from a client.
    Receive {
        new: NewPlacement,
        /// The volume, with the file's length.
        volume: Volume,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
    /// Send a volume's data to a client.
    Send {
        source: Target,
        placement: PlacementId,
        volume: Volume,
        /// The chain to flatten into one image, root first. If empty, the volume's file is sent.
        chain: Vec<Volume>,
        /// Whether that image is qcow2 instead of raw.
        qcow2: bool,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
    /// Serve a placement to the worker that pulls it.
    ServeSource {
        source: Target,
        placement: PlacementId,
        volumes: Vec<Volume>,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
    /// Delete garbage.
    Delete {
        target: Target,
        garbage: Token,
        /// The cluster that created what is deleted. Names on the storage derive from it and from the tokens.
        cluster: ClusterId,
        /// The published name, if it can have one.
        placement: Option<PlacementId>,
        /// The token that the placement's mark must carry.
        made_by: Token,
        /// The names refer to the domain's own directory.
        whole_domain: bool,
        /// The volumes that may be deleted; empty when the placement's mark has to list them.
        volumes: Vec<VolumeId>,
        /// Those of `volumes` that a disk in this domain still uses, so that a guest may have them open.
        live_volumes: Vec<VolumeId>,
        /// The volumes that no other placement names. `None` if that is known only once other garbage is gone.
        released: Option<Vec<VolumeId>>,
    },
    /// Check and hash one volume. The worker compares the hash if `volume` has one.
    Hash {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        volume: Volume,
    },
    /// Build a placement with a separate source for each layer.
    Build {
        new: NewPlacement,
        /// The source placement; `None` if every layer is new.
        source: Option<BuildSource>,
        /// The target chain, root first.
        layers: Vec<Layer>,
        /// The volumes that other disks in this domain also use.
        shared: Vec<VolumeId>,
        /// A linked volume whose parent changes. Its header is rewritten first, in place.
        rebase: Option<VolumeId>,
        /// A dirty volume of the source whose refcounts are rebuilt first, in place.
        repair: Option<VolumeId>,
        /// Whether a running VM uses the source.
        under_guest: bool,
    },
    /// Run one stage of a transaction on a running VM.
    Live(Box<LiveOrder>),
    /// Merge the second-to-last volume into the last one, in place.
    Merge {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        disk: DiskId,
        /// The chain, root first, up to the volume that is written.
        volumes: Vec<Volume>,
        /// Write nothing; only flush what earlier attempts wrote.
        settle_only: bool,
        /// Whether another placement may name the volume that is written.
        shared: bool,
    },
    /// Grow the leaf in place.
    Resize {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        /// The leaf as it is recorded now.
        volume: Volume,
        /// Virtual size in bytes; it can never shrink.
        new_size: u64,
        /// Whether another placement may name the volume that is written.
        shared: bool,
    },
    /// Rewrite the `.meta` files of a published placement.
    Project {
        target: Target,
        placement: PlacementId,
        /// The token that the placement's mark must carry.
        made_by: Token,
        disk: DiskId,
        /// The disk's name.
        description: String,
        /// The user's description of the disk.
        disk_description: String,
        template: bool,
        /// The chain, root first.
        volumes: Vec<Volume>,
        /// The volumes that other disks in this domain also use.
        shared: Vec<VolumeId>,
    },
    /// Initialize a domain's lockspace and lease files.
    InitLeases { target: Target, io_timeout_s: u32, adoption: Option<Adoption> },
    /// Write a domain's name into its metadata.
    RenameDomain { target: Target, name: String },
    /// Detach a domain and store its catalog for a later attach.
    DetachDomain { target: Target, catalog: Box<DomainCatalog> },
    /// Write one piece of the catalog of a domain that is being detached.
    WriteCatalog { target: Target, catalog: Box<DomainCatalog> },
    /// Read a piece of the catalog of a domain that was taken over.
    ReadCatalog { target: Target, piece: u32 },
    /// Take over a domain that no cluster has.
    AttachDomain {
        target: Target,
        /// The domain's name in this cluster.
        name: String,
        /// The hex BLAKE3 of the catalog that the domain's mark must name.
        catalog: String,
        adoption: Option<Adoption>,
    },
    /// Read and mark the next page of the image directories that oVirt created.
    AdoptImages {
        target: Target,
        after: String,
        /// Ids to replace on the storage.
        replaced_ids: Vec<Uuid>,
        /// Also report the directories that differ from the domain's catalog.
        include_changed: bool,
    },
    /// Delete the directory of an empty domain.
    FormatDomain {
        target: Target,
        garbage: Token,
        /// The cluster that created what is deleted. Names on the storage derive from it and from the tokens.
        cluster: ClusterId,
        /// An earlier attempt emptied the directory, so only the empty directory remains to be removed.
        emptied: bool,
    },
    /// Report that there was nothing to do.
    Noop,
}

/// The placement that another one is built from.
#[derive(Clone, Debug, PartialEq)]
pub struct BuildSource {
    pub placement: PlacementId,
    /// The source chain, root first.
    pub volumes: Vec<Volume>,
    /// The volumes of the chain that another disk made, such as a clone's template.
    pub foreign: Vec<VolumeId>,
    pub source: CopySource,
}

/// Where a copy reads from.
#[derive(Clone, Debug, PartialEq)]
pub enum CopySource {
    /// A domain that the worker reaches itself.
    Local(Target),
    /// Another worker.
    Pull {
        address: String,
        /// Secret of the stream.
        ticket: Vec<u8>,
    },
}
