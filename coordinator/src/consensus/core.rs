//! The handle that services and background tasks use to propose, read, renew sessions and watch the applied state. It
//! hides which member is the leader, and does not interpret commands.

use crate::consensus::coalesce::Coalescer;
use crate::consensus::display_clock::DisplayClock;
use crate::consensus::forward::Forwarder;
use crate::consensus::forward::leader_silence::LeaderSilence;
use crate::consensus::health::links::Links;
use crate::consensus::health::replication::LogEnds;
use crate::consensus::identity_check::LocalIdentity;
use crate::consensus::keepalive::Leases;
use crate::consensus::keepalive::Renewal;
use crate::consensus::leadership::Leadership;
use crate::consensus::observations::Observations;
use crate::consensus::peers::Peers;
use crate::consensus::proposal_metrics::ProposalMetrics;
use crate::consensus::reachability::PING_TIME;
use crate::consensus::reachability::Reachability;
use crate::consensus::staleness::LastRead;
use crate::consensus::stop_reason::StopReason;
use crate::consensus::stopwatch::Stopwatch;
use crate::local_archive::LocalArchive;
use crate::query_pool::QueryPool;
use crate::worker_hosts::WorkerHosts;
use futures_util::future::BoxFuture;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::names::Name;
use sdm_proto::net::Transport;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::Clock;
use sdm_proto::wire::v1::MemberBackups;
use sdm_raft_store::LogId;
use sdm_raft_store::NodeId;
use sdm_raft_store::Raft;
use sdm_raft_store::RowWatch;
use sdm_raft_store::SnapshotDirectory;
use sdm_raft_store::StateView;
use sdm_raft_store::ViewHandle;
use sdm_raft_store::log::LogReader;
use sdm_raft_store::log::SyncTimes;
use sdm_server::metrics::Histogram;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::Touched;
use sdm_state::command::SessionRef;
use sdm_state::space::DomainTotals;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The result of a proposal.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposed {
    pub index: u64,
    pub reply: Reply,
}

/// A member's handle on its cluster. Clones share it.
#[derive(Clone)]
pub struct Core {
    pub(crate) inner: Handle,
}

/// Hides `Inner` behind a trait object. Otherwise the compiler walks the deep openraft and state types again for every
/// future that holds a [`Core`], which slows the build. The futures of [`Core`] are boxed for the same reason.
#[derive(Clone)]
pub(crate) struct Handle(Arc<dyn Parts>);

trait Parts: Send + Sync {
    fn parts(&self) -> &Inner;
}

impl Parts for Inner {
    fn parts(&self) -> &Inner {
        self
    }
}

impl Handle {
    pub(crate) fn new(inner: Inner) -> Self {
        Self(Arc::new(inner))
    }
}

impl Deref for Handle {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        self.0.parts()
    }
}

pub(crate) struct Inner {
    pub name: Name,
    pub node_id: NodeId,
    /// The highest feature level that this member reports.
    pub feature_level_max: u32,
    /// Whether this member prefers not to lead.
    pub is_witness: bool,
    /// How long a health check waits for another member.
    pub ping_timeout: Duration,
    pub raft: Raft,
    pub view: ViewHandle,
    pub snapshots: SnapshotDirectory,
    /// For the status page, the metrics and long checks. The gRPC port has its own pool, so that they cannot delay it.
    pub queries: QueryPool,
    /// For backups without a quorum, which include the entries that are not applied yet.
    pub log: LogReader,
    pub leadership: watch::Receiver<Leadership>,
    pub clock: Arc<dyn Clock>,
    pub peers: Peers,
    pub forwarder: Forwarder,
    pub leader_silence: LeaderSilence,
    pub stopwatch: Stopwatch,
    pub display_clock: DisplayClock,
    pub leases: Leases,
    pub reads: Coalescer<(), LogId>,
    pub renewals: Coalescer<Vec<SessionRef>, Renewal>,
    pub reachability: Reachability,
    pub links: Links,
    pub log_ends: LogEnds,
    pub last_read: LastRead,
    /// The last report of `background::backups`. `None` if this member takes no scheduled backups.
    pub backups: watch::Sender<Option<MemberBackups>>,
    pub proposals: ProposalMetrics,
    /// The time to write and sync each batch of the log.
    pub log_syncs: Histogram,
    pub sync_times: SyncTimes,
    /// The last sums of `background::domain_totals`.
    pub domain_totals: watch::Sender<Arc<DomainTotals>>,
    /// The sessions of workers that connected to this member and accept plain text. Empty without TLS.
    pub plain_text_workers: Mutex<BTreeMap<WorkerId, u64>>,
    pub observations: Observations,
    pub worker_hosts: WorkerHosts,
    /// `None` if this member has no history archive.
    pub history: Option<LocalArchive>,
    pub local: LocalIdentity,
    pub membership: tokio::sync::Mutex<()>,
    pub stop_reason: StopReason,
    pub closing: CancellationToken,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("name", &self.inner.name)
            .field("node", &self.inner.node_id)
            .finish_non_exhaustive()
    }
}

