//! Runs three members under openraft, with simulated disks and direct calls in place of a network.
//!
//! Time is simulated too, so that a slow machine causes no election. It advances only while all tasks wait.

use crate::common::id;
use crate::common::open;
use crate::common::settle;
use crate::common::snapshot;
use crate::common::tick;
use crate::common::vote;
use futures_util::StreamExt;
use openraft::errors::RPCError;
use openraft::errors::ReplicationClosed;
use openraft::errors::StreamingError;
use openraft::errors::Unreachable;
use openraft::network::RPCOption;
use openraft::network::RaftNetworkFactory;
use openraft::network::RaftNetworkV2;
use openraft::raft::AppendEntriesRequest;
use openraft::raft::AppendResult;
use openraft::raft::SnapshotResponse;
use openraft::raft::VoteRequest;
use openraft::raft::VoteResponse;
use sdm_proto::values::RaftTiming;
use sdm_raft_store::Fatal;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_raft_store::Raft;
use sdm_raft_store::Snapshot;
use sdm_raft_store::SnapshotDirectory;
use sdm_raft_store::SnapshotFile;
use sdm_raft_store::SnapshotReceiver;
use sdm_raft_store::TypeConfig;
use sdm_raft_store::ViewHandle;
use sdm_raft_store::Vote;
use sdm_raft_store::raft_config;
use sdm_test_member::Crash;
use sdm_test_member::SimulatedDisk;
use sdm_test_support::TIMEOUT;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

/// Snapshot chunk size, small enough that every snapshot has many chunks.
const CHUNK: usize = 64;

/// The pause in each turn of a loop, without which Raft's timers would stand still.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone)]
struct Running {
    node: NodeId,
    raft: Raft,
    fatal: Fatal,
    view: ViewHandle,
    snapshots: SnapshotDirectory,
    machine: SimulatedDisk,
}

/// The running members. All others are unreachable.
#[derive(Clone, Default)]
struct Network(Arc<Mutex<BTreeMap<NodeId, Running>>>, Arc<Mutex<VecDeque<Cut>>>);

/// A connection that breaks while a snapshot is sent over it.
#[derive(Clone, Copy)]
struct Cut {
    /// Number of chunks sent before the connection breaks.
    chunks: usize,
    /// Whether the receiving machine crashes too.
    crash: bool,
}

struct Link {
    network: Network,
    target: NodeId,
}

impl Network {
    fn running(&self, node: NodeId) -> Option<Running> {
        self.0.lock().expect("no panic").get(&node).cloned()
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, _node: &MemberNode) -> Link {
        Link { network: self.clone(), target }
    }
}

impl Link {
    fn target(&self) -> Result<Running, Unreachable<TypeConfig>> {
        self.network.running(self.target).ok_or_else(|| Unreachable::from_string("down"))
    }
}

fn unreachable(error: impl std::fmt::Display) -> RPCError<TypeConfig> {
    Unreachable::from_string(error.to_string()).into()
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.target()?.raft.append_entries(rpc).await.map_err(unreachable)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.target()?.raft.vote(rpc).await.map_err(unreachable)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.target()?.raft.pre_vote(rpc).await.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let failed = |error: String| StreamingError::Unreachable(Unreachable::from_string(error));
        let target = self.target()?;
        let file = snapshot.snapshot;
        let mut receiver =
            SnapshotReceiver::begin(&target.snapshots, file.length()).await.map_err(|e| failed(e.to_string()))?;
        let cut = self.network.1.lock().expect("no panic").pop_front();
        let mut chunks = Box::pin(file.chunks(CHUNK));
        let mut sent = 0;
        while let Some(chunk) = chunks.next().await {
            if let Some(cut) = cut.filter(|cut| cut.chunks == sent) {
                if cut.crash {
                    target.machine.crash(Crash::KeepUnsynced);
                }
                return Err(failed("the connection broke".to_owned()));
            }
            sent += 1;
            let chunk = chunk.map_err(|e| failed(e.to_string()))?;
            receiver.append(chunk).await.map_err(|e| failed(e.to_string()))?;
        }
        let received = receiver.finish(file.hash()).await.map_err(|e| failed(e.to_string()))?;
        target.raft.install_full_snapshot(vote, received.into_snapshot()).await.map_err(|e| failed(e.to_string()))
    }
}

