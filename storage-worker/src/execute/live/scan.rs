//! Starts every copy and active commit, and pivots it, so that no write is lost while QEMU scans the leaf's tables.
//!
//! ```text
//!  note ──► suspend ──► start the job ──► see the scan end ──► check that nothing was written ──► note ──► resume
//! ```
//! A QEMU with the fault `MirrorMissesWrites` does not track the guest's writes until the scan ends, and a pivot then drops
//! them (docs/adr/0042). On such a QEMU, the worker pivots a job only if its note records that the guest wrote nothing
//! during the scan. The worker cancels every other job, including one that it did not start.

use std::time::Duration;

use sdm_proto::failpoint;
use sdm_proto::reason::Reason;
use sdm_proto::vm::QemuFault;
use tokio::time::Instant;

use super::Live;
use super::block_job::PAUSED_BYTES_PER_SECOND;
use super::block_job::POLL_MIN;
use super::cause;
use super::guest::Suspension;
use super::guest::note_failed;
use super::new_chain;
use super::step;
use super::view::Side;
use super::view::View;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::QemuBuild;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::Refusal;
use sdm_host_io::runs::NoteKind;

/// How long after the suspend the guest is resumed without the scan's end. The rest of 2 s is for the last poll and the
/// resume.
const SUSPENSION_MAX: Duration = Duration::from_millis(1_500);

/// How long a job may go on reading tables into QEMU's cache. That cache holds 512 tables, which take about half of this
/// time at 2 ms for each read.
const WARMING_MAX: Duration = Duration::from_secs(30);

const WARMING_POLL: Duration = Duration::from_millis(50);

/// Plants the belief that every QEMU tracks all writes.
const UNGUARDED_SCAN: &str = "live.unguarded-scan";

/// How one start of a job has ended.
enum Scan {
    /// The guest wrote nothing during the scan, or the job has ended by itself.
    Complete,
    /// libvirt did not start the job.
    Refused(Refusal),
    /// The guest was resumed before the scan's end, to limit its pause.
    TooSlow,
    /// The suspend alone took that long, so no job was started.
    SlowSuspend,
    /// Another program has resumed the guest.
    Disturbed,
}

