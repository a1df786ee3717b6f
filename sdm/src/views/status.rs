//! Text and JSON forms of `sdm status`.

use super::BackupView;
use super::MemberView;
use super::backup::BackupScheduleView;
use super::list::Row;
use super::sanlock::LockspaceView;
use super::sanlock::StorageLeaseView;
use crate::output::ExitCode;
use crate::output::Report;
use crate::output::Table;
use crate::output::one_line;
use crate::output::or_dash;
use crate::output::plural;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fmt::Write as _;

#[derive(Serialize)]
pub struct StatusView {
    pub cluster_id: String,
    /// Id of the pool; it outlives a restore.
    pub pool_id: String,
    /// Incremented by every restore.
    pub epoch: u64,
    /// Log index that the answering member has applied.
    pub revision: u64,
    pub feature_level: u32,
    /// The cluster's clock in milliseconds.
    pub clock_ms: u64,
    /// If false, the status is the responding member's local view and may be stale.
    pub has_quorum: bool,
    /// Name of the leader; null when none is known.
    pub leader: Option<String>,
    pub term: u64,
    /// Name of the answering member.
    pub answered_by: String,
    /// ok, warn or error.
    pub health: &'static str,
    pub members: Vec<MemberView>,
    /// The failed health checks.
    pub checks: Vec<CheckView>,
    /// Conditions that can be intended. They do not affect `health`.
    pub notices: Vec<CheckView>,
    pub counts: CountsView,
    /// The newest scheduled backup of the reachable members.
    pub newest_backup: Option<BackupView>,
    /// The reachable members that take scheduled backups; null if the answering member is too old to know.
    pub backups: Option<Vec<BackupScheduleView>>,
    /// The domains that use SANLock, and the leases in them; at most 100 each.
    pub lockspaces: Vec<LockspaceView>,
    pub leases: Vec<StorageLeaseView>,
    /// Hash of the answering member's state at this revision, in hex.
    pub state_hash: String,
    #[serde(skip)]
    checks_text: String,
    #[serde(skip)]
    tolerance_text: String,
}

/// A failed health check, or a notice.
#[derive(Serialize)]
pub struct CheckView {
    pub(super) code: String,
    severity: String,
    pub(super) message: String,
    pub(super) hint: String,
}

#[derive(Serialize, Default)]
pub struct CountsView {
    domains: u64,
    disks: u64,
    volumes: u64,
    workers_live: u64,
    workers: u64,
    workers_draining: u64,
    locks_held: u64,
    locks_waiting: u64,
    transactions_open: u64,
    jobs: u64,
    garbage: u64,
    sessions: u64,
}

impl From<v1::GetStatusResponse> for StatusView {
    fn from(status: v1::GetStatusResponse) -> Self {
        let backups = BackupView::are_reported(&status).then(|| status.backups.iter().map(Into::into).collect());
        Self {
            health: status.health(),
            checks_text: status.checks_text(),
            tolerance_text: status.tolerance_text(),
            cluster_id: status.cluster_id,
            pool_id: status.pool_id,
            epoch: status.epoch,
            revision: status.revision,
            feature_level: status.feature_level,
            clock_ms: status.clock_ms,
            has_quorum: status.has_quorum,
            leader: Some(status.leader).filter(|leader| !leader.is_empty()),
            term: status.term,
            answered_by: status.answered_by,
            members: by_name(status.members),
            checks: status.checks.into_iter().map(CheckView::from).collect(),
            notices: status.notices.into_iter().map(CheckView::from).collect(),
            counts: status.counts.map(CountsView::from).unwrap_or_default(),
            newest_backup: BackupView::all(&status.backups).into_iter().next(),
            backups,
            lockspaces: status.lockspaces.into_iter().map(LockspaceView::from).collect(),
            leases: status.leases.into_iter().map(StorageLeaseView::from).collect(),
            state_hash: status.state_hash,
        }
    }
}

impl From<v1::HealthCheck> for CheckView {
    fn from(check: v1::HealthCheck) -> Self {
        let v1::HealthCheck { code, severity, message, hint } = check;
        Self { code, severity, message, hint }
    }
}

