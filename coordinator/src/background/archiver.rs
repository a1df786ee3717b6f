//! Fills this member's history archive: copies records from the state before it prunes them, and fetches from peers what
//! was missed or damaged. It reads published views, so `apply` never waits for it.

use crate::consensus::core::Core;
use crate::consensus::reachability::others;
use crate::history::peers;
use crate::history::recent::Recent;
use crate::local_archive::LocalArchive;
use crate::local_archive::Unobtainable;
use sdm_proto::wire::internal::v1::FetchArchiveRequest;
use sdm_proto::wire::v1::ClusterEvent;
use sdm_proto::wire::v1::Transaction;
use sdm_raft_store::StateView;
use sdm_raft_store::archive::Archive;
use sdm_raft_store::archive::Run;
use sdm_raft_store::archive::Spans;
use sdm_state::State;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Records are written once they fill this part of the state's limit. Until then the Raft log keeps them safe, and
/// large writes are cheaper.
const LIMIT_PARTS: u64 = 4;

/// Records are also written at this age. A quiet cluster then writes at most 35,000 blocks per series and year.
const WRITE_AFTER_MS: u64 = 15 * 60_000;

/// The longest pause between two looks at the state. A busy cluster emits a few hundred events in this time.
const PAUSE: Duration = Duration::from_millis(20);

/// Views that wait for a slow disk. Each keeps a few megabytes alive; beyond that, a peer supplies the records later.
const QUEUED_MAX: usize = 32;

const REPAIR_EVERY: Duration = Duration::from_secs(5);

/// The pause before an early repair, so that queries cannot keep it running.
const REPAIR_PAUSE: Duration = Duration::from_millis(200);

/// Fetches from one peer in one repair, so that a long repair does not delay the verification and the status.
const FETCHES_MAX: usize = 32;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let Some(history) = &core.inner.history else { return };
    let (queue, queued) = mpsc::channel(QUEUED_MAX);
    let storing = async {
        history.blocking(Archive::load).await;
        history.written.send_replace(Some(0));
        history.blocking(Archive::resume).await;
        tokio::join!(write(history, queued), maintain(&core, history));
    };
    core.closing().run_until_cancelled(async { tokio::join!(capture(&core, queue), storing) }).await;
}

/// Queues views that together contain every record.
async fn capture(core: &Core, queue: mpsc::Sender<Arc<StateView>>) -> Option<()> {
    let mut changes = core.watch();
    let mut captured = 0;
    let mut captured_ms = None;
    let mut previous = core.view();
    let mut counted = 0;
    let mut pending = Pending::default();
    loop {
        changes.mark_unchanged();
        let view = core.view();
        let state = &view.state;
        let is_overtaken = ClusterEvent::archive_floor(state) > captured;
        if is_overtaken && previous.state.applied_index() > captured {
            // It still has the records that were pruned since.
            queue.send(previous).await.ok()?;
        }
        pending.events += state.events_after(counted).count() as u64;
        pending.txns += state.txns_finished_after(counted).count() as u64;
        counted = state.applied_index();
        if is_overtaken || is_due(state, &pending, captured_ms) {
            pending = Pending::default();
            captured = state.applied_index();
            captured_ms = Some(state.meta.clock_ms);
            queue.send(Arc::clone(&view)).await.ok()?;
        }
        let settings = &state.meta.settings;
        let pause = PAUSE.min(Duration::from_millis(settings.events_max.min(settings.finished_txns_max) / 100));
        previous = view;
        tokio::time::sleep(pause).await;
        changes.changed().await.ok()?;
    }
}

/// The records that no queued view has.
#[derive(Default)]
struct Pending {
    events: u64,
    txns: u64,
}

fn is_due(state: &State, pending: &Pending, captured_ms: Option<u64>) -> bool {
    let settings = &state.meta.settings;
    let age_max = WRITE_AFTER_MS.min(settings.request_window_ms / LIMIT_PARTS);
    let is_old = captured_ms.is_none_or(|at| state.meta.clock_ms.saturating_sub(at) >= age_max);
    let allowed = |limit: u64| if is_old { 0 } else { limit / LIMIT_PARTS };
    pending.events > allowed(settings.events_max) || pending.txns > allowed(settings.finished_txns_max)
}