impl Core {
    /// Proposes a command through the leader and returns the reply of `apply`. Waits while no leader is known.
    /// Afterwards [`Core::view`] on this member contains the entry.
    ///
    /// # Errors
    /// COMMAND_TOO_LARGE; NO_QUORUM when the deadline passed (the command may still be applied:
    /// repeat it under the same id); MEMBER_BEHIND when it was applied, but not yet here. What
    /// `apply` refuses is a reply, not an error.
    pub fn propose(&self, command: Command, deadline: Instant) -> BoxFuture<'_, Result<Proposed, Refusal>> {
        Box::pin(crate::consensus::propose::propose(self, command, deadline))
    }

    /// Like [`Core::propose`], but does not wait until this member has applied the entry.
    ///
    /// # Errors
    /// As [`Core::propose`], MEMBER_BEHIND excepted.
    pub fn propose_answer(&self, command: Command, deadline: Instant) -> BoxFuture<'_, Result<Proposed, Refusal>> {
        Box::pin(crate::consensus::propose::propose_answer(self, command, deadline))
    }

    /// Waits until this member has applied an entry.
    ///
    /// # Errors
    /// MEMBER_BEHIND when the deadline passed.
    pub fn applied_here(&self, index: u64, deadline: Instant) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(crate::consensus::propose::applied_here(self, index, deadline))
    }

    /// A view that contains everything that was committed before this call, on any member.
    /// Concurrent readers share rounds.
    ///
    /// # Errors
    /// NO_QUORUM when the deadline passed.
    pub fn read(&self, deadline: Instant) -> BoxFuture<'_, Result<Arc<StateView>, Refusal>> {
        Box::pin(crate::consensus::read::read(self, deadline))
    }

    /// Renews sessions at the leader and returns the renewed ones, whose leases count from this call. The others are
    /// unknown, expired or expiring.
    ///
    /// # Errors
    /// NO_QUORUM when the deadline passed.
    pub fn keep_alive(
        &self,
        sessions: Vec<SessionRef>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<SessionRef>, Refusal>> {
        Box::pin(crate::consensus::keepalive::keep_alive(self, sessions, deadline))
    }

    /// Returns when the local Raft task has answered or ended. It needs no quorum.
    pub fn ping(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { _ = self.inner.raft.with_raft_state(|_| ()).await })
    }

    /// Returns the locally applied state, which may be stale.
    #[must_use]
    pub fn view(&self) -> Arc<StateView> {
        self.inner.view.load()
    }

    /// Watches the index of the last applied entry.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<u64>> {
        self.inner.view.changes()
    }

    /// Watches one lock set, or one transaction with its step or job. Changes to other rows do not wake the watcher, so
    /// waiting requests stay cheap.
    #[must_use]
    pub fn watch_row(&self, row: Touched) -> RowWatch {
        self.inner.view.watch_row(row)
    }

    /// Starts a task that reads much of the state. It runs on the [`QueryPool`] until it ends or the member shuts down.
    pub(crate) fn spawn_query(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.closing().clone().run_until_cancelled_owned(self.inner.queries.clone().run(task)));
    }

    #[must_use]
    pub fn member_name(&self) -> &Name {
        &self.inner.name
    }

    /// Counts how often the leader refused this member's connections while a majority still reached it.
    #[must_use]
    pub fn lost_alone(&self) -> u64 {
        self.inner.reachability.lost_alone()
    }

    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.node_id
    }

    /// The clock that leases and deadlines are counted on.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.clock
    }

    #[must_use]
    pub fn transport(&self) -> &Arc<dyn Transport> {
        self.inner.peers.transport()
    }

    #[must_use]
    pub fn secret(&self) -> &ClusterSecret {
        self.inner.peers.secret()
    }

    /// The identity that this member presents to peers.
    #[must_use]
    pub fn identity(&self) -> &OwnIdentity {
        self.inner.peers.identity()
    }

    /// Credentials for an internal call to this peer (`member/3`, `worker/UUID`; empty when its
    /// name is not known).
    #[must_use]
    pub fn credentials_internal(&self, to: impl Into<String>) -> CallCredentials {
        CallCredentials::internal(self.secret().clone(), self.identity().clone(), to)
    }

    /// Cancelled when the member shuts down. Long streams and loops end then.
    #[must_use]
    pub fn closing(&self) -> &CancellationToken {
        &self.inner.closing
    }

    /// How long `sdm status` and `/readyz` wait for other members. Once the quorum is lost, they answer quickly.
    pub(crate) fn status_timeout(&self) -> Duration {
        if self.inner.last_read.has_failed_for(limits::LEADER_WAIT) { PING_TIME } else { self.inner.ping_timeout }
    }

    /// Whether a voter prefers not to lead, as far as this member knows.
    pub(crate) fn is_witness(&self, id: NodeId) -> bool {
        if id == self.node_id() {
            return self.inner.is_witness;
        }
        self.inner.links.status_of(id).is_some_and(|status| status.is_witness)
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(crate) fn leadership(&self) -> &watch::Receiver<Leadership> {
        &self.inner.leadership
    }
}
