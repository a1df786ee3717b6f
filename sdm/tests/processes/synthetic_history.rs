//! Creates the data directory of a cluster's first member with a synthetic history.

use sdm_proto::ids::ClusterId;
use sdm_proto::ids::Id;
use sdm_proto::wire::v1;
use sdm_raft_store::Identity;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::archive::Archive;
use sdm_raft_store::archive::ArchiveSettings;
use sdm_raft_store::archive::Run;
use sdm_raft_store::archive::Span;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::State;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::cluster::settings::Settings;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::program;
use std::path::Path;
use uuid::Uuid;

pub const DAY_MS: u64 = 86_400_000;

/// When the history starts: 2020-01-01T00:00:00Z.
pub const START_UNIX_MS: u64 = 1_577_836_800_000;

/// Transactions per write, as under full load.
const BATCH: u64 = 300;

/// A history in which transaction 2N creates disk `vm-N`, and transaction 2N + 1 deletes it.
#[derive(Clone, Copy)]
pub struct Synthetic {
    pub transactions: u64,
    pub days: u64,
}

/// An id that does not compress, like a real one.
pub fn id(purpose: &str, number: u64) -> Uuid {
    let hash = blake3::hash(format!("{purpose}{number}").as_bytes());
    uuid::Builder::from_random_bytes(*hash.as_bytes().first_chunk().expect("32 bytes")).into_uuid()
}

pub fn cluster_id() -> ClusterId {
    Id::from_uuid(id("cluster", 0))
}

/// The archive in a data directory that no member uses.
pub fn open_archive(data_dir: &Path) -> Archive {
    let program = program().get_program().into();
    let settings = ArchiveSettings { program, retention_ms: 365 * DAY_MS, bytes_max: 4 << 30 };
    let archive = Archive::new(data_dir, cluster_id(), settings);
    archive.load();
    archive
}

impl Synthetic {
    pub fn last_entry(self) -> u64 {
        2 * self.transactions + 1
    }

    pub fn transaction(self, number: u64) -> v1::Transaction {
        let (disk, index) = (number / 2, 2 * number + 2);
        let at_ms = number * self.days * DAY_MS / self.transactions;
        let (verb, reason) =
            if number.is_multiple_of(2) { ("create", String::new()) } else { ("delete", format!("ticket {disk}")) };
        let user = if number % 10_000 == 21 { "rare".to_owned() } else { format!("user{}", number % 7) };
        let line = |index, text| v1::Event { at_ms, index, text };
        v1::Transaction {
            id: id("txn", number).to_string(),
            kind: format!("disk-{verb}"),
            initiator: format!("{user}@admin-host:{}", 1_000 + number * 31 % 4_000_000),
            reason,
            phase: "committed".to_owned(),
            phase_reason: "done after 1 s".to_owned(),
            began_ms: at_ms,
            began_unix_ms: START_UNIX_MS + at_ms,
            began_index: index,
            finished_ms: at_ms + 9,
            objects: vec![format!("disk/vm-{disk}"), format!("domain/nfs{}", disk % 4)],
            attempts: 1,
            outcome: Some(v1::Outcome {
                domain_id: id("domain", disk % 4).to_string(),
                disk_id: id("disk", disk).to_string(),
                placement_id: id("placement", disk).to_string(),
                volume_ids: vec![id("volume", disk).to_string()],
                ..Default::default()
            }),
            history: vec![
                line(index, format!("began with lock {index}")),
                line(index, format!("attempt 1 (1-{index}-1) assigned to worker host-{}", number % 5)),
                line(index + 1, format!("committed by attempt 1-{index}-1")),
            ],
            revision: index + 1,
            summary: format!("{verb} disk vm-{disk} in nfs{}", disk % 4),
            ..Default::default()
        }
    }

    fn events(txn: &v1::Transaction) -> Vec<v1::ClusterEvent> {
        let outcome = txn.outcome.clone().unwrap_or_default();
        let (own, change) = (format!("txn/{}", txn.id), if txn.reason.is_empty() { "made" } else { "gone" });
        let event = |index, ordinal, kind: String, object: &str, text: String| v1::ClusterEvent {
            index,
            ordinal,
            at_ms: txn.began_ms,
            unix_ms: txn.began_unix_ms,
            kind,
            object: object.to_owned(),
            transaction_id: txn.id.clone(),
            text,
            initiator: txn.initiator.clone(),
        };
        let (first, last, placement) = (txn.began_index, txn.revision, format!("placement/{}", outcome.placement_id));
        vec![
            event(first, 0, "txn-begun".to_owned(), &own, format!("{}, by {}", txn.summary, txn.initiator)),
            event(first, 1, "attempt-assigned".to_owned(), &own, txn.history[1].text.clone()),
            event(last, 0, format!("placement-{change}"), &placement, format!("of {}", txn.objects.join(" in "))),
            event(last, 1, format!("disk-{change}"), &txn.objects[0], format!("{change}, id {}", outcome.disk_id)),
            event(last, 2, "txn-finished".to_owned(), &own, format!("committed: {}", txn.summary)),
        ]
    }

    /// Archives the transactions with these numbers, and their events.
    pub fn write(self, archive: &Archive, numbers: std::ops::Range<u64>) {
        for start in numbers.clone().step_by(BATCH as usize) {
            let end = numbers.end.min(start + BATCH);
            let entries = Span { first: if start == 0 { 1 } else { 2 * start + 2 }, last: 2 * end + 1 };
            let records: Vec<_> = (start..end).map(|number| self.transaction(number)).collect();
            let events = records.iter().flat_map(Self::events).collect();
            archive.append(&[Run { entries, records }], 0).expect("transactions are archived");
            archive.append(&[Run { entries, records: events }], 0).expect("events are archived");
        }
    }

    /// Gives node-a a state that has pruned this history, and no archive. A member that joins gets that state as a
    /// snapshot.
    pub fn seed_state(self, cluster: &Cluster, settings: Settings) {
        let (name, address, incarnation) = ("node-a", cluster.address_of("node-a"), id("incarnation", 0));
        let (cluster_id, pool_id) = (cluster_id(), Id::from_uuid(id("pool", 0)));
        let member = AddMember {
            name: name.parse().expect("a name"),
            address: address.to_owned(),
            incarnation: incarnation.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level_max: FEATURE_LEVEL_MAX,
        };
        let command = Command::Found(Found { cluster_id, pool_id, epoch: 1, member, settings });
        let mut state = State::default();
        state.apply(1, &Entry { stamp_ms: 0, unix_ms: START_UNIX_MS, entropy: [0; 16], command });
        if self.transactions > 0 {
            let (meta, last) = (&mut state.meta, self.last_entry());
            (meta.applied_index, meta.prune_floor, meta.events_floor) = (last, last, last);
            meta.clock_ms = self.days * DAY_MS;
        }
        let identity = Identity { cluster_id, pool_id, epoch: 1, node_id: 1, name: name.to_owned(), incarnation };
        tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
            let disk = MemberDisk::open(&cluster.path(name)).await.expect("the data directory opens");
            let closed = disk.closed();
            sdm_raft_store::seed_data_dir(&disk, &identity, address, state).await.expect("the state is written");
            drop(disk);
            closed.wait().await;
        });
    }

    /// Gives node-a this history.
    pub fn seed(self, cluster: &Cluster) {
        self.seed_state(cluster, Settings::default());
        self.write(&open_archive(&cluster.path("node-a")), 0..self.transactions);
    }
}
