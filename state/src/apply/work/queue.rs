//! Queues the attempts that a worker has no room for. A queued attempt is not sent, so its deadlines start only when it
//! leaves the queue.

use crate::index::attempt_queue::Lane;
use crate::state::State;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_8;

/// The most attempts that a worker is sent. Every release of the worker accepts this many.
const SENT_MAX: usize = 256;

/// A job is sent only below this number, so that long or paused jobs never block the steps. Job slots usually keep
/// the number far lower.
const SENT_MAX_FOR_JOBS: usize = 192;

const _: () = assert!(SENT_MAX <= sdm_proto::limits::ASSIGNMENTS_MAX);

impl State {
    fn has_room(&self, lane: &Lane) -> bool {
        let most = if lane.is_job { SENT_MAX_FOR_JOBS } else { SENT_MAX };
        [Some(lane.worker), lane.source_worker].into_iter().flatten().all(|worker| self.sent_to(worker) < most)
    }

    /// Starts the deadlines of a new attempt, or queues it.
    pub(in crate::apply) fn send_or_queue(&self, owner: Owner, attempt: &mut Attempt) {
        attempt.queued = self.meta.feature_level >= LEVEL_8 && !self.has_room(&Lane::of(owner, attempt));
        attempt.assigned_ms = self.meta.clock_ms;
        if !attempt.queued && self.needs_peer(owner) {
            attempt.peer_deadline_ms = self.meta.clock_ms + self.meta.settings.peer_absence_max_ms;
        }
    }

    /// The oldest queued attempt whose workers have room.
    pub(crate) fn next_to_send(&self) -> Option<Owner> {
        let ready = self.index.queue.heads().filter(|(lane, _)| self.has_room(lane));
        ready.map(|(_, head)| head).min().map(|(_, owner)| owner)
    }

    /// Fills the room that this entry has made.
    pub(in crate::apply) fn send_queued(&mut self) {
        while let Some(owner) = self.next_to_send() {
            let Some(mut attempt) = self.work_of(owner).and_then(|work| work.attempt.clone()) else { return };
            self.send_or_queue(owner, &mut attempt);
            self.put_attempt(owner, attempt);
        }
    }
}
