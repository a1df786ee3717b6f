//! `EventService`: streams the events after a log index, then new events as they occur. Events come from the applied
//! state, which is the same on every member, so a watch can resume on another member.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::resolve;
use crate::request::stale;
use futures_util::Stream;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::event_service_server::EventService;
use sdm_state::State;
use sdm_state::tables::events::Event;
use sdm_state::tables::events::Kind;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Request;
use tonic::Response;
use tonic::Status;

/// The longest silence. After it, a linearizable read proves that this member still has a majority, and the current
/// index is sent.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Events per response, unless a single entry has more. This stays far below the message size limit.
const EVENTS_PER_ANSWER: usize = 500;

#[derive(Clone)]
pub struct EventApi {
    core: Core,
}

impl EventApi {
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { core }
    }

    async fn watch(&self, asked: v1::WatchEventsRequest) -> Result<EventWatch, Refusal> {
        resolve::check_kind_prefix("event", &asked.kind, &Kind::ALL.map(Kind::word))?;
        if stale::is_requested() && !asked.once {
            return Err(stale::not_allowed("following events"));
        }
        // Subscribe before the read, so that no change is missed.
        let mut changes = self.core.watch();
        changes.mark_unchanged();
        let view = Call::begin(&self.core).read().await?;
        let state = &view.state;
        let since = match asked.since_index {
            None => state.events_floor(),
            Some(since) => complete_after(state, since)?,
        };
        if since > state.applied_index() {
            let message =
                format!("log index {since} does not exist yet: the cluster is at index {}", state.applied_index());
            return Err(Refusal::new(Class::Invalid, Reason::IndexInFuture, message)
                .hint("the index may be from another cluster; retry without --since"));
        }
        let until = asked.once.then(|| state.applied_index());
        let (core, kind) = (self.core.clone(), asked.kind);
        let heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        Ok(EventWatch { core, changes, since, kind, until, has_responded: false, heartbeat_at, ended: false })
    }
}

/// Returns `since` if all events after it are still retained.
fn complete_after(state: &State, since: u64) -> Result<u64, Refusal> {
    let floor = state.events_floor();
    if since >= floor {
        return Ok(since);
    }
    let message = format!(
        "some events after index {since} are no longer retained: the history is complete only after index {floor}"
    );
    Err(Refusal::new(Class::Precondition, Reason::Compacted, message)
        .hint(format!("the missed events cannot be recovered; to continue: sdm events --since {floor}"))
        .blocker("index", floor.to_string(), "the oldest index after which all events are retained"))
}

struct EventWatch {
    core: Core,
    changes: watch::Receiver<Option<u64>>,
    since: u64,
    kind: String,
    /// The index at which the watch ends. `None` follows new events.
    until: Option<u64>,
    /// Whether a response was sent. Reset to force a heartbeat.
    has_responded: bool,
    /// When the next heartbeat is due. Events that the filter drops do not postpone it.
    heartbeat_at: Instant,
    ended: bool,
}

impl EventWatch {
    fn into_stream(self) -> impl Stream<Item = Result<v1::WatchEventsResponse, Status>> + Send {
        futures_util::stream::unfold(self, |mut watch| async move {
            let response = watch.next().await?;
            watch.ended |= response.is_err();
            Some((response.map_err(|refusal| to_status(&refusal)), watch))
        })
    }

    async fn next(&mut self) -> Option<Result<v1::WatchEventsResponse, Refusal>> {
        if self.ended || (self.has_responded && self.until.is_some_and(|until| self.since >= until)) {
            return None;
        }
        loop {
            let answer = match self.answer() {
                Ok(answer) => answer,
                Err(refusal) => return Some(Err(refusal)),
            };
            if let Some(answer) = answer {
                self.heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
                return Some(Ok(answer));
            }
            let closing = self.core.closing().clone();
            tokio::select! {
                biased;
                () = closing.cancelled() => return Some(Err(stopping())),
                changed = self.changes.changed() => if changed.is_err() { return Some(Err(stopping())) },
                () = tokio::time::sleep_until(self.heartbeat_at) => match Call::begin(&self.core).read().await {
                    Ok(_) => self.has_responded = false,
                    Err(refusal) => return Some(Err(refusal)),
                },
            }
        }
    }

    /// The next response, or `None` if there is nothing new.
    fn answer(&mut self) -> Result<Option<v1::WatchEventsResponse>, Refusal> {
        let view = self.core.view();
        let state = &view.state;
        loop {
            let since = complete_after(state, self.since)?;
            let (events, index) = whole_entries(state, since);
            let events: Vec<v1::ClusterEvent> =
                events.into_iter().filter(|event| event.kind.word().starts_with(&self.kind)).map(shown).collect();
            self.since = index;
            let at_end = index >= state.applied_index();
            // Entries without a matching event get no response of their own. The next heartbeat covers them.
            if events.is_empty() && self.has_responded && !(at_end && self.until.is_some()) {
                if at_end {
                    return Ok(None);
                }
                continue;
            }
            self.has_responded = true;
            return Ok(Some(v1::WatchEventsResponse { events, index, clock_ms: self.core.display_clock_ms(state) }));
        }
    }
}

/// A batch of events after `since` that never splits a log entry, and the index up to which it is complete.
fn whole_entries(state: &State, since: u64) -> (Vec<&Event>, u64) {
    let mut events: Vec<&Event> = Vec::new();
    for event in state.events_after(since) {
        let last = events.last().map(|last| last.index);
        if events.len() >= EVENTS_PER_ANSWER && last != Some(event.index) {
            return (events, last.unwrap_or(since));
        }
        events.push(event);
    }
    (events, state.applied_index().max(since))
}

pub(crate) fn shown(event: &Event) -> v1::ClusterEvent {
    v1::ClusterEvent {
        index: event.index,
        ordinal: event.ordinal,
        at_ms: event.at_ms,
        kind: event.kind.word().to_owned(),
        object: event.object.clone(),
        transaction_id: event.txn.map(|txn| txn.to_string()).unwrap_or_default(),
        text: event.text.to_string(),
    }
}

fn stopping() -> Refusal {
    Refusal::new(Class::Unavailable, Reason::MemberStops, "this member is shutting down")
        .hint("resume on another member from the index of the last response")
}

#[tonic::async_trait]
impl EventService for EventApi {
    type WatchEventsStream = Pin<Box<dyn Stream<Item = Result<v1::WatchEventsResponse, Status>> + Send>>;

    async fn watch_events(
        &self,
        request: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        let watch = self.watch(request.into_inner()).await.map_err(|refusal| to_status(&refusal))?;
        Ok(Response::new(Box::pin(watch.into_stream())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn expired_index_is_refused_with_oldest_available() {
        let mut sample = Sample::new();
        assert_eq!(complete_after(&sample.state, 0), Ok(0));
        sample.state.meta.events_floor = 7;
        let refusal = complete_after(&sample.state, 6).unwrap_err();
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "COMPACTED"));
        assert_eq!(refusal.blockers[0].id, "7");
        assert!(refusal.hint.as_str().contains("--since 7"), "{refusal}");
        assert_eq!(complete_after(&sample.state, 7), Ok(7));
    }

    #[test]
    fn responses_hold_whole_entries_and_last_index() {
        let sample = Sample::with_disk();
        let (events, index) = whole_entries(&sample.state, 0);
        assert_eq!(index, sample.state.applied_index());
        assert_eq!(events.len(), sample.state.events.len());
        let middle = events.get(events.len() / 2).map_or(0, |event| event.index);
        let (later, _) = whole_entries(&sample.state, middle);
        assert!(later.iter().all(|event| event.index > middle));
    }
}