impl Live<'_> {
    /// The VM's QEMU, unless it is known to track all writes.
    pub(super) async fn faulty_qemu(&self) -> Result<Option<QemuBuild>, OrderError> {
        if failpoint::skips(UNGUARDED_SCAN) {
            return Ok(None);
        }
        let qemu = self.hypervisor()?.qemu(self.order.vm).await?;
        let is_faulty = qemu.has(QemuFault::MirrorMissesWrites) || self.order.distrusts_qemu;
        Ok(is_faulty.then_some(qemu))
    }

    /// Sends the call that starts a copy or an active commit. Returns why no job that may be pivoted has started.
    pub(super) async fn start_mirror(
        &self,
        disk: &LiveDisk,
        device: &str,
        mut call: Call,
    ) -> Result<Option<Refusal>, OrderError> {
        let Some(qemu) = self.faulty_qemu().await? else { return self.try_call(call).await };
        // A commit that may be cancelled must not become ready; see `View::must_pivot`. `follow_job` sets its real speed.
        if let Call::Commit { base, bytes_per_second, .. } = &mut call
            && base.qcow2
        {
            *bytes_per_second = PAUSED_BYTES_PER_SECOND;
        }
        let mut is_first = true;
        loop {
            let scan = self.scan(disk, device, call.clone()).await?;
            let (may_repeat, refusal) = match scan {
                Scan::Complete => return Ok(None),
                Scan::Refused(refusal) => return Ok(Some(refusal)),
                // A second scan is fast if the first has left all tables in QEMU's cache.
                Scan::TooSlow if is_first => (self.warm_tables(disk, device).await?, self.too_slow(&qemu)),
                Scan::TooSlow | Scan::SlowSuspend => (is_first, self.too_slow(&qemu)),
                Scan::Disturbed => (is_first, self.overlapped(&qemu)),
            };
            let view = self.view_again(disk, device).await?;
            let view = self.cancel_unproven(disk, view).await?;
            let is_idle = view.side == Side::Old && view.job.is_none();
            if !may_repeat || !is_idle {
                return Ok(Some(refusal));
            }
            is_first = false;
        }
    }

    /// Cancels the transaction's job if it may have missed a write, or if libvirt could not pivot it. Returns the view
    /// after that.
    pub(super) async fn cancel_unproven(&self, disk: &LiveDisk, view: View) -> Result<View, OrderError> {
        if self.is_unrecorded_job(disk, &view).await? {
            tracing::warn!(vm = self.order.vm_name, disk = %disk.disk, "cancelling a block job that libvirt has forgotten");
            return self.cancel_job(disk, view).await;
        }
        let is_ours = view.side == Side::Old && view.mirrors_to_new(disk);
        if !is_ours || self.pivot_obstacle(disk).await?.is_none() {
            return Ok(view);
        }
        tracing::info!(vm = self.order.vm_name, disk = %disk.disk, "cancelling a block job that may have missed writes");
        self.cancel_job(disk, view).await
    }

    /// Pivots the disk's ready job, unless that job may have missed a write. Returns why it was not pivoted.
    pub(super) async fn pivot(&self, disk: &LiveDisk, device: &str) -> Result<Option<Refusal>, OrderError> {
        if let Some(obstacle) = self.pivot_obstacle(disk).await? {
            return Ok(Some(obstacle));
        }
        self.try_call(Call::Pivot { device: device.to_owned() }).await
    }

    /// Why the disk's job must not be pivoted.
    pub(super) async fn pivot_obstacle(&self, disk: &LiveDisk) -> Result<Option<Refusal>, OrderError> {
        let note = self.run_dir()?.note(NoteKind::Scan, disk.disk).map_err(note_failed)?;
        if note == Some(scan_note(disk)?) {
            return Ok(None);
        }
        Ok(self.faulty_qemu().await?.map(|qemu| self.overlapped(&qemu)))
    }

    /// Starts the job under a paused guest, and waits for its scan.
    async fn scan(&self, disk: &LiveDisk, device: &str, call: Call) -> Result<Scan, OrderError> {
        // The suspend flushes the leaf, and then has little left to do.
        if self.is_running().await? {
            _ = self.sync_leaf(&disk.old).await;
        }
        let lock = self.lock_guest().await?;
        self.run_dir()?.remove_note(NoteKind::Scan, disk.disk).map_err(note_failed)?;
        let Some(suspended_at) = self.suspend_for_scan().await? else {
            // Something else has paused the guest. The scan does not prolong that pause, and must not delay its end.
            drop(lock);
            return self.scan_paused(disk, device, call, None).await;
        };
        let scan = self.scan_paused(disk, device, call, Some(suspended_at + SUSPENSION_MAX)).await?;
        self.resume().await?;
        let pause = suspended_at.elapsed().min(SUSPENSION_MAX);
        step("live.scan.resumed")?;
        self.forget_suspension()?;
        // The lock is still held, so the scan of another disk cannot add its pause to this one.
        tokio::time::sleep(pause).await;
        Ok(scan)
    }

    /// Returns when the pause began, or `None` if the guest was paused already. The caller holds the VM's lock.
    async fn suspend_for_scan(&self) -> Result<Option<Instant>, OrderError> {
        if !self.is_running().await? {
            return Ok(None);
        }
        self.note_suspension(&Suspension::Flush)?;
        step("live.scan.noted")?;
        let begun = Instant::now();
        let is_suspended = self.suspend().await?;
        step("live.scan.suspended")?;
        Ok(is_suspended.then_some(begun))
    }

    async fn scan_paused(
        &self,
        disk: &LiveDisk,
        device: &str,
        call: Call,
        deadline: Option<Instant>,
    ) -> Result<Scan, OrderError> {
        let write_count = async || self.hypervisor()?.write_count(self.order.vm, device.to_owned()).await;
        let writes_before = write_count().await?;
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(Scan::SlowSuspend);
        }
        if let Some(refusal) = self.try_call(call).await? {
            return Ok(Scan::Refused(refusal));
        }
        step("live.scan.started")?;
        loop {
            let job = self.hypervisor()?.block_job(self.order.vm, device.to_owned()).await?;
            let Some(job) = job else { return Ok(Scan::Complete) };
            if job.has_scanned() {
                break;
            }
            match deadline {
                Some(deadline) if Instant::now() >= deadline => return Ok(Scan::TooSlow),
                Some(_) => tokio::time::sleep(POLL_MIN).await,
                None if self.is_running().await? => return Ok(Scan::Disturbed),
                None => {
                    self.heartbeat();
                    self.wait(WARMING_POLL).await?;
                }
            }
        }
        // A pause waits for all writes in flight, so the count also shows a guest that was resumed and paused again.
        if self.state().await? == VmState::Running || write_count().await? != writes_before {
            return Ok(Scan::Disturbed);
        }
        self.run_dir()?.write_note(NoteKind::Scan, disk.disk, &scan_note(disk)?).map_err(note_failed)?;
        step("live.scan.proven")?;
        Ok(Scan::Complete)
    }

    /// Lets a job that will be cancelled finish its scan. Returns whether it has.
    async fn warm_tables(&self, disk: &LiveDisk, device: &str) -> Result<bool, OrderError> {
        if !disk.old.leaf().qcow2 {
            return Ok(false);
        }
        // The limit does not apply to the scan. It keeps the job from copying, and from becoming ready.
        self.set_speed(&self.view_again(disk, device).await?, PAUSED_BYTES_PER_SECOND).await?;
        let begun = Instant::now();
        while begun.elapsed() < WARMING_MAX {
            let job = self.hypervisor()?.block_job(self.order.vm, device.to_owned()).await?;
            let Some(job) = job else { return Ok(false) };
            if job.has_scanned() {
                return Ok(true);
            }
            self.heartbeat();
            self.wait(WARMING_POLL).await?;
        }
        Ok(false)
    }

    fn too_slow(&self, qemu: &QemuBuild) -> Refusal {
        let message = format!(
            "{}, and it cannot scan the leaf of VM {} within a pause of 2 s",
            qemu.warning(QemuFault::MirrorMissesWrites),
            self.order.vm_name
        );
        let hint = format!("stop the VM first; or {}", qemu.upgrade_hint(QemuFault::MirrorMissesWrites));
        cause(Reason::QemuScanTooSlow, message, hint)
    }

    fn overlapped(&self, qemu: &QemuBuild) -> Refusal {
        let message = format!(
            "the block job was cancelled, because VM {} may have run at its start, when {qemu} can miss writes",
            self.order.vm_name
        );
        cause(
            Reason::QemuFault,
            message,
            "the guest still uses the old chain; repeat the command, and do not resume the VM by hand",
        )
    }
}

/// Names the job by its target's placement, which only one transaction has.
fn scan_note(disk: &LiveDisk) -> Result<Vec<u8>, OrderError> {
    Ok(new_chain(disk)?.placement.to_string().into_bytes())
}
