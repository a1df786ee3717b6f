//! A client that works on disks: makes, changes and deletes them, and takes them back out of the trash. Each
//! request has an id, is repeated through other members until it is answered, and is followed to its end; what it was
//! told is noted as the transaction's outcome and as what must be in the catalog. Most disks are its own; a few are common to
//! all clients, whose requests get into each other's way there.

use super::disk_op::End;
use super::disk_op::Op;
use super::disk_op::common;
use super::disk_op::is_common;
use super::expected_disks::Disk;
use super::expected_disks::Known;
use super::expected_disks::Shelf;
use super::machine::Machine;
use super::operator::DOMAINS;
use super::operator::KEPT_MS;
use super::overlay::GuestError;
use crate::history::History;
use crate::history::KnownTxn;
use crate::history::Promise;
use crate::sim::plan::pick;
use crate::sim::shared::Shared;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::disks;
use crate::workload::follow;
use crate::workload::has_ended;
use crate::workload::transactions;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use sdm_storage_worker::driver::SimulatedStorage;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a request is repeated before the client gives it up.
const PATIENCE: Duration = Duration::from_secs(40);

/// How long a transaction is followed.
const FOLLOWED: Duration = Duration::from_secs(60);

/// For so long the trash of the first domain keeps a disk for sure, however fast the cluster's clock runs.
const SURELY_KEPT: Duration = Duration::from_millis(KEPT_MS * 4 / 5);

/// That a deleted disk is in the trash no more.
const TRASH_GONE: [&str; 3] = ["TRASH_NOT_FOUND", "GARBAGE_NOT_FOUND", "DELETION_ASSIGNED"];

/// What a change that was to be aborted ends with.
const ABORTED: &str = "ABORTED";

/// Disks of one client.
const DISKS_MAX: usize = 6;

/// One step of so many a machine runs on one of the disks.
const MACHINE_ONE_OF: usize = 6;

/// One of so many guests crashes and leaves its image dirty.
const CRASH_ONE_OF: u32 = 3;

/// After one of so many machines the leaf is accepted, which gives it a hash.
const ACCEPT_ONE_OF: u32 = 3;

/// Names of disks that are common to all clients, and how many steps are for one of them.
const COMMON_DISKS: usize = 3;
const COMMON_ONE_OF: u32 = 5;

/// One of so many changes that last is to be aborted.
const ABORT_ONE_OF: u32 = 10;

/// One client.
pub struct DiskClient {
    name: String,
    endpoints: Endpoints,
    shared: Arc<Shared>,
    history: Arc<History>,
    shelf: Arc<Shelf>,
    random: StdRng,
    domains: Vec<String>,
    workers: Vec<String>,
    files: SimulatedStorage,
    names: u64,
    /// The last request that came to an end, and that end.
    last: Option<(String, Op, KnownTxn)>,
    /// Disks that it deleted, as they were, and when it asked for that.
    deleted: Vec<(String, Known, Instant)>,
    /// The one that it takes back.
    restoring: Option<(Known, Instant)>,
    /// Machines that may still have their disk.
    machines: Vec<Machine>,
}

impl DiskClient {
    /// The client of this name, with its own source of randomness.
    pub fn new(name: String, endpoints: Endpoints, shared: Arc<Shared>, shelf: Arc<Shelf>, random: StdRng) -> Self {
        Self {
            name,
            endpoints,
            history: shared.history.clone(),
            shelf,
            random,
            domains: DOMAINS.iter().map(|(name, _)| (*name).to_owned()).collect(),
            workers: shared.plan.worker_names(),
            files: shared.storage.files.clone(),
            shared,
            names: 0,
            last: None,
            deleted: Vec::new(),
            restoring: None,
            machines: Vec::new(),
        }
    }

    /// Does one thing.
    pub async fn step(&mut self) {
        if self.random.random_range(0..8) == 0
            && let Some((id, op, known)) = self.last.clone()
        {
            return self.repeat(&id, &op, &known).await;
        }
        let own = self.own();
        if let Some((disk, _)) = own.get(self.random.random_range(0..own.len().max(1) * MACHINE_ONE_OF)) {
            let leaf = self.run_machine(disk).await.filter(|_| self.random.random_range(0..ACCEPT_ONE_OF) == 0);
            if let Some(volume) = leaf {
                self.perform(Op::Accept { disk: disk.clone(), volume }).await;
            }
            return;
        }
        let op = match self.random.random_range(0..COMMON_ONE_OF) {
            0 => self.choose_common(),
            _ => self.choose(),
        };
        self.perform(op).await;
    }

