//! What operations on disks need from a domain, whatever its kind.
//!
//! A *placement* is a chain of volumes under one id. An *attempt* builds one, which is invisible until it is published.
//! A missing volume is a storage error of the kind `NotFound`.

use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::StorageErrorKind;
use sdm_proto::order::ManifestFile;
use sdm_proto::stamp::Stamp;
use std::sync::Arc;

use tonic::async_trait;
use uuid::Uuid;

use super::DomainError;
use super::PlacementMark;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::Space;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::CheckPlacements;
use sdm_host_io::order::CheckReport;
use sdm_host_io::order::DeletePlacement;
use sdm_host_io::order::DeletionReport;
use sdm_host_io::order::DomainReport;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectionPage;
use sdm_host_io::order::LeafFile;
use sdm_host_io::order::LeafSizes;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::ProjectPlacement;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::VolumeReport;
use sdm_proto::location::DomainRoot;

/// Opens and lists the domains of one kind.
#[async_trait]
pub trait DomainKind: Sync {
    /// Opens a domain, and verifies its pool, cluster and epoch.
    async fn open(&self, root: &DomainRoot) -> Result<Box<dyn Domain>, DomainError>;

    /// Reads a domain's owner and one page of its placements. The domain need not belong to this cluster.
    async fn list(&self, order: &InspectDomain) -> Result<InspectionPage, DomainError>;
}

/// An open domain that belongs to this cluster.
#[async_trait]
pub trait Domain: Send + Sync {
    async fn space(&self) -> Result<Space, StorageError>;

    /// The space that jobs leave free.
    fn floor_bytes(&self, _total_bytes: u64) -> u64 {
        0
    }

    async fn report(&self) -> Result<DomainReport, DomainError>;

    /// The recorded result, if this attempt has published its placement already. That is then durable.
    async fn published(&self, order: &NewPlacement) -> Result<Option<Vec<VolumeReport>>, DomainError>;

    /// Begins an attempt, and drops what an earlier run of the same attempt left.
    async fn begin<'a>(&'a self, order: &'a NewPlacement) -> Result<Box<dyn Attempt + 'a>, DomainError>;

    /// Verifies that the domain's path still leads to the storage that was opened, so that others will see the writes.
    fn require_same_storage(&self) -> Result<(), DomainError> {
        Ok(())
    }

    /// Verifies that a placement exists, whoever created it.
    async fn require_present(&self, placement: Uuid) -> Result<(), DomainError>;

    /// Verifies that a published placement was created under `token`. If `token` is empty, the mark must belong to this
    /// pool and derive the placement's id. It also checks and adds the stamps that the order has for the placement, so
    /// that no order can forget them.
    async fn require_placement(&self, placement: Uuid, token: &str) -> Result<PlacementMark, DomainError>;

    /// The stamps of a placement. One that does not exist has none.
    async fn stamps(&self, placement: Uuid) -> Result<Vec<Stamp>, DomainError>;

    /// Durably gives a placement the new stamp instead of the old ones.
    async fn replace_stamps(&self, placement: Uuid, old: &[Stamp], new: Stamp) -> Result<(), DomainError>;

    /// Whether a volume was written, replaced or removed after its placement was published. A LUN cannot tell.
    async fn has_changed(&self, _placement: Uuid, _volume: Uuid) -> Result<bool, DomainError> {
        Ok(false)
    }

