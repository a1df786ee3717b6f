//! A client that creates, changes, deletes and restores disks. It follows each transaction to its outcome and updates
//! the expected catalog. Most disks belong to one client; a few are shared, so that requests conflict.

use super::disk_op::BLOCK_GROWTH_BYTES;
use super::disk_op::DISK_BYTES;
use super::disk_op::GROWTH_BYTES;
use super::disk_op::Op;
use super::disk_op::OpOutcome;
use super::disk_op::common;
use super::disk_op::is_common;
use super::expected_disks::Disk;
use super::expected_disks::ExpectedDisks;
use super::expected_disks::ExpectedState;
use super::guest::Content;
use super::job_control;
use super::machine::Machine;
use super::operator::KEPT_MS;
use super::overlay::GuestError;
use super::transfers;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::KnownTxn;
use crate::sim::plan::pick;
use crate::sim::shared::Shared;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::has_ended;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::disks;
use sdm_client::services::transactions;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_test_worker::SimulatedStorage;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(40);

const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the trash is certain to keep a disk, however fast the cluster's clock runs.
const SURELY_KEPT: Duration = Duration::from_millis(KEPT_MS * 4 / 5);

/// Refusals that mean a deleted disk is no longer in the trash.
const TRASH_GONE: [Reason; 3] = [Reason::TrashNotFound, Reason::GarbageNotFound, Reason::DeletionAssigned];

const DISKS_MAX: usize = 6;
const BLOCK_DISKS_MAX: usize = 2;

/// One step in this many runs a virtual machine on a disk.
const MACHINE_ONE_OF: usize = 6;

/// One step in this many uses a disk as a golden image.
const GOLDEN_ONE_OF: usize = 20;

/// One guest in this many crashes and leaves its image dirty.
const CRASH_ONE_OF: u32 = 3;

/// After one machine in this many, the leaf is accepted, which records its hash.
const ACCEPT_ONE_OF: u32 = 3;

/// The number of shared disk names, and how rarely a step uses one.
const COMMON_DISKS: usize = 3;
const COMMON_ONE_OF: u32 = 5;

/// In a run that stalls in-place work, one operation in this many is in-place work or prepares a merge.
const IN_PLACE_ONE_OF: u32 = 3;

/// One unfinished transaction in this many is aborted.
const ABORT_ONE_OF: u32 = 10;

/// One job in this many is paused or limited.
const DISTURB_ONE_OF: u32 = 2;

pub struct DiskClient {
    name: String,
    endpoints: Endpoints,
    shared: Arc<Shared>,
    history: Arc<History>,
    expected_disks: Arc<ExpectedDisks>,
    random: StdRng,
    domains: Vec<String>,
    workers: Vec<String>,
    files: SimulatedStorage,
    names: u64,
    /// The last request that finished, with its outcome.
    last: Option<(String, Op, KnownTxn)>,
    /// Deleted disks, with their last state and the time of the request.
    deleted: Vec<(String, ExpectedState, Instant)>,
    /// The deleted disk that is being restored.
    restoring: Option<(ExpectedState, Instant)>,
    /// Machines whose disk may still be attached.
    machines: Vec<Machine>,
}

