//! Blocks the writers of an order that have outgrown their extents, until the supervisor passes on the cluster's answer.

use super::frame::OrderState;
use super::frame::Supply;
use sdm_host_io::order::CancelFlag;
use sdm_proto::block::Allocation;
use sdm_proto::block::Shortage;
use sdm_proto::block::WantedExtents;
use std::sync::Condvar;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::sync::watch;

/// A waiting writer checks its cancel flag this often.
const RECHECK: Duration = Duration::from_millis(100);

pub(super) struct ExtentRequests {
    supply: Mutex<Supply>,
    changed: Condvar,
    state: watch::Sender<OrderState>,
    cancel: CancelFlag,
    may_block: bool,
}

impl ExtentRequests {
    pub(super) fn new(state: watch::Sender<OrderState>, cancel: CancelFlag, may_block: bool) -> Self {
        Self { supply: Mutex::default(), changed: Condvar::new(), state, cancel, may_block }
    }

    pub(super) fn answer(&self, supply: Supply) {
        *self.supply.lock().unwrap_or_else(PoisonError::into_inner) = supply;
        self.changed.notify_all();
    }

    /// See [`sdm_host_io::order::ExtentSupply`].
    pub(super) fn ask(&self, wanted: WantedExtents) -> Result<Allocation, Option<Shortage>> {
        self.state.send_if_modified(|state| state.want(wanted));
        let mut supply = self.supply.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            if let Some(answer) = supply.answer(wanted) {
                return answer.map_err(Some);
            }
            if self.cancel.is_set() {
                return Err(None);
            }
            if !self.may_block {
                let message = "the volume needs more extents, and an order without a thread cannot wait for them";
                return Err(Some(Shortage { message: message.to_owned(), hint: String::new() }));
            }
            supply = self.changed.wait_timeout(supply, RECHECK).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}
