//! Hot-unplugs a disk. The guest decides when it releases the device, so the outcome is `Applied` only once QEMU has
//! closed the disk. After any other outcome the disk stays attached, and a later request finds out what has happened.

use std::time::Duration;

use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;

use super::Live;
use super::cause;
use super::step;
use super::stop::POLL;
use super::stop::polls_within;
use super::view::View;
use crate::execute::classify_error::OrderError;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;

/// A guest that supports hot-unplugging needs a few seconds, also with PCIe's five seconds for an operator to cancel.
const TIMEOUT: Duration = Duration::from_secs(30);

impl Live<'_> {
    pub(super) async fn unplug(&self) -> Result<LiveOutcome, OrderError> {
        match self.ask_to_unplug().await {
            Err(OrderError::Refused(cause)) if cause.code == Reason::VmNotRunning => {
                self.await_end_of_run().await?;
                Err(OrderError::Refused(cause))
            }
            outcome => outcome,
        }
    }

    async fn ask_to_unplug(&self) -> Result<LiveOutcome, OrderError> {
        let disk = self.disk()?;
        let mut view = self.view(disk).await?;
        if self.order.only_confirms && !view.device.is_empty() {
            let message = format!("libvirt shows the disk of VM {} again", self.order.vm_name);
            return Ok(LiveOutcome::Unchanged(cause(
                Reason::AlreadyAttached,
                message,
                "to detach it, repeat the command",
            )));
        }
        if view.job.is_some() {
            return Ok(LiveOutcome::Unchanged(self.foreign_job(&view)));
        }
        let device = view.device.clone();
        if !device.is_empty() {
            let call = if view.vm.cdroms.contains_key(&device) {
                Call::ChangeMedium { device: device.clone(), chain: Vec::new() }
            } else {
                Call::DetachDisk { device: device.clone() }
            };
            let refusal = self.try_call(call).await?;
            step("live.unplug.asked")?;
            view = self.view_if_present(disk).await?;
            // The guest may have answered an earlier request just before this one.
            if !view.device.is_empty()
                && let Some(refusal) = refusal
            {
                return Ok(LiveOutcome::Unchanged(refusal));
            }
        }
        for _ in 0..polls_within(TIMEOUT) {
            if view.device.is_empty() {
                if self.is_still_open(disk).await {
                    return Ok(LiveOutcome::Unchanged(self.hidden_disk()));
                }
                self.settle_leases().await?;
                step("live.unplug.released")?;
                return Ok(LiveOutcome::Applied);
            }
            self.wait(POLL).await?;
            view = self.view_if_present(disk).await?;
        }
        let name = shell_word(&self.order.vm_name);
        let seconds = TIMEOUT.as_secs();
        Ok(LiveOutcome::Unchanged(cause(
            Reason::GuestUnresponsive,
            format!(
                "the guest of VM {name} did not release device {device} within {seconds} s, so the disk stays attached"
            ),
            "check that the guest runs and supports hot-unplugging, and unmount the disk in it; then repeat the command, \
             also if the guest has released the device by then",
        )))
    }

    /// The barrier is refused if the device disappears just before it.
    async fn view_if_present(&self, disk: &LiveDisk) -> Result<View, OrderError> {
        match self.view(disk).await {
            Err(OrderError::Refused(cause)) if cause.code == Reason::LibvirtRefused => self.view(disk).await,
            view => view,
        }
    }

    /// libvirt removes a disk from its XML even if QEMU has failed to close it. Unreachable storage must not prevent an
    /// unplug, so only a lock counts.
    async fn is_still_open(&self, disk: &LiveDisk) -> bool {
        let Ok(domain) = self.domains.open(&disk.old.domain).await else { return false };
        let Ok(leaf) = domain.open_volume(disk.old.placement, disk.old.leaf().volume).await else { return false };
        leaf.require_unused(ImageUsers::Writers).is_err_and(|error| error.is(StorageErrorKind::InUse))
    }
}
