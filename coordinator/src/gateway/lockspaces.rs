//! Converts a worker's lockspaces to wire messages, and proposes its lockspace reports.

use super::delivery::deliver;
use super::reports::BadReport;
use super::reports::cut_to;
use crate::consensus::core::Core;
use crate::consensus::core::Proposed;
use futures_util::future::BoxFuture;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::host_report::State as WireState;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::assignments::WorkerSet;
use sdm_state::command::SessionRef;
use sdm_state::shared_storage::lockspaces;
use sdm_state::tables::shared_storage::leases::DaemonDetails;
use sdm_state::tables::shared_storage::leases::Host;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::shared_storage::leases::LockspaceReports;
use sdm_state::tables::shared_storage::leases::Membership;
use std::time::Duration;

/// The bytes of text that are kept of one report, so that it fits into a command even if 1,000 lockspaces fail.
const TEXTS_BYTES_MAX: usize = 48 << 10;

/// The limit for one message or hint.
const TEXT_BYTES_MAX: usize = 512;

/// Longer than any reason code.
const REASON_BYTES_MAX: usize = 64;

/// The pause after a proposal, which limits the log entries that a flapping daemon causes.
const PAUSE: Duration = Duration::from_millis(500);

/// The lockspaces that the worker is to be in.
pub(super) fn messages(state: &State, worker: WorkerId, set: &WorkerSet) -> Vec<v1::Lockspace> {
    if set.host_id == 0 {
        return Vec::new();
    }
    let Some(worker) = state.workers.get(&worker) else { return Vec::new() };
    let owned = lockspaces::lockspaces(state).into_iter().filter(|lockspace| worker.owns_path(lockspace.path));
    let wire = owned.map(|lockspace| {
        let watched = set.lockspaces.watched.range((lockspace.domain, 0)..=(lockspace.domain, u32::MAX));
        v1::Lockspace {
            offset: lockspace.layout.map(|layout| layout.lockspace_offset),
            domain_id: lockspace.domain.to_string(),
            path: lockspace.path.to_owned(),
            host_id: set.host_id,
            io_timeout_s: lockspace.sanlock.io_timeout_s,
            watched_host_ids: watched.map(|(_, host_id)| *host_id).collect(),
        }
    });
    wire.collect()
}

/// Holds a worker's latest report until it is proposed. Each report is complete, so it replaces the earlier ones.
#[derive(Debug, Default)]
pub(super) struct LockspaceQueue {
    latest: Option<LockspaceReports>,
    is_proposing: bool,
}

impl LockspaceQueue {
    pub(super) fn push(&mut self, reports: LockspaceReports) {
        self.latest = Some(reports);
    }

    /// The proposal of the latest report, unless one is in flight or the state already shows the report.
    pub(super) fn next_delivery(
        &mut self,
        core: &Core,
        worker: WorkerId,
        session: SessionRef,
    ) -> Option<BoxFuture<'static, Result<Proposed, Refusal>>> {
        let reports = if self.is_proposing { None } else { self.latest.take() }?;
        let view = core.view();
        let known = &view.state.workers.get(&worker)?.lockspaces;
        let has_no_lockspace = reports.items.is_empty() && known.items.is_empty();
        if has_no_lockspace || reports.sequence <= known.sequence {
            return None;
        }
        self.is_proposing = true;
        let delivery = deliver(core.clone(), Command::ReportLockspaces { session, reports });
        Some(Box::pin(async move {
            let answer = delivery.await;
            tokio::time::sleep(PAUSE).await;
            answer
        }))
    }

    pub(super) fn finished(&mut self) {
        self.is_proposing = false;
    }
}

pub(super) fn reports(message: v1::LockspaceReports) -> Result<LockspaceReports, BadReport> {
    let text_bytes = TEXT_BYTES_MAX.min(TEXTS_BYTES_MAX / (2 * message.items.len().max(1)));
    let items = message.items.into_iter().map(|item| {
        let what = "invalid domain id in a lockspace report";
        let domain: DomainId = item.domain_id.parse().map_err(|source| BadReport::Id { what, source })?;
        Ok((domain, membership(item, text_bytes)))
    });
    Ok(LockspaceReports { sequence: message.sequence, items: items.collect::<Result<_, BadReport>>()? })
}

fn membership(item: v1::LockspaceReport, text_bytes: usize) -> Membership {
    if item.joined {
        let host = Host { id: item.host_id, generation: item.generation, watchdog: item.watchdog };
        return Membership::Joined {
            host,
            watched: item.hosts.iter().map(|host| (host.host_id, view(host))).collect(),
            details: DaemonDetails { alignment_bytes: item.alignment_bytes, late_watchdog_s: item.late_watchdog_s },
        };
    }
    if item.reason.is_empty() {
        return Membership::Joining;
    }
    Membership::Failed(Box::new(Refusal {
        class: Class::Precondition,
        reason: cut_to(REASON_BYTES_MAX, item.reason),
        message: cut_to(text_bytes, item.message).into(),
        hint: cut_to(text_bytes, item.hint).into(),
        blockers: Vec::new(),
    }))
}

fn view(host: &v1::HostReport) -> HostView {
    let state = match host.state() {
        WireState::Unknown => HostState::Unknown,
        WireState::Live => HostState::Live,
        WireState::Silent => HostState::Silent,
        WireState::Dead => HostState::Dead,
        WireState::Free => HostState::Free,
    };
    HostView { generation: host.generation, state, dead_at_ms: host.dead_in_ms }
}
