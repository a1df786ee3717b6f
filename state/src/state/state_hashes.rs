//! Compares this state with the hashes that the members have reported.

use crate::state::State;
use crate::tables::cluster::state_hashes::HashPoint;
use crate::tables::cluster::state_hashes::Verdict;
use std::collections::BTreeSet;

impl State {
    /// Compares this state with the hashes reported by `voters`. Cheap while all reports agree.
    #[must_use]
    pub fn hash_verdict(&self, voters: impl FnOnce() -> BTreeSet<u64>) -> Verdict {
        if self.hashes.values().all(HashPoint::is_unanimous) {
            return Verdict::Agrees;
        }
        let voters = voters();
        let mut split = None;
        for point in self.hashes.values().rev() {
            match point.verdict(&voters) {
                // A divergence shows in every later hash, so agreement here overrides older reports.
                Verdict::Agrees if point.has_majority(&voters) => break,
                Verdict::Agrees => {}
                Verdict::Split(found) => {
                    split.get_or_insert(found);
                }
                Verdict::Parted(parted) => return Verdict::Parted(parted),
            }
        }
        split.map_or(Verdict::Agrees, Verdict::Split)
    }

    /// The last hash that members compare, if there is one yet.
    #[must_use]
    pub fn last_hash_point(&self) -> Option<&HashPoint> {
        self.hashes.values().next_back()
    }
}
