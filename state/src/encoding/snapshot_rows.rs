//! Converts the state to and from snapshot rows, each in its own envelope. Indexes are rebuilt on load.

use crate::encoding::envelope::EnvelopeError;
use crate::encoding::envelope::VERSION_BASE;
use crate::encoding::envelope::decode_row;
use crate::encoding::envelope::encode_row;
use crate::state::Meta;
use crate::state::State;
use crate::state::definitions::put_definition;
use crate::state::extents;
use crate::state::replicas::put_replica;
use crate::state::runs::put_run;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::cluster::certificates::Certificate;
use crate::tables::cluster::certificates::JoinToken;
use crate::tables::cluster::certificates::RevokedPrincipal;
use crate::tables::cluster::certificates::token_id;
use crate::tables::cluster::members::Member;
use crate::tables::cluster::state_hashes::HashPoint;
use crate::tables::cluster::workers::Worker;
use crate::tables::definitions::DefinedVm;
use crate::tables::definitions::VmVersion;
use crate::tables::events::Event;
use crate::tables::forgotten_domains::Forgotten;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::plans::GcPlan;
use crate::tables::jobs::Job;
use crate::tables::locks::LockSet;
use crate::tables::projections::Projection;
use crate::tables::replicas::Replica;
use crate::tables::runs::Run;
use crate::tables::runs::SavedDisk;
use crate::tables::sessions::Session;
use crate::tables::shared_storage::extents::DomainAllocation;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reserve;
use crate::tables::table::Sum;
use crate::tables::table::hash_of;
use crate::tables::txn::Txn;
use sdm_proto::failpoint;
use serde::Deserialize;
use serde::Serialize;

#[derive(Deserialize)]
enum Row {
    Meta(Box<Meta>),
    Member(Member),
    Session(Session),
    Worker(Worker),
    Lock(LockSet),
    Domain(Domain),
    Disk(Disk),
    Volume(Volume),
    Placement(Placement),
    Txn(Box<Txn>),
    Job(Job),
    Garbage(Box<Garbage>),
    HashPoint(HashPoint),
    GcPlan(GcPlan),
    Projection(Projection),
    Attachment(Attachment),
    Event(Event),
    Forgotten(Forgotten),
    Certificate(Certificate),
    JoinToken(JoinToken),
    Run(Run),
    SavedDisk(SavedDisk),
    Allocation(DomainAllocation),
    ExtentMap(ExtentMap),
    Grant(Grant),
    Reserve(Reserve),
    Replica(Box<Replica>),
    Definition(Box<DefinedVm>),
    VmVersion(Box<VmVersion>),
    RevokedPrincipal(RevokedPrincipal),
}

/// A decoded row. Decoding needs no state, so it can run on a separate thread.
pub struct DecodedRow {
    row: Row,
    /// Precomputed for volumes, because hashing them dominates the load time.
    hash: Option<Sum>,
}

impl DecodedRow {
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let row = decode_row(bytes)?;
        // Hash the decoded value, not the bytes, so that a row that this build misreads causes a hash mismatch.
        let hash = match &row {
            Row::Volume(volume) => Some(hash_of(&volume.id, volume)),
            _ => None,
        };
        Ok(Self { row, hash })
    }
}

