//! Implements the operations on disks for a block domain, within the maps that the order carries.

use super::delete::require_successor;
use super::formats::mark::mark_area;
use super::formats::stamp::read_stamp;
use super::formats::stamp::write_stamp;
use super::guests::devices::ask;
use super::guests::devices::table_of;
use super::guests::switch_mark::BlockSwitchMark;
use super::records::Records;
use crate::domain::VolumeChange;
use crate::domain::stamps;
use sdm_host_io::mapper::Request;
use sdm_proto::guests::SealedVolume;
use sdm_proto::guests::device_name;
use sdm_proto::order::DiscardExtents;
use sdm_proto::order::SealVolume;
use sdm_proto::stamp::Stamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

use sdm_proto::block::LunFaultKind;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordPage;
use sdm_proto::storage::Mount;
use sdm_proto::token::Token;
use tonic::async_trait;
use uuid::Uuid;

use super::BLOCK_BYTES;
use super::VolumeError;
use super::attempt::BlockAttempt;
use super::delete::delete_placement;
use super::disposal::discard_free_extents;
use super::extent_file::Access;
use super::extent_file::ExtentFile;
use super::formats::mark::MarkSlot;
use super::formats::owner_record::Creator;
use super::formats::slot::Slot;
use super::formats::slot::write_metadata;
use super::lease::ensure_lease;
use super::listing::inspection_page;
use super::listing::record_page;
use super::projection::project_placement;
use super::scan::Scan;
use super::volume_context::VolumeContext;
use crate::domain::Attempt;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::DomainKind;
use crate::domain::MetaTarget;
use crate::domain::PlacementMark;
use crate::domain::SwitchMark;
use crate::domain::Winner;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::lifecycle::probe::find_faults;
use crate::domain::block::lifecycle::repair::find_damage;
use crate::domain::check::check_placements;
use crate::domain::measure::leaf_sizes;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::Space;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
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
use sdm_host_io::order::ScanRecords;
use sdm_host_io::order::VolumeReport;
use sdm_proto::location::DomainRoot;

/// The open volumes, by domain and allocation. A file's length and gaps are in memory until a sync, so all users of a
/// volume must share one `ExtentFile`.
type OpenFiles = Arc<Mutex<BTreeMap<(Uuid, Token), Arc<ExtentFile>>>>;

/// The block domains of one order.
pub struct BlockDomains<'s, S> {
    pub(super) storage: &'s S,
    pub(super) volume_context: VolumeContext,
    files: OpenFiles,
}

impl<'s, S: Storage> BlockDomains<'s, S> {
    pub fn new(storage: &'s S, context: &mut OrderContext) -> Self {
        Self { storage, volume_context: VolumeContext::new(context), files: OpenFiles::default() }
    }

    pub async fn seal(&self, order: &SealVolume) -> Result<SealedVolume, DomainError> {
        super::guests::seal::seal_volume(&Luns::open(self.storage, &order.domain).await?, &self.volume_context, order)
    }

    pub async fn discard(&self, order: &DiscardExtents) -> Result<DeletionReport, DomainError> {
        discard_free_extents(&Luns::open(self.storage, &order.domain).await?, &self.volume_context, order)
    }

    /// Reads one page of the marks and owner records. The domain need not belong to this cluster.
    pub async fn scan(&self, order: &ScanRecords) -> Result<RecordPage, DomainError> {
        let luns = Luns::open_in_pool(self.storage, &order.domain).await?;
        let scan = Scan::read(luns, &self.volume_context)?;
        Ok(record_page(&if order.is_strict { scan.strict() } else { scan }, order.after))
    }
}

#[async_trait]
impl<S: Storage> DomainKind for BlockDomains<'_, S> {
    async fn open(&self, root: &DomainRoot) -> Result<Box<dyn Domain>, DomainError> {
        let luns = Luns::open(self.storage, root).await?;
        Ok(Box::new(BlockDomain {
            luns,
            root: root.clone(),
            volume_context: self.volume_context.clone(),
            files: self.files.clone(),
        }))
    }

    async fn list(&self, order: &InspectDomain) -> Result<InspectionPage, DomainError> {
        let luns = Luns::open_in_pool(self.storage, &order.domain).await?;
        inspection_page(&Scan::read(luns, &self.volume_context)?, order)
    }
}

