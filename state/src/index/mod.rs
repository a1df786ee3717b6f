//! Indexes derived from the tables. They are never stored.
//!
//! - `attempt_queue`: attempts that wait for room at their workers.
//! - `changed_rows`: rows that the last entry changed.
//! - `deadlines`: due times and waiting garbage.
//! - `domain_usage`: placements, reservations and workers per domain.
//! - `extents`, `free_ranges`: the users and the free space of block domains.
//! - `job_slots`: the jobs that hold slots of workers, and those that wait for one.
//! - `lock_queues`: holders and waiters per resource.
//! - `pending_merges`: deleted snapshots that are not merged yet.
//! - `shares`: the last division of the rate limits.
//! - `volume_users`: the disks that use each volume.

pub(crate) mod attempt_queue;
pub(crate) mod changed_rows;
pub(crate) mod deadlines;
pub(crate) mod domain_usage;
pub(crate) mod extents;
pub mod free_ranges;
pub(crate) mod job_slots;
pub mod lock_queues;
pub(crate) mod pending_merges;
pub(crate) mod shares;
pub(crate) mod volume_users;

use crate::index::attempt_queue::AttemptQueue;
use crate::index::changed_rows::Touched;
use crate::index::deadlines::Due;
use crate::index::domain_usage::UsageIndex;
use crate::index::extents::ExtentIndex;
use crate::index::extents::UnsettledKeys;
use crate::index::job_slots::JobSlots;
use crate::index::lock_queues::Ids;
use crate::index::lock_queues::LockQueues;
use crate::index::pending_merges::PendingMerges;
use crate::index::shares::LastShares;
use crate::index::volume_users::VolumeUsers;
use crate::tables::runs::Uuid;
use crate::tables::work::Owner;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::token::Token;
use std::sync::Arc;