/// Three machines, of which some run.
struct Cluster {
    network: Network,
    machines: BTreeMap<NodeId, SimulatedDisk>,
}

impl Cluster {
    async fn start(nodes: &[NodeId]) -> Cluster {
        let machines = nodes.iter().map(|node| (*node, SimulatedDisk::new())).collect();
        let cluster = Cluster { network: Network::default(), machines };
        for node in nodes {
            cluster.run(*node).await;
        }
        cluster
    }

    async fn run(&self, node: NodeId) {
        let timing = RaftTiming { heartbeat_ms: 50, election_ms: 200 };
        let config = raft_config("test", timing).expect("valid");
        let opened = open(&self.machines[&node].start(), node).await.expect("opens");
        let raft = Raft::new(node, config, self.network.clone(), opened.log_store, opened.state_machine)
            .await
            .expect("Raft starts");
        let machine = self.machines[&node].clone();
        let running =
            Running { node, raft, fatal: opened.fatal, view: opened.view, snapshots: opened.snapshots, machine };
        self.network.0.lock().expect("no panic").insert(node, running);
    }

    async fn crash(&self, node: NodeId) {
        let running = self.network.0.lock().expect("no panic").remove(&node).expect("it runs");
        self.machines[&node].crash(Crash::LoseUnsynced);
        // The crashed disk fails the member's next write. Wait for its tasks to end before a restart.
        let _ = running.raft.shutdown().await;
    }

    fn member(&self, node: NodeId) -> Running {
        self.network.running(node).expect("it runs")
    }

