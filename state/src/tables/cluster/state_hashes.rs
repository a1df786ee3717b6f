//! Detects diverged replicas. `apply` periodically records the state hash, members report theirs, and each member
//! checks whether it differs from the majority. A diverged member (bit flip, bug) must stop deciding.
//!
//! Each hash covers the earlier hash rows, so a divergence stays visible after the wrong row is gone.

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
    pub(crate) fn verdict(&self, voters: &BTreeSet<u64>) -> Verdict {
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
    pub(crate) fn has_majority(&self, voters: &BTreeSet<u64>) -> bool {
        let same = self.reports.iter().filter(|(member, hash)| voters.contains(member) && **hash == self.own);
        same.count() > voters.len() / 2
    }

    /// Whether every report matches the local hash.
    pub(crate) fn is_unanimous(&self) -> bool {
        self.reports.values().all(|hash| *hash == self.own)
    }
}
