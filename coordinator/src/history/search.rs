//! Answers a query from the state, this member's archive and the archives of its peers, and reports what none has.

use super::peers;
use super::recent::Recent;
use crate::consensus::core::Core;
use sdm_proto::limits::HISTORY_LIMIT_MAX;
use sdm_proto::limits::PAGE_SIZE_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_raft_store::archive::Query;
use sdm_raft_store::archive::Selection;
use sdm_raft_store::archive::Series;
use sdm_raft_store::archive::Span;
use sdm_raft_store::archive::Spans;
use sdm_state::State;

/// The gaps that a response lists. Each costs two searches for its times.
const GAPS_MAX: usize = 16;

/// The entries that a search could not cover.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gaps {
    expired: Spans,
    missing: Spans,
    /// Whether a member that did not answer may have some of `missing`.
    may_exist: bool,
}

impl Gaps {
    pub fn entries(&self) -> Spans {
        self.expired.union(&self.missing)
    }

    pub fn without(&self, entries: &Spans) -> Self {
        Self { expired: self.expired.minus(entries), missing: self.missing.minus(entries), may_exist: self.may_exist }
    }

    /// Whether the entries may become available again.
    pub fn may_exist(&self) -> bool {
        self.may_exist && !self.missing.is_empty()
    }
}

/// One page of results.
pub(crate) struct Found<R> {
    /// In rising order.
    pub records: Vec<R>,
    pub has_more: bool,
    /// Whether a limit left out older records.
    pub truncated: bool,
    pub gaps: Gaps,
}

/// Returns the first or the last `query.count` matches. Fails if this archive does not answer and no peer can replace it.
pub(crate) async fn page<R: Recent>(core: &Core, state: &State, query: &Query) -> Result<Found<R>, Refusal> {
    let (mut selection, mut gaps) =
        search_here::<R>(core, state, Query { count: query.count + 1, ..query.clone() }).await;
    if let Some(history) = core.inner.history.as_ref()
        && !gaps.missing.is_empty()
    {
        // Asking again for entries that no peer had a moment ago would slow down every query.
        let known = history.unobtainable(R::SERIES).unwrap_or_default();
        let mut all_answered = known.all_peers_answered;
        if !gaps.missing.minus(&known.entries).is_empty() {
            history.needs_repair.notify_one();
            (gaps.missing, all_answered) = peers::search(core, gaps.missing, &mut selection).await;
        }
        if gaps.may_exist && !gaps.missing.minus(&known.entries).is_empty() {
            return Err(peers::busy(core));
        }
        gaps.may_exist = !all_answered;
    }
    let (records, has_more) = selection.into_page();
    Ok(Found { records, has_more, truncated: false, gaps })
}

/// Returns the first page of the newest `limit` matches. A limit of 0 means all.
pub(crate) async fn first_page<R: Recent>(
    core: &Core,
    state: &State,
    query: &Query,
    limit: u32,
) -> Result<Found<R>, Refusal> {
    if limit > HISTORY_LIMIT_MAX {
        let message = format!("the limit {limit} is above the maximum of {HISTORY_LIMIT_MAX}");
        return Err(Refusal::new(Class::Invalid, Reason::BadLimit, message).hint("a limit of 0 returns all records"));
    }
    if limit == 0 {
        return page(core, state, query).await;
    }
    if !query.with_history || limit <= query.count {
        return read_backwards(core, state, query, limit).await;
    }
    // Pages with histories are small, and each one reads an index file. Large pages find the start much sooner.
    let scan = Query { with_history: false, count: PAGE_SIZE_MAX as u32, ..query.clone() };
    let start = read_backwards::<R>(core, state, &scan, limit).await?;
    let truncated = start.truncated;
    let after = match start.records.first() {
        Some(oldest) if truncated => oldest.facts().key - 1,
        _ => query.after,
    };
    Ok(Found { truncated, ..page(core, state, &Query { after, ..query.clone() }).await? })
}