    async fn leader(&self) -> Running {
        let search = async {
            loop {
                let all: Vec<Running> = self.network.0.lock().expect("no panic").values().cloned().collect();
                for running in all {
                    if running.raft.ensure_linearizable(openraft::ReadPolicy::ReadIndex).await.is_ok() {
                        return running;
                    }
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::time::timeout(TIMEOUT, search).await.expect("a leader is elected")
    }

    async fn tick(&self, count: u64) -> u64 {
        let mut index = 0;
        for stamp in 0..count {
            tokio::time::sleep(PAUSE).await;
            let command = sdm_state::Command::Tick;
            let entry = sdm_state::Entry { stamp_ms: stamp, unix_ms: 0, entropy: [0; 16], command };
            let leader = self.leader().await;
            let written = leader.raft.client_write(entry.into()).await.expect("written");
            index = written.log_id.index;
            assert!(leader.view.load().applied_index() >= Some(index), "answered before it was published");
        }
        index
    }

    async fn all_have(&self, index: u64) -> Vec<[u8; 32]> {
        let all: Vec<Running> = self.network.0.lock().expect("no panic").values().cloned().collect();
        let mut hashes = Vec::new();
        for running in all {
            let view = tokio::time::timeout(TIMEOUT, running.view.wait_applied(index)).await;
            hashes.push(view.expect("every member catches up").state.hash());
        }
        hashes
    }
}

fn node(id: NodeId) -> MemberNode {
    MemberNode { name: format!("m{id}"), address: format!("m{id}:1") }
}

async fn founded(nodes: &[NodeId]) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    let members: BTreeMap<NodeId, MemberNode> = nodes.iter().map(|id| (*id, node(*id))).collect();
    cluster.member(nodes[0]).raft.initialize(members).await.expect("founded");
    cluster
}

/// Takes a snapshot up to an entry at least, and purges the log up to it.
async fn compact(member: &Running, index: u64) {
    member.view.wait_applied(index).await;
    let wait = member.raft.wait(Some(TIMEOUT));
    member.raft.trigger().snapshot().await.expect("accepted");
    wait.metrics(|m| m.snapshot.is_some_and(|id| id.index >= index), "taken").await.expect("a snapshot is taken");
    member.raft.trigger().purge_log(index).await.expect("accepted");
    wait.metrics(|m| m.purged.is_some_and(|id| id.index >= index), "purged").await.expect("the log is purged");
}

#[tokio::test(start_paused = true)]
async fn acknowledged_entries_survive_crash_of_all_members() {
    let cluster = founded(&[1, 2, 3]).await;
    let index = cluster.tick(20).await;
    let before = cluster.all_have(index).await;
    for node in [1, 2, 3] {
        cluster.crash(node).await;
    }
    for node in [1, 2, 3] {
        cluster.run(node).await;
    }
    let index = cluster.tick(1).await;
    let after = cluster.all_have(index).await;
    assert_eq!(before.len(), 3);
    assert!(before.iter().all(|hash| *hash == before[0]) && after.iter().all(|hash| *hash == after[0]));
    assert!(cluster.member(2).view.load().applied_index() >= Some(index));
}

#[tokio::test(start_paused = true)]
async fn lagging_member_catches_up_from_snapshot() {
    let cluster = founded(&[1, 2, 3]).await;
    cluster.tick(5).await;
    cluster.crash(3).await;
    let index = cluster.tick(30).await;
    for id in [1, 2] {
        compact(&cluster.member(id), index).await;
    }
    cluster.run(3).await;
    let index = cluster.tick(3).await;
    let hashes = cluster.all_have(index).await;
    assert_eq!(hashes.len(), 3);
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    assert!(cluster.member(3).snapshots.current().is_some(), "it came as a snapshot");
    // The member also restarts from that snapshot.
    cluster.crash(3).await;
    cluster.run(3).await;
    let index = cluster.tick(1).await;
    cluster.all_have(index).await;
}

impl Network {
    /// Makes the next snapshot transfers fail in these ways.
    fn cut(&self, cuts: impl IntoIterator<Item = Cut>) {
        self.1.lock().expect("no panic").extend(cuts);
    }

    fn cuts_left(&self) -> usize {
        self.1.lock().expect("no panic").len()
    }
}

#[tokio::test(start_paused = true)]
async fn member_catches_up_under_load_over_flaky_connections() {
    let cluster = founded(&[1, 2, 3]).await;
    cluster.tick(5).await;
    cluster.crash(3).await;
    let index = cluster.tick(30).await;
    for id in [1, 2] {
        compact(&cluster.member(id), index).await;
    }
    cluster.network.cut([0, 1, 5].map(|chunks| Cut { chunks, crash: false }));
    cluster.run(3).await;
    let mut index = 0;
    while cluster.network.cuts_left() > 0 {
        index = cluster.tick(1).await;
        let names = cluster.machines[&3].snapshot_names();
        // After the last interrupted transfer, a complete snapshot may have arrived.
        let half = names.iter().any(|name| !name.ends_with(".tmp")) && cluster.network.cuts_left() > 0;
        assert!(!half, "half a snapshot was installed: {names:?}");
    }
    let hashes = cluster.all_have(index).await;
    assert_eq!(hashes.len(), 3);
    assert!(cluster.member(3).snapshots.current().is_some(), "it came as a snapshot");
    let index = cluster.tick(1).await;
    let hashes = cluster.all_have(index).await;
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    assert!(cluster.machines[&3].snapshot_names().iter().all(|name| !name.ends_with(".tmp")));
}

#[tokio::test(start_paused = true)]
async fn snapshot_transfer_restarts_after_receiver_crash() {
    let cluster = founded(&[1, 2, 3]).await;
    cluster.tick(5).await;
    cluster.crash(3).await;
    let index = cluster.tick(30).await;
    for id in [1, 2] {
        compact(&cluster.member(id), index).await;
    }
    for chunks in [1, 6] {
        cluster.network.cut([Cut { chunks, crash: true }]);
        cluster.run(3).await;
        while cluster.network.cuts_left() > 0 {
            cluster.tick(1).await;
        }
        let dead = cluster.network.0.lock().expect("no panic").remove(&3).expect("it ran");
        let _ = dead.raft.shutdown().await;
        let names = cluster.machines[&3].snapshot_names();
        assert!(names.iter().all(|name| name.ends_with(".tmp")), "half a snapshot was installed: {names:?}");
    }
    cluster.run(3).await;
    let index = cluster.tick(1).await;
    let hashes = cluster.all_have(index).await;
    assert!(hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]));
    assert!(cluster.machines[&3].snapshot_names().iter().all(|name| !name.ends_with(".tmp")));
}