    async fn perform(&mut self, op: Op) {
        let id = uuid::Builder::from_random_bytes(self.random.random()).into_uuid().to_string();
        self.history.record().request_ids.insert(id.clone());
        self.history.event("invoke", &self.name, op.word(), op.disk(), op.asked(&id));
        let asked = Instant::now();
        let level = self.shared.seen().feature_level;
        let end = self.carry_out(&id, &op).await;
        self.look_for_emptied_trash(&op, &end);
        let (kind, told) = match &end {
            End::Committed => ("ok", "committed".to_owned()),
            End::Not(why) => ("fail", why.clone()),
            End::Unknown(why) => ("info", why.clone()),
        };
        self.history.event(kind, &self.name, op.word(), op.disk(), json!({ "id": id, "told": told }));
        match end {
            End::Unknown(_) => self.history.record().counts.unknown += 1,
            _ => self.history.record().counts.acknowledged += 1,
        }
        if end == End::Committed {
            self.shared.coverage().count(op.done());
        }
        self.learn(&op, &end, asked);
        if level < 6 {
            self.excuse_below_level_6(&op, &end);
        }
        if let (End::Committed, Op::Create { name, .. }) = (&end, &op) {
            self.run_machine(name).await;
        }
    }

    /// A disk in the trash can be taken back for as long as its domain keeps it.
    fn look_for_emptied_trash(&self, op: &Op, end: &End) {
        let (Op::Restore { disk }, End::Not(why), Some((Known::There(known), deleted))) = (op, end, &self.restoring)
        else {
            return;
        };
        let since = deleted.elapsed();
        if known.domain == DOMAINS[0].0
            && !known.is_unsettled
            && since < SURELY_KEPT
            && TRASH_GONE.contains(&why.as_str())
        {
            let what = format!("disk {disk} was deleted {since:?} ago, and cannot be restored any more: {why}");
            self.history.violated(Promise::Kept, what);
        }
    }

    /// A machine runs for a moment, and writes into its disk. Returns the id of the disk's leaf.
    async fn run_machine(&mut self, name: &str) -> Option<String> {
        let call = |channel| {
            let request = v1::GetDiskRequest { disk: name.to_owned() };
            async move { disks(channel).get_disk(request).await }
        };
        let Answer::Done(v1::GetDiskResponse { disk: Some(disk), .. }) = self.endpoints.insist(PATIENCE, call).await.0
        else {
            return None;
        };
        let worker = self.workers[self.random.random_range(0..self.workers.len())].clone();
        let machine = Machine { disk: disk.id, worker };
        if machine.start(&mut self.endpoints, &self.history).await {
            self.write_as_guest(name, &disk.volumes).await;
        }
        if !machine.stop(&mut self.endpoints, &self.history).await {
            self.machines.push(machine);
        }
        disk.volumes.last().map(|leaf| leaf.id.clone())
    }

    async fn write_as_guest(&mut self, name: &str, chain: &[v1::Volume]) {
        let Known::There(Disk { content: Some(content), .. }) = self.shelf.known(name) else { return };
        let crashes = self.random.random_range(0..CRASH_ONE_OF) == 0;
        let content = match content.write(&self.files, chain, self.random.random(), crashes).await {
            Ok(written) => Some(written),
            Err(GuestError::NoRoom) => None,
            Err(GuestError::Broken(why)) => {
                let what = format!("disk {name} was acknowledged, and a guest cannot write into it: {why}");
                self.history.violated(Promise::Kept, what);
                None
            }
        };
        if let Some(Known::There(disk)) = self.shelf.disks().get_mut(name) {
            disk.content = content;
        }
    }

    /// When nothing new is begun any more: no disk stays attached.
    pub async fn end_machines(&mut self) {
        while let Some(machine) = self.machines.last() {
            if machine.stop(&mut self.endpoints, &self.history).await {
                self.machines.pop();
            }
        }
    }

