//! Grows a disk in place, to avoid copying guest data. Growing is idempotent. If an attempt's outcome is unknown, the
//! size is read before an abort, and a disk that has already grown is committed instead.

use crate::apply::ApplyContext;
use crate::plan::disk::volumes::in_place_volume;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::catalog::RAW_BLOCK_BYTES;
use crate::tables::cluster::workers::Worker;
use crate::tables::gc::garbage::Kind;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::VolumeResult;
use crate::tables::work::Work;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Names the host that keeps an old placement of the volume from being deleted in a block domain.
fn with_blocked_garbage(state: &State, txn: TxnId, refusal: Refusal) -> Refusal {
    let volume = state.txns.get(&txn).and_then(|txn| in_place_volume(state, txn)).map(|row| row.id);
    let names_volume = |placement: &_| volume.and_then(|id| block::allocation_of(state, *placement, id)).is_some();
    let mut grants = state.grants.values().filter(|grant| block::is_closed(state, grant));
    let Some(grant) =
        grants.find(|grant| grant.placements.iter().any(|id| !state.placements.contains(id) && names_volume(id)))
    else {
        return refusal;
    };
    let worker = state.worker_label(grant.worker);
    let release = block::release_hint(state, grant.worker);
    refusal.hint(format!(
        "worker {worker} may still use an old placement of the volume: {release}; then retry with a new request id"
    ))
}

impl State {
    /// Whether an attempt may have grown the disk without reporting, and a worker can check. Without such a worker the
    /// abort does not wait: the next resize finds the real size.
    #[must_use]
    pub fn must_measure_before_abort(&self, txn: &Txn) -> bool {
        if txn.is_measuring() || txn.phase != Phase::Running {
            return false;
        }
        let Spec::ResizeDisk { disk, .. } = txn.spec else { return false };
        let Some(domain) = self.domain_of_disk(disk) else {
            return false;
        };
        let Some(work) = txn.step.as_ref().filter(|work| work.attempts > 0 && work.last_error.is_some()) else {
            return false;
        };
        let is_reached = self.workers_reaching(domain).any(Worker::takes_work);
        // A worker that has just reconnected will report its domains shortly.
        let will_say = |worker: &Worker| worker.takes_work() && !worker.domains.contains_key(&domain);
        is_reached || work.failed_at.last().and_then(|id| self.workers.get(id)).is_some_and(will_say)
    }

    /// Starts a read-only attempt that reports the disk's size, which decides between abort and commit.
    pub(in crate::apply) fn measure_first(&mut self, context: &mut ApplyContext, id: TxnId, refusal: Refusal) {
        let owner = Owner::Step(id);
        self.close_attempt(context, owner, &refusal.message.to_string(), false);
        let Some(mut txn) = self.txns.get(&id).cloned() else { return };
        self.note(
            &mut txn,
            format!("abort deferred: {refusal}; an attempt may have grown the file, so the disk's size is read first"),
        );
        txn.pending_abort = Some(refusal);
        txn.progress = Progress::Measuring;
        self.put_txn(txn);
        if let Some(work) = self.work_of(owner).cloned() {
            self.put_work(owner, Work { retry_at_ms: 0, unassigned_since_ms: self.meta.clock_ms, ..work });
        }
        self.assign(context, owner);
    }

    /// The deferred refusal, if the measured disk has not reached the requested size.
    pub(in crate::apply) fn refusal_if_not_grown(&self, txn: &Txn, volumes: &[VolumeResult]) -> Option<Refusal> {
        let Spec::ResizeDisk { size, .. } = txn.spec else { return None };
        let has_not_grown = txn.is_measuring() && volumes.iter().any(|volume| volume.virtual_size < size);
        if has_not_grown { txn.pending_abort.clone() } else { None }
    }

    /// Records partial growth: some file systems extend a file as far as space allows. The next snapshot takes its size
    /// from the catalog, so the catalog must match.
    pub(in crate::apply) fn follow_partly_grown(
        &mut self,
        context: &mut ApplyContext,
        txn: &Txn,
        volumes: &[VolumeResult],
    ) {
        let Spec::ResizeDisk { disk, .. } = txn.spec else { return };
        let is_larger = |result: &VolumeResult| {
            let row = self.volumes.get(&result.volume);
            row.is_some_and(|row| result.virtual_size > row.virtual_size.next_multiple_of(RAW_BLOCK_BYTES))
        };
        if let Some(larger) = volumes.iter().find(|result| is_larger(result)) {
            self.note_txn(txn.id, format!("the disk has grown to {} bytes and keeps that size", larger.virtual_size));
            self.commit_resize(context, disk, None, volumes);
        }
    }