impl DiskClient {
    pub fn new(
        name: String,
        endpoints: Endpoints,
        shared: Arc<Shared>,
        expected_disks: Arc<ExpectedDisks>,
        random: StdRng,
    ) -> Self {
        Self {
            name,
            endpoints,
            history: shared.history.clone(),
            expected_disks,
            random,
            domains: shared.plan.domains().iter().map(|(name, _)| (*name).to_owned()).collect(),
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
        if let Some((disk, known)) = own.get(self.random.random_range(0..own.len().max(1) * GOLDEN_ONE_OF))
            && !known.is_unsettled
        {
            return self.use_as_golden_image(disk, &known.domain).await;
        }
        let common_one_of = COMMON_ONE_OF * self.rarity();
        let op = match self.random.random_range(0..common_one_of) {
            0 => self.choose_common(),
            _ => self.choose(),
        };
        self.perform(op).await;
    }

    /// Clones a disk twice, deletes a snapshot beneath the clones, and then one of them or both. The snapshot is merged in
    /// the background once both are gone.
    async fn use_as_golden_image(&mut self, disk: &str, domain: &str) {
        let snapshot = format!("s{}", self.random.random::<u16>());
        self.perform(Op::Snapshot { disk: disk.to_owned(), name: snapshot.clone() }).await;
        self.run_machine(disk).await;
        let clones = [self.new_name(), self.new_name()];
        for name in clones.clone() {
            self.perform(Op::Clone { disk: disk.to_owned(), name, domain: domain.to_owned() }).await;
        }
        if self.random.random() {
            // The second clone links what the first one has copied.
            let to = self.other_domain(domain);
            for disk in clones.clone() {
                if matches!(self.expected_disks.known(&disk), ExpectedState::There(_)) {
                    self.perform(Op::Move { disk, to: to.clone(), keep_sharing: true }).await;
                }
            }
        }
        self.perform(Op::DeleteSnapshot { disk: disk.to_owned(), name: snapshot, in_place: false }).await;
        let kept = usize::from(self.random.random_ratio(1, 4));
        for disk in clones.into_iter().skip(kept) {
            if matches!(self.expected_disks.known(&disk), ExpectedState::There(_)) {
                self.perform(Op::Delete { disk }).await;
            }
        }
    }

    async fn perform(&mut self, op: Op) {
        let id = uuid::Builder::from_random_bytes(self.random.random()).into_uuid().to_string();
        self.history.record().request_ids.insert(id.clone());
        self.history.event("invoke", &self.name, op.as_str(), op.disk(), op.requested(&id));
        let requested = Instant::now();
        let end = self.execute(&id, &op).await;
        self.look_for_emptied_trash(&op, &end);
        // An aborted commit has the effect of a deletion, but the history records the real answer.
        let aborted =
            self.last.as_ref().map(|(_, _, known)| known).filter(|known| known.id == id && known.phase != "committed");
        let (kind, response) = match &end {
            OpOutcome::Committed => ("ok", aborted.map_or("committed", |known| &known.reason).to_owned()),
            OpOutcome::Failed(why) => ("fail", why.clone()),
            OpOutcome::Unknown(why) => ("info", why.clone()),
        };
        self.history.event(kind, &self.name, op.as_str(), op.disk(), json!({ "id": id, "told": response }));
        match end {
            OpOutcome::Unknown(_) => self.history.record().counts.unknown += 1,
            _ => self.history.record().counts.acknowledged += 1,
        }
        if end == OpOutcome::Committed {
            self.shared.coverage().count(op.done());
        }
        self.learn(&op, &end, requested);
        if let (OpOutcome::Committed, Op::Create { name, .. }) = (&end, &op) {
            self.run_machine(name).await;
        }
        // So that each layer of a chain has data when it reaches a LUN.
        if let (OpOutcome::Committed, Op::Snapshot { disk, .. }, true) = (&end, &op, self.shared.plan.has_luns())
            && !is_common(disk)
        {
            self.run_machine(disk).await;
        }
        if matches!(&end, OpOutcome::Failed(why) if *why == Reason::NoSpace) {
            self.shared.coverage().count("refused-without-space");
        }
    }

    /// A disk in the trash must be restorable for the domain's whole retention period.
    fn look_for_emptied_trash(&self, op: &Op, end: &OpOutcome) {
        let (Op::Restore { disk }, OpOutcome::Failed(why), Some((ExpectedState::There(known), deleted))) =
            (op, end, &self.restoring)
        else {
            return;
        };
        let since = deleted.elapsed();
        if known.domain == self.shared.plan.trash_domain()
            && !known.is_unsettled
            && since < SURELY_KEPT
            && TRASH_GONE.iter().any(|reason| why == reason)
        {
            let what = format!("disk {disk} was deleted only {since:?} ago, but cannot be restored: {why}");
            self.history.violated(Guarantee::Kept, what);
        }
    }

    async fn read_disk(&mut self, name: &str) -> Option<v1::Disk> {
        let call = |channel| {
            let request = v1::GetDiskRequest { disk: name.to_owned() };
            async move { disks(channel).get_disk(request).await }
        };
        let Answer::Done(v1::GetDiskResponse { disk: Some(disk), .. }) = self.endpoints.call(TIMEOUT, call).await.0
        else {
            return None;
        };
        Some(disk)
    }

    /// Attaches the disk, writes to it as a guest, and detaches it. Returns the id of its leaf.
    async fn run_machine(&mut self, name: &str) -> Option<String> {
        let disk = self.read_disk(name).await?;
        // Guests cannot use the disks of a block domain.
        if self.shared.plan.is_block(&disk.domain) {
            return disk.volumes.last().map(|leaf| leaf.id.clone());
        }
        let worker = self.workers[self.random.random_range(0..self.workers.len())].clone();
        let machine = Machine { disk: disk.id, worker };
        // Until the disk is attached, a merge in the background can change its paths.
        if machine.start(&mut self.endpoints, &self.history).await
            && let Some(attached) = self.read_disk(name).await
        {
            self.write_as_guest(name, &attached.volumes).await;
        }
        if !machine.stop(&mut self.endpoints, &self.history).await {
            self.machines.push(machine);
        }
        disk.volumes.last().map(|leaf| leaf.id.clone())
    }

    async fn write_as_guest(&mut self, name: &str, chain: &[v1::Volume]) {
        let ExpectedState::There(Disk { content: Some(content), .. }) = self.expected_disks.known(name) else { return };
        let crashes = self.random.random_range(0..CRASH_ONE_OF) == 0;
        let content = match content.write(&self.files, chain, self.random.random(), crashes).await {
            Ok(written) => Some(written),
            Err(GuestError::NoRoom) => None,
            Err(GuestError::Broken(why)) => {
                let what = format!("disk {name} was acknowledged, but a guest cannot write to it: {why}");
                self.history.violated(Guarantee::Kept, what);
                None
            }
        };
        if let Some(ExpectedState::There(disk)) = self.expected_disks.disks().get_mut(name) {
            disk.content = content;
        }
    }

    /// Detaches all remaining disks at the end of the run.
    pub async fn end_machines(&mut self) {
        while let Some(machine) = self.machines.last() {
            if machine.stop(&mut self.endpoints, &self.history).await {
                self.machines.pop();
            }
        }
    }

    /// Resends the last request, which must change nothing and get the recorded outcome.
    async fn repeat(&mut self, id: &str, op: &Op, known: &KnownTxn) {
        self.history.event("invoke", &self.name, "repeat", op.disk(), json!({ "id": id }));
        let (answer, _) = self.send(id, op).await;
        let (kind, response) = match &answer {
            Answer::Unknown(why) => ("info", json!(why)),
            Answer::Done(None) => ("info", json!("response without a transaction")),
            Answer::Refused(refusal) => ("ok", json!({ "id": id, "told": refusal.reason })),
            Answer::Done(Some(txn)) => {
                let reason = txn.refusal.as_ref().map(|refusal| refusal.reason.as_str()).unwrap_or_default();
                let response = if txn.phase == "committed" { "committed" } else { reason };
                ("ok", json!({ "id": id, "told": response, "revision": txn.revision }))
            }
        };
        self.history.event(kind, &self.name, "repeat", op.disk(), response);
        self.history.record().counts.compared += 1;
        let same = match &answer {
            Answer::Unknown(_) => true,
            Answer::Done(Some(txn)) => txn.phase == known.phase && Some(txn.revision) == known.revision,
            Answer::Refused(refusal) => refusal.reason == known.reason,
            Answer::Done(None) => false,
        };
        if !same {
            let what = format!("{known:?} was repeated and answered with {answer:?}");
            self.history.violated(Guarantee::Idempotent, what);
        }
    }

    fn own(&self) -> Vec<(String, Disk)> {
        let prefix = format!("{}-", self.name);
        let disks = self.expected_disks.disks();
        let there =
            disks.iter().filter(|(name, _)| name.starts_with(&prefix)).filter_map(|(name, known)| match known {
                ExpectedState::There(disk) => Some((name.clone(), disk.clone())),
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
        let has_luns = self.shared.plan.has_luns();
        let choice = self.random.random_range(if has_luns { 35..96 } else { 0..100 });
        let chosen = match own.len() {
            0 => None,
            count => own.get(self.random.random_range(0..count)).cloned(),
        };
        let domain = pick(&mut self.random, &self.domains).clone();
        if has_luns && let Some(op) = self.choose_for_blocks(&own, &domain) {
            return op;
        }
        let Some((disk, known)) = chosen.filter(|_| own.len() >= DISKS_MAX || choice >= 35) else {
            return Op::Create { name: self.new_name(), domain, qcow2: choice % 2 == 0 };
        };
        let snapshots = &known.snapshots;
        if self.shared.plan.stalls && !has_luns && self.random.random_ratio(1, IN_PLACE_ONE_OF) {
            return match snapshots.last() {
                Some((name, _)) => Op::DeleteSnapshot { disk, name: name.clone(), in_place: choice % 4 > 0 },
                None if choice % 2 == 0 => self.grow(disk),
                None => Op::Snapshot { disk, name: format!("s{}", self.random.random::<u16>()) },
            };
        }
        match choice {
            35..44 => Op::Delete { disk },
            44..49 => match self.deleted.pop() {
                Some((disk, known, deleted)) => {
                    self.restoring = Some((known, deleted));
                    Op::Restore { disk }
                }
                None => Op::Delete { disk },
            },
            49..58 if has_luns => self.move_elsewhere(disk, &known.domain),
            49..58 => {
                let to = self.domains.iter().find(|name| **name != known.domain).cloned().unwrap_or(domain);
                Op::Move { disk, to, keep_sharing: choice % 2 == 0 }
            }
            58..63 => Op::Rename { disk, name: self.new_name() },
            63..68 => self.grow(disk),
            68..72 => Op::Copy { disk, name: self.new_name(), domain },
            // A clone is in the domain of its source, which is unknown after an unanswered move.
            72..76 if !known.is_unsettled => Op::Clone { disk, name: self.new_name(), domain: known.domain },
            72..79 => Op::Flatten { disk },
            79..82 => Op::Convert { disk, qcow2: choice % 2 == 0 },
            82..89 if snapshots.len() < 3 => Op::Snapshot { disk, name: format!("s{}", self.random.random::<u16>()) },
            _ => match snapshots.get(self.random.random_range(0..=snapshots.len())) {
                Some((name, _)) if choice % 2 == 0 => Op::Revert { disk, name: name.clone() },
                Some((name, _)) => Op::DeleteSnapshot { disk, name: name.clone(), in_place: self.random.random() },
                None => Op::Snapshot { disk, name: format!("s{}", self.random.random::<u16>()) },
            },
        }
    }

    /// Keeps few disks and changes them often. `None` leaves the choice to the operations of every run.
    fn choose_for_blocks(&mut self, own: &[(String, Disk)], domain: &str) -> Option<Op> {
        let (choice, domain) = (self.random.random_range(0..24), domain.to_owned());
        if own.is_empty() || (own.len() < BLOCK_DISKS_MAX && choice < 4) {
            let (name, content) = (self.new_name(), Content::of_one_guest(DISK_BYTES, self.random.random()));
            return Some(if self.random.random::<bool>() {
                Op::Import { name, domain, content, size_unknown: self.random.random() }
            } else {
                Op::Create { name, domain, qcow2: self.random.random() }
            });
        }
        let (disk, known) = pick(&mut self.random, own).clone();
        let snapshot = Op::Snapshot { disk: disk.clone(), name: format!("s{}", self.random.random::<u16>()) };
        if own.len() > BLOCK_DISKS_MAX && choice % 2 == 0 {
            return Some(Op::Delete { disk });
        }
        if !self.shared.plan.is_block(&known.domain) {
            let is_layered = known.snapshots.len() >= choice % 3;
            return Some(if is_layered { self.move_elsewhere(disk, &known.domain) } else { snapshot });
        }
        Some(match (choice, known.snapshots.get(choice % 2).or(known.snapshots.first())) {
            (4..7, _) => Op::Export { disk, qcow2: self.random.random() },
            (7..13, Some((name, _))) => Op::DeleteSnapshot { disk, name: name.clone(), in_place: self.random.random() },
            (13..17, _) if self.shared.plan.drains() => Op::Move { disk, to: known.domain, keep_sharing: true },
            (7..9, None) => snapshot,
            _ => return None,
        })
    }

    /// A run with block domains spends less time on shared disks and on paused jobs.
    fn rarity(&self) -> u32 {
        if self.shared.plan.has_luns() { 3 } else { 1 }
    }

    fn move_elsewhere(&mut self, disk: String, from: &str) -> Op {
        Op::Move { disk, to: self.other_domain(from), keep_sharing: self.random.random() }
    }

    fn other_domain(&mut self, than: &str) -> String {
        let others: Vec<&String> = self.domains.iter().filter(|name| *name != than).collect();
        (*pick(&mut self.random, &others)).clone()
    }

    fn grow(&self, disk: String) -> Op {
        Op::Grow { disk, bytes: if self.shared.plan.has_luns() { BLOCK_GROWTH_BYTES } else { GROWTH_BYTES } }
    }

    /// Chooses an operation on a shared disk, which may conflict with another client's or be invalid.
    fn choose_common(&mut self) -> Op {
        let (disk, name) =
            (common(self.random.random_range(0..COMMON_DISKS)), common(self.random.random_range(0..COMMON_DISKS)));
        let domain = pick(&mut self.random, &self.domains).clone();
        let snapshot = format!("s{}", self.random.random_range(0..3));
        match self.random.random_range(0..16) {
            0..5 => Op::Create { name, domain, qcow2: self.random.random() },
            5 => Op::Delete { disk },
            6..8 => Op::Move { disk, to: domain, keep_sharing: false },
            8 => Op::Rename { disk, name },
            9 => self.grow(disk),
            10 => Op::Copy { disk, name, domain },
            11..14 => Op::Snapshot { disk, name: snapshot },
            14 => Op::DeleteSnapshot { disk, name: snapshot, in_place: self.random.random() },
            _ => Op::Revert { disk, name: snapshot },
        }
    }

    /// Updates the expected catalog.
    fn learn(&mut self, op: &Op, end: &OpOutcome, requested: Instant) {
        let before = self.expected_disks.known(op.disk());
        self.expected_disks.learn(op, end);
        match (end, op) {
            (OpOutcome::Committed, Op::Delete { disk }) if !is_common(disk) => {
                self.deleted.push((disk.clone(), before, requested));
            }
            (OpOutcome::Committed, Op::Restore { disk }) => {
                let known = self.restoring.take().map_or(ExpectedState::Anything, |(known, _)| known);
                self.expected_disks.disks().insert(disk.clone(), known);
            }
            _ => {}
        }
    }

    async fn execute(&mut self, id: &str, op: &Op) -> OpOutcome {
        let (answer, again) = self.send(id, op).await;
        match answer {
            Answer::Done(Some(transaction)) => {
                let (members, shared, known) =
                    (self.endpoints.clone(), self.shared.clone(), self.expected_disks.known(op.disk()));
                tokio::select! {
                    biased;
                    outcome = self.follow(id, op, transaction) => outcome,
                    never = transfers::serve(&shared, members, id, op, &known) => match never {},
                }
            }
            Answer::Done(None) => OpOutcome::Unknown("response without a transaction".to_owned()),
            // An earlier copy of the request may still be in flight.
            Answer::Refused(refusal) if again => OpOutcome::Unknown(refusal.reason),
            Answer::Refused(refusal) => OpOutcome::Failed(refusal.reason),
            Answer::Unknown(why) => OpOutcome::Unknown(why),
        }
    }

    async fn follow(&mut self, id: &str, op: &Op, first: v1::Transaction) -> OpOutcome {
        let transaction = if has_ended(&first) {
            first
        } else {
            let disturb_one_of = DISTURB_ONE_OF * self.rarity();
            if !first.job_id.is_empty() && self.random.random_range(0..disturb_one_of) == 0 {
                let rates = if self.shared.plan.has_luns() { &job_control::HIGH_RATES } else { &job_control::RATES };
                job_control::disturb(&mut self.endpoints, &self.shared, &mut self.random, id, rates).await;
            }
            if self.random.random_range(0..ABORT_ONE_OF) == 0 {
                self.abort(id).await;
            }
            match follow(&mut self.endpoints, id, FOLLOW_TIMEOUT).await {
                Ok(ended) => ended,
                Err(why) => return OpOutcome::Unknown(why),
            }
        };
        let reason = transaction.refusal.as_ref().map(|refusal| refusal.reason.clone()).unwrap_or_default();
        let (id, name, phase) = (id.to_owned(), op.disk().to_owned(), transaction.phase.clone());
        let known = KnownTxn { id, name, phase, reason: reason.clone(), revision: Some(transaction.revision) };
        self.last = Some((known.id.clone(), op.clone(), known.clone()));
        self.history.record().change_ended(known);
        let has_written = transaction.history.iter().any(|event| event.text.contains("a worker commits into it"));
        if has_written {
            self.shared.coverage().count("commits-of-stopped-disks");
        }
        // An aborted commit has removed the snapshot, and the disk must still have its content.
        if transaction.refusal.is_some_and(|refusal| refusal.hint.contains("the snapshot no longer exists")) {
            self.shared.coverage().count("commits-of-stopped-disks-aborted");
            return OpOutcome::Committed;
        }
        if transaction.phase == "committed" { OpOutcome::Committed } else { OpOutcome::Failed(reason) }
    }

    /// Requests an abort. The transaction may still commit.
    async fn abort(&mut self, id: &str) {
        let call = |channel| {
            self.shared.lun_writers().aborted_merges.count_abort_request(id);
            let request = v1::AbortTransactionRequest {
                id: id.to_owned(),
                reason: "aborted by the simulation".to_owned(),
                dry_run: false,
            };
            async move { transactions(channel).abort_transaction(request).await }
        };
        if let Answer::Done(_) = self.endpoints.call(TIMEOUT, call).await.0 {
            self.shared.coverage().count("aborts-asked-for");
        }
    }

    async fn send(&mut self, id: &str, op: &Op) -> (Answer<Option<v1::Transaction>>, bool) {
        let header = Some(v1::MutationHeader {
            request_id: id.to_owned(),
            lock_wait_ms: 20_000,
            limit_bytes_per_second: job_control::first_limit(id, op),
            initiator: self.name.clone(),
            ..v1::MutationHeader::default()
        });
        let call = |channel| op.clone().ask(channel, header.clone());
        self.endpoints.call(TIMEOUT, call).await
    }
}
