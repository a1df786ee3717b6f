//! Commits the leaves of several disks into their parents, until all jobs are ready. `switch_leaves` completes them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use sdm_proto::reason::Reason;
use sdm_proto::vm::QemuFault;
use sdm_proto::vm::QemuRelease;

use super::Live;
use super::cause;
use super::new_chain;
use super::view::Side;
use crate::execute::classify_error::OrderError;
use crate::execute::classify_error::invalid;
use sdm_host_io::hypervisor::BlockJob;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOrder;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::Refusal;

/// A job is cancelled when the guest has added this much to its work, beyond as much as the job began with.
const ADDED_BYTES_MAX: u64 = 256 << 20;

/// The first release that makes the base of a cancelled active commit read-only again (commit 7d99ae59a2).
const UNLOCKS_CANCELLED_BASE: QemuRelease = QemuRelease(9, 1, 0);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The disk as its active commit changes it: the new chain ends with the old leaf's parent.
pub(super) fn committed(disk: &LiveDisk) -> Result<LiveDisk, OrderError> {
    let mut chain = new_chain(disk)?.clone();
    chain.layers.pop();
    if chain.layers.is_empty() {
        return Err(invalid("the new leaf has no parent"));
    }
    Ok(LiveDisk { new: Some(chain), ..disk.clone() })
}

/// Whether the guest writes so fast that the job may never be ready.
fn is_outrun(first: BlockJob, now: BlockJob) -> bool {
    now.total_bytes > first.total_bytes.saturating_mul(2).saturating_add(ADDED_BYTES_MAX)
}

impl Live<'_> {
    pub(super) async fn commit_leaves(&self) -> Result<LiveOutcome, OrderError> {
        // The jobs have copied only what the guest has written, so the old chains are right.
        if self.order.run_ended {
            return Ok(LiveOutcome::Unchanged(self.vm_ended()));
        }
        let disks = self.order.disks.iter().map(committed).collect::<Result<Vec<_>, _>>()?;
        // The sync then continues with an ordinary snapshot, which needs no block job.
        if let Some(message) = self.qemu_obstacle().await? {
            let started = if self.order.repeated { &disks[..] } else { &[] };
            return self.cancel_commits(started, cause(Reason::QemuFault, message, "")).await;
        }
        // Once a job has started, an unknown chain would keep the transaction open until an operator repairs it.
        for disk in disks.iter().skip(1) {
            if self.view(disk).await?.side == Side::Unknown {
                return Ok(LiveOutcome::Unknown(self.unknown_chain(disk)));
            }
        }
        for (index, disk) in disks.iter().enumerate() {
            let outcome = tokio::select! {
                biased;
                outcome = self.commit_leaf(disk) => outcome?,
                // The guest's writes are in danger until the switch has marked that disk.
                () = self.pivot_by_hand(&disks[..index]) => return Ok(LiveOutcome::Ready),
            };
            match outcome {
                LiveOutcome::Ready => {}
                LiveOutcome::Unchanged(refusal) => {
                    // A job on a later disk can be ours only if an earlier attempt has started it.
                    let started = if self.order.repeated { &disks[..] } else { &disks[..index] };
                    return self.cancel_commits(started, refusal).await;
                }
                outcome @ (LiveOutcome::Applied | LiveOutcome::Unknown(_)) => return Ok(outcome),
            }
        }
        Ok(LiveOutcome::Ready)
    }

    /// Why a sync must not use this QEMU's active commit.
    async fn qemu_obstacle(&self) -> Result<Option<String>, OrderError> {
        if let Some(qemu) = self.faulty_qemu().await? {
            return Ok(Some(qemu.warning(QemuFault::MirrorMissesWrites)));
        }
        let qemu = self.hypervisor()?.qemu(self.order.vm).await?;
        let keeps_lock = qemu.release.is_some_and(|release| release < UNLOCKS_CANCELLED_BASE);
        Ok(keeps_lock.then(|| format!("{qemu} would keep the anchor locked after a cancelled commit")))
    }

    /// Runs the order that would delete the snapshot below the disk's leaf.
    async fn commit_leaf(&self, disk: &LiveDisk) -> Result<LiveOutcome, OrderError> {
        let volume = Some(new_chain(disk)?.leaf().volume);
        let order = LiveOrder { action: LiveAction::Commit, disks: vec![disk.clone()], volume, ..self.order.clone() };
        let single = Live::new(self.domains, &order, self.context);
        let outcome = tokio::select! {
            biased;
            outcome = single.merge() => Some(outcome),
            () = self.job_outrun(disk) => None,
        };
        self.has_called.fetch_or(single.has_called.load(Ordering::Relaxed), Ordering::Relaxed);
        self.copied_bytes.fetch_add(single.copied_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        if let Some(outcome) = outcome {
            return outcome;
        }
        let message = format!("VM {} writes faster than QEMU commits its leaf", self.order.vm_name);
        self.cancel_commits(std::slice::from_ref(disk), cause(Reason::BlockJobFailed, message, "")).await
    }

    /// Completes when somebody has pivoted one of these disks, whose jobs are ready.
    async fn pivot_by_hand(&self, ready: &[LiveDisk]) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for disk in ready {
                if self.view(disk).await.is_ok_and(|view| view.side == Side::New) {
                    return;
                }
            }
        }
    }

    /// Completes when the guest has outrun the disk's job.
    async fn job_outrun(&self, disk: &LiveDisk) {
        let mut first = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let job = self.view(disk).await.ok().and_then(|view| view.job);
            // The total is incomplete until QEMU has read the leaf's tables and begun to copy.
            if let Some(job) = job.filter(|job| job.done_bytes > 0)
                && is_outrun(*first.get_or_insert(job), job)
            {
                return;
            }
        }
    }

    /// The outcome is `Ready` if a disk cannot keep its old chain, because only the switch can give it the new one.
    async fn cancel_commits(&self, disks: &[LiveDisk], refusal: Refusal) -> Result<LiveOutcome, OrderError> {
        let mut outcome = LiveOutcome::Unchanged(refusal);
        for disk in disks {
            let mut view = self.cancel_unproven(disk, self.view(disk).await?).await?;
            if view.side == Side::Old && view.mirrors_to_new(disk) {
                if view.must_pivot() {
                    outcome = LiveOutcome::Ready;
                    continue;
                }
                view = self.cancel_job(disk, view).await?;
            }
            match view.side {
                Side::Old => {}
                // Somebody has pivoted by hand.
                Side::New => outcome = LiveOutcome::Ready,
                Side::Unknown => return Ok(LiveOutcome::Unknown(self.unknown_chain(disk))),
            }
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::hypervisor::JobKind;

    #[test]
    fn a_job_is_outrun_only_when_its_work_has_more_than_doubled() {
        let job = |mib: u64| BlockJob {
            kind: JobKind::ActiveCommit,
            done_bytes: 1,
            total_bytes: mib << 20,
            bytes_per_second: 0,
        };
        assert!(!is_outrun(job(1), job(200)));
        assert!(is_outrun(job(1), job(300)));
        assert!(!is_outrun(job(10_000), job(20_000)));
        assert!(is_outrun(job(10_000), job(21_000)));
    }
}