#[tokio::test(start_paused = true)]
async fn a_new_learner_after_a_full_purge_catches_up_and_becomes_a_voter() {
    let mut cluster = founded(&[1]).await;
    let index = cluster.tick(10).await;
    compact(&cluster.member(1), index).await;
    let raft = cluster.member(1).raft;
    cluster.machines.insert(2, SimulatedDisk::new());
    cluster.run(2).await;
    tokio::time::timeout(TIMEOUT, raft.add_learner(2, node(2), true)).await.expect("in time").expect("added");
    raft.change_membership([1, 2], false).await.expect("promoted");
    let index = cluster.tick(1).await;
    let hashes = cluster.all_have(index).await;
    assert_eq!(hashes[0], hashes[1]);
    let voters: Vec<NodeId> = cluster.member(2).view.load().membership.voter_ids().collect();
    assert_eq!(voters, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn disk_failure_stops_member_and_others_continue() {
    let cluster = founded(&[1, 2, 3]).await;
    cluster.tick(3).await;
    let failed = cluster.leader().await;
    cluster.machines[&failed.node].fail_syncs(std::io::ErrorKind::Other);
    let command = sdm_state::Command::Tick;
    let entry = sdm_state::Entry { stamp_ms: 1, unix_ms: 0, entropy: [0; 16], command };
    // The other two members may still commit the entry, but this member must stop.
    let _ = failed.raft.client_write(entry.into()).await;
    failed.fatal.wait().await;
    let wait = failed.raft.wait(Some(TIMEOUT));
    wait.metrics(|m| m.running_state.is_err(), "stopped").await.expect("Raft has stopped");
    cluster.network.0.lock().expect("no panic").remove(&failed.node);
    let index = cluster.tick(2).await;
    assert_eq!(cluster.all_have(index).await.len(), 2);
}

/// The leader takes the answer to a snapshot as proof that its entries are durable, also if the follower skips it.
#[tokio::test(start_paused = true)]
async fn a_skipped_snapshot_is_acknowledged_only_when_its_entries_are_durable() {
    let entries: Vec<_> = (0..4).map(|index| tick(1, index)).collect();
    let mut leader = open(&SimulatedDisk::new().start(), 1).await.expect("opens");
    let file = snapshot(&mut leader.state_machine, entries.clone()).await;
    let cluster = Cluster::start(&[2]).await;
    let raft = cluster.member(2).raft;
    let vote = Vote { committed: true, ..vote(1) };
    let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    raft.append_entries(heartbeat.clone()).await.expect("Raft runs").expect("accepted");

    cluster.machines[&2].hold_syncs();
    let request = AppendEntriesRequest { entries, leader_commit: Some(id(1, 3)), ..heartbeat };
    let mut appended = std::pin::pin!(raft.append_entries(request));
    assert!(futures_util::poll!(&mut appended).is_pending());
    settle().await;
    let mut installed = std::pin::pin!(raft.install_full_snapshot(vote, file.into_snapshot()));
    assert!(futures_util::poll!(&mut installed).is_pending());
    settle().await;
    assert!(futures_util::poll!(&mut installed).is_pending(), "it was acknowledged before the sync");

    cluster.machines[&2].release_syncs();
    assert_eq!(installed.await.expect("Raft runs").vote, vote);
    assert!(cluster.member(2).snapshots.current().is_none(), "the snapshot was not skipped");
}
