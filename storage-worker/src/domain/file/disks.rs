//! Implements the operations on disks for a file domain, in which a placement is a directory.

use super::formats::names::MARK;
use super::placement::stamps::read_stamps;
use super::placement::stamps::replace_stamps;
use crate::domain::stamps;
use sdm_proto::location::FLOOR_PERMILLE;
use sdm_proto::location::floor_bytes;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::ManifestFile;
use sdm_proto::stamp::Stamp;
use std::sync::Arc;
use tonic::async_trait;
use uuid::Uuid;

use super::FileDomain;
use super::audit::ownership::check_ownership;
use super::inspect_domain;
use super::open::report;
use super::placement::attempt::FileAttempt;
use super::placement::attempt::read_mark;
use super::placement::attempt::require_origin;
use super::placement::delete::delete_placement;
use super::placement::empty_volume::skip_if_empty;
use super::placement::stable_names::StableNames;
use super::placement::stable_names::read_manifest;
use super::placement::switch_mark::FileSwitchMark;
use super::placement::write_meta::clear_staged_metadata;
use super::placement::write_meta::project_placement;
use super::placement::write_meta::read_metadata;
use super::placement::writers::require_no_writer;
use super::small_files::lease_files::ensure_volume_lease;
use crate::domain::Attempt;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::DomainKind;
use crate::domain::MetaTarget;
use crate::domain::PlacementMark;
use crate::domain::SwitchMark;
use crate::domain::VolumeChange;
use crate::domain::Winner;
use crate::domain::check::check_placements;
use crate::domain::measure::leaf_sizes;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Space;
use sdm_host_io::driver::Storage;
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
use sdm_host_io::order::VolumeReport;
use sdm_proto::location::DomainRoot;

#[async_trait]
impl<S: Storage> DomainKind for S {
    async fn open(&self, root: &DomainRoot) -> Result<Box<dyn Domain>, DomainError> {
        Ok(Box::new(FileDomain::open(self, root).await?))
    }

    async fn list(&self, order: &InspectDomain) -> Result<InspectionPage, DomainError> {
        inspect_domain(self, order).await
    }
}

#[async_trait]
impl<D: DomainDriver> Domain for FileDomain<D> {
    async fn space(&self) -> Result<Space, StorageError> {
        self.driver().space().await
    }

    fn floor_bytes(&self, total_bytes: u64) -> u64 {
        floor_bytes(total_bytes, self.root().floor_permille.unwrap_or(FLOOR_PERMILLE))
    }

    async fn report(&self) -> Result<DomainReport, DomainError> {
        Ok(DomainReport { mount: self.mount().await.ok(), ..report(self.driver()).await? })
    }

    async fn published(&self, order: &NewPlacement) -> Result<Option<Vec<VolumeReport>>, DomainError> {
        let Some(mark) = self.placement_mark(order.placement).await? else { return Ok(None) };
        require_origin(&self.placement(order.placement)?, &mark, order.placement, &order.token)?;
        mark.require_transaction(&order.transaction)?;
        // The rename may be visible but not yet durable.
        self.finish_publication(order).await?;
        Ok(Some(mark.volumes))
    }

    async fn begin<'a>(&'a self, order: &'a NewPlacement) -> Result<Box<dyn Attempt + 'a>, DomainError> {
        Ok(Box::new(FileAttempt::begin(self, order).await?))
    }

    fn require_same_storage(&self) -> Result<(), DomainError> {
        if self.driver().is_at_its_path()? {
            return Ok(());
        }
        Err(DomainError::StorageReplaced(self.root().path().to_owned()))
    }

    async fn require_present(&self, placement: Uuid) -> Result<(), DomainError> {
        let directory = self.placement(placement)?;
        let found = self.driver().stat(&directory).await?;
        found.map(drop).ok_or_else(|| DomainError::PlacementMissing(directory.to_string()))
    }

    async fn require_placement(&self, placement: Uuid, token: &str) -> Result<PlacementMark, DomainError> {
        let directory = self.placement(placement)?;
        let read_stamps = stamps::read_for_order(self, self.root(), placement);
        let (mark, found) = self.driver().overlap().both(read_mark(self, &directory), read_stamps).await;
        let mark = mark?.ok_or_else(|| DomainError::PlacementMissing(directory.to_string()))?;
        if token.is_empty() {
            self.require_derived(&directory, &mark, placement)?;
        } else {
            require_origin(&directory, &mark, placement, token)?;
        }
        stamps::follow_order_with(self, self.root(), placement, found?).await?;
        Ok(mark)
    }

    async fn stamps(&self, placement: Uuid) -> Result<Vec<Stamp>, DomainError> {
        read_stamps(self.driver(), &self.placement(placement)?).await
    }

    async fn replace_stamps(&self, placement: Uuid, old: &[Stamp], new: Stamp) -> Result<(), DomainError> {
        replace_stamps(self.driver(), &self.placement(placement)?, old, new).await
    }