impl From<v1::Counts> for CountsView {
    fn from(counts: v1::Counts) -> Self {
        Self {
            domains: counts.domains,
            disks: counts.disks,
            volumes: counts.volumes,
            workers_live: counts.workers_live,
            workers: counts.workers,
            workers_draining: counts.workers_draining,
            locks_held: counts.locks_held,
            locks_waiting: counts.locks_waiting,
            transactions_open: counts.transactions_open,
            jobs: counts.jobs,
            garbage: counts.garbage,
            sessions: counts.sessions,
        }
    }
}

fn by_name(members: Vec<v1::Member>) -> Vec<MemberView> {
    let mut members: Vec<_> = members.into_iter().map(MemberView::from).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

impl StatusView {
    /// The exit code for `--check`.
    #[must_use]
    pub fn check(&self) -> ExitCode {
        match self.health {
            "ok" => ExitCode::Done,
            "warn" => ExitCode::HealthWarning,
            _ => ExitCode::HealthError,
        }
    }

    fn header(&self) -> String {
        let mut text = String::new();
        if !self.has_quorum {
            let from = &self.answered_by;
            _ = writeln!(text, "NO QUORUM: showing the last state known to {from}; no changes are possible");
        }
        let Self { cluster_id, revision, feature_level, epoch, .. } = self;
        _ = writeln!(
            text,
            "cluster   {cluster_id}   revision {revision}   epoch {epoch}   feature level {feature_level}"
        );
        _ = writeln!(text, "health    {}   {}", self.health.to_ascii_uppercase(), self.checks_text);
        for check in self.checks.iter().chain(&self.notices) {
            let hint = if check.hint.is_empty() { String::new() } else { format!("  -> {}", check.hint) };
            let CheckView { code, severity, message, .. } = check;
            _ = writeln!(text, "          {}", one_line(&format!("{severity:<5}  {code}  {message}{hint}")));
        }
        text
    }

    fn members_text(&self) -> String {
        let learners = self.members.iter().filter(|member| member.role == "learner").count();
        let voters =
            self.members.iter().filter(|member| ["leader", "follower"].contains(&member.role.as_str())).count();
        let expected = match self.members.len() - voters - learners {
            0 => String::new(),
            some => format!(", {some} expected"),
        };
        let reachable = self.members.iter().filter(|member| member.reachable).count();
        let leader = or_dash(self.leader.as_deref().unwrap_or_default());
        let (voters_text, learners_text) = (plural(voters as u64, "voter"), plural(learners as u64, "learner"));
        let (term, tolerated) = (self.term, &self.tolerance_text);
        let mut table = Table::new(MemberView::HEADINGS).indented(10);
        for member in &self.members {
            table.row(member.cells());
        }
        format!(
            "members   {voters_text}, {learners_text}{expected}, {reachable} reachable, leader {leader} (term {term}); \
             {tolerated}\n{}",
            table.render()
        )
    }

    fn sanlock_text(&self) -> String {
        let lockspaces = self.lockspaces.iter().map(|at| ("sanlock", format!("{}: {}", at.domain, at.description)));
        let lines = lockspaces.chain(self.leases.iter().flat_map(StorageLeaseView::fields));
        lines.map(|(label, text)| format!("{label:<10}{}\n", one_line(&text))).collect::<Vec<_>>().concat()
    }

    fn counts_text(&self) -> String {
        let counts = &self.counts;
        let drained = match counts.workers_draining {
            0 => String::new(),
            some => format!(", {some} drained"),
        };
        format!(
            "workers   {} of {} live{drained}\nobjects   {}, {}, {}\nlocks     {} held, {} waiting\n\
             txns      {} open\njobs      {}\ngarbage   {}\n",
            counts.workers_live,
            counts.workers,
            plural(counts.domains, "domain"),
            plural(counts.disks, "disk"),
            plural(counts.volumes, "volume"),
            counts.locks_held,
            counts.locks_waiting,
            counts.transactions_open,
            counts.jobs,
            counts.garbage,
        )
    }
}

impl Report for StatusView {
    fn text(&self) -> String {
        let backup = match (&self.newest_backup, self.backups.as_deref()) {
            (Some(backup), _) => backup.summary(),
            (None, Some([])) => "not scheduled".to_owned(),
            (None, Some(_)) => "none yet".to_owned(),
            (None, None) => format!("unknown, because member {} is not upgraded", self.answered_by),
        };
        self.header()
            + &self.members_text()
            + &self.counts_text()
            + &self.sanlock_text()
            + &format!("backup    {backup}\n")
    }
}
