//! Completes the ready active commits of several disks, and puts new leaves on them at one instant.
//!
//! ```text
//!  freeze ──► note ──► suspend ──► pivot each ──► mark each ──► one snapshot ──► resume ──► thaw ──► compare
//! ```
//! Each disk follows the rule of `switch`: its old chain is complete until its mark exists, and the new one from then on.
//! The new chain also reads correctly while QEMU still writes below its empty leaf.
//!
//! A pivot is never undone, because the old leaf would hide what the guest may have written since. So a failure can
//! leave some disks with the new chain and the others with the old one.

use std::time::Duration;

use sdm_proto::ids::DiskId;
use sdm_proto::report::SwitchedLeaves;
use tokio::time::Instant;

use super::Live;
use super::block_job::POLL_MIN;
use super::commit_leaves::committed;
use super::guest::Suspension;
use super::new_chain;
use super::step;
use super::view::Side;
use super::view::View;
use crate::domain::SwitchMark;
use crate::domain::Winner;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::LiveReport;
use sdm_host_io::order::Refusal;

/// The pivots copy the backlog while the guest is suspended, so the switch waits this long for a smaller one.
const BACKLOG_BYTES_MAX: u64 = 128 << 20;
const BACKLOG_WAIT: Duration = Duration::from_secs(20);

/// How far QEMU has come with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    /// It has the old chain, and no job that can be pivoted.
    Old,
    Ready,
    /// It writes the old leaf's parent.
    Pivoted,
    New,
    Unknown,
}

/// One disk of the switch, as it was last seen.
struct Leaf<'d> {
    disk: &'d LiveDisk,
    commit: LiveDisk,
    view: View,
    /// Staged before the guest is suspended, so that the claim is short.
    mark: Option<Box<dyn SwitchMark>>,
}

impl Leaf<'_> {
    fn position(&self) -> Position {
        match self.view.side {
            Side::Old if self.view.mirrors_to_new(&self.commit) && self.view.is_ready() => Position::Ready,
            Side::Old => Position::Old,
            Side::New => Position::Pivoted,
            Side::Unknown if self.disk.new.as_ref().is_some_and(|new| self.view.has_chain(new)) => Position::New,
            Side::Unknown => Position::Unknown,
        }
    }
}

