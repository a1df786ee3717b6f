//! Follows the event log across member failures.

use crate::Cluster;
use crate::Error;
use crate::ErrorKind;
use crate::services;
use crate::subscription::Received;
use crate::subscription::Subscription;
use sdm_proto::wire::v1;

/// A watch of the event log. After a failover it resumes behind the last log entry that it returned, so no event is
/// repeated or missed.
pub struct EventWatch<'a> {
    request: v1::WatchEventsRequest,
    subscription: Subscription<'a, v1::WatchEventsResponse>,
}

impl<'a> EventWatch<'a> {
    /// Creates the watch. The first call of `next` sends the request.
    #[must_use]
    pub fn new(cluster: &'a Cluster, request: v1::WatchEventsRequest) -> Self {
        Self { request, subscription: Subscription::new(cluster) }
    }

    /// Returns the next events, or `None` at the end of a request with `once`. Fails if a member refuses the request or
    /// no endpoint serves for a minute.
    pub async fn next(&mut self) -> Result<Option<v1::WatchEventsResponse>, Error> {
        loop {
            let open = |link| {
                let request = self.request.clone();
                async move { services::events(link).watch_events(request).await }
            };
            match self.subscription.next(open).await {
                Ok(Received::Message(response)) => {
                    self.request.since_index = Some(response.index);
                    // The limit only selects where the watch starts.
                    self.request.limit = 0;
                    return Ok(Some(response));
                }
                Ok(Received::Lost { closed: true, .. }) if self.request.once => return Ok(None),
                Ok(Received::Lost { .. }) => {}
                Err(mut error) => {
                    if let (ErrorKind::Unavailable, Some(since)) = (error.kind, self.request.since_index) {
                        let hint = &mut error.refusal.hint;
                        *hint = format!("{hint}; then resume with: sdm events --follow --since {since}").into();
                    }
                    return Err(error);
                }
            }
        }
    }
}
