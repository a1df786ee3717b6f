//! Records why this member must stop, for causes other than a disk or Raft failure. Setting a reason shuts the member
//! down.

use sdm_proto::refusal::Refusal;
use tokio::sync::watch;

/// Holds the first reason to stop.
#[derive(Debug)]
pub(crate) struct StopReason(watch::Sender<Option<Refusal>>);

impl Default for StopReason {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl StopReason {
    pub fn set(&self, reason: Refusal) {
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                tracing::error!(reason = reason.reason, "this member is stopping: {reason}");
                *first = Some(reason);
            }
            is_first
        });
    }

    pub fn get(&self) -> Option<Refusal> {
        self.0.borrow().clone()
    }

    /// Waits until a reason is set, which may never happen.
    pub async fn wait(&self) -> Refusal {
        let mut first = self.0.subscribe();
        loop {
            if let Some(reason) = first.borrow_and_update().clone() {
                return reason;
            }
            // The sender lives in `self`, so this ends only with a change.
            if first.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::reason::Reason;
    use sdm_proto::refusal::Class;

    #[tokio::test]
    async fn first_reason_is_kept() {
        let stop_reason = StopReason::default();
        stop_reason.set(Refusal::new(Class::Internal, Reason::OldCopy, "one"));
        stop_reason.set(Refusal::new(Class::Internal, Reason::RemovedMember, "two"));
        assert_eq!(stop_reason.wait().await.reason, Reason::OldCopy);
    }
}