    /// The last request again: it must change nothing, and get the recorded answer.
    async fn repeat(&mut self, id: &str, op: &Op, known: &KnownTxn) {
        self.history.event("invoke", &self.name, "repeat", op.disk(), json!({ "id": id }));
        let (answer, _) = self.send(id, op).await;
        let (kind, told) = match &answer {
            Answer::Unknown(why) => ("info", json!(why)),
            Answer::Done(None) => ("info", json!("an answer without a transaction")),
            Answer::Refused(refusal) => ("ok", json!({ "id": id, "told": refusal.reason })),
            Answer::Done(Some(txn)) => {
                let reason = txn.refusal.as_ref().map(|refusal| refusal.reason.as_str()).unwrap_or_default();
                let told = if txn.phase == "committed" { "committed" } else { reason };
                ("ok", json!({ "id": id, "told": told, "revision": txn.revision }))
            }
        };
        self.history.event(kind, &self.name, "repeat", op.disk(), told);
        self.history.record().counts.compared += 1;
        let same = match &answer {
            Answer::Unknown(_) => true,
            Answer::Done(Some(txn)) => txn.phase == known.phase && Some(txn.revision) == known.revision,
            Answer::Refused(refusal) => refusal.reason == known.reason,
            Answer::Done(None) => false,
        };
        if !same {
            let what = format!("{known:?} was repeated and answered with {answer:?}");
            self.history.violated(Promise::Idempotent, what);
        }
    }

    /// Its disks, by name.
    fn own(&self) -> Vec<(String, Disk)> {
        let prefix = format!("{}-", self.name);
        let disks = self.shelf.disks();
        let there =
            disks.iter().filter(|(name, _)| name.starts_with(&prefix)).filter_map(|(name, known)| match known {
                Known::There(disk) => Some((name.clone(), disk.clone())),
                _ => None,
            });
        there.collect()
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("{}-{}", self.name, self.names)
    }

    fn choose(&mut self) -> Op {
        let own = self.own();
        let dice = self.random.random_range(0..100);
        let chosen = match own.len() {
            0 => None,
            count => own.get(self.random.random_range(0..count)).cloned(),
        };
        let domain = pick(&mut self.random, &self.domains).clone();
        let Some((disk, known)) = chosen.filter(|_| own.len() >= DISKS_MAX || dice >= 35) else {
            return Op::Create { name: self.new_name(), domain, qcow2: dice % 2 == 0 };
        };
        let snapshots = &known.snapshots;
        match dice {
            35..44 => Op::Delete { disk },
            44..49 => match self.deleted.pop() {
                Some((disk, known, deleted)) => {
                    self.restoring = Some((known, deleted));
                    Op::Restore { disk }
                }
                None => Op::Delete { disk },
            },
            49..58 => {
                let to = self.domains.iter().find(|name| **name != known.domain).cloned().unwrap_or(domain);
                Op::Move { disk, to }
            }
            58..63 => Op::Rename { disk, name: self.new_name() },
            63..68 => Op::Grow { disk },
            68..72 => Op::Copy { disk, name: self.new_name(), domain },
            // A clone lies where its source does, which nobody knows after a move without an answer.
            72..76 if !known.is_unsettled => Op::Clone { disk, name: self.new_name(), domain: known.domain },
            72..79 => Op::Flatten { disk },
            79..82 => Op::Convert { disk, qcow2: dice % 2 == 0 },
            82..89 if snapshots.len() < 3 => Op::Snapshot { disk, name: format!("s{}", self.random.random::<u16>()) },
            _ => match snapshots.get(self.random.random_range(0..=snapshots.len())) {
                Some((name, _)) if dice % 2 == 0 => Op::Revert { disk, name: name.clone() },
                Some((name, _)) => Op::DeleteSnapshot { disk, name: name.clone(), in_place: self.random.random() },
                None => Op::Snapshot { disk, name: format!("s{}", self.random.random::<u16>()) },
            },
        }
    }

