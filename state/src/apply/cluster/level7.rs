//! Compatibility with feature level 7, whose builds hash display text and read three facts from it.
//!
//! A level-7 cluster can have members that word the same row differently, so this build takes no hashes at that level.
//! It also records no typed facts there, because older members would drop them. Raising the level derives those facts
//! from the text once.

#![expect(clippy::disallowed_methods, reason = "level 7 stores these facts only as text")]

use crate::apply::work::reports::VOLUMES_MISSING;
use crate::state::State;
use crate::state::extents::mark_changed;
use crate::tables::table::Table;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::PlacementId;

/// Ends the history line of a stage that is not the last, after the placement's id. Level-7 members search for it.
pub(in crate::apply) const NEXT_STAGE: &str = "; on to the next one";

/// Follows the number of adopted orphans in a history line. Level-7 members search for it.
pub(in crate::apply) const ADOPTED: &str = " orphans are garbage now";

/// Set in the hash interval at level 7, which makes the interval too long to ever end. A released member that installs
/// our snapshot gets our wording with it. It would then be stopped as diverged, but this bit ends its hashing too.
const HASHING_PAUSED: u64 = 1 << 63;

impl State {
    pub(in crate::apply) fn pause_hashing(&mut self) {
        self.meta.settings.state_hash_every |= HASHING_PAUSED;
        if !self.hashes.is_empty() {
            self.hashes = Table::default();
        }
    }

    /// Raises the feature level, and migrates the rows if the cluster leaves level 7.
    pub(in crate::apply) fn raise_level_to(&mut self, level: u32) {
        let was_level_7 = self.is_level_7();
        if self.meta.feature_level < LEVEL_10 && level >= LEVEL_10 {
            // Preallocated volumes that are attached begin to grow.
            let attached: Vec<_> = self.attachments.values().map(|attachment| attachment.disk).collect();
            for disk in attached {
                mark_changed(self, disk);
            }
        }
        self.meta.feature_level = self.meta.feature_level.max(level);
        if !was_level_7 || self.is_level_7() {
            return;
        }
        self.meta.settings.state_hash_every &= !HASHING_PAUSED;
        // Each hash point covers the earlier ones, and those covered text.
        self.hashes = Table::default();
        let migrated: Vec<Txn> = self.txns.values().filter_map(with_typed_facts).collect();
        for txn in migrated {
            // No index depends on these fields.
            self.txns.put(txn.id, txn);
        }
        for mut plan in self.gc_plans.values().cloned().collect::<Vec<_>>() {
            for item in &mut plan.items {
                // A row that has changed since the plan was made gets a hash that matches nothing.
                let unchanged = self.garbage.get(&item.garbage).filter(|row| row.content_hash(true) == item.hash);
                item.hash = unchanged.map_or([0; 32], |row| row.content_hash(false));
            }
            self.put_gc_plan(plan);
        }
    }
}

/// The transaction with its facts in typed fields, or `None` if it has no such facts.
fn with_typed_facts(txn: &Txn) -> Option<Txn> {
    let facts = (earlier_placement(txn), adopted_orphans(txn), volumes_missing(txn));
    if facts == (None, None, false) {
        return None;
    }
    let mut txn = Txn { earlier_placement: facts.0, adopted_orphans: facts.1, ..txn.clone() };
    if let Some(step) = &mut txn.step {
        step.volumes_missing = facts.2;
    }
    Some(txn)
}

/// [`Txn::earlier_placement`] at level 7. A long history may have lost the line.
pub(in crate::apply) fn earlier_placement(txn: &Txn) -> Option<PlacementId> {
    let line = txn.history.iter().rev().find_map(|event| event.text.as_str().strip_suffix(NEXT_STAGE))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// [`Txn::adopted_orphans`] at level 7.
pub(in crate::apply) fn adopted_orphans(txn: &Txn) -> Option<u64> {
    txn.history.iter().find_map(|event| event.text.as_str().split_once(ADOPTED)?.0.parse().ok())
}

/// `Work::volumes_missing` at level 7. Every wording of an error contains its reason code.
pub(in crate::apply) fn volumes_missing(txn: &Txn) -> bool {
    if !txn.is_merge_in_place() {
        return false;
    }
    let error = txn.step.as_ref().and_then(|step| step.last_error.as_ref());
    error.is_some_and(|error| VOLUMES_MISSING.iter().any(|reason| error.as_str().contains(reason.as_ref())))
}