/// Reads the newest `limit` matches page by page, and returns the oldest page.
async fn read_backwards<R: Recent>(core: &Core, state: &State, query: &Query, limit: u32) -> Result<Found<R>, Refusal> {
    let mut query = Query { newest_first: true, count: query.count.min(limit), ..query.clone() };
    let mut found = page::<R>(core, state, &query).await?;
    let mut left = limit as usize;
    let mut has_newer = false;
    while found.has_more && found.records.len() < left {
        let rest = left - found.records.len();
        query.before = found.records.first().map_or(1, |record| record.facts().key);
        query.count = query.count.min(rest as u32);
        let older = page::<R>(core, state, &query).await?;
        if older.records.is_empty() {
            found.has_more = false;
        } else {
            found = older;
            left = rest;
            has_newer = true;
        }
        // Other queries get a turn between pages.
        tokio::task::yield_now().await;
    }
    found.records.drain(..found.records.len().saturating_sub(left));
    if found.has_more
        && let Some(oldest) = found.records.first()
    {
        found.gaps = found.gaps.without(&Spans::between(0, oldest.facts().key));
    }
    Ok(Found { truncated: found.has_more, has_more: has_newer, ..found })
}

/// Searches the state and this member's archive.
async fn search_here<R: Recent>(core: &Core, state: &State, query: Query) -> (Selection<R>, Gaps) {
    let needed = Spans::between(query.after, if query.open_only { 0 } else { R::floor(state) });
    let preferred = Spans::between(query.after, if query.open_only { 0 } else { R::archive_floor(state) });
    let mut selection = Selection::new(query);
    R::select(state, &mut selection);
    let history = match core.inner.history.as_ref() {
        Some(history) if !preferred.is_empty() => history,
        _ => return (selection, Gaps { expired: needed, ..Gaps::default() }),
    };
    let mut archived = selection.continued();
    let searched = history.read(R::SERIES, needed.last(), move |archive| {
        let expired = Spans::between(0, archive.expired(R::SERIES));
        let covered = archive.search(&preferred.minus(&expired), &mut archived);
        (archived.into_records(), covered, expired)
    });
    let Some((records, covered, expired)) = searched.await else {
        let expired = needed.intersection(&Spans::between(0, history.archive.expired(R::SERIES)));
        return (selection, Gaps { missing: needed.minus(&expired), expired, may_exist: true });
    };
    selection.add(records);
    let missing = needed.minus(&covered).minus(&expired);
    (selection, Gaps { expired: needed.intersection(&expired), missing, may_exist: false })
}

/// Describes the gaps that may hide matches of the query.
pub(crate) async fn describe<R: Recent>(core: &Core, state: &State, query: &Query, gaps: &Gaps) -> Vec<v1::HistoryGap> {
    let cause = if gaps.may_exist { "unavailable" } else { "missing" };
    let mut spans: Vec<(Span, &str)> = gaps.expired.iter().map(|span| (span, "expired")).collect();
    spans.extend(gaps.missing.iter().map(|span| (span, cause)));
    if spans.len() > GAPS_MAX {
        spans.truncate(GAPS_MAX);
        spans[GAPS_MAX - 1].0.last = gaps.missing.last();
    }
    let mut described = Vec::new();
    for (Span { first, last }, cause) in spans {
        let next = time_of::<R>(core, state, Query { after: last, ..Query::default() }).await;
        if next.is_some_and(|(unix_ms, clock_ms)| unix_ms < query.since_unix_ms || clock_ms < query.since_clock_ms) {
            continue;
        }
        let previous = time_of::<R>(core, state, Query { before: first, newest_first: true, ..Query::default() }).await;
        let [from_unix_ms, until_unix_ms] = [previous, next].map(|time| time.map_or(0, |(unix_ms, _)| unix_ms));
        // A transaction that finished in the gap may have begun at any earlier time.
        if R::SERIES == Series::Transactions || !(1..=from_unix_ms).contains(&query.until_unix_ms) {
            let cause = cause.to_owned();
            described.push(v1::HistoryGap { first_index: first, last_index: last, from_unix_ms, until_unix_ms, cause });
        }
    }
    described
}

/// The time of the query's first record, on the wall clock and on the cluster clock.
async fn time_of<R: Recent>(core: &Core, state: &State, query: Query) -> Option<(u64, u64)> {
    let (selection, _) = search_here::<R>(core, state, Query { count: 1, ..query }).await;
    selection.into_records().first().map(R::facts).map(|facts| (facts.unix_ms, facts.clock_ms))
}