    /// Something that others may do at the same time, or that is impossible by now.
    fn choose_common(&mut self) -> Op {
        let (disk, name) =
            (common(self.random.random_range(0..COMMON_DISKS)), common(self.random.random_range(0..COMMON_DISKS)));
        let domain = pick(&mut self.random, &self.domains).clone();
        let snapshot = format!("s{}", self.random.random_range(0..3));
        match self.random.random_range(0..16) {
            0..5 => Op::Create { name, domain, qcow2: self.random.random() },
            5 => Op::Delete { disk },
            6..8 => Op::Move { disk, to: domain },
            8 => Op::Rename { disk, name },
            9 => Op::Grow { disk },
            10 => Op::Copy { disk, name, domain },
            11..14 => Op::Snapshot { disk, name: snapshot },
            14 => Op::DeleteSnapshot { disk, name: snapshot, in_place: self.random.random() },
            _ => Op::Revert { disk, name: snapshot },
        }
    }

    /// What the catalog must show from now on.
    fn learn(&mut self, op: &Op, end: &End, asked: Instant) {
        let before = self.shelf.known(op.disk());
        self.shelf.learn(op, end);
        match (end, op) {
            (End::Committed, Op::Delete { disk }) if !is_common(disk) => {
                self.deleted.push((disk.clone(), before, asked));
            }
            (End::Committed, Op::Restore { disk }) => {
                let known = self.restoring.take().map_or(Known::Anything, |(known, _)| known);
                self.shelf.disks().insert(disk.clone(), known);
            }
            _ => {}
        }
    }

    /// Two defects that members of earlier builds have, and that all others must share until the level has risen.
    fn excuse_below_level_6(&self, op: &Op, end: &End) {
        match (end, op) {
            // Nobody looks whether a growth that was given up had been done.
            (End::Not(why), Op::Grow { disk }) if why == ABORTED => {
                self.shelf.disks().insert(disk.clone(), Known::Anything);
            }
            (End::Committed | End::Unknown(_), Op::Restore { .. }) => self.shared.seen().restored_below_level_6 = true,
            _ => {}
        }
    }

    async fn carry_out(&mut self, id: &str, op: &Op) -> End {
        let (answer, again) = self.send(id, op).await;
        match answer {
            Answer::Done(Some(transaction)) => self.follow(id, op, transaction).await,
            Answer::Done(None) => End::Unknown("an answer without a transaction".to_owned()),
            // An earlier copy may still be on its way.
            Answer::Refused(refusal) if again => End::Unknown(refusal.reason),
            Answer::Refused(refusal) => End::Not(refusal.reason),
            Answer::Unknown(why) => End::Unknown(why),
        }
    }

    async fn follow(&mut self, id: &str, op: &Op, first: v1::Transaction) -> End {
        let transaction = match has_ended(&first) {
            true => first,
            false => {
                if self.random.random_range(0..ABORT_ONE_OF) == 0 {
                    self.abort(id).await;
                }
                match follow(&mut self.endpoints, id, FOLLOWED).await {
                    Ok(ended) => ended,
                    Err(why) => return End::Unknown(why),
                }
            }
        };
        let reason = transaction.refusal.as_ref().map(|refusal| refusal.reason.clone()).unwrap_or_default();
        let (id, name, phase) = (id.to_owned(), op.disk().to_owned(), transaction.phase.clone());
        let known = KnownTxn { id, name, phase, reason: reason.clone(), revision: Some(transaction.revision) };
        self.last = Some((known.id.clone(), op.clone(), known.clone()));
        self.history.record().change_ended(known);
        if transaction.phase == "committed" { End::Committed } else { End::Not(reason) }
    }

    /// Wants it undone. How it ends, the transaction tells.
    async fn abort(&mut self, id: &str) {
        let call = |channel| {
            let request = v1::AbortTransactionRequest {
                id: id.to_owned(),
                reason: "somebody thought better of it".to_owned(),
                dry_run: false,
            };
            async move { transactions(channel).abort_transaction(request).await }
        };
        if let Answer::Done(_) = self.endpoints.insist(PATIENCE, call).await.0 {
            self.shared.coverage().count("aborts-asked-for");
        }
    }

    async fn send(&mut self, id: &str, op: &Op) -> (Answer<Option<v1::Transaction>>, bool) {
        let header = Some(v1::MutationHeader {
            request_id: id.to_owned(),
            lock_wait_ms: 20_000,
            initiator: self.name.clone(),
            ..v1::MutationHeader::default()
        });
        let call = |channel| op.clone().ask(channel, header.clone());
        self.endpoints.insist(PATIENCE, call).await
    }
}
