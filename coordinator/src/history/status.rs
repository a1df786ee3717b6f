//! The condition of this member's archive, and the status checks for the archives of all members.

use super::recent::Recent;
use crate::consensus::core::Core;
use crate::consensus::reachability::Ping;
use crate::present::check;
use sdm_proto::reason::Reason;
use sdm_proto::wire::internal::v1::ArchiveStatus;
use sdm_proto::wire::v1;
use sdm_raft_store::archive::Series;
use sdm_raft_store::archive::Spans;

/// The gaps that a status lists, which keeps a ping small.
const GAPS_MAX: usize = 16;

/// Returns `None` if this member has no archive. Does no I/O.
pub(crate) fn of(core: &Core) -> Option<ArchiveStatus> {
    let history = core.inner.history.as_ref()?;
    let state = &core.view().state;
    let floors =
        [(Series::Transactions, v1::Transaction::floor(state)), (Series::Events, v1::ClusterEvent::floor(state))];
    let mut behind = Spans::default();
    let mut gaps = Spans::default();
    for (series, floor) in floors {
        // Before the first repair, a hole cannot be told from a gap.
        let Some(unobtainable) = history.unobtainable(series) else { continue };
        let holes = history.archive.holes(series, floor);
        behind = behind.union(&holes.minus(&unobtainable.entries));
        gaps = gaps.union(&holes.intersection(&unobtainable.entries));
    }
    let condition = history.archive.condition(history.written.borrow().unwrap_or_default());
    Some(ArchiveStatus {
        bytes: condition.bytes,
        errors: condition.errors,
        write_error: condition.write_error.unwrap_or_default(),
        damage: condition.damage.unwrap_or_default(),
        entries_behind: behind.count(),
        gaps: gaps.iter().take(GAPS_MAX).collect(),
    })
}

/// Adds a warning for each member whose archive needs attention. Returns a notice if the history has gaps, because no
/// action can close them.
pub(crate) fn checks(core: &Core, pings: &[Ping], checks: &mut Vec<v1::HealthCheck>) -> Option<v1::HealthCheck> {
    let own = of(core);
    let peers = pings
        .iter()
        .map(|ping| (ping.node.name.as_str(), ping.answer.as_ref().ok().and_then(|it| it.archive.as_ref())));
    for (name, status) in [(core.member_name().as_str(), own.as_ref())].into_iter().chain(peers) {
        checks.extend(status.and_then(|status| warning(name, status)));
    }
    let gaps: Vec<String> = own?.gaps.iter().map(|gap| format!("{} to {}", gap.first, gap.last)).collect();
    let message = format!("no reachable member has the complete history of log entries {}", gaps.join(", "));
    let hint = "`sdm txn list` and `sdm events` show the dates of the gaps";
    (!gaps.is_empty()).then(|| check(Reason::HistoryGap, "info", message, hint))
}

fn warning(member: &str, status: &ArchiveStatus) -> Option<v1::HealthCheck> {
    let (code, problem, hint) = if !status.write_error.is_empty() {
        let hint =
            "free space on the file system of its data directory, or check that disk; the member then catches up";
        (Reason::ArchiveWriteFailed, format!("cannot be written: {}", status.write_error), hint)
    } else if !status.damage.is_empty() {
        let hint = "it is repaired once another member with these records is reachable; if there is none, restore that \
            directory from a copy, or delete it to accept the loss";
        (Reason::ArchiveDamaged, format!("is damaged: {}", status.damage), hint)
    } else if status.entries_behind > 0 {
        let hint =
            "the member fetches them from the others, which answer its queries meanwhile; if this lasts, check its log";
        (Reason::ArchiveBehind, format!("is behind by {} log entries", status.entries_behind), hint)
    } else {
        return None;
    };
    let message = format!("the history archive of member {member} {problem}");
    Some(check(code, "warn", message, hint))
}
