//! Keeps this host in the assigned lockspaces, and reports on them. Each domain has a task of its own, so that one
//! domain's storage never delays another.
//!
//! The daemon outlives the worker. The data directory therefore lists the lockspaces that the worker has joined, so
//! that it can leave one that was withdrawn while it was down. Without lockspaces, the daemon is never contacted.

use super::first_luns::FirstLuns;
use super::lockspace::LockspaceTask;
use super::lockspace::Wanted;
use crate::assignment::AllowedPaths;
use crate::data_dir::DataDir;
use crate::gateway::DesiredState;
use crate::gateway::Outbox;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::Lockspace;
use sdm_proto::order::wire::read_lockspace;
use sdm_proto::runtime::BlockingPool;
use sdm_proto::runtime::Clock;
use sdm_proto::wire::internal::v1 as wire;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

pub(super) struct Lockspaces {
    pub daemon: Arc<dyn LeaseDaemon>,
    pub data_dir: Arc<dyn DataDir>,
    pub pool: BlockingPool,
    pub clock: Arc<dyn Clock>,
    pub reach: AllowedPaths,
    pub outbox: Outbox,
    pub desired: watch::Receiver<DesiredState>,
    pub first_luns: FirstLuns,
}

/// The lockspace of each domain's task, and the channel that tells it to leave with `None`.
type Tasks = BTreeMap<Uuid, (Lockspace, watch::Sender<Option<Wanted>>)>;

/// The host must stay in these lockspaces. sanlock would let it leave while the guest is paused, and the guest could then
/// not resume.
fn domains_of_vm_leases(set: &wire::Assignments) -> BTreeSet<Uuid> {
    let leased = set.runs.iter().flat_map(|run| &run.disks).filter(|disk| disk.leased);
    let disks: BTreeSet<_> = leased.map(|disk| &disk.disk_id).collect();
    set.links
        .iter()
        .filter(|link| disks.contains(&link.disk_id))
        .filter_map(|link| link.domain_id.parse().ok())
        .collect()
}

impl Lockspaces {
    /// Runs until `leave` is cancelled and every lockspace that no VM needs is left. Losing the session changes nothing, because a host
    /// that is only cut off from the members must stay visible as alive.
    pub(super) async fn run(mut self, leave: CancellationToken) {
        let mut tasks = Tasks::new();
        let mut started = BTreeSet::new();
        let mut running = JoinSet::new();
        let mut inherited = self.data_dir.lockspaces();
        let mut assigned = None;
        let mut latest = None;
        loop {
            tokio::select! {
                biased;
                () = leave.cancelled() => break,
                Some(Ok(domain)) = running.join_next() => {
                    tasks.remove(&domain);
                    started.remove(&domain);
                }
                Ok(()) = self.desired.changed() => {
                    let Some(set) = self.desired.borrow_and_update().assignments.clone() else { continue };
                    latest = Some(Arc::clone(&set));
                    if assigned.as_ref() == Some(&set.lockspaces) {
                        continue;
                    }
                    assigned = Some(set.lockspaces.clone());
                }
            }
            let wanted = self.parse(assigned.as_deref().unwrap_or_default());
            for lockspace in inherited.drain(..).chain(wanted.values().map(|(lockspace, _)| lockspace.clone())) {
                tasks.entry(lockspace.domain).or_insert_with(|| (lockspace, watch::Sender::new(None)));
            }
            self.record(tasks.values().map(|(lockspace, _)| lockspace.clone()).collect()).await;
            self.outbox.assign_lockspaces(wanted.keys().map(Uuid::to_string).collect());
            for (domain, (lockspace, sender)) in &tasks {
                // A task with another host id or path leaves first, and a new one starts when it has ended.
                let now = wanted.get(domain).filter(|(same, _)| same == lockspace).map(|(_, now)| now.clone());
                sender.send_if_modified(|old| std::mem::replace(old, now.clone()) != now);
                if started.insert(*domain) {
                    let daemon = self.daemon.clone();
                    let clock = self.clock.clone();
                    let outbox = self.outbox.clone();
                    let desired = self.desired.clone();
                    let lockspace = lockspace.clone();
                    let first_luns = self.first_luns.clone();
                    let joined = Mutex::new(lockspace.clone());
                    let task = LockspaceTask { daemon, clock, outbox, desired, lockspace, first_luns, joined };
                    running.spawn(task.run(sender.subscribe()));
                }
            }
        }
        let needed = latest.as_deref().map(domains_of_vm_leases).unwrap_or_default();
        for (domain, (lockspace, sender)) in &tasks {
            if needed.contains(domain) {
                started.remove(domain);
                inherited.push(lockspace.clone());
            } else {
                sender.send_replace(None);
            }
        }
        while !started.is_empty()
            && let Some(ended) = running.join_next().await
        {
            started.remove(&ended.unwrap_or_default());
        }
        self.record(inherited).await;
    }

    fn parse(&self, assigned: &[wire::Lockspace]) -> BTreeMap<Uuid, (Lockspace, Wanted)> {
        let parse =
            |item: &wire::Lockspace| match read_lockspace(&item.domain_id, &item.path, item.host_id, item.offset) {
                Ok(lockspace) if self.reach.covers(&lockspace.path) => {
                    let wanted = Wanted { io_timeout_s: item.io_timeout_s, watched: item.watched_host_ids.clone() };
                    Some((lockspace.domain, (lockspace, wanted)))
                }
                Ok(_) => None,
                Err(error) => {
                    tracing::warn!(domain = item.domain_id, %error, "cannot join a lockspace");
                    None
                }
            };
        assigned.iter().filter_map(parse).collect()
    }

    async fn record(&self, lockspaces: Vec<Lockspace>) {
        if self.data_dir.lockspaces() == lockspaces {
            return;
        }
        let data_dir = Arc::clone(&self.data_dir);
        // The list only serves to clean up, so a failure does not stop the worker from joining.
        if let Ok(Err(error)) = self.pool.run(move || data_dir.record_lockspaces(&lockspaces)).await {
            tracing::warn!(%error, "cannot record the worker's lockspaces");
        }
    }
}