    /// Clears the recorded hash, which is invalid from the first in-place attempt on.
    pub(in crate::apply) fn forget_hash_of_written(&mut self, txn: &Txn) {
        // The check of a commit has decided whether the lower volume keeps its checksums.
        if txn.merges_by(MergeMethod::CommitDown) && self.rebased(txn).is_none() {
            return;
        }
        if let Some(row) = in_place_volume(self, txn).filter(|row| row.has_known_data()).cloned() {
            self.put_volume(row.without_checksums());
        }
    }

    /// Adds held garbage to the refusal: a held, superseded directory keeps the volume hard-linked indefinitely.
    pub(in crate::apply) fn with_held_garbage(&self, txn: TxnId, refusal: Refusal) -> Refusal {
        let Some(disk) = &self.txns.get(&txn).and_then(|txn| txn.spec.describe().in_place?.disk()) else {
            return refusal;
        };
        let Some(domain) = self.disks.get(disk).and_then(|row| self.domain_of(row)) else { return refusal };
        let held: Vec<_> = self
            .garbage_in(domain.id)
            .filter(|row| {
                row.held.is_some() && row.kind == Kind::Superseded && self.superseded_placement_of(row.txn, *disk)
            })
            .take(BLOCKERS_SHOWN)
            .collect();
        let Some(first) = held.first() else { return with_blocked_garbage(self, txn, refusal) };
        let hint = format!(
            "an old directory that is on hold still has a hard link to the volume: sdm gc unhold {}; then retry \
                 with a new request id",
            first.id
        );
        held.iter().fold(refusal.hint(hint), |refusal, row| {
            let words = format!("held; {}; sdm gc unhold {}", row.evidence, row.id);
            refusal.blocker("garbage", row.id.to_string(), words)
        })
    }

    /// Whether the transaction superseded a placement of this disk. True if the transaction is no longer recorded.
    fn superseded_placement_of(&self, txn: TxnId, disk: DiskId) -> bool {
        let Some(txn) = self.txns.get(&txn) else { return true };
        let made = matches!(&txn.phase, Phase::Committed(outcome) if outcome.disk == Some(disk));
        made || matches!(txn.spec, Spec::CloneLinked { disk: source, .. } if source == disk)
    }

    /// Checks that the reported size is at least the requested size.
    pub(in crate::apply) fn check_grown(&self, size: u64, volumes: &[VolumeResult]) -> Result<(), Refusal> {
        match volumes.iter().find(|volume| volume.virtual_size < size) {
            None => Ok(()),
            Some(short) => {
                let message = format!("the leaf volume has {} bytes, expected {size}", short.virtual_size);
                Err(Refusal::new(Class::Internal, Reason::WrongSize, message))
            }
        }
    }

    /// `wanted` is the requested size, if the worker's order had a different one.
    pub(in crate::apply) fn commit_resize(
        &mut self,
        context: &mut ApplyContext,
        id: DiskId,
        wanted: Option<u64>,
        volumes: &[VolumeResult],
    ) -> Outcome {
        for result in volumes {
            let Some(mut row) = self.volumes.get(&result.volume).cloned() else { continue };
            // A raw file is padded, so record the requested size when the reported size is only that size rounded up.
            let is_rounded = |size: &u64| size.next_multiple_of(RAW_BLOCK_BYTES) == result.virtual_size;
            let exact = wanted.filter(|size| row.format == Format::Raw && is_rounded(size));
            row.virtual_size = exact.unwrap_or(result.virtual_size);
            // A worker of the first release grows a qcow2 image without reserving the added space.
            if row.format == Format::Qcow2 && result.file_size < result.virtual_size && !self.is_level_7() {
                row.preallocated = false;
            }
            row.file_size = result.file_size;
            row.allocated_bytes = result.allocated_bytes;
            row = row.without_checksums();
            self.put_volume(row);
        }
        let Some(disk) = self.disks.get(&id) else { return Outcome::default() };
        let placement = disk.placement;
        let chain = disk.volumes.clone();
        let domain = self.domain_of(disk).map(|domain| domain.id);
        self.project(context, placement);
        Outcome { domain, disk: Some(id), placement: Some(placement), volumes: chain, ..Outcome::default() }
    }
}
