//! Checks the copy of a live move before the guest switches to it. It has been on the storage for the whole mirror, and
//! QEMU does not notice what other programs do to it.

use sdm_proto::reason::Reason;

use super::Live;
use super::new_chain;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::refused;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::volume::qcow2::read_virtual_bytes;

impl Live<'_> {
    pub(super) async fn require_intact_copy(&self, disk: &LiveDisk) -> Result<(), OrderError> {
        let new = new_chain(disk)?;
        let leaf = new.leaf();
        let is_commit = disk.old.layers.contains(&leaf);
        if is_commit || leaf.block {
            return Ok(());
        }
        let domain = self.domains.open(&new.domain).await?;
        let damaged = |volume| {
            let message = format!("another program has changed or replaced the copy of volume {volume}");
            let hint = "the disk is unchanged; find out what else writes to the target, and repeat the command";
            Err(refused(Reason::BlockJobFailed, message, hint))
        };
        for frozen in new.layers.iter().filter(|layer| **layer != leaf) {
            if domain.has_changed(new.placement, frozen.volume).await? {
                return damaged(frozen.volume);
            }
        }
        // QEMU's lock shows that the path still leads to the file that QEMU writes.
        if !domain.is_written(new.placement, leaf.volume).await? {
            return damaged(leaf.volume);
        }
        if leaf.qcow2 && read_virtual_bytes(&*domain.open_volume(new.placement, leaf.volume).await?)?.is_none() {
            return damaged(leaf.volume);
        }
        Ok(())
    }
}
