//! Tracks snapshots that are being sent to peers. No new snapshot is built meanwhile: that would purge the log entries
//! that the peer needs next, and under load it might never catch up. Also records when a transfer finds its file
//! corrupt, so that a new snapshot is taken.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a transfer still counts as active after its last chunk. The peer needs this time to verify and install the
/// snapshot and to request the following entries, which are then kept while they are being sent.
const INSTALL_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct State {
    under_way: usize,
    /// When the last transfer ended.
    ended: Option<Instant>,
    /// Snapshots taken so far.
    taken: u64,
    /// Whether the newest snapshot is corrupt.
    damaged: bool,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    damage: Notify,
}

/// The transfers from one directory. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfers(Arc<Shared>);

/// An active transfer, which ends on drop.
#[derive(Debug)]
pub(crate) struct Transfer {
    transfers: Transfers,
    /// Snapshots that were taken before it began.
    taken: u64,
}

impl Transfers {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the start of a transfer.
    pub(crate) fn begin(&self) -> Transfer {
        let mut state = self.state();
        state.under_way += 1;
        Transfer { transfers: self.clone(), taken: state.taken }
    }

    /// Whether the newest snapshot turned out damaged.
    pub(crate) fn need_another(&self) -> bool {
        self.state().damaged
    }

    /// Waits until a snapshot is found to be corrupt.
    pub(crate) async fn damage(&self) {
        self.0.damage.notified().await;
    }

    /// Records that a new snapshot was taken.
    pub(crate) fn renewed(&self) {
        let mut state = self.state();
        state.taken += 1;
        state.damaged = false;
    }

    /// Whether a peer still needs the log entries after an older snapshot.
    pub(crate) fn need_the_log(&self, now: Instant) -> bool {
        let state = self.state();
        state.under_way > 0 || state.ended.is_some_and(|ended| now.saturating_duration_since(ended) < INSTALL_TIME)
    }
}

impl Transfer {
    /// Reports an unreadable or corrupt snapshot. Requests a new one unless it has already been replaced.
    pub(super) fn found_damage(&self) {
        let mut state = self.transfers.state();
        if state.taken == self.taken {
            state.damaged = true;
            self.transfers.0.damage.notify_one();
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut state = self.transfers.state();
        state.under_way = state.under_way.saturating_sub(1);
        state.ended = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_retained_until_peer_installs_snapshot() {
        let transfers = Transfers::default();
        let now = Instant::now();
        assert!(!transfers.need_the_log(now));
        let (first, second) = (transfers.begin(), transfers.begin());
        drop(first);
        assert!(transfers.need_the_log(now + 10 * INSTALL_TIME), "the second is under way");
        drop(second);
        let ended = Instant::now();
        assert!(transfers.need_the_log(ended));
        assert!(!transfers.need_the_log(ended + INSTALL_TIME));
    }
}
