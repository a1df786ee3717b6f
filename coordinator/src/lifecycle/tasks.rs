//! Starts and stops Raft together with the background tasks.

use crate::background::archiver;
use crate::background::backups;
use crate::background::certificates;
use crate::background::collector::Collector;
use crate::background::data_dir_space;
use crate::background::domain_totals;
use crate::background::leaf_sizes;
use crate::background::merges;
use crate::background::tasks;
use crate::background::timekeeper;
use crate::background::version_report;
use crate::background::worker_ports;
use crate::config::MemberConfig;
use crate::consensus::coalesce;
use crate::consensus::coalesce::Coalescer;
use crate::consensus::core::Core;
use crate::consensus::core::Handle;
use crate::consensus::core::Inner;
use crate::consensus::display_clock;
use crate::consensus::display_clock::DisplayClock;
use crate::consensus::divergence;
use crate::consensus::forward::Forwarder;
use crate::consensus::forward::leader_probe;
use crate::consensus::forward::leader_silence::LeaderSilence;
use crate::consensus::health::links;
use crate::consensus::health::links::Links;
use crate::consensus::health::replication::LogEnds;
use crate::consensus::identity_check;
use crate::consensus::identity_check::LocalIdentity;
use crate::consensus::identity_check::LogAtStart;
use crate::consensus::keepalive;
use crate::consensus::keepalive::Leases;
use crate::consensus::leadership::watch_leadership;
use crate::consensus::observations::Observations;
use crate::consensus::peers::Peers;
use crate::consensus::proposal_metrics::ProposalMetrics;
use crate::consensus::reachability::Reachability;
use crate::consensus::read;
use crate::consensus::staleness::LastRead;
use crate::consensus::stop_reason::StopReason;
use crate::consensus::stopwatch::Stopwatch;
use crate::error::MemberError;
use crate::local_archive::LocalArchive;
use crate::membership;
use crate::query_pool::QueryPool;
use crate::raft::PeerNetwork;
use crate::server;
use crate::services::backup::read_accepted_luns;
use crate::services::domain::acceptance::with_renaming;
use crate::services::domain::lun_checks;
use crate::services::gc::audit_schedule;
use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use sdm_proto::runtime::BlockingPool;
use sdm_raft_store::Fatal;
use sdm_raft_store::Opened;
use sdm_raft_store::Payload;
use sdm_raft_store::Raft;
use sdm_raft_store::archive::Archive;
use sdm_raft_store::raft::drive_snapshots;
use sdm_raft_store::raft_config;
use sdm_state::Command;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic_health::server::HealthReporter;

/// Raft and the background tasks.
pub(crate) struct Tasks {
    pub core: Core,
    raft: Raft,
    fatal: Fatal,
    loops: JoinSet<()>,
}

