//! Joins one lockspace, rejoins it when sanlock drops it, reports on it, and finally leaves it.

use super::first_luns::FirstLuns;
use crate::gateway::DesiredState;
use crate::gateway::Outbox;
use futures_util::future::BoxFuture;
use futures_util::future::OptionFuture;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::LeaseError;
use sdm_host_io::lease::Lockspace;
use sdm_host_io::lease::Membership;
use sdm_host_io::lease::lockspace_refusal;
use sdm_host_io::order::Refusal;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::Clock;
use sdm_proto::wire::internal::v1::LockspaceReport;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use tokio::sync::watch;
use uuid::Uuid;

/// The time between two looks at the daemon, which itself checks once a second.
const POLL_MS: u64 = 1_000;

/// The pause after a failed join. The retries continue while the lockspace is assigned, and sanlock logs each one.
const JOIN_AGAIN_MS: u64 = 5_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wanted {
    pub io_timeout_s: u32,
    /// The host ids to report on.
    pub watched: Vec<u32>,
}

pub(super) struct LockspaceTask {
    pub daemon: Arc<dyn LeaseDaemon>,
    pub clock: Arc<dyn Clock>,
    pub outbox: Outbox,
    pub desired: watch::Receiver<DesiredState>,
    pub lockspace: Lockspace,
    pub first_luns: FirstLuns,
    /// With the path of the last join, by which sanlock knows the lockspace.
    pub joined: Mutex<Lockspace>,
}

impl LockspaceTask {
    /// Returns the domain once the lockspace is no longer wanted and the host has left it.
    pub(super) async fn run(self, mut wanted: watch::Receiver<Option<Wanted>>) -> Uuid {
        loop {
            self.stay(&mut wanted).await;
            if self.leave().await {
                return self.lockspace.domain;
            }
            self.pause(&mut wanted).await;
        }
    }

    async fn pause(&self, wanted: &mut watch::Receiver<Option<Wanted>>) {
        tokio::select! {
            biased;
            Ok(()) = wanted.changed() => {}
            () = self.clock.sleep_until(self.clock.now_ms() + POLL_MS) => {}
        }
    }

    /// Returns when the lockspace is no longer wanted.
    async fn stay(&self, wanted: &mut watch::Receiver<Option<Wanted>>) {
        let mut joining: Option<BoxFuture<'_, Result<(), LeaseError>>> = None;
        // The last join's error stays in the report during the next join.
        let mut failure = None;
        let mut join_at_ms = 0;
        loop {
            let Some(now) = wanted.borrow_and_update().clone() else { return };
            let membership = self.daemon.membership(self.lockspace.domain).await;
            // Outside the lockspace the host may have been fenced. A paused guest survives that, and must not get its
            // leases back before the worker knows whether the VM still has a run.
            let may_join = self.desired.borrow().assignments.is_some();
            if !may_join && joining.take().is_some() {
                _ = self.request_leave().await;
                continue;
            }
            match &membership {
                Ok(Membership::Absent) if may_join && joining.is_none() && self.clock.now_ms() >= join_at_ms => {
                    let located = self.first_luns.located(&self.lockspace);
                    self.joined.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&located);
                    joining = Some(self.daemon.join(located, now.io_timeout_s));
                }
                Ok(Membership::Joined(_)) | Err(_) => failure = None,
                Ok(_) => {}
            }
            self.report(membership, failure.clone(), &now.watched);
            tokio::select! {
                biased;
                Some(joined) = OptionFuture::from(joining.as_mut()) => {
                    joining = None;
                    join_at_ms = self.clock.now_ms() + if joined.is_ok() { POLL_MS } else { JOIN_AGAIN_MS };
                    failure = joined.err();
                }
                () = self.pause(wanted) => {}
            }
        }
    }

    fn report(&self, membership: Result<Membership, LeaseError>, failure: Option<LeaseError>, watched: &[u32]) {
        let Lockspace { domain, host_id, .. } = self.lockspace;
        let joining = LockspaceReport { domain_id: domain.to_string(), host_id, ..LockspaceReport::default() };
        let failed = |Refusal { code, message, hint, .. }| LockspaceReport {
            reason: code.to_string(),
            message,
            hint,
            ..joining.clone()
        };
        let report = match (membership, failure) {
            (Ok(Membership::Joined(view)), _) if view.host_id == host_id => LockspaceReport {
                joined: true,
                generation: view.generation,
                watchdog: view.watchdog,
                late_watchdog_s: view.late_watchdog_s,
                alignment_bytes: view.alignment_bytes,
                hosts: watched.iter().map(|id| view.report_on(*id)).collect(),
                ..joining.clone()
            },
            (Ok(Membership::Joined(view)), _) => failed(Refusal {
                code: Reason::HostIdInUse,
                message: format!(
                    "this host's sanlock daemon is in the lockspace as host id {}, but the worker has host id {host_id}",
                    view.host_id
                ),
                hint: "run only one worker for each sanlock daemon; if no other one runs there, remove the lockspace \
                       that `sanlock client status` shows with `sanlock client rem_lockspace -s LOCKSPACE`"
                    .to_owned(),
                missing_bytes: None,
                owners: Vec::new(),
            }),
            (Err(error), _) | (_, Some(error)) => failed(lockspace_refusal(&self.lockspace, error)),
            (Ok(_), None) => joining.clone(),
        };
        if self.outbox.lockspace(report.clone()) {
            let LockspaceReport { joined, generation, watchdog, message, hint, hosts, .. } = report;
            if message.is_empty() {
                tracing::info!(%domain, host_id, joined, generation, watchdog, ?hosts, "the lockspace's state changed");
            } else {
                tracing::warn!(%domain, host_id, error = message, hint, "cannot join the lockspace");
            }
        }
    }

    /// An earlier process of the worker may have joined at the LUN's present path.
    async fn request_leave(&self) -> Result<(), LeaseError> {
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let located = self.first_luns.located(&self.lockspace);
        match self.daemon.leave(joined.clone()).await {
            Err(LeaseError::NotJoined) if located != joined => self.daemon.leave(located).await,
            left => left,
        }
    }

    /// Asks the daemon to leave. Returns true once this worker is not in the lockspace.
    async fn leave(&self) -> bool {
        let membership = self.daemon.membership(self.lockspace.domain).await;
        if matches!(&membership, Ok(Membership::Joined(view)) if view.host_id != self.lockspace.host_id) {
            return true;
        }
        // This is sent even if the host is absent, because a join may just have started.
        let left = self.request_leave().await;
        left == Err(LeaseError::NotJoined) || (left.is_ok() && membership == Ok(Membership::Absent))
    }
}
