//! Marks the switches that QEMU completed before its VM ended, so that a guest that was resumed by hand loses no write.
//!
//! A pivot flushes the new chain, so that chain is also complete if the guest never ran on it.

use sdm_proto::reason::Reason;

use super::Live;
use super::commit_leaves::committed;
use super::guest::Suspension;
use super::guest::note_failed;
use super::new_chain;
use crate::domain::Winner;
use crate::execute::classify_error::OrderError;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::runs::last_chains;

impl Live<'_> {
    pub(super) async fn mark_last_chains(&self, suspension: &Suspension) -> Result<(), OrderError> {
        let last = last_chains::read(self.run_dir()?, self.order.vm).map_err(note_failed)?;
        let has_ended_with = |chain: &LiveChain| last.iter().any(|found| found.chain == chain.layers);
        match suspension {
            Suspension::Flush => {}
            Suspension::Switch { disk, attempt } => {
                if has_ended_with(new_chain(disk)?) {
                    self.mark_ended(disk, attempt).await?;
                }
            }
            Suspension::SwitchLeaves { disks, attempt } => {
                for disk in disks {
                    if has_ended_with(new_chain(disk)?) || has_ended_with(new_chain(&committed(disk)?)?) {
                        self.mark_ended(disk, attempt).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn mark_ended(&self, disk: &LiveDisk, attempt: &str) -> Result<(), OrderError> {
        let winner = match self.stage_mark(disk, Winner::New, attempt).await {
            Ok(mark) => mark.claim().await?,
            // Nothing is left to save, and the run must be able to end.
            Err(OrderError::Refused(refusal)) if refusal.code == Reason::PlacementMissing => Winner::Old,
            Err(error) => return Err(error),
        };
        if winner == Winner::Old {
            tracing::error!(vm = %self.order.vm, disk = %disk.disk, "the VM ended on a chain that the disk will not keep");
        }
        Ok(())
    }
}
