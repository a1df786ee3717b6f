//! The rate limit of a job, a worker or a domain.

use serde::Deserialize;
use serde::Serialize;
use std::fmt;

/// Bytes per second. It applies to reads and to writes separately, so it is the speed of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rate(pub u64);

impl Rate {
    /// The lowest limit. A lower number most likely lacks its unit.
    pub const MIN: Self = Self(1 << 10);

    /// The API writes "no limit" as 0.
    #[must_use]
    pub fn from_wire(bytes_per_second: u64) -> Option<Self> {
        (bytes_per_second > 0).then_some(Self(bytes_per_second))
    }

    #[must_use]
    pub fn to_wire(limit: Option<Self>) -> u64 {
        limit.map_or(0, |rate| rate.0)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
        let Some((unit, shift)) = units.into_iter().find(|(_, shift)| self.0 >> shift > 0) else {
            return write!(f, "{} B/s", self.0);
        };
        let tenths = (u128::from(self.0) * 10 + (1 << (shift - 1))) >> shift;
        write!(f, "{}.{} {unit}/s", tenths / 10, tenths % 10)
    }
}