pub(super) struct BlockDomain {
    pub luns: Luns,
    pub root: DomainRoot,
    pub volume_context: VolumeContext,
    files: OpenFiles,
}

impl BlockDomain {
    pub fn maps(&self) -> impl Iterator<Item = &PlacementMap> {
        self.root.extents.iter().flat_map(|extents| &extents.maps)
    }

    pub fn map(&self, placement: Uuid) -> Result<&PlacementMap, DomainError> {
        let map = self.maps().find(|map| map.placement == placement);
        map.ok_or_else(|| DomainError::PlacementMissing(placement.to_string()))
    }

    pub fn mapped(&self, placement: Uuid, volume: Uuid) -> Result<&MappedVolume, DomainError> {
        let mapped = self.map(placement)?.volumes.iter().find(|mapped| mapped.allocation.volume == volume);
        mapped.ok_or_else(|| StorageError::of_kind("open", volume.to_string(), StorageErrorKind::NotFound).into())
    }

    pub fn file(&self, mapped: &MappedVolume) -> Result<Arc<ExtentFile>, DomainError> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (self.root.domain, mapped.allocation.id);
        if let Some(file) = files.get(&key) {
            return Ok(file.clone());
        }
        let file = Arc::new(ExtentFile::open(&self.luns, &self.volume_context, mapped)?);
        files.insert(key, file.clone());
        Ok(file)
    }

    pub fn create_file(&self, mapped: &MappedVolume, creator: Creator) -> Result<Arc<ExtentFile>, DomainError> {
        let file = Arc::new(ExtentFile::create(&self.luns, &self.volume_context, mapped, creator)?);
        let key = (self.root.domain, mapped.allocation.id);
        self.files.lock().unwrap_or_else(PoisonError::into_inner).insert(key, file.clone());
        Ok(file)
    }
}

/// An empty token accepts any, because the map has led to the mark.
pub(super) fn require_token(mark: &PlacementMark, token: &str) -> Result<(), DomainError> {
    if token.is_empty() || mark.token == token {
        return Ok(());
    }
    let entry = mark.placement.to_string();
    let expected = token.to_owned();
    let found = mark.token.clone();
    Err(DomainError::EvidenceMismatch { entry, expected, found })
}

#[async_trait]
impl Domain for BlockDomain {
    /// Unlimited, because the cluster counts the extents and refuses a request for more.
    async fn space(&self) -> Result<Space, StorageError> {
        let file_system = self.root.domain.to_string();
        Ok(Space {
            lacks_inodes: false,
            total_bytes: 0,
            free_bytes: u64::MAX,
            file_system,
            block_bytes: BLOCK_BYTES as u32,
        })
    }

    /// Reaches every LUN, because a release of extents takes that as proof that earlier writes have ended.
    async fn report(&self) -> Result<DomainReport, DomainError> {
        for (_, lun) in self.luns.present() {
            Area::new(lun, 0, BLOCK_BYTES as u64).read()?;
        }
        // A host without a key must still show that it sees the domain. The storage rejects all of its writes.
        if let Err(error) = self.luns.flush() {
            let is_reservation_conflict = error.source.raw_os_error() == Some(libc::EBADE);
            if !is_reservation_conflict {
                return Err(error.into());
            }
        }
        let Space { file_system, block_bytes, .. } = self.space().await?;
        // Only the cluster knows how much of it is in use.
        let total_bytes = self.luns.layout().total_bytes();
        let lun_faults = find_faults(&self.luns, self.volume_context.run_dir.is_some())?;
        // The cluster prefers other hosts to one that can only read.
        let is_read_only = lun_faults.iter().any(|fault| fault.kind == LunFaultKind::ReadOnly);
        Ok(DomainReport {
            lacks_inodes: false,
            total_bytes,
            free_bytes: total_bytes,
            file_system,
            block_bytes,
            ownership: None,
            mount: is_read_only.then(|| Mount { read_only: true, ..Mount::default() }),
            lun_faults,
            missing_luns: self.luns.missing.iter().map(|position| self.luns.layout.extents_on(*position)).collect(),
            first_lun: Some(self.luns.all[0].path().into()),
        })
    }

