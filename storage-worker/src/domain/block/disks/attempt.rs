//! Builds a placement in its granted extents, and publishes it by writing its mark.
//!
//! ```text
//!  owner records ──► data ──► zeros, volume records, .meta, leases ──► flush ──► mark ──► flush
//! ```
//! A crash at any point leaves either records without a mark, which the collector clears, or the complete placement.

use std::sync::Arc;
use std::sync::OnceLock;

use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::failpoint;
use tonic::async_trait;
use uuid::Uuid;

use super::VolumeError;
use super::domain::BlockDomain;
use super::extent_file::Access;
use super::formats::mark::DiskProperties;
use super::formats::mark::Mark;
use super::formats::mark::MarkSlot;
use super::formats::mark::mark_area;
use super::formats::owner_record::Creator;
use super::formats::slot::write_metadata;
use super::lease::initialize_lease;
use crate::domain::Attempt;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::block::checksummed::Decoded;
use crate::domain::file::VolumeMetadata;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::VolumeReport;

pub(super) struct BlockAttempt<'d> {
    domain: &'d BlockDomain,
    order: &'d NewPlacement,
    map: &'d PlacementMap,
    creator: Creator,
    /// Encoded by `complete`, because a rebase that cannot be undone may follow.
    mark: OnceLock<Vec<u8>>,
    mirror_target: OnceLock<()>,
}

impl<'d> BlockAttempt<'d> {
    pub fn begin(domain: &'d BlockDomain, order: &'d NewPlacement) -> Result<Self, DomainError> {
        domain.luns.require_labels()?;
        let Ok(map) = domain.map(order.placement) else {
            let shortage = domain.root.extents.as_ref().and_then(|extents| extents.shortage.clone());
            let error = match shortage {
                Some(shortage) => VolumeError::NoExtents(shortage),
                None => VolumeError::BadOrder(format!("placement {} has no extents", order.placement)),
            };
            return Err(error.into());
        };
        let token = order.token.parse().map_err(|error| VolumeError::BadOrder(format!("{error}")))?;
        // An earlier run of this attempt was interrupted while it wrote the mark.
        if MarkSlot::read_own(&domain.luns, map)?.mark != Decoded::Empty {
            mark_area(&domain.luns, map)?.zero()?;
            domain.luns.flush()?;
        }
        let creator = Creator { placement: order.placement, token, cluster: domain.root.cluster };
        Ok(Self { domain, order, map, creator, mark: OnceLock::new(), mirror_target: OnceLock::new() })
    }

    fn mapped(&self, volume: Uuid) -> Result<&'d MappedVolume, DomainError> {
        self.domain.mapped(self.order.placement, volume)
    }

    /// Whether the order's source has the allocation too.
    fn is_shared(&self, mapped: &MappedVolume) -> bool {
        let others = self.domain.maps().filter(|map| map.placement != self.map.placement);
        others.flat_map(|map| &map.volumes).any(|other| other.allocation.id == mapped.allocation.id)
    }

    /// A volume that only this attempt may write.
    fn own(&self, volume: Uuid) -> Result<&'d MappedVolume, DomainError> {
        let mapped = self.mapped(volume)?;
        if self.is_shared(mapped) {
            return Err(VolumeError::BadOrder(format!("the new volume {volume} has the extents of its source")).into());
        }
        Ok(mapped)
    }
}

#[async_trait]
impl Attempt for BlockAttempt<'_> {
    async fn create_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        Ok(self.domain.create_file(self.own(volume)?, self.creator)?)
    }

    async fn create_empty_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        self.create_volume(volume).await
    }

    async fn share_volume(&self, from: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        Ok(self.domain.mapped(from, volume)?.allocation.id == self.mapped(volume)?.allocation.id)
    }

    async fn change_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        let mapped = self.mapped(volume)?;
        let file = self.domain.file(mapped)?;
        if self.is_shared(mapped) {
            file.allow(Access::Published)?;
        }
        Ok(file)
    }

    fn own_checkpoint(&self, point: ResumePoint) -> ResumePoint {
        ResumePoint { temporary_name: self.order.temporary_name(), placement: self.order.placement, ..point }
    }

    async fn take_over(&self, point: &ResumePoint) -> Result<bool, DomainError> {
        let mut files = Vec::new();
        for volume in point.volumes() {
            match self.domain.file(self.own(volume)?) {
                Ok(file) if file.creator()?.placement == point.placement => files.push(file),
                Ok(_) | Err(DomainError::Volume(VolumeError::Damaged(_) | VolumeError::Lost(_))) => return Ok(false),
                Err(error) if error.is_storage(StorageErrorKind::NotFound) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        for file in files {
            file.take_over(self.creator)?;
            file.sync()?;
        }
        // If the owner is unchanged, a restored cluster's scan will see these records. Otherwise this attempt writes no data.
        self.domain.luns.verify_owner()?;
        Ok(true)
    }

    /// The cluster shares the earlier attempt's extents only after its writes have ended.
    async fn resume_volume(&self, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        Ok(self.domain.file(self.own(volume)?)?)
    }

    fn set_mirror_target(&self) {
        let _ = self.mirror_target.set(());
    }

    async fn complete(&self, volumes: &[VolumeReport], _unsynced: Vec<Arc<dyn DomainFile>>) -> Result<(), DomainError> {
        let luns = &self.domain.luns;
        let order = self.order;
        let origin =
            PlacementMark { mirror_target: self.mirror_target.get().is_some(), ..PlacementMark::new(order, volumes) };
        let mark = Mark::new(origin, self.map, &order.volumes)?;
        let properties = DiskProperties::new(order.placement, &order.disk_name, &order.volumes);
        let _ = self.mark.set(mark.encode(&properties)?);
        for (spec, report) in order.volumes.iter().zip(volumes) {
            let mapped = self.mapped(spec.volume)?;
            if self.is_shared(mapped) {
                continue;
            }
            self.domain.file(mapped)?.complete()?;
            let metadata = VolumeMetadata {
                virtual_bytes: report.virtual_bytes,
                created_at_s: order.created_at_s,
                disk_name: order.disk_name.clone(),
                disk_description: order.disk_description.clone(),
                disk_type: order.disk_type.code().to_owned(),
                ..VolumeMetadata::new(luns.domain(), order.placement, spec, None)
            };
            write_metadata(luns, mapped.allocation.slot, &metadata)?;
            initialize_lease(luns, &mapped.allocation)?;
        }
        Ok(luns.flush()?)
    }

    async fn publish(self: Box<Self>) -> Result<(), DomainError> {
        if failpoint::skips("plant.visible-early") {
            return Ok(());
        }
        let luns = &self.domain.luns;
        let mark = self.mark.get().ok_or_else(|| VolumeError::BadOrder("the placement is not complete".to_owned()))?;
        // A restored cluster may have given the slot to another placement.
        luns.verify_owner()?;
        mark_area(luns, self.map)?.write(mark)?;
        Ok(luns.flush()?)
    }

    /// Only the cluster can free extents, after its collector has cleared their records.
    async fn discard(self: Box<Self>) -> Result<(), DomainError> {
        Ok(())
    }
}
