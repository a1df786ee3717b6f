//! `EventService`: streams the events after a log index, then new events as they occur. All members have the same
//! history, so a watch can resume on another member.

use crate::consensus::core::Core;
use crate::history::search;
use crate::history::search::Gaps;
use crate::read_scope;
use crate::request::call::Call;
use crate::request::resolve;
use crate::request::stale;
use futures_util::Stream;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_raft_store::archive::Query;
use sdm_raft_store::archive::Spans;
use sdm_state::tables::events::Kind;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

/// The longest silence. After it, a linearizable read proves that this member still has a majority, and the current
/// index is sent.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Events per response, unless a single entry has more. This stays far below the message size limit.
const EVENTS_PER_ANSWER: u32 = 500;

pub(crate) async fn watch_events(
    core: &Core,
    request: v1::WatchEventsRequest,
) -> Result<impl Stream<Item = Result<v1::WatchEventsResponse, Status>> + use<>, Refusal> {
    let kind_prefix = resolve::kind_prefix("event", &request.kind, &Kind::ALL.map(Kind::as_str))?;
    if read_scope::is_stale() && !request.once {
        return Err(stale::not_allowed("following events"));
    }
    // Subscribe before the read, so that no change is missed.
    let mut changes = core.watch();
    changes.mark_unchanged();
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let query = Query {
        count: EVENTS_PER_ANSWER,
        kind_prefix,
        object: request.object,
        actor: request.actor,
        since_unix_ms: request.since_unix_ms,
        until_unix_ms: request.until_unix_ms,
        ..Query::default()
    };
    let since = match request.since_index {
        Some(since) => since,
        None if !request.once && request.since_unix_ms == 0 && request.limit == 0 => state.events_floor(),
        None if request.allow_gaps => 0,
        None => {
            let any = Query { count: 1, ..Query::default() };
            search::page::<v1::ClusterEvent>(core, state, &any).await?.gaps.entries().last()
        }
    };
    if since > state.applied_index() {
        let message =
            format!("log index {since} does not exist yet: the cluster is at index {}", state.applied_index());
        return Err(Refusal::new(Class::Invalid, Reason::IndexInFuture, message)
            .hint("the index may be from another cluster; retry without --since"));
    }
    let mut watch = EventWatch {
        core: core.clone(),
        changes,
        query: Query { after: since, ..query },
        limit: request.limit,
        reported_gaps: request.allow_gaps.then(Spans::default),
        until: request.once.then(|| state.applied_index()),
        first: None,
        has_responded: false,
        heartbeat_at: Instant::now() + HEARTBEAT_INTERVAL,
        ended: false,
    };
    // The call itself fails if the requested events are gone.
    watch.first = watch.answer().await?;
    Ok(watch.into_stream())
}

/// The refusal for a watch that would miss events after `since`.
fn compacted(since: u64, gaps: &Gaps) -> Refusal {
    let floor = gaps.entries().last();
    let message = format!(
        "some events after index {since} are no longer retained: the history is complete only after index {floor}"
    );
    let availability = if gaps.may_exist() {
        "a member that did not answer may have the missed events (see sdm status)"
    } else {
        "the missed events cannot be recovered"
    };
    Refusal::new(Class::Precondition, Reason::Compacted, message)
        .hint(format!("{availability}; to continue: sdm events --since {floor}"))
        .blocker("index", floor.to_string(), "the oldest index after which all events are retained")
}

struct EventWatch {
    core: Core,
    changes: watch::Receiver<Option<u64>>,
    /// `after` is the index up to which all events were sent.
    query: Query,
    /// Applies to the first response.
    limit: u32,
    /// `None` if a gap ends the watch.
    reported_gaps: Option<Spans>,
    /// The first response, until it is sent.
    first: Option<v1::WatchEventsResponse>,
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
        if let Some(first) = self.first.take() {
            return Some(Ok(first));
        }
        if self.ended || (self.has_responded && self.until.is_some_and(|until| self.query.after >= until)) {
            return None;
        }
        loop {
            let answer = match self.answer().await {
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
    async fn answer(&mut self) -> Result<Option<v1::WatchEventsResponse>, Refusal> {
        let view = self.core.view();
        let core = &self.core;
        let state = &view.state;
        let limit = std::mem::take(&mut self.limit);
        let found = search::first_page::<v1::ClusterEvent>(core, state, &self.query, limit).await?;
        let mut gaps = Vec::new();
        if let Some(reported) = &mut self.reported_gaps {
            gaps = search::describe::<v1::ClusterEvent>(core, state, &self.query, &found.gaps.without(reported)).await;
            *reported = reported.union(&found.gaps.entries());
        } else if !found.gaps.entries().is_empty() {
            return Err(compacted(self.query.after, &found.gaps));
        }
        let last = if found.has_more { found.records.last() } else { None };
        let index = last.map_or(state.applied_index().max(self.query.after), |event| event.index);
        self.query.after = index;
        // Entries without a matching event get no response of their own. The next heartbeat covers them.
        if found.records.is_empty() && gaps.is_empty() && self.has_responded && self.until.is_none() {
            return Ok(None);
        }
        self.has_responded = true;
        let coverage = Some(v1::HistoryCoverage { gaps, truncated: found.truncated });
        Ok(Some(v1::WatchEventsResponse {
            events: found.records,
            index,
            clock_ms: core.display_clock_ms(state),
            coverage,
        }))
    }
}

fn stopping() -> Refusal {
    Refusal::new(Class::Unavailable, Reason::MemberStops, "this member is shutting down")
        .hint("resume on another member from the index of the last response")
}