    async fn published(&self, order: &NewPlacement) -> Result<Option<Vec<VolumeReport>>, DomainError> {
        let Ok(map) = self.map(order.placement) else { return Ok(None) };
        // A mark without the properties, or a damaged one, is an interrupted write.
        let MarkSlot { mark: Decoded::Valid(mark), properties: Some(_) } = MarkSlot::read_own(&self.luns, map)? else {
            return Ok(None);
        };
        require_token(&mark.origin, &order.token)?;
        mark.origin.require_transaction(&order.transaction)?;
        // The mark may be visible but not yet durable.
        self.luns.flush()?;
        Ok(Some(mark.origin.volumes))
    }

    async fn begin<'a>(&'a self, order: &'a NewPlacement) -> Result<Box<dyn Attempt + 'a>, DomainError> {
        Ok(Box::new(BlockAttempt::begin(self, order)?))
    }

    async fn require_present(&self, placement: Uuid) -> Result<(), DomainError> {
        self.require_placement(placement, "").await.map(drop)
    }

    async fn require_placement(&self, placement: Uuid, token: &str) -> Result<PlacementMark, DomainError> {
        let mark = match MarkSlot::read_own(&self.luns, self.map(placement)?)?.mark {
            Decoded::Valid(mark) => mark.origin,
            Decoded::Damaged => return Err(VolumeError::Damaged(format!("the mark of placement {placement}")).into()),
            Decoded::Empty => return Err(DomainError::PlacementMissing(placement.to_string())),
        };
        require_token(&mark, token)?;
        stamps::follow_order(self, &self.root, placement).await?;
        Ok(mark)
    }

    async fn stamps(&self, placement: Uuid) -> Result<Vec<Stamp>, DomainError> {
        let Some(map) = self.map(placement).ok().filter(|map| map.slot.is_some()) else { return Ok(Vec::new()) };
        Ok(read_stamp(&mark_area(&self.luns, map)?, placement)?.into_iter().collect())
    }

    /// The slot has room for one stamp.
    async fn replace_stamps(&self, placement: Uuid, _old: &[Stamp], new: Stamp) -> Result<(), DomainError> {
        let map = self.map(placement)?;
        MarkSlot::read_own(&self.luns, map)?;
        self.luns.verify_owner()?;
        write_stamp(&mark_area(&self.luns, map)?, placement, new)
    }

    async fn open_volume(&self, placement: Uuid, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        Ok(self.file(self.mapped(placement, volume)?)?)
    }

    async fn change_volume(&self, placement: Uuid, volume: Uuid) -> Result<Arc<dyn DomainFile>, DomainError> {
        let file = self.file(self.mapped(placement, volume)?)?;
        file.allow(Access::Published)?;
        Ok(file)
    }

    /// A LUN does not say which blocks are zero.
    async fn skip_if_empty(&self, _placement: Uuid, _volume: Uuid, _file: &dyn DomainFile) -> Result<(), DomainError> {
        Ok(())
    }

    fn count_users(&self, file: &dyn DomainFile) -> Result<u64, StorageError> {
        Ok(file.stat()?.links)
    }

    async fn measure(&self, leaf: &LeafFile) -> Result<LeafSizes, DomainError> {
        Ok(leaf_sizes(leaf, &*self.open_volume(leaf.placement, leaf.volume).await?)?)
    }

    /// QEMU's image locks hold only for one device node, and libvirt gives each VM its own.
    async fn is_written(&self, placement: Uuid, volume: Uuid) -> Result<bool, DomainError> {
        let name = device_name(self.root.domain, self.mapped(placement, volume)?.allocation.id);
        let devices = ask(self.volume_context.run_dir.as_deref(), &Request::List { prefix: name.clone() })?;
        Ok(devices.iter().any(|device| device.name == name && device.is_open))
    }

