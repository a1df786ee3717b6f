//! Tracks abandoned attempts that may still write metadata (`.meta`, a domain's name).
//!
//! The work is reassigned at once, but a hung rename can complete later and restore the old contents. So the host is
//! recorded, and the metadata is rewritten once the old attempt can no longer write: a later attempt finished on that
//! host (attempts on one host are serialized), or the worker was fenced or removed.
//!
//! ```text
//!           abandoned                   done elsewhere
//! assigned ──────────▶ stale writer ────────────────────▶ idle; rechecked periodically
//!    ▲                    │ done on that host                 │ the host reaches the domain again
//!    └────────────────────┼───────────────────────────────────┘
//!                         ▼ no stale writers remain
//!                       final
//! ```

use crate::apply::ApplyContext;
use crate::state::State;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Pin;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;

impl Owner {
    /// Whether an attempt may be abandoned although it overwrites existing files.
    fn may_be_late(self) -> bool {
        matches!(self, Self::Projection(_) | Self::Describe(_))
    }
}

impl State {
    /// Records the current attempt's worker as a stale writer, before the attempt is closed without a report.
    pub(crate) fn leave_late_writer(&mut self, owner: Owner) {
        if !owner.may_be_late() {
            return;
        }
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        if let Some(mut late) = work.attempt.as_ref().and_then(|attempt| self.late_writer(attempt)) {
            if let Some(known) = work.late.iter().find(|known| known.worker == late.worker) {
                late.lease = Lease::covering(known.lease, late.lease);
            }
            work.late.retain(|known| known.worker != late.worker);
            work.late.push(late);
            self.put_work(owner, work);
        }
    }

    fn late_writer(&self, attempt: &Attempt) -> Option<Pin> {
        let row = self.workers.get(&attempt.worker)?;
        let session = row.last_session().unwrap_or_default();
        Some(Pin { worker: attempt.worker, session, boot_id: row.identity.boot_id.clone(), lease: attempt.lease })
    }

    /// Records a successful write. Returns whether it is final; otherwise another attempt is scheduled.
    pub(crate) fn finish_metadata_write(&mut self, owner: Owner, attempt: &Attempt, wanted_index: u64) -> bool {
        let Some(mut work) = self.work_of(owner).cloned() else { return false };
        let boot = self.workers.get(&attempt.worker).map(|row| row.identity.boot_id.clone());
        work.late.retain(|late| late.worker != attempt.worker || Some(&late.boot_id) != boot.as_ref());
        let is_newest = attempt.token.index >= wanted_index.max(work.again_from);
        if is_newest && work.late.is_empty() {
            return true;
        }
        let now = self.meta.clock_ms;
        work.attempt = None;
        work.unassigned_since_ms = now;
        work.last_error = None;
        work.failed_at.clear();
        let domain = rewritten_domain(self, owner);
        let is_available = domain.and_then(|domain| self.late_writer_reaching(&work, domain)).is_some();
        let pause = if is_newest && !is_available { self.meta.settings.late_writers_look_ms } else { 0 };
        work.retry_at_ms = now.saturating_add(pause);
        self.put_work(owner, work);
        false
    }

    /// Whether the metadata is written and only a stale writer could still change it.
    #[must_use]
    pub fn rests(&self, work: &Work) -> bool {
        work.attempt.is_none()
            && !work.late.is_empty()
            && work.failed_at.is_empty()
            && work.retry_at_ms > self.meta.clock_ms
    }

    /// Resumes idle work whose stale writer reaches the domain again.
    pub(crate) fn wake_late_writer(&mut self, worker: WorkerId) {
        for owner in self.late_at(worker) {
            let Some(mut work) = self.work_of(owner).filter(|work| self.rests(work)).cloned() else { continue };
            let domain = rewritten_domain(self, owner);
            if domain.and_then(|domain| self.late_writer_reaching(&work, domain)) == Some(worker) {
                work.retry_at_ms = self.meta.clock_ms;
                self.put_work(owner, work);
            }
        }
    }

    /// Schedules one more rewrite after the host stopped writing: its last write may have replaced a newer one.
    pub(crate) fn settle_late_writer(&mut self, context: &mut ApplyContext, worker: WorkerId) {
        for owner in self.late_at(worker) {
            self.settle_late_work(context, owner, worker);
        }
    }

    pub(super) fn settle_late_work(&mut self, context: &mut ApplyContext, owner: Owner, worker: WorkerId) {
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        work.late.retain(|late| late.worker != worker);
        work.again_from = self.meta.applied_index;
        if work.attempt.is_none() {
            work.retry_at_ms = self.meta.clock_ms;
            context.workers_changed = true;
        }
        self.put_work(owner, work);
    }

    /// The work that abandoned attempts of this worker may still write.
    pub(crate) fn late_at(&self, worker: WorkerId) -> Vec<Owner> {
        let least = Owner::Step(sdm_proto::ids::TxnId::default());
        let own = self.index.late_writers.range((worker, least)..).take_while(|(of, _)| *of == worker);
        own.map(|(_, owner)| *owner).collect()
    }
}

/// The domain in which this work rewrites metadata.
fn rewritten_domain(state: &State, owner: Owner) -> Option<DomainId> {
    match owner {
        Owner::Projection(id) => state.domain_of_placement(id),
        Owner::Describe(id) => Some(id),
        Owner::Step(_) | Owner::Job(_) | Owner::Deletion(_) => None,
    }
}
