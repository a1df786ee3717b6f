//! Checks the volumes before a live merge starts.
//!
//! QEMU would drop their dirty bitmaps and internal snapshots without an error. It would also merge a damaged volume,
//! and the checksum that shows the damage would be lost. The worker refuses the merge in these cases.

use super::Live;
use super::merge::Merge;
use crate::execute::classify_error::OrderError;
use crate::execute::verify::verify_source;
use crate::execute::volumes::open_of_any_size;
use crate::execute::volumes::open_unlocked;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::hypervisor::JobKind;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::Progress;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::LayerBitmaps;
use sdm_host_io::volume::qcow2::Qcow2Error;

impl Live<'_> {
    pub(super) async fn check_merge(&self, disk: &LiveDisk, merge: &Merge) -> Result<(), OrderError> {
        let domain = self.domains.open(&disk.old.domain).await?;
        let placement = disk.old.placement;
        let (source, backing) = merge.source();
        if source.qcow2 && !self.order.foreign_volume {
            let file = open_unlocked(&*domain, placement, source.volume).await?;
            match require_nothing_lost(&*file, Backing::of(backing.as_deref()), merge) {
                Err(lost @ Qcow2Error::WouldBeLost { .. }) => return Err(lost.into()),
                // QEMU can change the leaf while it is read.
                Err(_) if source == disk.old.leaf() => {}
                checked => checked?,
            }
        }
        for layer in &disk.old.layers {
            let Some(&(volume, recorded)) = self.order.recorded.iter().find(|(id, _)| *id == layer.volume) else {
                continue;
            };
            let format = if layer.qcow2 { VolumeFormat::Qcow2 } else { VolumeFormat::Raw };
            let known = CatalogVolume { volume, format, recorded, ..Default::default() };
            let file = match domain.open_before_guest(placement, volume).await? {
                Some(file) => file,
                None => open_of_any_size(&*domain, placement, volume).await?,
            };
            verify_source(&file, &known, self.context, || self.heartbeat()).await?;
        }
        Ok(())
    }

    /// Shows that the attempt has not stalled, while QEMU has no job.
    pub(super) fn heartbeat(&self) {
        let bytes = self.copied_bytes.load(std::sync::atomic::Ordering::Relaxed);
        (self.context.progress)(Progress { done_bytes: bytes, total_bytes: bytes });
    }
}

/// Checks the volume that leaves the chain. libvirt carries over only the enabled bitmaps, and only in a commit into
/// qcow2. A bitmap of the same name in a later layer would still look valid, without the lost bits.
fn require_nothing_lost(file: &dyn DomainFile, backing: Backing<'_>, merge: &Merge) -> Result<(), Qcow2Error> {
    let mut head = [0; 72];
    file.read_at(&mut head, 0)?;
    if qcow2::has_snapshots_in(&head) {
        let hint = "stop the VM, and remove them with `qemu-img snapshot -d NAME FILE`";
        return Err(Qcow2Error::WouldBeLost { what: "internal snapshots".to_owned(), hint });
    }
    let keeps_enabled = merge.kind != JobKind::Pull && merge.lower.qcow2;
    LayerBitmaps::read(file, backing)?.require_kept(keeps_enabled)
}
