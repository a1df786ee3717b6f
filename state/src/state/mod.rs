//! The tables of the replicated state, the state hash and read-only queries.
//!
//! Each child module has the queries and writes of the table of the same name. `writes` has the writes of the other
//! tables.

mod attachments;
pub(crate) mod audits;
mod changed_rows;
pub(crate) mod damage;
pub(crate) mod definitions;
mod domain_catalog;
mod events;
pub(crate) mod extents;
mod feature_level;
mod forgotten_domains;
mod garbage;
pub(crate) mod hosts;
mod locks;
pub(crate) mod replicas;
mod restore;
pub(crate) mod runs;
mod state_hashes;
pub(crate) mod tasks;
mod volume_users;
mod work;
mod work_index;
mod writes;

use crate::index::Index;
use crate::index::deadlines;
use crate::tables::attachments::Attachment;
use crate::tables::backups::Backups;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::cluster::certificates::Certificate;
use crate::tables::cluster::certificates::JoinToken;
use crate::tables::cluster::certificates::RevokedPrincipal;
use crate::tables::cluster::members::AnnouncedMember;
use crate::tables::cluster::members::Member;
use crate::tables::cluster::members::RemovedMember;
use crate::tables::cluster::restore::Restored;
use crate::tables::cluster::settings::Settings;
use crate::tables::cluster::state_hashes::HashPoint;
use crate::tables::cluster::workers::Worker;
use crate::tables::definitions::DefinedVm;
use crate::tables::definitions::VmVersion;
use crate::tables::events::Event;
use crate::tables::events::EventKey;
use crate::tables::forgotten_domains::Forgotten;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::plans::GcPlan;
use crate::tables::jobs::Job;
use crate::tables::locks::LockSet;
use crate::tables::locks::Unsettled;
use crate::tables::projections::Projection;
use crate::tables::replicas::Replica;
use crate::tables::runs::Run;
use crate::tables::runs::SavedDisk;
use crate::tables::runs::Uuid;
use crate::tables::sessions::Session;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reserve;
use crate::tables::table::Table;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::PoolId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::FLOOR_PERMILLE;
use sdm_proto::location::Location;
use sdm_proto::location::PoolIdentity;
use sdm_proto::names::Name;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::ops::Bound;

/// The single row of cluster-wide values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Meta {
    /// None before the first entry.
    pub cluster_id: Option<ClusterId>,
    /// Unchanged by a restore.
    pub pool_id: PoolId,
    /// Increases with every restore.
    pub epoch: u64,
    /// The cluster's clock, in milliseconds.
    pub clock_ms: u64,
    /// Index of the last entry that was applied.
    pub applied_index: u64,
    /// Which behaviour of `apply` is in force.
    pub feature_level: u32,
    /// Index below which finished transactions were removed.
    pub prune_floor: u64,
    /// When the newest pruned transaction finished. The outcome of older requests is unknown.
    #[serde(default)]
    pub forgotten_ms: u64,
    pub settings: Settings,
    /// Members that are expected to join.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub announced_members: Vec<AnnouncedMember>,
    /// The members that were removed last, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_members: Vec<RemovedMember>,
    /// Set in a cluster that was restored from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<Restored>,
    /// The storage's evidence that this log was rolled back. Only a restore ends that. From level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolled_back: Option<Text>,
    /// Released resources whose waiters have not all been checked yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsettled: Vec<Unsettled>,
    /// Index of the newest pruned event.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub events_floor: u64,
    /// The sanlock host id that was given out last.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub last_host_id: u32,
    /// The cluster was founded at level 11 or later, so none of its VMs has a UUID that follows from its name alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_own_vm_ids: bool,
    /// The VMs with firmware state that were deleted last, oldest first. Hosts remove their TPM state. From level 11 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_vms: Vec<Uuid>,
    /// From level 12 on.
    #[serde(default, skip_serializing_if = "Backups::is_empty")]
    pub backups: Backups,
}