#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    pub lock_queues: LockQueues,
    /// Lock sets of each client session.
    pub session_locks: imbl::OrdMap<u64, Ids>,
    /// Sessions by nonce.
    pub nonces: imbl::OrdMap<Arc<str>, u64>,
    pub disk_names: imbl::OrdMap<Name, DiskId>,
    pub volume_users: VolumeUsers,
    /// Placements of disks in the trash.
    pub trashed: imbl::OrdMap<PlacementId, Token>,
    /// Disks in the trash.
    pub trashed_disks: imbl::OrdMap<DiskId, Token>,
    pub domain_names: imbl::OrdMap<Name, DomainId>,
    pub due: imbl::OrdSet<(u64, Due)>,
    /// Steps and jobs without a worker, except the jobs that wait for a slot.
    pub pending: imbl::OrdSet<Owner>,
    /// Placements whose projection has no worker, by domain.
    pub waiting_projections: imbl::OrdSet<(DomainId, PlacementId)>,
    /// Workers with an abandoned attempt that may still write.
    pub late_writers: imbl::OrdSet<(WorkerId, Owner)>,
    pub attempts: imbl::OrdMap<Token, Owner>,
    /// Each worker's attempts, including those whose source it serves.
    pub by_worker: imbl::OrdMap<WorkerId, imbl::OrdSet<(Token, Owner)>>,
    pub queue: AttemptQueue,
    pub job_slots: JobSlots,
    /// Set if the current entry may have allowed a queued job to start.
    pub slots_changed: bool,
    pub last_shares: LastShares,
    /// Usage and reachability of domains.
    pub contents: UsageIndex,
    /// What closed attempts left behind, by their transaction.
    pub attempt_garbage: imbl::OrdSet<(TxnId, Token)>,
    /// Garbage by domain.
    pub garbage_in: imbl::OrdSet<(DomainId, Token)>,
    /// Garbage by the attempt that created its files.
    pub garbage_by_creator: imbl::OrdSet<(Token, Token)>,
    /// The garbage that is held for its leaf's lost writes.
    pub lost_writes: imbl::OrdSet<Token>,
    /// The garbage that is held because of a restore.
    pub garbage_in_doubt: imbl::OrdSet<Token>,
    pub extents: ExtentIndex,
    pub unsettled_keys: UnsettledKeys,
    /// Placements with a projection, assigned or not, by domain.
    pub projecting: imbl::OrdSet<(DomainId, PlacementId)>,
    /// Garbage whose deletion has an attempt.
    pub deleting: imbl::OrdSet<Token>,
    /// Garbage that waits for its deletion.
    pub waiting_garbage: deadlines::WaitingGarbage,
    /// Lock sets that are held.
    pub locks_held: usize,
    pub illegal_volumes: imbl::OrdSet<VolumeId>,
    /// The volumes with a [fault](crate::tables::catalog::Volume::fault).
    pub unsound_volumes: imbl::OrdSet<VolumeId>,
    pub pending_merges: PendingMerges,
    /// Disks that have not been measured since a write attachment ended.
    pub unmeasured_disks: imbl::OrdSet<DiskId>,
    /// Disks that have a foreign chain.
    pub foreign_chains: imbl::OrdSet<DiskId>,
    /// The disks that have changed since the backup, and await an operator.
    pub later_changes: imbl::OrdSet<DiskId>,
    /// The defined VMs, by name and by their disks.
    pub definitions_by_name: imbl::OrdMap<String, Uuid>,
    pub definitions_by_disk: imbl::OrdSet<(DiskId, Uuid)>,
    /// The replicas, by their source disks and their own disks.
    pub replica_disks: imbl::OrdSet<(DiskId, Option<Name>)>,
    /// The replicas, by their VMs.
    pub replica_vms: imbl::OrdSet<(Uuid, Option<Name>)>,
    /// The replicas, by the transactions that their tasks wait for.
    pub replica_steps: imbl::OrdMap<TxnId, Name>,
    /// Rows changed by the current or last entry.
    pub touched: Vec<Touched>,
    pub txns_by_age: imbl::OrdMap<u64, TxnId>,
    pub open_txns: imbl::OrdSet<TxnId>,
    /// Open transactions by the entry in which they began.
    pub open_by_age: imbl::OrdSet<(u64, TxnId)>,
    /// Finished transactions by the entry that finished them.
    pub finished_txns: imbl::OrdMap<u64, imbl::OrdSet<TxnId>>,
    /// Finished no-op transactions, which are pruned separately.
    pub finished_noops: imbl::OrdSet<(u64, TxnId)>,
    pub attachments_by_disk: imbl::OrdSet<(DiskId, Token)>,
    pub attachments_in: imbl::OrdSet<(DomainId, Token)>,
    /// The domain under which `attachments_in` has each attachment. A live move changes it.
    pub attachment_domains: imbl::OrdMap<Token, DomainId>,
    pub attachments_by_worker: imbl::OrdSet<(WorkerId, Token)>,
    /// Attachments that end or change with a client's session.
    pub attachments_by_session: imbl::OrdSet<(u64, Token)>,
    pub unfenced_attachments: imbl::OrdSet<Token>,
    /// Unfenced attachments by session nonce, looked up whenever a session opens.
    pub unfenced_by_nonce: imbl::OrdSet<(String, Token)>,
    pub runs_by_name: imbl::OrdSet<(String, Uuid)>,
    pub runs_by_worker: imbl::OrdSet<(WorkerId, Uuid)>,
    /// Transactions for which a lost worker may still write in place.
    pub fencing_txns: imbl::OrdSet<TxnId>,
    /// The transactions that are open tasks.
    pub open_tasks: imbl::OrdSet<TxnId>,
    /// Running live transactions, by the disks that they change.
    pub live_txns: imbl::OrdSet<(DiskId, TxnId)>,
    /// Transactions that are turning SANLock on and have initialized the lockspace.
    pub lockspace_txns: imbl::OrdSet<TxnId>,
    /// Work that refers to a storage lease.
    pub leased: imbl::OrdSet<Owner>,
    /// Domains whose name on storage must be rewritten.
    pub describing: imbl::OrdSet<DomainId>,
    /// The number of events of the current entry. Set only while events are being emitted.
    pub telling: Option<u32>,
    /// The wall-clock time of the current entry, for its events.
    pub entry_unix_ms: u64,
}
