//! Grows the leaf of a running VM's disk. libvirt would also shrink it, so the size is read first.

use super::Live;
use super::step;
use super::view::Side;
use super::view::View;
use crate::domain::MetaTarget;
use crate::domain::VolumeChange;
use crate::execute::build::ProgressTracker;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::invalid;
use crate::execute::classify_error::require_size;
use crate::execute::free_space::require_room;
use crate::execute::properties::reserved_file_bytes;
use crate::execute::volumes::open_unlocked;
use crate::execute::volumes::require_whole;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::LiveReport;
use sdm_host_io::order::Refusal;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_host_io::volume::extend_reserved;

impl Live<'_> {
    pub(super) async fn grow(&self) -> Result<LiveReport, OrderError> {
        let disk = self.disk()?;
        let requested = self.order.size;
        if self.order.run_ended {
            return Err(invalid("a disk without a guest is grown by a resize order"));
        }
        require_size(requested)?;
        let chain = &disk.old;
        let leaf = disk.old.leaf();
        let wanted = requested.next_multiple_of(if leaf.qcow2 { 512 } else { RAW_ALIGNMENT });
        let view = self.view(disk).await?;
        if view.side == Side::Unknown {
            // A growth builds nothing, so nothing needs to be kept.
            return Ok(LiveOutcome::Unchanged(self.unknown_chain(disk)).into());
        }
        let mut capacity = self.hypervisor()?.capacity(self.order.vm, view.device.clone()).await?;
        if capacity < wanted {
            if let Some(refusal) = self.truncation(chain, capacity).await? {
                return Ok(LiveOutcome::Unchanged(refusal).into());
            }
            let refusal = self.resize(disk, &view, wanted).await?;
            capacity = self.hypervisor()?.capacity(self.order.vm, view.device.clone()).await?;
            if capacity < wanted {
                let refusal = refusal.ok_or_else(|| invalid("libvirt accepted the size, but shows the old one"))?;
                return Ok(LiveOutcome::Unchanged(refusal).into());
            }
        }
        // QEMU does not sync the new size of a raw file.
        self.sync_leaf(chain).await?;
        let domain = self.domains.open(&chain.domain).await?;
        let placed = MetaTarget { placement: chain.placement, creator: "", attempt: &self.order.attempt };
        if let Err(error) = domain.record_change(placed, leaf.volume, VolumeChange::Grown(capacity)).await {
            // The projection that follows every resize writes the file again.
            tracing::warn!(volume = %leaf.volume, %error, "cannot update the .meta file of a resized volume");
        }
        let mut volumes = self.measure(chain).await;
        let grown = volumes.iter_mut().find(|report| report.volume == leaf.volume);
        let grown = grown.ok_or_else(|| invalid("cannot read the size of the grown volume"))?;
        // An NFS client may have cached the old size.
        grown.virtual_bytes = grown.virtual_bytes.max(capacity);
        let is_padded = !leaf.qcow2 && grown.virtual_bytes == wanted && requested != wanted;
        grown.unrounded_bytes = is_padded.then_some(requested);
        Ok(LiveReport { volumes, ..LiveOutcome::Applied.into() })
    }

    /// A refusal if a raw leaf has lost its end since QEMU measured it. Growing the file would hide that.
    async fn truncation(&self, chain: &LiveChain, capacity: u64) -> Result<Option<Refusal>, OrderError> {
        let leaf = chain.leaf();
        if leaf.qcow2 || leaf.block {
            return Ok(None);
        }
        let file = open_unlocked(&*self.domains.open(&chain.domain).await?, chain.placement, leaf.volume).await?;
        // QEMU rounds the size of a file up to a sector.
        if file.stat()?.bytes.next_multiple_of(512) >= capacity {
            return Ok(None);
        }
        let known = CatalogVolume { volume: leaf.volume, virtual_size: capacity, ..CatalogVolume::default() };
        match require_whole(&known, &*file) {
            Err(OrderError::Refused(refusal)) => Ok(Some(refusal)),
            whole => whole.map(|()| None),
        }
    }

    /// Returns why the disk was not resized.
    async fn resize(&self, disk: &LiveDisk, view: &View, bytes: u64) -> Result<Option<Refusal>, OrderError> {
        if self.order.cancel {
            return Ok(Some(self.cancelled()));
        }
        if view.job.is_some() {
            return Ok(Some(self.foreign_job(view)));
        }
        if needs_reservation(disk, disk.old.leaf()) {
            match self.reserve(&disk.old, disk.old.leaf(), bytes).await {
                Err(OrderError::Refused(refusal)) => return Ok(Some(refusal)),
                reserved => reserved?,
            }
        }
        step("live.grow.reserved")?;
        let refusal = self.try_call(Call::Resize { device: view.device.clone(), bytes }).await?;
        step("live.grow.resized")?;
        Ok(refusal)
    }

    /// Reserves the new blocks before the guest can see them, so that a full domain leaves the size unchanged.
    pub(super) async fn reserve(
        &self,
        chain: &LiveChain,
        leaf: StableVolume,
        virtual_bytes: u64,
    ) -> Result<(), OrderError> {
        let domain = self.domains.open_with(&chain.domain, chain.placement, "").await?;
        let file = domain.change_volume(chain.placement, leaf.volume).await?;
        let present = file.stat()?.bytes;
        let bytes = if leaf.qcow2 { reserved_file_bytes(virtual_bytes)? } else { virtual_bytes };
        require_room(&*domain, bytes.saturating_sub(present)).await?;
        let progress = ProgressTracker::new(self.context, bytes).progress();
        if leaf.qcow2 {
            // Writing zeros is no alternative here, because QEMU may append a cluster at any time.
            if !file.grow(present..bytes)? {
                tracing::warn!(volume = %leaf.volume, "the storage cannot reserve blocks for a qcow2 volume in use");
            }
        } else if !extend_reserved(&*file, bytes, &self.context.cancel, |done| progress(done, bytes))? {
            return Err(OrderError::Stopped);
        }
        (self.context.allocated)(leaf.volume, file.stat()?.bytes.saturating_sub(present));
        file.sync()?;
        Ok(domain.resize_device(chain.placement, leaf.volume).await?)
    }
}

/// Whether the volume must have its new blocks before QEMU grows it. QEMU cannot grow a device.
pub(super) fn needs_reservation(disk: &LiveDisk, layer: StableVolume) -> bool {
    disk.preallocated || (layer.block && !layer.qcow2)
}