/// The replicated state. A clone is O(1).
#[derive(Clone, Debug, Default)]
pub struct State {
    pub meta: Meta,
    pub members: Table<u64, Member>,
    pub sessions: Table<u64, Session>,
    pub workers: Table<WorkerId, Worker>,
    /// Keyed by the index of the requesting entry.
    pub locks: Table<u64, LockSet>,
    pub domains: Table<DomainId, Domain>,
    pub disks: Table<DiskId, Disk>,
    pub volumes: Table<VolumeId, Volume>,
    pub placements: Table<PlacementId, Placement>,
    /// The storage of the volumes in block domains.
    pub allocations: Table<Token, DomainAllocation>,
    /// The storage of the placements in block domains, including garbage and those that are being built.
    pub extent_maps: Table<PlacementId, ExtentMap>,
    /// What hosts were told about block domains.
    pub grants: Table<Token, Grant>,
    /// The extents from which hosts extend thin volumes.
    pub reserves: Table<(DomainId, WorkerId), Reserve>,
    pub replicas: Table<Name, Replica>,
    pub definitions: Table<Uuid, DefinedVm>,
    pub vm_versions: Table<(Uuid, TxnId), VmVersion>,
    /// Open transactions, and finished ones that are not pruned yet.
    pub txns: Table<TxnId, Txn>,
    /// Jobs of running transactions.
    pub jobs: Table<u64, Job>,
    pub garbage: Table<Token, Garbage>,
    /// Placements whose metadata on storage must be rewritten.
    pub projections: Table<PlacementId, Projection>,
    /// Attachments of disks to hosts, by the token of their grant.
    pub attachments: Table<Token, Attachment>,
    /// Running VMs, by libvirt's UUID.
    pub runs: Table<Uuid, Run>,
    /// The disks that still fit a VM's saved memory.
    pub saved_disks: Table<(DiskId, Uuid), SavedDisk>,
    /// Domains that were removed without changing their storage.
    pub forgotten: Table<DomainId, Forgotten>,
    /// Certificates, by serial number.
    pub certificates: Table<String, Certificate>,
    /// Revocations by name, by `ROLE/NAME`.
    pub revoked_principals: Table<String, RevokedPrincipal>,
    /// Join tokens, by id.
    pub join_tokens: Table<String, JoinToken>,
    /// Recent garbage collection plans, by the index of the entry that made them.
    pub gc_plans: Table<u64, GcPlan>,
    /// Recent state hashes, by entry index.
    pub hashes: Table<u64, HashPoint>,
    /// The last events, by entry and number within it.
    pub events: Table<EventKey, Event>,
    pub(crate) index: Index,
}