impl Tasks {
    /// Starts Raft on an opened disk.
    ///
    /// If `votes` is false, the member starts no election until `enable_elections` is called.
    pub async fn start(
        config: &MemberConfig,
        mut opened: Opened,
        pool: BlockingPool,
        peers: Peers,
        local: LocalIdentity,
        votes: bool,
        closing: CancellationToken,
    ) -> Result<Self, MemberError> {
        let cluster = opened.identity.cluster_id.to_string();
        let settings =
            raft_config(&cluster, config.timing).map_err(|error| MemberError::Settings(error.to_string()))?;
        let settings = config.log_cut.applied_to((*settings).clone());
        let settings = Arc::new(openraft::Config { enable_elect: votes, ..settings });
        opened.snapshot_trigger.set_min_growth(config.log_cut.growth_bytes);
        opened.replay().await.map_err(|error| not_started(&opened.fatal, &error))?;
        let begin = read_log_at_start(&mut opened).await.map_err(|error| not_started(&opened.fatal, &error))?;
        let local = LocalIdentity { begin, ..local };
        let sync_times = opened.log_store.sync_times();
        let network = PeerNetwork::new(peers.clone(), opened.view.clone(), sync_times.clone());
        let node_id = opened.identity.node_id;
        let log = opened.log_store.get_log_reader().await;
        let log_syncs = opened.log_store.sync_durations();
        let starting = Raft::new(node_id, settings, network, opened.log_store, opened.state_machine).await;
        let raft = starting.map_err(|error| not_started(&opened.fatal, &error))?;

        let mut loops = JoinSet::new();
        let (leadership, follow) = watch_leadership(&raft);
        loops.spawn(follow);
        loops.spawn(drive_snapshots(raft.clone(), opened.snapshot_trigger));
        let (reads, readers) = Coalescer::new();
        let (renewals, renewers) = Coalescer::new();
        let archive = |settings| Archive::new(&config.data_dir, opened.identity.cluster_id, settings);
        let history = config.archive.clone().map(archive).map(LocalArchive::new);
        let core = Core {
            inner: Handle::new(Inner {
                name: config.name.clone(),
                node_id,
                feature_level_max: config.feature_level_max,
                is_witness: config.is_witness,
                ping_timeout: config.timing.ping_timeout(),
                raft: raft.clone(),
                view: opened.view,
                snapshots: opened.snapshots,
                queries: QueryPool::new(pool),
                log,
                leadership,
                clock: config.clock.clone(),
                peers,
                forwarder: Forwarder::default(),
                leader_silence: LeaderSilence::new(config.timing.silence_timeout()),
                stopwatch: Stopwatch::new(config.clock.clone()),
                display_clock: DisplayClock::default(),
                leases: Leases::default(),
                reads,
                renewals,
                reachability: Reachability::default(),
                links: Links::default(),
                log_ends: LogEnds::default(),
                last_read: LastRead::default(),
                backups: watch::Sender::default(),
                proposals: ProposalMetrics::default(),
                log_syncs,
                sync_times,
                domain_totals: watch::Sender::default(),
                plain_text_workers: Mutex::default(),
                observations: Observations::default(),
                worker_hosts: Default::default(),
                history,
                local,
                membership: tokio::sync::Mutex::default(),
                stop_reason: StopReason::default(),
                closing: closing.clone(),
            }),
        };
        let reading_core = core.clone();
        loops.spawn(coalesce::drive(readers, closing.clone(), move |_, deadline| {
            read::round(reading_core.clone(), deadline)
        }));
        let renewing_core = core.clone();
        loops.spawn(coalesce::drive(renewers, closing, move |sessions, deadline| {
            keepalive::round(renewing_core.clone(), sessions, deadline)
        }));
        loops.spawn(timekeeper::run(core.clone()));
        loops.spawn(membership::step_down::run(core.clone()));
        loops.spawn(display_clock::run(core.clone()));
        loops.spawn(divergence::run(core.clone()));
        loops.spawn(archiver::run(core.clone()));
        if config.disk.is_none() {
            loops.spawn(data_dir_space::run(core.clone(), config.data_dir.clone()));
        }
        if let Some(schedule) = &config.backups {
            loops.spawn(backups::run(core.clone(), schedule.clone(), config.data_dir.clone()));
        }
        if let Some(tls) = config.transport.tls() {
            loops.spawn(certificates::start(core.clone(), tls.clone()));
        }
        Ok(Self { core, raft, fatal: opened.fatal, loops })
    }

