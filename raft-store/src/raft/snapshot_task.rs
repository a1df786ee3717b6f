//! The task that tells openraft when to take a snapshot.

use super::Raft;
use crate::snapshot::SnapshotTrigger;

/// Takes a snapshot whenever the trigger fires, until Raft stops.
pub async fn drive_snapshots(raft: Raft, trigger: SnapshotTrigger) {
    let mut watch = trigger.watch();
    loop {
        if watch.is_due() && raft.trigger().snapshot().await.is_err() {
            return;
        }
        // Check again after the next append or build, because Raft may have had nothing to snapshot.
        if !watch.changed().await {
            return;
        }
    }
}
