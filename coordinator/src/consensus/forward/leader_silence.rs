//! Detects a leader that has gone silent without closing its connections: its host lost power, is cut off, or hangs.

use crate::consensus::core::Core;
use crate::consensus::reachability;
use sdm_proto::feature_level::LEVEL_8;
use sdm_raft_store::NodeId;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

/// When this member last heard from a leader.
#[derive(Debug)]
pub(crate) struct LeaderSilence {
    heard: Mutex<Instant>,
    timeout: Duration,
}

impl LeaderSilence {
    pub fn new(timeout: Duration) -> Self {
        Self { heard: Mutex::new(Instant::now()), timeout }
    }

    /// Records a message from a leader.
    pub fn reset(&self) {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn heard(&self) -> Instant {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the leader has been silent for the timeout.
    pub fn is_over_timeout(&self) -> bool {
        self.heard().elapsed() >= self.timeout
    }

    /// Whether the silence is so recent that other members may not have noticed it yet.
    pub fn is_recent(&self) -> bool {
        self.heard().elapsed() < 2 * self.timeout
    }
}

/// Waits until the leader has been silent for the timeout.
///
/// The second half of the timeout is a ping. It gives the leader time to answer after this member was paused itself,
/// and it covers a leader with a longer heartbeat interval.
pub(super) async fn wait(core: &Core, leader: NodeId, address: &str) {
    let silence = &core.inner.leader_silence;
    let half = silence.timeout / 2;
    loop {
        let heard = silence.heard();
        tokio::time::sleep_until(heard + half).await;
        if silence.heard() != heard {
            continue;
        }
        let end = Instant::now() + half;
        if may_rely_on_lease(core) || reachability::leads(core, leader, address, half).await {
            silence.reset();
            continue;
        }
        tokio::time::sleep_until(end).await;
        if silence.heard() == heard {
            return;
        }
    }
}

/// Whether the leader may run the first release. Its reads are linearizable only if the followers wait for its lease,
/// so Raft's own timer has to replace it.
fn may_rely_on_lease(core: &Core) -> bool {
    core.view().state.meta.feature_level < LEVEL_8
}
