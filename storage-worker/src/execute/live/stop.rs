//! Stops or reboots a VM. A stop commits when the run ends, which the hook and the supervisor report.

use std::time::Duration;

use sdm_proto::failpoint;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;

use super::Live;
use super::cause;
use super::step;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::order::LiveOutcome;

pub(super) const POLL: Duration = Duration::from_millis(250);

/// Longer than the 90 s that systemd gives a service to stop, and shorter than the cluster's time limit for a step.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A guest that is still booting misses the power button, so it is pressed again.
const PRESS_EVERY: Duration = Duration::from_secs(10);

/// A switch or a flush suspends a guest for much less than this.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The supervisor needs a few of its comparisons with libvirt if the hook has missed the end.
const END_WITHIN: Duration = Duration::from_secs(10);

/// How many polls take this long. A test can make the wait short.
pub(super) fn polls_within(time: Duration) -> u32 {
    let time = if failpoint::skips("live.guest.timeout") { time.min(PAUSE_MAX) } else { time };
    u32::try_from(time.as_millis() / POLL.as_millis()).unwrap_or(u32::MAX)
}

impl Live<'_> {
    pub(super) async fn stop(&self) -> Result<LiveOutcome, OrderError> {
        let requested = if self.order.force { self.destroy().await } else { self.shut_down().await };
        match requested {
            Err(OrderError::Refused(cause)) if cause.code == Reason::VmNotRunning => {}
            Ok(LiveOutcome::Applied) => {}
            other => return other,
        }
        self.await_end_of_run().await?;
        Ok(LiveOutcome::Applied)
    }

    /// A reboot leaves no trace in libvirt, and a second one could interrupt the guest's start, so it is never repeated.
    pub(super) async fn reboot(&self) -> Result<LiveOutcome, OrderError> {
        let name = shell_word(&self.order.vm_name);
        if self.order.repeated {
            let message = format!("an interrupted attempt may have asked the guest of VM {name} to reboot");
            let hint = "repeat the command if the guest has not rebooted";
            return Ok(LiveOutcome::Unchanged(cause(Reason::Aborted, message, hint)));
        }
        let _lock = self.lock_guest().await?;
        if self.hypervisor()?.state(self.order.vm).await? != VmState::Running {
            let message = format!("VM {name} is paused, so its guest cannot reboot");
            let hint = format!("sdm vm resume {}", self.order.vm);
            return Ok(LiveOutcome::Unchanged(cause(Reason::GuestPaused, message, hint)));
        }
        Ok(self.try_call(Call::Reboot).await?.map_or(LiveOutcome::Applied, LiveOutcome::Unchanged))
    }

    async fn destroy(&self) -> Result<LiveOutcome, OrderError> {
        self.call(Call::Destroy).await?;
        step("live.stop.asked")?;
        Ok(LiveOutcome::Applied)
    }

    /// Fails with VM_NOT_RUNNING when the guest has shut down.
    async fn shut_down(&self) -> Result<LiveOutcome, OrderError> {
        let name = shell_word(&self.order.vm_name);
        let id = self.order.vm;
        let force = format!("power it off, which loses what the guest has not written: sdm vm stop {id} --force");
        let mut running = 0;
        let mut paused = 0;
        for _ in 0..polls_within(TIMEOUT) {
            // libvirtd may still execute the call of an earlier attempt.
            let may_have_pressed = running > 0 || self.order.repeated;
            if self.hypervisor()?.state(id).await? == VmState::Running {
                if running % polls_within(PRESS_EVERY) == 0 {
                    self.press_power_button(running == 0).await?;
                }
                running += 1;
                paused = 0;
            } else if !may_have_pressed && paused + 1 >= polls_within(PAUSE_MAX) {
                let message = format!("VM {name} is paused, so its guest cannot shut down");
                let hint = format!("resume it with `virsh resume {id}` and repeat the command; or {force}");
                return Ok(LiveOutcome::Unchanged(cause(Reason::GuestPaused, message, hint)));
            } else {
                paused += 1;
            }
            self.wait(POLL).await?;
        }
        let seconds = TIMEOUT.as_secs();
        let message =
            format!("the guest of VM {name} did not shut down within {seconds} s; it keeps its disks while it runs");
        Ok(LiveOutcome::Unchanged(cause(Reason::GuestUnresponsive, message, format!("repeat the command, or {force}"))))
    }

    /// libvirt refuses the call for a guest that is shutting down already.
    async fn press_power_button(&self, is_first: bool) -> Result<(), OrderError> {
        match self.call(Call::Shutdown).await {
            Ok(()) => step("live.stop.asked"),
            Err(HypervisorError::Refused { .. }) if !is_first || self.order.repeated => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits to be stopped, which happens when the end of the run has committed the transaction.
    pub(super) async fn await_end_of_run(&self) -> Result<(), OrderError> {
        for _ in 0..polls_within(END_WITHIN) {
            self.wait(POLL).await?;
        }
        Ok(())
    }
}
