//! Text and JSON forms of `sdm status`.

use super::BackupView;
use super::catalog::sanlock::lease_fields;
use super::list::table_of;
use crate::output::ExitCode;
use crate::output::Report;
use crate::output::age_text;
use crate::output::one_line;
use crate::output::or_dash;
use crate::output::plural;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fmt::Write as _;

#[derive(Serialize)]
pub struct StatusView {
    /// ok, warn or error.
    pub health: &'static str,
    #[serde(flatten)]
    status: v1::GetStatusResponse,
    /// The newest scheduled backup of the reachable members.
    newest_backup: Option<BackupView>,
    /// The reachable members that take scheduled backups; null if the answering member is too old to know.
    backups: Option<Vec<v1::MemberBackups>>,
}

impl From<v1::GetStatusResponse> for StatusView {
    fn from(mut status: v1::GetStatusResponse) -> Self {
        status.members.sort_by(|a, b| a.name.cmp(&b.name));
        let newest_backup = BackupView::all(&status.backups).into_iter().next();
        let backups = BackupView::are_reported(&status).then(|| status.backups.clone());
        Self { health: status.health(), status, newest_backup, backups }
    }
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
        if self.status.has_lost_quorum() {
            let from = &self.status.answered_by;
            _ = writeln!(text, "NO QUORUM: showing the last state known to {from}; no changes are possible");
        }
        let v1::GetStatusResponse { cluster_id, revision, feature_level, epoch, .. } = &self.status;
        _ = writeln!(
            text,
            "cluster   {cluster_id}   revision {revision}   epoch {epoch}   feature level {feature_level}"
        );
        _ = writeln!(text, "health    {}   {}", self.health.to_ascii_uppercase(), self.status.checks_text());
        for check in self.status.checks.iter().chain(&self.status.notices) {
            let v1::HealthCheck { code, severity, message, hint, .. } = check;
            _ = writeln!(text, "          {}", one_line(&format!("{severity:<5}  {code}  {message}")));
            if !hint.is_empty() {
                _ = writeln!(text, "                 -> {}", one_line(hint));
            }
        }
        text
    }

    fn members_text(&self) -> String {
        let learners = self.status.members.iter().filter(|member| member.role == "learner").count();
        let voters = self.status.members.iter().filter(|member| member.is_voter()).count();
        let expected = match self.status.members.len() - voters - learners {
            0 => String::new(),
            some => format!(", {some} expected"),
        };
        let reachable = self.status.members.iter().filter(|member| member.reachable).count();
        let leader = or_dash(&self.status.leader);
        let voters_text = plural(voters as u64, "voter");
        let learners_text = plural(learners as u64, "learner");
        let term = self.status.term;
        let tolerated = self.status.tolerance_text();
        let table = table_of(&self.status.members).indented(10);
        format!(
            "members   {voters_text}, {learners_text}{expected}, {reachable} reachable, leader {leader} (term {term}); \
             {tolerated}\n{}",
            table.render()
        )
    }

    fn sanlock_text(&self) -> String {
        let lockspaces =
            self.status.lockspaces.iter().map(|at| ("sanlock", format!("{}: {}", at.domain, at.description)));
        let lines = lockspaces.chain(self.status.leases.iter().flat_map(lease_fields));
        lines.map(|(label, text)| format!("{label:<10}{}\n", one_line(&text))).collect::<Vec<_>>().concat()
    }

    fn replicas_text(&self) -> String {
        let line = |replica: &v1::ReplicaAge| match replica.age_ms {
            Some(age_ms) => format!("replica   {}: the newest point is {} old\n", replica.name, age_text(age_ms)),
            None => format!("replica   {}: no point yet\n", replica.name),
        };
        self.status.replicas.iter().map(line).collect()
    }

    fn counts_text(&self) -> String {
        let counts = self.status.counts.unwrap_or_default();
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
            (None, None) => format!("unknown, because member {} is not upgraded", self.status.answered_by),
        };
        self.header()
            + &self.members_text()
            + &self.counts_text()
            + &self.sanlock_text()
            + &self.replicas_text()
            + &format!("backup    {backup}\n")
    }
}
