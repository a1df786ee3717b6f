//! The worker's lease. It counts from the time an acknowledged ping was *sent*, on the boot-time clock, so it expires
//! on the worker before it expires in the cluster.

use std::collections::BTreeMap;

/// Pings within one TTL. Two may be lost before the third of the TTL is over after which another
/// member is tried.
const PINGS_PER_TTL: u64 = 6;

/// The limit for unanswered pings that are tracked: those of two TTLs.
const PINGS_MAX: usize = 12;

/// Times are milliseconds of the clock.
#[derive(Debug, Default)]
pub(super) struct Lease {
    ttl_ms: u64,
    until_ms: u64,
    next_sequence: u64,
    sent: BTreeMap<u64, u64>,
}

impl Lease {
    /// Starts a new or resumed session that was requested at `requested_ms`.
    pub(super) fn begin(&mut self, ttl_ms: u64, requested_ms: u64) {
        self.ttl_ms = ttl_ms;
        self.until_ms = requested_ms + ttl_ms;
        self.sent.clear();
    }

    /// Records a new connection for the same session. Earlier pings will not be answered.
    pub(super) fn reconnected(&mut self, ttl_ms: u64) {
        self.ttl_ms = ttl_ms;
        self.sent.clear();
    }

    /// Records a ping and returns its sequence number.
    pub(super) fn ping(&mut self, now_ms: u64) -> u64 {
        self.next_sequence += 1;
        self.sent.insert(self.next_sequence, now_ms);
        while self.sent.len() > PINGS_MAX {
            self.sent.pop_first();
        }
        self.next_sequence
    }

    /// Records a pong. Returns whether it extends the lease.
    pub(super) fn pong(&mut self, sequence: u64) -> bool {
        let Some(sent_ms) = self.sent.remove(&sequence) else { return false };
        self.sent = self.sent.split_off(&sequence);
        self.until_ms = self.until_ms.max(sent_ms + self.ttl_ms);
        true
    }

    pub(super) fn holds(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    pub(super) fn until_ms(&self) -> u64 {
        self.until_ms
    }

    pub(super) fn ping_interval_ms(&self) -> u64 {
        (self.ttl_ms / PINGS_PER_TTL).max(1)
    }

    /// Time without an answer after which another member is tried.
    pub(super) fn timeout_ms(&self) -> u64 {
        (self.ttl_ms / 3).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease() -> Lease {
        let mut lease = Lease::default();
        lease.begin(9_000, 1_000);
        lease
    }

    #[test]
    fn lease_starts_when_the_acknowledged_ping_was_sent() {
        let mut lease = lease();
        let sequence = lease.ping(5_000);
        assert!(!lease.holds(10_000));
        assert!(lease.pong(sequence));
        assert!(lease.holds(13_999));
        assert!(!lease.holds(14_000));
    }

    #[test]
    fn duplicate_and_unknown_acks_are_ignored() {
        let mut lease = lease();
        let (early, late) = (lease.ping(2_000), lease.ping(3_000));
        assert!(lease.pong(late));
        assert!(!lease.pong(early) && !lease.pong(late) && !lease.pong(99));
        assert_eq!(lease.until_ms(), 12_000);
    }

    #[test]
    fn acks_from_an_earlier_connection_are_ignored() {
        let mut lease = lease();
        let sequence = lease.ping(5_000);
        lease.reconnected(9_000);
        assert!(!lease.pong(sequence));
    }
}
