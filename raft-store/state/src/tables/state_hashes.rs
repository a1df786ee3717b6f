//! Detects diverged replicas. `apply` periodically records the state hash, members report theirs, and each member
//! checks whether it differs from the majority. A diverged member (bit flip, bug) must stop deciding.
//!
//! Each hash covers the earlier hash rows, so a divergence stays visible after the wrong row is gone.

use crate::command::Command;
use crate::state::State;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// How many recent hashes are kept. A member that lags by more intervals reports later hashes instead.
pub const HASHES_KEPT: usize = 8;

/// A state's hash.
pub type Hash = [u8; 32];

/// The state hash after one entry, and the members' reports for that entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HashPoint {
    pub index: u64,
    /// The locally computed hash.
    pub own: Hash,
    /// The reported hashes, by member id.
    pub reports: BTreeMap<u64, Hash>,
}

/// The result of comparing the reported hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No difference is known, or only a minority of other members differs.
    Agrees,
    /// A majority of the voters has a different hash: this state cannot be trusted.
    Parted(Parted),
    /// The voters disagree, and no hash has a majority.
    Split(Split),
}

/// This state differs from that of the majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parted {
    /// The entry after which the hashes were taken.
    pub index: u64,
    /// This state's hash.
    pub own: Hash,
    pub majority: Hash,
    /// The members that have the majority hash.
    pub with: Vec<u64>,
}

/// The voters do not agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The entry after which the hashes were taken.
    pub index: u64,
    /// The members that reported each hash.
    pub hashes: BTreeMap<Hash, Vec<u64>>,
}

impl HashPoint {
    fn judge(&self, voters: &BTreeSet<u64>) -> Verdict {
        let mut hashes: BTreeMap<Hash, Vec<u64>> = BTreeMap::new();
        for (member, hash) in self.reports.iter().filter(|(member, _)| voters.contains(member)) {
            hashes.entry(*hash).or_default().push(*member);
        }
        match hashes.iter().find(|(_, with)| with.len() > voters.len() / 2) {
            Some((majority, _)) if *majority == self.own => Verdict::Agrees,
            Some((majority, with)) => {
                Verdict::Parted(Parted { index: self.index, own: self.own, majority: *majority, with: with.clone() })
            }
            None if hashes.len() > 1 => Verdict::Split(Split { index: self.index, hashes }),
            None => Verdict::Agrees,
        }
    }

    /// Whether a majority of `voters` reported the local hash.
    fn has_majority(&self, voters: &BTreeSet<u64>) -> bool {
        let same = self.reports.iter().filter(|(member, hash)| voters.contains(member) && **hash == self.own);
        same.count() > voters.len() / 2
    }

    /// Whether every report matches the local hash.
    fn is_unanimous(&self) -> bool {
        self.reports.values().all(|hash| *hash == self.own)
    }
}

impl Command {
    /// Whether the command is allowed during a split: it may end the split and does not depend on suspect rows. `Tick`
    /// is not allowed.
    #[must_use]
    pub fn is_allowed_during_split(&self) -> bool {
        matches!(
            self,
            Self::Found(_) | Self::ReportMember { .. } | Self::ReportStateHash { .. } | Self::RemoveMember { .. }
        )
    }
}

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
            match point.judge(&voters) {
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