/// The borrowed form of `Row`, for writing.
#[derive(Serialize)]
enum RowRef<'a> {
    Meta(&'a Meta),
    Member(&'a Member),
    Session(&'a Session),
    Worker(&'a Worker),
    Lock(&'a LockSet),
    Domain(&'a Domain),
    Disk(&'a Disk),
    Volume(&'a Volume),
    Placement(&'a Placement),
    Txn(&'a Txn),
    Job(&'a Job),
    Garbage(&'a Garbage),
    HashPoint(&'a HashPoint),
    GcPlan(&'a GcPlan),
    Projection(&'a Projection),
    Attachment(&'a Attachment),
    Event(&'a Event),
    Forgotten(&'a Forgotten),
    Certificate(&'a Certificate),
    JoinToken(&'a JoinToken),
    Run(&'a Run),
    SavedDisk(&'a SavedDisk),
    Allocation(&'a DomainAllocation),
    ExtentMap(&'a ExtentMap),
    Grant(&'a Grant),
    Reserve(&'a Reserve),
    Replica(&'a Replica),
    Definition(&'a DefinedVm),
    VmVersion(&'a VmVersion),
    RevokedPrincipal(&'a RevokedPrincipal),
}

impl RowRef<'_> {
    /// The feature level that a reader must support. The first row carries it for the whole snapshot.
    fn reader_level(&self) -> u32 {
        match self {
            Self::Meta(meta) => meta.feature_level.max(VERSION_BASE),
            _ => VERSION_BASE,
        }
    }
}

/// An injected bug for tests: snapshots omit finished transactions, which frees their request ids.
fn is_forgotten(txn: &Txn) -> bool {
    txn.phase.is_final() && failpoint::skips("plant.snapshot-requests")
}

impl State {
    /// Encodes the state as rows, starting with `Meta`.
    pub fn to_rows(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        std::iter::once(RowRef::Meta(&self.meta))
            .chain(self.members.values().map(RowRef::Member))
            .chain(self.sessions.values().map(RowRef::Session))
            .chain(self.workers.values().map(RowRef::Worker))
            .chain(self.locks.values().filter(|_| !failpoint::skips("plant.snapshot-tokens")).map(RowRef::Lock))
            .chain(self.domains.values().map(RowRef::Domain))
            .chain(self.disks.values().map(RowRef::Disk))
            .chain(self.volumes.values().map(RowRef::Volume))
            .chain(self.placements.values().map(RowRef::Placement))
            .chain(self.txns.values().filter(|txn| !is_forgotten(txn)).map(RowRef::Txn))
            .chain(self.jobs.values().map(RowRef::Job))
            .chain(self.garbage.values().map(RowRef::Garbage))
            .chain(self.hashes.values().map(RowRef::HashPoint))
            .chain(self.gc_plans.values().map(RowRef::GcPlan))
            .chain(self.projections.values().map(RowRef::Projection))
            .chain(self.attachments.values().map(RowRef::Attachment))
            .chain(self.events.values().map(RowRef::Event))
            .chain(self.forgotten.values().map(RowRef::Forgotten))
            .chain(self.certificates.values().map(RowRef::Certificate))
            .chain(self.join_tokens.values().map(RowRef::JoinToken))
            .chain(self.runs.values().map(RowRef::Run))
            .chain(self.saved_disks.values().map(RowRef::SavedDisk))
            .chain(self.allocations.values().map(RowRef::Allocation))
            .chain(self.extent_maps.values().map(RowRef::ExtentMap))
            .chain(self.grants.values().map(RowRef::Grant))
            .chain(self.reserves.values().map(RowRef::Reserve))
            .chain(self.replicas.values().map(RowRef::Replica))
            .chain(self.definitions.values().map(RowRef::Definition))
            .chain(self.vm_versions.values().map(RowRef::VmVersion))
            .chain(self.revoked_principals.values().map(RowRef::RevokedPrincipal))
            .map(|row| encode_row(row.reader_level(), &row))
    }

    pub fn from_rows(rows: impl Iterator<Item = Vec<u8>>) -> Result<Self, EnvelopeError> {
        Self::from_decoded(rows.map(|bytes| DecodedRow::decode(&bytes)))
    }

    /// Builds the state from decoded rows, which must be in snapshot order.
    pub fn from_decoded(rows: impl Iterator<Item = Result<DecodedRow, EnvelopeError>>) -> Result<Self, EnvelopeError> {
        let mut state = Self::default();
        let mut users = Vec::new();
        for decoded in rows {
            match decoded? {
                DecodedRow { row: Row::Volume(volume), hash: Some(hash) } => state.put_hashed_volume(volume, hash),
                DecodedRow { row: Row::Disk(disk), .. } => {
                    users.extend(disk.volumes.iter().map(|volume| (*volume, disk.id)));
                    state.put_disk_alone(disk);
                }
                DecodedRow { row, .. } => state.take_row(row),
            }
        }
        state.index.volume_users.add_all_disks(users);
        // No entry changed these.
        state.take_touched();
        Ok(state)
    }

    fn take_row(&mut self, row: Row) {
        match row {
            Row::Meta(meta) => self.meta = *meta,
            Row::Member(member) => self.put_member(member),
            Row::Session(session) => self.put_session(session),
            Row::Worker(worker) => self.put_worker(worker),
            Row::Lock(lock) => self.put_lock(lock),
            Row::Domain(domain) => self.put_domain(domain),
            Row::Disk(disk) => self.put_disk(disk),
            Row::Volume(volume) => self.put_volume(volume),
            Row::Placement(placement) => self.put_placement(placement),
            Row::Txn(txn) => self.restore_txn(*txn),
            Row::Job(job) => self.put_job(job),
            Row::Garbage(garbage) => self.put_garbage(*garbage),
            Row::HashPoint(point) => self.put_hash_point(point),
            Row::GcPlan(plan) => self.put_gc_plan(plan),
            Row::Projection(projection) => self.put_projection(projection),
            Row::Attachment(attachment) => self.put_attachment(attachment),
            Row::Event(event) => self.put_event(event),
            Row::Forgotten(forgotten) => self.put_forgotten(forgotten),
            Row::Certificate(row) => self.certificates.put(row.facts.id(), row),
            Row::JoinToken(row) => self.join_tokens.put(token_id(&row.grant.hash), row),
            Row::RevokedPrincipal(row) => self.revoked_principals.put(row.principal.to_string(), row),
            Row::Run(run) => put_run(self, run),
            Row::SavedDisk(row) => self.saved_disks.put((row.disk, row.vm), row),
            Row::Allocation(row) => extents::put_allocation(self, row),
            Row::ExtentMap(map) => extents::put_map(self, map),
            Row::Grant(grant) => extents::put_grant(self, grant),
            Row::Reserve(reserve) => extents::put_reserve(self, reserve),
            Row::Replica(replica) => put_replica(self, *replica),
            Row::Definition(row) => put_definition(self, *row),
            Row::VmVersion(row) => self.vm_versions.put(row.key, *row),
        }
    }

    /// A stored transaction keeps the index of its last change.
    fn restore_txn(&mut self, txn: Txn) {
        let applied = std::mem::replace(&mut self.meta.applied_index, txn.changed_index);
        self.put_txn(txn);
        self.meta.applied_index = applied;
    }
}
