//! Stamps, by which the storage remembers what a log may forget (docs/adr/0046).
//!
//! A worker stamps a placement before its disk leaves it, and after a change that an older log must not undo. The state lists the
//! stamps that it has ordered. A stamp that it does not list is from entries that it has lost.

use crate::ids::ClusterId;
use crate::ids::DomainId;
use crate::ids::TxnId;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

const PREFIX: &str = ".sdm.at.";
const KEPT: &str = "kept";

/// Only the last one or two can still be on the storage.
const ORDERED_MAX: usize = 4;

/// LUNs store this type, so never rename a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub cluster: ClusterId,
    /// The entry that ordered it.
    pub index: u64,
    /// It is random, so a log that was rolled back does not order the same stamp again.
    pub transaction: TxnId,
    /// The domain of the disk's next placement. `None` if the transaction has kept this one.
    pub destination: Option<DomainId>,
}

impl Stamp {
    /// What its transaction has done to the placement, for messages.
    #[must_use]
    pub fn action(&self) -> &'static str {
        if self.destination.is_some() { "replaced" } else { "changed" }
    }
}

/// The stamps that a log has ordered for one placement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamps {
    /// Every stamp of an earlier entry counts as ordered.
    #[serde(default)]
    pub since_index: u64,
    /// Oldest first.
    #[serde(default)]
    pub ordered: Vec<Stamp>,
}

impl Stamps {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn push(&mut self, stamp: Stamp) {
        if self.ordered.len() >= ORDERED_MAX {
            self.since_index = self.ordered.remove(0).index.saturating_add(1);
        }
        self.ordered.push(stamp);
    }

    #[must_use]
    pub fn contains(&self, stamp: &Stamp) -> bool {
        stamp.index < self.since_index || self.ordered.contains(stamp)
    }

    /// Whether the stamp proves that this cluster's log was rolled back.
    #[must_use]
    pub fn has_forgotten(&self, cluster: ClusterId, stamp: &Stamp) -> bool {
        stamp.cluster == cluster && !self.contains(stamp)
    }
}

/// What an order does about the stamps of one placement, before it uses that placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StampOrder {
    pub placement: Uuid,
    /// Any other stamp of this cluster refuses the order.
    pub known: Stamps,
    /// It replaces the placement's stamps.
    pub new: Option<Stamp>,
}

impl StampOrder {
    /// In an attach, it stands for each placement that gets its mark back.
    pub const ALL: Uuid = Uuid::nil();
}

/// The name of its file in a file domain.
impl fmt::Display for Stamp {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, index, transaction, destination } = self;
        let destination = destination.map_or_else(|| KEPT.to_owned(), |domain| domain.to_string());
        write!(formatter, "{PREFIX}{cluster}.{index}.{transaction}.{destination}")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the name is not that of a stamp")]
pub struct NotAStamp;

impl FromStr for Stamp {
    type Err = NotAStamp;

    fn from_str(name: &str) -> Result<Self, NotAStamp> {
        let parts: Vec<&str> = name.strip_prefix(PREFIX).ok_or(NotAStamp)?.split('.').collect();
        let [cluster, index, transaction, destination] = parts[..] else { return Err(NotAStamp) };
        let stamp = Self {
            cluster: cluster.parse().map_err(|_| NotAStamp)?,
            index: index.parse().map_err(|_| NotAStamp)?,
            transaction: transaction.parse().map_err(|_| NotAStamp)?,
            destination: if destination == KEPT { None } else { Some(destination.parse().map_err(|_| NotAStamp)?) },
        };
        // A stamp is removed by this name.
        if stamp.to_string() == name { Ok(stamp) } else { Err(NotAStamp) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(index: u64, transaction: u128) -> Stamp {
        let transaction = TxnId::from_uuid(Uuid::from_u128(transaction));
        Stamp { cluster: ClusterId::default(), index, transaction, destination: None }
    }

    #[test]
    fn a_name_round_trips_and_no_other_name_is_a_stamp() {
        for stamp in [stamp(7, 1), Stamp { destination: Some(DomainId::default()), ..stamp(u64::MAX, 2) }] {
            let name = stamp.to_string();
            assert_eq!(name.parse(), Ok(stamp));
            assert!(name.len() < 255);
            for other in [format!("{name}.1"), name.replace(PREFIX, ".sdm."), name.replace(".7.", ".07.") + "x"] {
                assert_eq!(other.parse::<Stamp>(), Err(NotAStamp), "{other}");
            }
        }
    }

    #[test]
    fn a_short_list_still_knows_every_stamp_that_was_ordered() {
        let mut stamps = Stamps::default();
        for index in 1..=20 {
            stamps.push(stamp(10 * index, 1));
        }
        assert_eq!(stamps.ordered.len(), ORDERED_MAX);
        assert!((1..=20).all(|index| stamps.contains(&stamp(10 * index, 1))));
        assert!(stamps.has_forgotten(ClusterId::default(), &stamp(200, 2)));
        assert!(stamps.has_forgotten(ClusterId::default(), &stamp(195, 1)));
        assert!(!stamps.has_forgotten(ClusterId::from_uuid(Uuid::from_u128(1)), &stamp(200, 2)));
    }
}
