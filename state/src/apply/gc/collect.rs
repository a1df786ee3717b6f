//! Assigns deletions. Members propose the garbage that they see as due, and it is checked again here. An item cannot be
//! restored once its deletion is assigned.

use crate::apply::ApplyContext;
use crate::apply::retirement::has_proofs;
use crate::apply::retirement::hold;
use crate::plan::needs::Need;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::plan::needs::needed_by;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::gc::garbage::DeletionStart;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::proof::Doubt;
use crate::tables::reply::Reply;
use crate::tables::work::Owner;
use crate::tables::work::REPORTED_BLOCKERS_MAX;
use sdm_proto::block::OWNER_BLOCKER;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::VolumeId;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Holds garbage whose deletion was refused because its space on a LUN has the records of another disk.
pub(in crate::apply) fn hold_foreign_records(state: &mut State, id: Token, refusal: &Refusal) {
    let Some(row) = state.garbage.get(&id).filter(|row| row.place.location.is_block()) else { return };
    let owners = refusal.blockers.iter().filter(|blocker| blocker.kind == OWNER_BLOCKER);
    let mut owners = owners.filter_map(|blocker| blocker.id.parse::<VolumeId>().ok());
    let is_here = |disk| state.domain_of_disk(disk) == Some(row.place.domain);
    let may_lack_owners = refusal.blockers.len() >= REPORTED_BLOCKERS_MAX;
    if has_proofs(state) && (may_lack_owners || owners.any(|volume| state.users_of(volume).any(is_here))) {
        // The end of this hold does not allow the deletion to erase the records.
        hold(state, id, &Doubt::RecordsOfDisk);
    } else if state.meta.feature_level >= LEVEL_10 {
        hold(state, id, &Doubt::ForeignRecords);
        state.change_garbage(id, |row| row.has_foreign_records = true);
    }
}

impl State {
    /// Whether the item is due, not being deleted, not in backoff, not held, not known to a host that may still use its
    /// extents, and not in a domain that is exclusively locked or whose maps are unknown.
    ///
    /// Maintenance does not prevent collection: a domain's garbage must be deleted before a detach or delete.
    #[must_use]
    pub fn is_collectable(&self, garbage: &Garbage) -> bool {
        garbage.collectable_from_ms() <= self.meta.clock_ms
            && garbage.work.attempt.is_none()
            && !is_needed(self, garbage, Threat::Deletion)
            && !block::is_unmapped(self, garbage.place.domain)
            && block::refuse_outdated(self, garbage.place.domain).is_ok()
            && (garbage.place.whole_domain || !self.is_domain_locked(garbage.place.domain))
    }

    /// Whether a host may still use the item's extents, a sync has yet to copy its leaf, or a move links its files.
    #[must_use]
    pub fn is_garbage_blocked(&self, garbage: &Garbage) -> bool {
        needed_by(self, garbage, Threat::Deletion).any(Need::is_use)
    }

    pub(in crate::apply) fn collect(
        &mut self,
        context: &mut ApplyContext,
        garbage: &[Token],
    ) -> Result<Reply, Refusal> {
        if self.is_suspended() {
            return Ok(Reply::Collected(Vec::new()));
        }
        let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX);
        let mut assigned = Vec::new();
        for id in garbage.iter().take(most) {
            // Members propose from views of different age, so skip items that are already assigned or not due.
            if self.collect_one(context, *id) {
                assigned.push(*id);
            }
        }
        Ok(Reply::Collected(assigned))
    }

    /// Assigns the deletion if it is allowed and a worker is available.
    pub(in crate::apply) fn collect_one(&mut self, context: &mut ApplyContext, id: Token) -> bool {
        let must_wait =
            |row: &Garbage| block::is_slow_deletion(self, row) && block::is_busy_deleting(self, row.place.domain);
        let collectable = self.garbage.get(&id).is_some_and(|row| self.is_collectable(row) && !must_wait(row));
        if !collectable || !self.assign(context, Owner::Deletion(id)) {
            return false;
        }
        self.record_deletion_start(id);
        true
    }

    /// A deleted domain's directory is removed in two attempts, so that storage always holds proof of its existence
    /// between the last file's deletion and the report. Returns true after the first attempt.
    pub(in crate::apply) fn was_emptied(&mut self, context: &mut ApplyContext, id: Token) -> bool {
        let emptied = |row: &&Garbage| row.is_deleted_domain() && !row.emptied;
        let Some(mut row) = self.garbage.get(&id).filter(emptied).cloned() else { return false };
        // A block domain has no directory to remove.
        if row.place.location.is_block() {
            return false;
        }
        row.emptied = true;
        row.work.attempt = None;
        self.put_garbage(row);
        self.collect_one(context, id);
        true
    }

    /// Records when the deletion was first assigned, for the refusal of a later restore.
    fn record_deletion_start(&mut self, id: Token) {
        let Some(row) = self.garbage.get(&id).filter(|row| row.deletion_start.is_none() && row.trash.is_some()) else {
            return;
        };
        let Some(worker) = row.work.attempt.as_ref().map(|attempt| attempt.worker) else { return };
        let deletion_start = DeletionStart { at_ms: self.meta.clock_ms, worker };
        self.change_garbage(id, |row| row.deletion_start = Some(deletion_start));
    }
}