impl State {
    /// Index of the last entry that was applied.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.meta.applied_index
    }

    /// Id of the cluster; nil before it was founded.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.meta.cluster_id.unwrap_or_default()
    }

    /// The hash that members compare. It skips display text and events, which depend on a build's wording.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        self.hash_tables(&Meta { events_floor: 0, ..self.meta.clone() }, false)
    }

    /// The hash that a snapshot or backup records. At level 7 it covers text, because released members verify it.
    #[must_use]
    pub fn stored_hash(&self) -> [u8; 32] {
        if self.is_level_7() { self.hash_tables(&self.meta, true) } else { self.hash() }
    }

    fn hash_tables(&self, meta: &Meta, with_text: bool) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("sdm 2026 state hash");
        // Encoding into memory cannot fail for these types; see `Table`.
        hasher.update(&rmp_serde::to_vec_named(meta).unwrap_or_default());
        let sums = [
            self.members.sum(with_text),
            self.sessions.sum(with_text),
            self.workers.sum(with_text),
            self.locks.sum(with_text),
            self.domains.sum(with_text),
            self.disks.sum(with_text),
            self.volumes.sum(with_text),
            self.placements.sum(with_text),
            self.txns.sum(with_text),
            self.jobs.sum(with_text),
            self.garbage.sum(with_text),
        ];
        for lane in sums.iter().flatten() {
            hasher.update(&lane.to_le_bytes());
        }
        // These tables count only if they have rows. The split into two lists is part of the level-7 hash.
        let later = [
            ("hashes", self.hashes.len(), self.hashes.sum(with_text)),
            ("gc plans", self.gc_plans.len(), self.gc_plans.sum(with_text)),
            ("projections", self.projections.len(), self.projections.sum(with_text)),
            ("attachments", self.attachments.len(), self.attachments.sum(with_text)),
            ("events", if with_text { self.events.len() } else { 0 }, self.events.sum(with_text)),
            ("forgotten", self.forgotten.len(), self.forgotten.sum(with_text)),
            ("certificates", self.certificates.len(), self.certificates.sum(with_text)),
            ("join tokens", self.join_tokens.len(), self.join_tokens.sum(with_text)),
            ("runs", self.runs.len(), self.runs.sum(with_text)),
            ("saved disks", self.saved_disks.len(), self.saved_disks.sum(with_text)),
            ("allocations", self.allocations.len(), self.allocations.sum(with_text)),
            ("extent maps", self.extent_maps.len(), self.extent_maps.sum(with_text)),
            ("grants", self.grants.len(), self.grants.sum(with_text)),
            ("reserves", self.reserves.len(), self.reserves.sum(with_text)),
            ("replicas", self.replicas.len(), self.replicas.sum(with_text)),
            ("definitions", self.definitions.len(), self.definitions.sum(with_text)),
            ("vm versions", self.vm_versions.len(), self.vm_versions.sum(with_text)),
            ("revoked principals", self.revoked_principals.len(), self.revoked_principals.sum(with_text)),
        ];
        for (name, _, sum) in later.iter().filter(|(_, rows, _)| *rows > 0) {
            hasher.update(name.as_bytes());
            for lane in sum {
                hasher.update(&lane.to_le_bytes());
            }
        }
        *hasher.finalize().as_bytes()
    }

    /// The next deadline on the cluster's clock.
    #[must_use]
    pub fn next_due_ms(&self) -> Option<u64> {
        if self.is_suspended() {
            return None;
        }
        let settling = (!self.meta.unsettled.is_empty()).then_some(self.meta.clock_ms);
        settling.or_else(|| self.index.due.get_min().map(|(at, _)| *at))
    }

    #[must_use]
    pub fn disk_named(&self, name: &Name) -> Option<&Disk> {
        self.disks.get(self.index.disk_names.get(name)?)
    }

    /// Disks by rising name, from `first` on.
    pub fn disks_by_name(&self, first: Option<Name>) -> impl Iterator<Item = &Disk> + '_ {
        let range = (first.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded);
        self.index.disk_names.range::<_, Name>(range).filter_map(|(_, id)| self.disks.get(id))
    }

    #[must_use]
    pub fn domain_named(&self, name: &Name) -> Option<&Domain> {
        self.domains.get(self.index.domain_names.get(name)?)
    }

    #[must_use]
    pub fn domain_of(&self, disk: &Disk) -> Option<&Domain> {
        self.domains.get(&self.placements.get(&disk.placement)?.domain)
    }

    pub fn domain_of_disk(&self, id: DiskId) -> Option<DomainId> {
        Some(self.domain_of(self.disks.get(&id)?)?.id)
    }

    /// Transactions that began at or after `began_index`, oldest first.
    pub fn txns_from(&self, began_index: u64) -> impl DoubleEndedIterator<Item = &Txn> + '_ {
        self.index.txns_by_age.range(began_index..).filter_map(|(_, id)| self.txns.get(id))
    }

    /// Transactions that began after entry `after` and before entry `before`, oldest first.
    pub fn txns_between(&self, after: u64, before: u64) -> impl DoubleEndedIterator<Item = &Txn> + '_ {
        let first = after.saturating_add(1);
        self.index.txns_by_age.range(first..before.max(first)).filter_map(|(_, id)| self.txns.get(id))
    }

    /// Finished transactions other than no-ops that got their outcome after entry `index`, in that order.
    pub fn txns_finished_after(&self, index: u64) -> impl Iterator<Item = &Txn> + '_ {
        let finished = self.index.finished_txns.range(index.saturating_add(1)..);
        finished.flat_map(|(_, ids)| ids).filter_map(|id| self.txns.get(id))
    }

    /// Open transactions that began in this entry or later, oldest first.
    pub fn open_txns_from(&self, began_index: u64) -> impl Iterator<Item = &Txn> + '_ {
        self.index.open_by_age.range((began_index, TxnId::default())..).filter_map(|(_, id)| self.txns.get(id))
    }

    /// Transactions without an outcome.
    #[must_use]
    pub fn open_txns(&self) -> usize {
        self.index.open_txns.len()
    }

    /// The attempts that this worker runs or serves as the source, in token order.
    pub fn attempts_of(&self, worker: WorkerId) -> impl Iterator<Item = (Token, Owner)> + '_ {
        self.index.by_worker.get(&worker).into_iter().flatten().copied()
    }

    /// Volumes that are not on the storage as the catalog has them.
    #[must_use]
    pub fn illegal_volumes(&self) -> usize {
        self.index.illegal_volumes.len()
    }

    /// Lock sets that are held; all others wait.
    #[must_use]
    pub fn locks_held(&self) -> usize {
        self.index.locks_held
    }

    #[must_use]
    pub fn live_workers(&self) -> usize {
        self.index.contents.live().len()
    }

    /// The number of disks in a domain.
    #[must_use]
    pub fn disks_in(&self, domain: DomainId) -> u64 {
        self.index.contents.share(domain).placements
    }

    /// The disks in a domain, from this one on, by rising id.
    pub fn disks_in_from(&self, domain: DomainId, first: DiskId) -> impl Iterator<Item = &Disk> + '_ {
        self.index.contents.disks_from(domain, first).filter_map(|id| self.disks.get(&id))
    }

    /// Bytes that running jobs have reserved in a domain and not written yet.
    #[must_use]
    pub fn promised_bytes(&self, domain: DomainId) -> u64 {
        self.index.contents.share(domain).promised_bytes
    }

    /// Garbage that no attempt is deleting, by location.
    #[must_use]
    pub fn waiting_garbage(&self) -> &deadlines::WaitingGarbage {
        &self.index.waiting_garbage
    }

    /// The domain of a live or trashed placement.
    pub fn domain_of_placement(&self, id: PlacementId) -> Option<DomainId> {
        if let Some(placement) = self.placements.get(&id) {
            return Some(placement.domain);
        }
        Some(self.trash_at(id)?.placement.domain)
    }

    /// The volumes of a disk, root first.
    pub fn chain(&self, disk: DiskId) -> impl Iterator<Item = &Volume> + '_ {
        let volumes = self.disks.get(&disk).map(|disk| disk.volumes.as_slice()).unwrap_or_default();
        volumes.iter().filter_map(|id| self.volumes.get(id))
    }

    /// The child of this volume in a disk's chain.
    pub(crate) fn child_in_chain(&self, disk: DiskId, volume: VolumeId) -> Option<&Volume> {
        self.chain(disk).skip_while(|row| row.id != volume).nth(1)
    }

    /// The snapshots of a disk, oldest first: the frozen volumes of its chain that it made itself and that have a name.
    pub fn snapshots_of<'a>(&'a self, disk: &'a Disk) -> impl Iterator<Item = &'a Volume> + 'a {
        let frozen = disk.volumes.len().saturating_sub(1);
        let rows = disk.volumes.iter().take(frozen).filter_map(|id| self.volumes.get(id));
        rows.filter(|row| row.disk == disk.id && row.snapshot.is_some())
    }

    pub(crate) fn snapshot_name_or_id(&self, volume: VolumeId) -> String {
        let snapshot = self.volumes.get(&volume).and_then(|row| row.snapshot.as_ref());
        snapshot.map_or_else(|| volume.to_string(), |snapshot| snapshot.name.to_string())
    }

    #[must_use]
    pub fn root(&self, id: DomainId) -> Option<DomainRoot> {
        let domain = self.domains.get(&id)?;
        let luns = domain.block.as_ref().and_then(|block| block.expected_luns(|_| true));
        let floor_permille = Some(self.meta.settings.space_floor_permille).filter(|floor| *floor != FLOOR_PERMILLE);
        Some(DomainRoot {
            header_offsets: domain.header_offsets(),
            luns,
            floor_permille,
            ..self.root_at(id, domain.location.clone())
        })
    }

    /// The root of a domain that need not be in the catalog.
    #[must_use]
    pub fn root_at(&self, id: DomainId, location: Location) -> DomainRoot {
        let identity = PoolIdentity { pool: self.meta.pool_id, cluster: self.cluster_id(), epoch: self.meta.epoch };
        identity.root(id.uuid(), location)
    }
}