async fn write(history: &LocalArchive, mut queued: mpsc::Receiver<Arc<StateView>>) {
    loop {
        let mut views = Vec::new();
        queued.recv_many(&mut views, QUEUED_MAX).await;
        let Some(last) = views.last().map(|view| view.state.applied_index()) else { return };
        let copying = history.blocking(move |archive| {
            let states = || views.iter().map(|view| &view.state);
            copy::<Transaction>(archive, states(), Transaction::archive_floor, last);
            copy::<ClusterEvent>(archive, states(), ClusterEvent::archive_floor, last);
        });
        copying.await;
        if history.written.send_replace(Some(last)) == Some(0) {
            history.needs_repair.notify_one();
        }
    }
}

/// Archives what the states have after their `floor` and up to `last`, unless it is archived already.
fn copy<'a, R: Recent>(
    archive: &Archive,
    states: impl Iterator<Item = &'a State>,
    floor: fn(&State) -> u64,
    last: u64,
) {
    let mut holes = archive.holes(R::SERIES, last);
    let (mut runs, mut clock_ms): (Vec<Run<R>>, u64) = (Vec::new(), 0);
    for state in states {
        let available = holes.intersection(&Spans::between(floor(state), state.applied_index()));
        for entries in available.iter() {
            let records = R::of_entries(state, entries);
            match runs.last_mut().filter(|run| run.entries.last + 1 == entries.first) {
                Some(run) => {
                    run.entries.last = entries.last;
                    run.records.extend(records);
                }
                None => runs.push(Run { entries, records }),
            }
        }
        holes = holes.minus(&available);
        clock_ms = state.meta.clock_ms;
    }
    // The archive logs and reports the error, and the next repair tries again.
    _ = archive.append(&runs, clock_ms);
}

async fn maintain(core: &Core, history: &LocalArchive) {
    loop {
        let last = history.written.borrow().unwrap_or_default();
        let clock_ms = core.display_clock_ms(&core.view().state);
        if last > 0 {
            history.blocking(move |archive| archive.maintain(clock_ms, last)).await;
            repair::<Transaction>(core, history, last).await;
            repair::<ClusterEvent>(core, history, last).await;
        }
        tokio::time::sleep(REPAIR_PAUSE).await;
        _ = tokio::time::timeout(REPAIR_EVERY, history.needs_repair.notified()).await;
    }
}

/// Fills the holes up to entry `last` from peers, and then from the state.
async fn repair<R: Recent>(core: &Core, history: &LocalArchive, last: u64) {
    let series = R::SERIES;
    let archive = &history.archive;
    let mut offered = Spans::default();
    let mut expired_at_peers = 0;
    let mut all_peers_answered = true;
    let before = archive.holes(series, last);
    let has_space = !before.is_empty() && history.blocking(Archive::has_space).await == Some(true);
    for (id, node) in others(core) {
        for _ in 0..FETCHES_MAX {
            let wanted = archive.holes(series, last);
            if wanted.is_empty() {
                break;
            }
            let request = FetchArchiveRequest {
                series: series.into(),
                wanted: wanted.iter().collect(),
                without_blocks: !has_space,
            };
            let Some(answer) = peers::fetch(core, id, &node.address, request).await else {
                all_peers_answered = false;
                break;
            };
            offered = offered.union(&Spans::from_iter(answer.covered));
            expired_at_peers = expired_at_peers.max(answer.expired);
            if let Some(Err(error)) = history.blocking(move |archive| archive.import(series, answer.blocks)).await {
                tracing::debug!(member = id, %error, "failed to store history from a peer");
            }
            if archive.holes(series, last) == wanted {
                break;
            }
        }
    }
    let remaining = archive.holes(series, last);
    if remaining != before {
        let entries = before.minus(&remaining).count();
        tracing::info!(event = "archive_repaired", ?series, entries, "fetched history from other members");
        history.needs_repair.notify_one();
    }
    if !remaining.is_empty() {
        let view = core.view();
        history.blocking(move |archive| copy::<R>(archive, [&view.state].into_iter(), R::floor, last)).await;
    }
    let mut entries = archive.holes(series, last).minus(&offered);
    let oldest = entries.iter().next().filter(|oldest| oldest.first == archive.expired(series) + 1);
    if let Some(oldest) = oldest.filter(|oldest| all_peers_answered && oldest.first <= expired_at_peers) {
        // The peers deleted these records on purpose, so they are not a gap.
        let expired = oldest.last.min(expired_at_peers);
        history.blocking(move |archive| archive.expire_through(series, expired)).await;
        entries = entries.minus(&Spans::between(0, expired));
    }
    history.unobtainable.send_modify(|all| all[series as usize] = Some(Unobtainable { entries, all_peers_answered }));
}
