//! Deletes a snapshot without space for a new file, by merging its data into the child volume in place.
//!
//! ```text
//!  stage 0   copy the missing data into the child; guest-visible data never changes, so an abort is safe
//!  stage 1   rebase the child onto the snapshot's parent; link a new placement without the snapshot
//! ```
//! Once stage 1 has started, the header may be ahead of the catalog, so the stage is retried until it succeeds. It ends
//! early only if a worker saw an unchanged header, the volumes are missing, or the domain is forgotten. Both stages are
//! fenced like all in-place work. A [commit](super::commits) has the same stages, and copies in the other direction.

use crate::apply::ApplyContext;
use crate::apply::cluster::level7;
use crate::apply::live::interruptions;
use crate::apply::replicas::request_txns;
use crate::apply::tasks;
use crate::plan::disk::commits::merge_marker;
use crate::state::State;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::VolumeResult;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    #[must_use]
    pub fn may_be_aborted(&self, txn: &Txn) -> bool {
        self.check_abortable(txn).is_ok()
    }

    /// Refuses to abort a merge that cannot be rolled back, unless its volumes are missing and retries cannot help.
    pub(in crate::apply) fn check_abortable(&self, txn: &Txn) -> Result<(), Refusal> {
        tasks::check_abortable(txn)?;
        request_txns::check_abortable(txn)?;
        let idle_step = txn.step.as_ref().filter(|step| step.attempt.is_none());
        let volumes_missing = idle_step
            .is_some_and(|step| if self.is_level_7() { level7::volumes_missing(txn) } else { step.volumes_missing });
        if !txn.is_irreversible() || volumes_missing {
            return Ok(());
        }
        let message = format!(
            "cannot abort transaction {} because it has merged all data in place and is now updating the \
                 chain: {}",
            txn.id, txn.summary
        );
        let domain = self.merges_in(txn).and_then(|id| self.domains.get(&id));
        let name = domain.map_or("DOMAIN", |domain| domain.name.as_str());
        Err(Refusal::new(Class::Precondition, Reason::TxnGoesForward, message).hint(format!(
            "no data is lost; see what the transaction is waiting for: sdm txn show {}; if the storage is \
                 permanently lost, forget the domain to end the transaction: sdm domain forget {name} --confirm \
                 {name} --reason TEXT",
            txn.id
        )))
    }

    /// Aborts those transactions. Late writes are harmless, because the domain is no longer used.
    pub(in crate::apply) fn end_with_domain(&mut self, context: &mut ApplyContext, id: DomainId) {
        let name = self.domains.get(&id).map_or_else(|| id.to_string(), |domain| domain.name.to_string());
        for (_, txn) in self.ending_with_domain(id) {
            let message = format!("domain {name}, which this transaction was modifying, was forgotten");
            self.abort_without_fencing(context, txn, Refusal::new(Class::Aborted, Reason::DomainForgotten, message));
        }
    }

    /// Aborts without waiting for fencing. Safe only if nothing was changed or the domain is forgotten.
    pub(in crate::apply) fn abort_without_fencing(&mut self, context: &mut ApplyContext, id: TxnId, refusal: Refusal) {
        if let Some(txn) = self.txns.get(&id).filter(|txn| txn.needs_result()).cloned() {
            return interruptions::give_up(self, context, txn, refusal);
        }
        let owner = Owner::Step(id);
        self.settle_in_place(owner);
        self.settle_earlier_attempts(owner);
        self.close_attempt(context, owner, &format!("transaction {id} was aborted: {}", refusal.message), true);
        let Some(mut txn) = self.txns.get(&id).filter(|txn| !txn.phase.is_final()).cloned() else { return };
        self.note(&mut txn, format!("aborted: {refusal}"));
        self.end(context, txn, Phase::Aborted(refusal));
    }

    /// Describes the storage operations for a dry run.
    pub(crate) fn merge_steps(&self, disk: DiskId, volume: VolumeId) -> Vec<String> {
        let child = self.child_in_chain(disk, volume).map(|row| row.id.to_string()).unwrap_or_default();
        let (bytes, most) = self.merged_bytes(disk, volume);
        vec![
            format!(
                "copy into volume {child}, in place, the data that it needs from volume {volume}: this takes \
                     up to {bytes} bytes, or up to {most} if the data is compressed or stored in units smaller \
                     than the target's clusters; the worker checks free space before it writes; this step can be \
                     aborted and never changes the disk's contents"
            ),
            format!(
                "change the backing file of volume {child} and build a placement of hard links without \
                     volume {volume}: this step is short and cannot be aborted; the space is freed when the old \
                     placement is collected"
            ),
        ]
    }

    /// Suggests `--in-place` if a snapshot deletion was refused for lack of space, and that merge would fit.
    pub(crate) fn suggest_in_place(&self, txn: &Txn, refusal: Refusal) -> Refusal {
        let Spec::DeleteSnapshot { disk, volume, in_place: false } = &txn.spec else { return refusal };
        let Some(row) = self.disks.get(disk) else { return refusal };
        let spec = Spec::DeleteSnapshot { disk: *disk, volume: *volume, in_place: true };
        let in_place = Txn { spec, commits_down: false, progress: Progress::START, ..txn.clone() };
        if refusal.reason != Reason::NoSpace || self.check_start(&in_place).is_err() {
            return refusal;
        }
        let snapshot = self.snapshot_name_or_id(*volume);
        let hint = refusal.hint.clone();
        refusal.hint(format!("{hint}; or merge it in place: sdm snapshot delete {} {snapshot} --in-place", row.name))
    }

    /// Finishes stage 0 and starts the rebase, unless an abort is pending.
    pub(in crate::apply) fn merged_in_place(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        attempt: &Attempt,
        results: &[VolumeResult],
    ) {
        for result in results {
            let Some(mut row) = self.volumes.get(&result.volume).cloned() else { continue };
            row.file_size = result.file_size;
            row.allocated_bytes = result.allocated_bytes;
            // A commit does not write a volume that has kept its checksums.
            if !txn.merges_by(MergeMethod::CommitDown) {
                row = row.without_checksums();
            }
            self.put_volume(row);
        }
        if let Some(pending_abort) = txn.pending_abort.take() {
            return self.abort(context, txn.id, pending_abort, false);
        }
        txn.progress = Progress::Stage(txn.stage() + 1);
        self.note(&mut txn, format!("attempt {} ({}) merged the data in place", attempt.number, attempt.token));
        txn.step = None;
        txn.marker = merge_marker(self, &txn);
        self.start_stage(context, txn);
    }

    /// Retries a transaction that cannot be rolled back, instead of aborting it.
    pub(in crate::apply) fn retry_irreversible(
        &mut self,
        context: &mut ApplyContext,
        id: TxnId,
        owner: Owner,
        refusal: &Refusal,
    ) {
        if self.writes_in_place(owner) {
            return;
        }
        if self.work_of(owner).is_some_and(|work| work.attempt.is_some()) {
            return self.attempt_failed_with(context, owner, refusal.reason.parse().ok(), &refusal.to_string(), true);
        }
        if let Some(mut work) = self.work_of(owner).cloned() {
            work.unassigned_since_ms = self.meta.clock_ms;
            self.put_work(owner, work);
        }
        self.note_txn(id, format!("the transaction continues because it cannot be rolled back: {refusal}"));
    }
}