fn can_pivot(leaves: &[Leaf<'_>]) -> bool {
    leaves.iter().any(|leaf| leaf.position() == Position::Ready)
}

impl Live<'_> {
    /// An abort has no effect here, because an earlier attempt may have pivoted.
    pub(super) async fn switch_leaves(&self) -> Result<LiveReport, OrderError> {
        if self.order.run_ended {
            return self.decide_leaves().await;
        }
        let begun = Instant::now();
        let mut report = LiveReport { switched: Some(SwitchedLeaves::default()), ..LiveOutcome::Applied.into() };
        let mut refusal = None;
        let (lock, mut leaves) = loop {
            let lock = self.lock_guest().await?;
            let mut leaves = self.leaves(&self.order.disks).await?;
            if let Some(uncertainty) = self.uncertainty(&leaves).await? {
                return Ok(LiveOutcome::Unknown(uncertainty).into());
            }
            if can_pivot(&leaves) && self.is_running().await? {
                refusal = self.switch_running_leaves(&mut leaves, &mut report).await?;
            }
            if refusal.is_some() || !can_pivot(&leaves) {
                break (lock, leaves);
            }
            drop(lock);
            self.wait_for_guest(begun).await?;
        };
        let uncertainty = self.finish_leaves(&mut leaves).await?;
        drop(lock);
        if let Some(uncertainty) = uncertainty {
            return Ok(LiveOutcome::Unknown(uncertainty).into());
        }
        self.settle_leases().await?;
        for leaf in &leaves {
            if leaf.position() == Position::New {
                self.reserve_again(&leaf.commit).await;
                report.switched.get_or_insert_default().disks.push(DiskId::from_uuid(leaf.disk.disk));
            } else if report.outcome == LiveOutcome::Applied {
                report.outcome = LiveOutcome::Unchanged(match refusal.take() {
                    Some(refusal) => refusal,
                    None => self.job_failure(leaf.disk).await,
                });
            }
        }
        let report = self.measure_both_chains(report).await?;
        self.compare_leaves(report).await
    }

    /// Decides each disk by its mark, because QEMU is gone.
    async fn decide_leaves(&self) -> Result<LiveReport, OrderError> {
        let mut outcome = LiveOutcome::Applied;
        let mut switched = SwitchedLeaves::default();
        for disk in &self.order.disks {
            match self.decide(disk, Winner::Old).await? {
                Winner::Old => outcome = LiveOutcome::Unchanged(self.ended_in_switch()),
                Winner::New => {
                    self.clean_frozen_layer(new_chain(&committed(disk)?)?).await?;
                    switched.disks.push(DiskId::from_uuid(disk.disk));
                }
            }
        }
        let report = self.measure_both_chains(LiveReport { switched: Some(switched), ..outcome.into() }).await?;
        self.compare_leaves(report).await
    }

    async fn measure_both_chains(&self, mut report: LiveReport) -> Result<LiveReport, OrderError> {
        for disk in &self.order.disks {
            let new = new_chain(disk)?;
            report.volumes.extend(self.measure_old_chain(disk).await);
            report.volumes.extend(self.measure(new).await.into_iter().filter(|row| row.volume == new.leaf().volume));
        }
        Ok(report)
    }

    async fn leaves<'d>(&self, disks: &'d [LiveDisk]) -> Result<Vec<Leaf<'d>>, OrderError> {
        let mut leaves = Vec::new();
        for disk in disks {
            let commit = committed(disk)?;
            let view = self.view(&commit).await?;
            leaves.push(Leaf { disk, commit, view, mark: None });
        }
        Ok(leaves)
    }

    async fn look_again(&self, leaf: &mut Leaf<'_>) -> Result<(), OrderError> {
        leaf.view = self.view_again(&leaf.commit, &leaf.view.device).await?;
        Ok(())
    }

    /// Why the chains that libvirt shows cannot be trusted. Its daemon may have died during an earlier attempt.
    async fn uncertainty(&self, leaves: &[Leaf<'_>]) -> Result<Option<Refusal>, OrderError> {
        for leaf in leaves {
            match leaf.position() {
                Position::Unknown => return Ok(Some(self.unknown_chain(leaf.disk))),
                Position::Pivoted => {
                    // libvirt takes a cancel that it has not recorded for a pivot, and does not notice such a snapshot.
                    let was_cancelled = self.has_writer(&leaf.disk.old).await?;
                    if was_cancelled || self.writes_new_leaf(new_chain(&leaf.commit)?, new_chain(leaf.disk)?).await? {
                        return Ok(Some(self.outdated_chain(leaf.disk)));
                    }
                }
                Position::Old | Position::Ready | Position::New => {}
            }
        }
        Ok(None)
    }

    /// Does the slow work while the guest still runs, and then switches. Returns why it has not switched all disks.
    async fn switch_running_leaves(
        &self,
        leaves: &mut [Leaf<'_>],
        report: &mut LiveReport,
    ) -> Result<Option<Refusal>, OrderError> {
        if let Some(refusal) = self.hold_leases().await? {
            return Ok(Some(refusal));
        }
        for leaf in leaves.iter_mut() {
            if let Some(obstacle) = self.pivot_obstacle(&leaf.commit).await? {
                return Ok(Some(obstacle));
            }
            match self.prepare_pivot(leaf).await {
                Ok(()) => {}
                Err(OrderError::Stopped) => return Err(OrderError::Stopped),
                // An operator cannot abort this stage, so a storage that fails must end it.
                Err(error) => {
                    tracing::warn!(disk = %leaf.disk.disk, ?error, "cannot prepare the pivot");
                    return Ok(Some(self.job_failure(leaf.disk).await));
                }
            }
        }
        let begun = Instant::now();
        while self.catch_up_all(leaves).await? > BACKLOG_BYTES_MAX && begun.elapsed() < BACKLOG_WAIT {
            self.wait(POLL_MIN).await?;
        }
        let has_agent = leaves.iter().any(|leaf| leaf.view.vm.has_agent);
        let mut has_no_gap = false;
        let switch = async {
            // A freeze makes the guest write its cache.
            if has_agent {
                self.catch_up_all(leaves).await?;
            }
            if can_pivot(leaves) && self.is_running().await? {
                let note =
                    Suspension::SwitchLeaves { disks: self.order.disks.clone(), attempt: self.order.attempt.clone() };
                self.note_suspension(&note)?;
                step("live.leaves.noted")?;
                has_no_gap = self.switch_noted_leaves(leaves, &self.order.attempt).await?;
            }
            Ok(None)
        };
        let refusal = self.while_frozen(has_agent, report, switch).await?;
        // Otherwise the snapshot is taken later, after the thaw.
        report.frozen &= leaves.iter().all(|leaf| leaf.position() == Position::New);
        // QEMU does not report that a suspend has failed to flush an old leaf's tables.
        for leaf in leaves.iter() {
            has_no_gap &= self.full_target(leaf.disk).await.is_none();
        }
        report.switched.get_or_insert_default().has_no_gap = has_no_gap;
        if has_no_gap {
            self.note_gapless_switch(report.frozen)?;
        }
        Ok(refusal)
    }

    /// Lets the jobs copy what the guest has written lately. Returns the bytes that are left.
    async fn catch_up_all(&self, leaves: &mut [Leaf<'_>]) -> Result<u64, OrderError> {
        let begun = Instant::now();
        let mut backlog_bytes: u64 = 0;
        for leaf in leaves {
            let view = self.view_again(&leaf.commit, &leaf.view.device).await?;
            leaf.view = self.catch_up(&leaf.commit, view, begun).await?;
            let left = leaf.view.job.map_or(0, |job| job.total_bytes.saturating_sub(job.done_bytes));
            backlog_bytes = backlog_bytes.saturating_add(left);
        }
        Ok(backlog_bytes)
    }

    /// The pivot flushes the target, and the suspend flushes the source. Both then have little left to do.
    async fn prepare_pivot(&self, leaf: &mut Leaf<'_>) -> Result<(), OrderError> {
        self.sync_leaf(new_chain(&leaf.commit)?).await?;
        self.sync_leaf(&leaf.disk.old).await?;
        leaf.mark = Some(self.stage_mark(leaf.disk, Winner::New, &self.order.attempt).await?);
        Ok(())
    }

    /// The steps after the note. Returns whether the guest was suspended from the first pivot to the snapshot.
    async fn switch_noted_leaves(&self, leaves: &mut [Leaf<'_>], attempt: &str) -> Result<bool, OrderError> {
        if !self.suspend().await? {
            return Ok(false);
        }
        step("live.leaves.suspended")?;
        let mut pivots = 0;
        for leaf in leaves.iter_mut().filter(|leaf| leaf.position() == Position::Ready) {
            let refusal = self.pivot(&leaf.commit, &leaf.view.device).await?;
            step("live.leaves.pivoted")?;
            self.look_again(leaf).await?;
            if refusal.is_none() && leaf.position() == Position::Pivoted {
                pivots += 1;
            }
        }
        let is_taken_suspended = self.end_suspension(leaves, attempt).await?;
        Ok(is_taken_suspended && pivots == leaves.len())
    }

    /// Finishes the switch that an interrupted attempt has noted.
    pub(super) async fn resume_switch_of_leaves(&self, disks: &[LiveDisk], attempt: &str) -> Result<(), OrderError> {
        let mut leaves = self.leaves(disks).await?;
        if self.uncertainty(&leaves).await?.is_some() {
            return self.leave_paused();
        }
        if can_pivot(&leaves) {
            self.switch_noted_leaves(&mut leaves, attempt).await.map(drop)
        } else {
            self.end_suspension(&mut leaves, attempt).await.map(drop)
        }
    }

    /// The steps after the pivots. The note stays unless this succeeds. Returns whether the snapshot was taken while the
    /// guest was still suspended.
    async fn end_suspension(&self, leaves: &mut [Leaf<'_>], attempt: &str) -> Result<bool, OrderError> {
        if self.mark_or_cancel(leaves, attempt).await?.is_some() {
            tracing::error!(vm = self.order.vm_name, "the guest stays paused, because its writes could be lost");
            return self.leave_paused().map(|()| false);
        }
        step("live.leaves.marked")?;
        // The marks let the guest run also if the snapshot is refused.
        let is_taken = self.activate_new_leaves(leaves).await?.is_none();
        step("live.leaves.snapshot")?;
        let is_suspended = self.state().await? == VmState::Suspended;
        self.resume().await?;
        step("live.leaves.resumed")?;
        self.forget_suspension()?;
        for leaf in leaves {
            self.look_again(leaf).await?;
        }
        Ok(is_taken && is_suspended)
    }

    /// Ends the jobs that are left, because a pivot may arrive late until then, and claims the marks of the other disks.
    /// Returns why the guest must not run.
    async fn mark_or_cancel(&self, leaves: &mut [Leaf<'_>], attempt: &str) -> Result<Option<Refusal>, OrderError> {
        for leaf in leaves {
            if leaf.view.side == Side::Old && leaf.view.mirrors_to_new(&leaf.commit) {
                let view = self.view_again(&leaf.commit, &leaf.view.device).await?;
                leaf.view = self.cancel_job(&leaf.commit, view).await?;
            }
            match leaf.position() {
                Position::Old | Position::Ready => {}
                Position::Unknown => return Ok(Some(self.unknown_chain(leaf.disk))),
                Position::Pivoted | Position::New => {
                    let mark = match leaf.mark.take() {
                        Some(mark) => mark,
                        None => self.stage_mark(leaf.disk, Winner::New, attempt).await?,
                    };
                    if leaf.mark.insert(mark).claim().await? == Winner::Old {
                        return Ok(Some(self.settled_without_guest()));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Puts the new leaves on the pivoted disks. Returns libvirt's refusal.
    async fn activate_new_leaves(&self, leaves: &[Leaf<'_>]) -> Result<Option<Refusal>, OrderError> {
        let mut new_leaves = Vec::new();
        for leaf in leaves.iter().filter(|leaf| leaf.position() == Position::Pivoted) {
            new_leaves.push((leaf.view.device.clone(), new_chain(leaf.disk)?.leaf()));
        }
        if new_leaves.is_empty() { Ok(None) } else { self.try_call(Call::Snapshot { leaves: new_leaves }).await }
    }

    /// Brings each disk to its old or its new chain, wherever the switch has ended. Returns why a chain is unknown.
    async fn finish_leaves(&self, leaves: &mut [Leaf<'_>]) -> Result<Option<Refusal>, OrderError> {
        if let Some(uncertainty) = self.mark_or_cancel(leaves, &self.order.attempt).await? {
            return Ok(Some(uncertainty));
        }
        if leaves.iter().any(|leaf| leaf.position() == Position::Pivoted) {
            // The catalog has no chain that ends with a pivoted volume, so the stage repeats until the snapshot succeeds.
            if let Some(refusal) = self.hold_leases().await? {
                return Err(OrderError::Refused(refusal));
            }
            if let Some(refusal) = self.activate_new_leaves(leaves).await? {
                return Err(OrderError::Refused(refusal));
            }
            for leaf in leaves.iter_mut() {
                self.look_again(leaf).await?;
            }
        }
        for leaf in leaves {
            if let Some(mark) = leaf.mark.take() {
                mark.remove_staged().await;
            }
            if !matches!(leaf.position(), Position::Old | Position::New) {
                return Ok(Some(self.unknown_chain(leaf.disk)));
            }
        }
        Ok(None)
    }
}