    /// Starts the tasks of an admitted member.
    pub fn serve(&mut self, health: HealthReporter) {
        self.loops.spawn(server::health::run(self.core.clone(), health));
        self.loops.spawn(version_report::run(self.core.clone()));
        self.loops.spawn(links::run(self.core.clone()));
        self.loops.spawn(Collector::new(self.core.clone()).run());
        self.loops.spawn(leaf_sizes::run(self.core.clone()));
        self.loops.spawn(merges::run(self.core.clone()));
        let readers = tasks::LunReaders { with_renaming, read_disks: read_accepted_luns };
        self.loops.spawn(tasks::run(self.core.clone(), readers));
        self.loops.spawn(worker_ports::run(self.core.clone()));
        self.loops.spawn(audit_schedule::run(self.core.clone()));
        self.loops.spawn(lun_checks::run(self.core.clone()));
        self.loops.spawn(domain_totals::run(self.core.clone()));
        self.loops.spawn(membership::reconciler::run(self.core.clone()));
        let core = self.core.clone();
        self.loops.spawn(async move {
            tokio::select! {
                reason = identity_check::monitor(&core) => core.inner.stop_reason.set(reason),
                () = core.closing().cancelled() => {}
            }
        });
    }

    /// Starts a task that ends with the others.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.loops.spawn(task);
    }

    /// Waits until the member must stop.
    pub async fn failed(&mut self) -> MemberError {
        let mut leadership = self.core.leadership().clone();
        let raft_ended = async { while leadership.changed().await.is_ok() {} };
        tokio::select! {
            fatal = self.fatal.wait() => MemberError::Disk(fatal),
            reason = self.core.inner.stop_reason.wait() => MemberError::Refused(reason),
            () = raft_ended => match self.fatal.get() {
                Some(fatal) => MemberError::Disk(fatal),
                None => MemberError::Raft("unexpected exit".to_owned()),
            },
        }
    }

    /// Allows this member to start elections.
    pub fn enable_elections(&mut self) {
        self.raft.runtime_config().elect(true);
        // The probe starts elections too.
        self.loops.spawn(leader_probe::run(self.core.clone()));
    }

    /// Transfers leadership before shutdown, to avoid an election timeout. Without a suitable successor, the other
    /// members hold an election as after a crash.
    pub async fn hand_over(&self) {
        if let Some(successor) = membership::successor(&self.core) {
            membership::transfer(&self.core, successor).await;
        }
    }

    /// Stops Raft and all tasks. The closing token must already be cancelled.
    pub async fn end(mut self) {
        if self.raft.shutdown().await.is_err() {
            tracing::warn!("Raft did not shut down cleanly");
        }
        // All tasks are safe to abort.
        self.loops.shutdown().await;
    }
}

/// Converts a Raft startup failure, preferring a disk error as the cause.
fn not_started(fatal: &Fatal, error: &dyn std::error::Error) -> MemberError {
    match fatal.get() {
        Some(fatal) => MemberError::Disk(fatal),
        None => MemberError::Raft(error.to_string()),
    }
}

const SCAN_BATCH_ENTRIES: u64 = 1_000;

/// Reads the log before Raft starts, because Raft's metrics lag. Includes start reports in unapplied entries: after a
/// power cut of all members, the newest report may be among them.
async fn read_log_at_start(opened: &mut Opened) -> io::Result<LogAtStart> {
    let log = opened.log_store.get_log_state().await?;
    let committed = opened.log_store.read_committed().await?.map(|id| id.index);
    let applied = opened.view.load().applied_index();
    let mut reader = opened.log_store.get_log_reader().await;
    let vote = reader.read_vote().await?.map(|vote| vote.leader_id);
    let log_end = log.last_log_id.map(|id| id.index).max(applied);
    let known = committed.max(applied).max(log.last_purged_log_id.map(|id| id.index));
    let mut from = known.map_or(0, |index| index + 1);
    let mut starts = BTreeMap::new();
    loop {
        let entries = reader.try_get_log_entries(from..from + SCAN_BATCH_ENTRIES).await?;
        let Some(last) = entries.last() else {
            return Ok(LogAtStart { log_end, vote, unapplied_starts: starts });
        };
        from = last.log_id.index + 1;
        for entry in &entries {
            let Payload::Normal(entry) = &entry.payload else { continue };
            if let Command::ReportStart { id, starts: number, .. } = &entry.command {
                let known = starts.entry(*id).or_insert(0);
                *known = (*known).max(*number);
            }
        }
    }
}
