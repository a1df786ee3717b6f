//! Tracks each requested disk by name, with its request id until the disk is known to exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// Shared by all clients of a load.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestedDisks(Arc<Mutex<BTreeMap<String, Option<String>>>>);

impl RequestedDisks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Option<String>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a requested disk.
    pub(super) fn begun(&self, name: &str, request_id: &str) {
        self.lock().insert(name.to_owned(), Some(request_id.to_owned()));
    }

    /// Records that the disk exists.
    pub(super) fn done(&self, name: &str) {
        if let Some(request) = self.lock().get_mut(name) {
            *request = None;
        }
    }

    /// Takes all names, each with its request id if the outcome is unknown.
    pub(super) fn take(&self) -> BTreeMap<String, Option<String>> {
        std::mem::take(&mut *self.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_disk_is_tracked_as_uncertain_until_confirmed() {
        let made = RequestedDisks::default();
        made.clone().begun("a", "1");
        made.begun("b", "2");
        made.done("b");
        let all = made.take();
        assert_eq!((all["a"].as_deref(), all["b"].as_deref()), (Some("1"), None));
        assert!(made.take().is_empty());
    }
}
