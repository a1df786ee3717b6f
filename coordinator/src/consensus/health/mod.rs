//! Measures which members can replace a failed one (docs/adr/0043). An answer to a ping does not show that.
//!
//! - `links`: each voter pings the others, and measures its own disk.
//! - `replication`: the leader's record of which followers acknowledge its entries.
//! - `own_status`: what a member reports of these measurements.
//! - `survey`: the state of every member, from all their reports.
//! - `diagnosis`: the measured cause of a missing quorum.

pub(crate) mod diagnosis;
pub(crate) mod links;
pub(crate) mod own_status;
pub(crate) mod replication;
pub(crate) mod survey;

use std::time::Duration;

/// A disk has stalled if one sync takes this long. The cluster serves with syncs of up to 3 s.
pub(crate) const STALLED_SYNC: Duration = Duration::from_secs(5);

/// A disk is slow if its syncs take this long. From three times as long, an election outlasts the requests that wait.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(500);