    /// Opens a volume of a published placement for reading.
    async fn open_volume(&self, placement: Uuid, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError>;

    /// Opens a volume of a published placement for small changes in place.
    async fn change_volume(&self, placement: Uuid, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError>;

    /// Makes the hole map of an open volume empty if it holds no data. The caller must have locked out writers.
    async fn skip_if_empty(&self, placement: Uuid, volume: Uuid, file: &dyn DomainFile) -> Result<(), DomainError>;

    /// How many placements share an open volume.
    fn count_users(&self, file: &dyn DomainFile) -> Result<u64, StorageError>;

    /// Reads the sizes of a volume that a guest may be writing.
    async fn measure(&self, leaf: &LeafFile) -> Result<LeafSizes, DomainError>;

    /// The files that the placement's manifest lists, if it is a replica's and has one.
    async fn manifest_files(&self, _placement: Uuid) -> Result<Vec<ManifestFile>, DomainError> {
        Ok(Vec::new())
    }

    /// Whether the volume is a replica's file with a stable name, which `count_users` counts too.
    async fn has_stable_name(&self, _placement: Uuid, _volume: Uuid) -> Result<bool, DomainError> {
        Ok(false)
    }

    /// Durably removes the stable name of a replica's file, and its digest from the manifest, before it changes in place.
    async fn withdraw_file(&self, _placement: Uuid, _volume: Uuid) -> Result<(), DomainError> {
        Ok(())
    }

    /// Does what `withdraw_file` does, and also removes the file's point from the manifest.
    async fn withdraw_point(&self, _placement: Uuid, _volume: Uuid) -> Result<(), DomainError> {
        Ok(())
    }

    /// Durably adds the stable names that a replica's placement lacks.
    async fn restore_stable_names(
        &self,
        _placement: Uuid,
        _found: &ManifestFile,
        _vms: &[String],
    ) -> Result<(), DomainError> {
        Ok(())
    }

    /// Whether a QEMU writes the volume. In a block domain, one on this host that only reads it counts too.
    async fn is_written(&self, placement: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        let file = match self.open_volume(placement, volume).await {
            Err(error) if error.is_storage(StorageErrorKind::NotFound) => return Ok(false),
            opened => opened?,
        };
        match file.require_unused(ImageUsers::Writers) {
            Err(error) if error.is(StorageErrorKind::InUse) => Ok(true),
            tested => Ok(tested.map(|()| false)?),
        }
    }

    /// Opens a volume without the extents that were added for a guest, if it has such extents.
    async fn open_before_guest(
        &self,
        _placement: Uuid,
        _volume: Uuid,
    ) -> Result<Option<Arc<dyn DomainFile>>, DomainError> {
        Ok(None)
    }

    /// Shows QEMU the new length of a volume that this order has extended.
    async fn resize_device(&self, _placement: Uuid, _volume: Uuid) -> Result<(), DomainError> {
        Ok(())
    }

    /// Fails if a QEMU writes a volume of the placement. A placement that does not exist has no writer.
    async fn require_no_writer(&self, placement: Uuid) -> Result<(), DomainError>;

    /// Durably initializes a volume's lease, unless that is done.
    async fn ensure_lease(&self, placement: Uuid, volume: Uuid, attempt: &str) -> Result<(), DomainError>;

    /// Makes the metadata of a placement's volumes agree with the order. Idempotent.
    async fn write_metadata(&self, order: &ProjectPlacement) -> Result<(), DomainError>;

    /// Durably records a change in place in a volume's metadata. Corrupt metadata is left for `write_metadata`.
    async fn record_change(
        &self,
        target: MetaTarget<'_>,
        volume: Uuid,
        change: VolumeChange,
    ) -> Result<(), DomainError>;

    /// Prepares a claim of the placement's switch mark. Does all the work that needs space, so that a guest need not
    /// wait for it.
    async fn stage_switch(
        self: Box<Self>,
        placement: Uuid,
        wanted: Winner,
        attempt: &str,
    ) -> Result<Box<dyn SwitchMark>, DomainError>;

    /// Compares placements with the catalog. `None` if the check was cancelled.
    async fn check(&self, order: &CheckPlacements, context: &OrderContext) -> Result<Option<CheckReport>, DomainError>;

    /// Deletes what one token created, published or not. Shared volumes stay for their other users. Idempotent.
    async fn delete(&self, order: &DeletePlacement) -> Result<DeletionReport, DomainError>;
}

#[derive(Debug, Clone, Copy)]
pub enum VolumeChange {
    /// It has this virtual size now.
    Grown(u64),
    /// A commit is about to write this volume's data into it. A cluster that is restored from an older backup learns
    /// from that record that the snapshot is gone.
    CommitOf(Uuid),
}

/// A placement that is being built. No other attempt writes its volumes.
#[async_trait]
pub trait Attempt: Send + Sync {
    /// Creates a volume for a copy.
    async fn create_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError>;

    /// Creates a volume that gets only a few small writes.
    async fn create_empty_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError>;

    /// Makes a volume of a published placement a part of this one too. Returns `false` if the storage cannot.
    async fn share_volume(&self, from: Uuid, volume: Uuid) -> Result<bool, DomainError>;

    /// Opens a volume for small changes in place. They affect every placement that shares it.
    async fn change_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError>;

    /// Makes this attempt the one that a checkpoint leads to.
    fn own_checkpoint(&self, point: ResumePoint) -> ResumePoint;

    /// Takes the volumes of an earlier attempt, so that no other attempt can get them. Returns `false` if one is gone:
    /// that attempt published it, or the collector or another attempt took it.
    async fn take_over(&self, point: &ResumePoint) -> Result<bool, DomainError>;

    /// Opens the volume that an earlier attempt was writing, after all writes of its process have completed.
    async fn resume_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError>;

    /// Has the mark record that QEMU fills the leaf after the placement is published.
    fn set_mirror_target(&self);

    /// Writes each volume's metadata and lease and the mark, and makes them durable together with `unsynced`.
    async fn complete(&self, volumes: &[VolumeReport], unsynced: Vec<Arc<dyn DomainFile>>) -> Result<(), DomainError>;

    /// Publishes the completed placement in one step. After a storage error it may be published but not durable.
    /// Running the same attempt again resolves that.
    async fn publish(self: Box<Self>) -> Result<(), DomainError>;

    /// Frees the space of a refused order.
    async fn discard(self: Box<Self>) -> Result<(), DomainError>;
}

/// A prepared claim of the mark that records whether a guest has switched to a placement. The first claim decides.
#[async_trait]
pub trait SwitchMark: Send + Sync {
    /// Sets the mark unless it is set, and returns what it durably says.
    async fn claim(&self) -> Result<Winner, DomainError>;

    /// Removes what any attempt has prepared. Call it after a claim.
    async fn remove_staged(&self);
}

/// The chain that has every write that the guest saw acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Winner {
    Old,
    New,
}

/// A published placement, and the attempt that writes to it.
#[derive(Debug, Clone, Copy)]
pub struct MetaTarget<'o> {
    pub placement: Uuid,
    /// The token that its mark must carry.
    pub creator: &'o str,
    /// The token of the attempt that writes.
    pub attempt: &'o str,
}
