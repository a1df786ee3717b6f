//! Triggers a snapshot once the log has grown by the size of the last one. A restart then replays about as much as it
//! loads, and snapshots cost about as much I/O as the log.

use super::transfers::Transfers;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum log growth before a snapshot. Replaying this much takes a fraction of a second.
pub(crate) const GROWTH_BYTES_MIN: u64 = 4 << 20;

/// Log growth that always triggers a snapshot. It limits replay at startup to a few seconds.
const GROWTH_BYTES_MAX: u64 = 64 << 20;

/// Maximum log growth while a transfer postpones the next snapshot. Beyond it, disk space matters more than a slow
/// peer.
const HELD_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Default)]
struct Growth {
    /// Overrides `GROWTH_BYTES_MIN`.
    set_min_growth: Option<u64>,
    /// Bytes of entries appended since the start, and in the log before it.
    appended: u64,
    /// `appended` as of the last snapshot.
    covered: u64,
    snapshot_bytes: u64,
    /// Snapshots that are being built.
    building: u32,
    transfers: Transfers,
}

impl Growth {
    fn due(&self) -> bool {
        let least = self.set_min_growth.unwrap_or(GROWTH_BYTES_MIN).min(GROWTH_BYTES_MAX);
        let threshold = self.snapshot_bytes.clamp(least, GROWTH_BYTES_MAX);
        let growth = self.appended.saturating_sub(self.covered);
        if self.building == 0 && self.transfers.need_another() {
            return true;
        }
        self.building == 0
            && growth >= threshold
            && (growth >= HELD_BYTES_MAX || !self.transfers.need_the_log(Instant::now()))
    }
}

/// Tracks log growth since the last snapshot. Clones share it.
#[derive(Clone, Debug)]
pub struct SnapshotTrigger(Arc<watch::Sender<Growth>>);

impl Default for SnapshotTrigger {
    fn default() -> Self {
        SnapshotTrigger(Arc::new(watch::Sender::new(Growth::default())))
    }
}

/// A snapshot that is being built; it covers the log as it was at its start.
#[derive(Debug)]
pub(crate) struct BuildGuard {
    trigger: SnapshotTrigger,
    covers: u64,
}

impl BuildGuard {
    /// Records that the snapshot was published, and its size.
    pub(crate) fn published(self, bytes: u64) {
        self.trigger.taken(self.covers, bytes);
    }
}

impl Drop for BuildGuard {
    fn drop(&mut self) {
        self.trigger.0.send_if_modified(|growth| {
            growth.building = growth.building.saturating_sub(1);
            growth.due()
        });
    }
}

impl SnapshotTrigger {
    /// The trigger of a member that sends these snapshots.
    pub(crate) fn new(transfers: Transfers) -> Self {
        SnapshotTrigger(Arc::new(watch::Sender::new(Growth { transfers, ..Growth::default() })))
    }

    /// Overrides the minimum log growth before a snapshot.
    pub fn set_min_growth(&self, growth_bytes: u64) {
        self.0.send_if_modified(|growth| {
            growth.set_min_growth = Some(growth_bytes);
            growth.due()
        });
    }

    pub fn should_snapshot(&self) -> bool {
        self.0.borrow().due()
    }

    pub(crate) fn watch(&self) -> TriggerWatch {
        let growth = self.0.subscribe();
        let transfers = growth.borrow().transfers.clone();
        TriggerWatch { growth, transfers }
    }

    pub(crate) fn appended(&self, bytes: u64) {
        self.0.send_if_modified(|growth| {
            growth.appended += bytes;
            growth.due()
        });
    }

    pub(crate) fn building(&self) -> BuildGuard {
        let mut covers = 0;
        self.0.send_if_modified(|growth| {
            growth.building += 1;
            covers = growth.appended;
            false
        });
        BuildGuard { trigger: self.clone(), covers }
    }

    /// Records an installed snapshot, which covers all appended entries.
    pub(crate) fn installed(&self, bytes: u64) {
        let covers = self.0.borrow().appended;
        self.taken(covers, bytes);
    }

    fn taken(&self, covers: u64, bytes: u64) {
        self.0.send_if_modified(|growth| {
            growth.covered = growth.covered.max(covers);
            growth.transfers.renewed();
            growth.snapshot_bytes = bytes;
            false
        });
    }
}

/// Follows a trigger, for the task that takes the snapshots.
pub(crate) struct TriggerWatch {
    growth: watch::Receiver<Growth>,
    transfers: Transfers,
}

impl TriggerWatch {
    pub(crate) fn is_due(&mut self) -> bool {
        self.growth.borrow_and_update().due()
    }

    /// Waits until a snapshot may have become due since `is_due`. Returns false if the trigger is gone.
    pub(crate) async fn changed(&mut self) -> bool {
        tokio::select! {
            changed = self.growth.changed() => changed.is_ok(),
            () = self.transfers.damage() => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_due_when_log_grows_by_last_snapshot_size() {
        let trigger = SnapshotTrigger::default();
        trigger.appended(GROWTH_BYTES_MIN - 1);
        assert!(!trigger.should_snapshot());
        trigger.appended(1);
        assert!(trigger.should_snapshot());
        let building = trigger.building();
        assert!(!trigger.should_snapshot(), "one is being built");
        trigger.appended(10);
        building.published(2 * GROWTH_BYTES_MIN);
        trigger.appended(2 * GROWTH_BYTES_MIN - 11);
        assert!(!trigger.should_snapshot());
        trigger.appended(1);
        assert!(trigger.should_snapshot());
    }

    #[test]
    fn snapshot_transfer_delays_next_snapshot_until_log_is_too_long() {
        let transfers = Transfers::default();
        let trigger = SnapshotTrigger::new(transfers.clone());
        let _transfer = transfers.begin();
        trigger.appended(HELD_BYTES_MAX - 1);
        assert!(!trigger.should_snapshot());
        trigger.appended(1);
        assert!(trigger.should_snapshot());
    }

    #[test]
    fn failed_build_leaves_snapshot_due() {
        let trigger = SnapshotTrigger::default();
        trigger.appended(GROWTH_BYTES_MIN);
        drop(trigger.building());
        assert!(trigger.should_snapshot());
    }
}