    async fn open_before_guest(
        &self,
        placement: Uuid,
        volume: Uuid,
    ) -> Result<Option<Arc<dyn DomainFile>>, DomainError> {
        let mapped = self.mapped(placement, volume)?;
        let record = Records::read(&self.luns, &mapped.allocation)?.verified()?;
        let Some(bytes) = record.before_guest else { return Ok(None) };
        let file: Arc<dyn DomainFile> =
            Arc::new(ExtentFile::new(&self.luns, &self.volume_context, mapped, record.with_length(bytes)));
        Ok(Some(file))
    }

    async fn resize_device(&self, placement: Uuid, volume: Uuid) -> Result<(), DomainError> {
        let (bytes, allocation) = self.file(self.mapped(placement, volume)?)?.bytes_and_allocation()?;
        let name = device_name(self.root.domain, allocation.id);
        let table = table_of(&self.luns, &allocation, bytes);
        Ok(ask(self.volume_context.run_dir.as_deref(), &Request::Load { name, table }).map(drop)?)
    }

    /// A device exists only while the cluster has a grant for it, and the supervisor sees whether it is open.
    async fn require_no_writer(&self, _placement: Uuid) -> Result<(), DomainError> {
        Ok(())
    }

    async fn ensure_lease(&self, placement: Uuid, volume: Uuid, _attempt: &str) -> Result<(), DomainError> {
        ensure_lease(&self.luns, &self.mapped(placement, volume)?.allocation)
    }

    async fn write_metadata(&self, order: &ProjectPlacement) -> Result<(), DomainError> {
        let is_published =
            matches!(MarkSlot::read_own(&self.luns, self.map(order.placement)?)?.mark, Decoded::Valid(_));
        // A repair rebuilds a lost mark, and must not write anything before it has decided to.
        if is_published {
            stamps::follow_order(self, &self.root, order.placement).await?;
        }
        project_placement(self, order)
    }

    async fn record_change(
        &self,
        target: MetaTarget<'_>,
        volume: Uuid,
        change: VolumeChange,
    ) -> Result<(), DomainError> {
        let slot = self.mapped(target.placement, volume)?.allocation.slot;
        if let Some(mut metadata) = Slot::read(&self.luns, slot)?.metadata
            && metadata.apply(change)
        {
            self.luns.verify_owner()?;
            write_metadata(&self.luns, slot, &metadata)?;
        }
        Ok(self.luns.flush()?)
    }

    async fn stage_switch(
        self: Box<Self>,
        placement: Uuid,
        wanted: Winner,
        _attempt: &str,
    ) -> Result<Box<dyn SwitchMark>, DomainError> {
        self.require_present(placement).await?;
        Ok(Box::new(BlockSwitchMark { slot: mark_area(&self.luns, self.map(placement)?)?, placement, wanted }))
    }

    async fn check(&self, order: &CheckPlacements, context: &OrderContext) -> Result<Option<CheckReport>, DomainError> {
        let mut report = check_placements(self, order, context).await?;
        // The check of a domain begins with an empty batch.
        if order.ownership && order.placements.is_empty() {
            report.domain_findings = find_damage(&self.luns)?;
        }
        Ok((!context.cancel.is_set()).then_some(report))
    }

    async fn delete(&self, order: &DeletePlacement) -> Result<DeletionReport, DomainError> {
        if let Some(successor) = self.root.extents.as_ref().and_then(|extents| extents.successor.as_ref()) {
            require_successor(&self.luns, successor)?;
        }
        let Some(map) = order.placement.and_then(|placement| self.map(placement).ok()) else {
            return Ok(DeletionReport::default());
        };
        if let Decoded::Valid(mark) = MarkSlot::read(&self.luns, map)?.mark
            && mark.origin.placement == map.placement
            && let Some(transaction) = &order.transaction
        {
            mark.origin.require_transaction(transaction)?;
        }
        stamps::follow_order(self, &self.root, map.placement).await?;
        delete_placement(&self.luns, &self.volume_context, map, order.erases_foreign_records)
    }
}