    async fn has_changed(&self, placement: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        let directory = self.placement(placement)?;
        // The mark is written after the volumes, by the same storage's clock.
        let mark = self.driver().stat(&directory.join(MARK)?).await?;
        let file = self.driver().stat(&directory.join(&volume.to_string())?).await?;
        // A shared file may have come from another storage with its time.
        Ok(mark.zip(file).is_none_or(|(mark, file)| file.links == 1 && file.modified > mark.modified))
    }

    async fn open_volume(&self, placement: Uuid, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        self.open_in(&self.placement(placement)?, volume, OpenHow::READ_VOLUME).await
    }

    async fn manifest_files(&self, placement: Uuid) -> Result<Vec<ManifestFile>, DomainError> {
        let path = self.placement(placement)?.join(MANIFEST_FILE)?;
        Ok(read_manifest(self.driver(), &path).await?.map(|manifest| manifest.files).unwrap_or_default())
    }

    async fn has_stable_name(&self, placement: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        match StableNames::of(self, placement).await? {
            Some(names) => names.has_name(volume).await,
            None => Ok(false),
        }
    }

    async fn withdraw_file(&self, placement: Uuid, volume: Uuid) -> Result<(), DomainError> {
        match StableNames::of(self, placement).await? {
            Some(names) => names.withdraw(volume).await,
            None => Ok(()),
        }
    }

    async fn withdraw_point(&self, placement: Uuid, volume: Uuid) -> Result<(), DomainError> {
        match StableNames::of(self, placement).await? {
            Some(names) => names.without_point(volume).withdraw(volume).await,
            None => Ok(()),
        }
    }

    async fn restore_stable_names(
        &self,
        placement: Uuid,
        found: &ManifestFile,
        vms: &[String],
    ) -> Result<(), DomainError> {
        match StableNames::of(self, placement).await? {
            Some(names) => names.publish(found, vms).await,
            None => Ok(()),
        }
    }

    async fn change_volume(&self, placement: Uuid, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        self.open_in(&self.placement(placement)?, volume, OpenHow::CHANGE_VOLUME).await
    }

    async fn skip_if_empty(&self, placement: Uuid, volume: Uuid, file: &dyn DomainFile) -> Result<(), DomainError> {
        skip_if_empty(self, placement, volume, file).await
    }

    fn count_users(&self, file: &dyn DomainFile) -> Result<u64, StorageError> {
        Ok(file.stat()?.links)
    }

    async fn measure(&self, leaf: &LeafFile) -> Result<LeafSizes, DomainError> {
        let file = self.open_in(&self.placement(leaf.placement)?, leaf.volume, OpenHow::READ_LIVE_VOLUME).await?;
        Ok(leaf_sizes(leaf, &*file)?)
    }

    async fn require_no_writer(&self, placement: Uuid) -> Result<(), DomainError> {
        require_no_writer(self, placement).await
    }

    async fn ensure_lease(&self, placement: Uuid, volume: Uuid, attempt: &str) -> Result<(), DomainError> {
        ensure_volume_lease(self, placement, volume, attempt).await
    }

    async fn write_metadata(&self, order: &ProjectPlacement) -> Result<(), DomainError> {
        project_placement(self, order).await
    }

    async fn record_change(
        &self,
        target: MetaTarget<'_>,
        volume: Uuid,
        change: VolumeChange,
    ) -> Result<(), DomainError> {
        let directory = self.placement(target.placement)?;
        let mut metadata = match read_metadata(self.driver(), &directory, volume).await {
            Ok(metadata) => metadata,
            Err(DomainError::Corrupt { entry, reason }) => {
                tracing::warn!(entry, reason, "a volume's .meta file is corrupt and will be rewritten");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if metadata.apply(change) {
            clear_staged_metadata(self, &directory).await?;
            self.replace_metadata(&target, volume, &metadata).await?;
        }
        Ok(self.driver().sync_directory(&directory).await?)
    }

    async fn stage_switch(
        self: Box<Self>,
        placement: Uuid,
        wanted: Winner,
        attempt: &str,
    ) -> Result<Box<dyn SwitchMark>, DomainError> {
        Ok(Box::new(FileSwitchMark::stage(*self, placement, wanted, attempt).await?))
    }

    async fn check(&self, order: &CheckPlacements, context: &OrderContext) -> Result<Option<CheckReport>, DomainError> {
        let mut report = check_placements(self, order, context).await?;
        if order.ownership && !context.cancel.is_set() {
            report.domain_findings = check_ownership(self, &order.placements).await?;
        }
        Ok((!context.cancel.is_set()).then_some(report))
    }

    async fn delete(&self, order: &DeletePlacement) -> Result<DeletionReport, DomainError> {
        if let Some(placement) = order.placement {
            stamps::follow_order(self, self.root(), placement).await?;
        }
        delete_placement(self, order).await
    }
}
