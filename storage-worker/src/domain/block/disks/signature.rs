//! Gives the records of a domain tokens and placement ids that no cluster has issued. In a clone, it also replaces the ids
//! of the domain, the disks and the volumes. A renaming replaces the ids of some volumes, with or without new tokens.
//!
//! Each new id derives from the old one, and a rewritten record names the signature as its cluster. So a retry skips it.

use super::extent_file::Access;
use super::extent_file::ExtentFile;
use super::formats::mark::DiskProperties;
use super::formats::mark::Mark;
use super::formats::mark::MarkSlot;
use super::formats::mark::USED_BYTES;
use super::formats::owner_record::Creator;
use super::formats::owner_record::OwnerRecord;
use super::formats::owner_record::chunks;
use super::formats::slot::Slot;
use super::formats::slot::write_metadata;
use super::guests::switch_mark;
use super::lease::first_block;
use super::lease::initialize_lease;
use super::lease::replace_other_lease;
use super::scan::Publication;
use super::scan::Scan;
use super::volume_context::VolumeContext;
use crate::domain::DomainError;
use crate::domain::VolumeChange;
use crate::domain::block::Luns;
use crate::domain::block::MARK_BYTES;
use crate::domain::block::METADATA_BYTES;
use crate::domain::block::RECORD_BYTES;
use crate::domain::block::checksummed;
use crate::domain::block::checksummed::Decoded;
use sdm_host_io::lease::format;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::order::Renaming;
use sdm_proto::ovirt::replacement_id;
use sdm_proto::token::Token;
use std::collections::BTreeSet;
use uuid::Uuid;

/// A mark has several sectors, so it is first written here. The space is after the header, and unused in every layout.
const JOURNAL_OFFSET: u64 = 128 << 10;
const JOURNAL_BYTES: u64 = 128 << 10;
const JOURNAL_KIND: &[u8; 8] = b"SDM_JRNL";

/// Where a new token's index keeps the old epoch. Each further signature halves that index, and so uses one spare bit.
const INDEX_BITS: u32 = 54;
const SPARE_BITS: u32 = 16;

/// The new content of a mark's slot.
#[derive(serde::Serialize, serde::Deserialize)]
struct JournalEntry {
    slot: u32,
    mark: Mark,
    properties: DiskProperties,
    has_switched: Option<bool>,
    /// The salt of the renaming that wrote the entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    renaming: Option<Uuid>,
}

pub(super) struct Signature<'a> {
    /// `None` if the records keep their tokens.
    pub id: Option<Uuid>,
    pub renaming: Option<&'a Renaming>,
    pub former_domain: Uuid,
    /// With the new identity.
    pub luns: &'a Luns,
    pub volume_context: &'a VolumeContext,
}

impl Signature<'_> {
    /// Idempotent, and durable when it returns.
    pub fn apply(&self) -> Result<(), DomainError> {
        self.rewrite_owner_records()?;
        self.rewrite_slots()?;
        self.rewrite_marks()?;
        if self.is_clone() || self.renaming.is_some() {
            self.rename_backing_files()?;
        }
        Ok(self.luns.flush()?)
    }

    fn is_clone(&self) -> bool {
        self.former_domain != self.luns.domain()
    }

    /// The new id of a disk or a volume.
    fn catalog_id(&self, id: Uuid) -> Uuid {
        if self.is_clone() { replacement_id(DomainId::from_uuid(self.luns.domain()), id) } else { id }
    }

    fn renamed(&self, volume: Uuid) -> Uuid {
        self.renaming.map_or(volume, |renaming| renaming.applied_to(volume))
    }

    /// The signature that a record of this cluster still has to get.
    fn lacking(&self, cluster: Uuid) -> Option<Uuid> {
        self.id.filter(|id| *id != cluster)
    }

    fn rewrite_owner_records(&self) -> Result<(), DomainError> {
        let tables = self.luns.records(ExtentRange { first: 0, count: self.luns.layout().extents });
        for chunk in tables.into_iter().flat_map(|(_, table)| chunks(table)) {
            self.volume_context.check_in()?;
            let mut bytes = chunk.read()?;
            let mut is_changed = false;
            for block in bytes.as_chunks_mut::<{ RECORD_BYTES as usize }>().0 {
                let Decoded::Valid(former) = OwnerRecord::decode(block) else { continue };
                if former.domain != self.former_domain {
                    continue;
                }
                let mut record = OwnerRecord { volume: self.renamed(former.volume), ..former };
                if let Some(id) = self.lacking(former.creator.cluster) {
                    record.domain = self.luns.domain();
                    record.allocation = signed_token(id, record.allocation);
                    record.volume = self.catalog_id(record.volume);
                    record.creator = signed_creator(id, record.creator);
                }
                if record != former {
                    block.copy_from_slice(&record.encode()?);
                    is_changed = true;
                }
            }
            if is_changed {
                self.luns.verify_owner()?;
                chunk.write(&bytes)?;
            }
        }
        Ok(())
    }

    fn rewrite_slots(&self) -> Result<(), DomainError> {
        let luns = self.luns;
        let mut slots = Vec::new();
        let entries = (luns.layout().volume_slots, METADATA_BYTES);
        Scan::read_table(self.volume_context, luns.metadata(0), entries, |_, bytes| slots.push(Slot::decode(bytes)))?;
        for (slot, Slot { metadata, record, runs }) in (0..).zip(slots) {
            let Decoded::Valid(mut record) = record else { continue };
            self.volume_context.check_in()?;
            luns.verify_owner()?;
            record.volume = self.renamed(record.volume);
            if let Some(id) = self.lacking(record.creator.cluster) {
                record.allocation = signed_token(id, record.allocation);
                record.volume = self.catalog_id(record.volume);
                record.creator = signed_creator(id, record.creator);
            }
            let allocation = Allocation { id: record.allocation, volume: record.volume, slot, runs };
            record.write(luns, &allocation)?;
            if let Some(mut metadata) = metadata {
                if metadata.domain != luns.domain() {
                    metadata.domain = luns.domain();
                    metadata.parent = metadata.parent.map(|parent| self.catalog_id(parent));
                }
                metadata.parent = metadata.parent.map(|parent| self.renamed(parent));
                if let Some(upper) = metadata.committed() {
                    metadata.apply(VolumeChange::CommitOf(self.renamed(upper)));
                }
                if self.id.is_some() {
                    metadata.image = record.creator.placement;
                }
                write_metadata(luns, slot, &metadata)?;
            }
            // The new cluster gives the holder's host id to another host.
            let is_held = self.id.is_some() && format::lease_holder(&first_block(luns, &allocation)?.read()?).is_some();
            if self.is_clone() || is_held {
                initialize_lease(luns, &allocation)?;
            } else if self.renaming.is_some() {
                replace_other_lease(luns, &allocation)?;
            }
        }
        Ok(())
    }

    fn rewrite_marks(&self) -> Result<(), DomainError> {
        let journal = self.luns.on_first(self.luns.layout.header_offset + JOURNAL_OFFSET, JOURNAL_BYTES);
        // The entry may be one that an earlier attempt did not flush.
        self.luns.flush()?;
        let interrupted = checksummed::read_value::<JournalEntry>(&journal, JOURNAL_KIND)?;
        let salt = self.renaming.map(|renaming| renaming.salt);
        let is_own = |entry: &JournalEntry| self.lacking(entry.mark.origin.cluster).is_none() && entry.renaming == salt;
        if let Some(entry) = interrupted.filter(is_own) {
            self.write_mark(&entry)?;
        }
        let mut former_marks = Vec::new();
        let entries = (self.luns.layout().mark_slots, MARK_BYTES);
        Scan::read_table(self.volume_context, self.luns.mark(0), entries, |slot, bytes| {
            if let MarkSlot { mark: Decoded::Valid(mark), properties } = MarkSlot::decode(bytes)
                && self.changes(&mark)
            {
                former_marks.push((slot, mark, properties));
            }
        })?;
        for (slot, former, properties) in former_marks {
            self.volume_context.check_in()?;
            let Some(area) = self.luns.mark(slot) else { continue };
            let has_switched = switch_mark::has_switched(&area, former.origin.placement)?;
            let mark = self.mark(former);
            let mut properties = properties.unwrap_or_else(|| DiskProperties::of(mark.origin.placement, "", &[]));
            properties.placement = mark.origin.placement;
            let entry = JournalEntry { slot, mark, properties, has_switched, renaming: salt };
            self.luns.verify_owner()?;
            checksummed::write_value(&journal, JOURNAL_KIND, &entry)?;
            self.write_mark(&entry)?;
        }
        Ok(())
    }

    fn write_mark(&self, entry: &JournalEntry) -> Result<(), DomainError> {
        let Some(area) = self.luns.mark(entry.slot) else { return Ok(()) };
        let mut bytes = entry.mark.encode(&entry.properties)?;
        if let Some(has_switched) = entry.has_switched {
            bytes.resize(USED_BYTES, 0);
            bytes.extend(switch_mark::encode(entry.mark.origin.placement, has_switched)?);
        }
        area.write(&bytes)?;
        Ok(area.lun.flush()?)
    }

    fn changes(&self, Mark { origin, .. }: &Mark) -> bool {
        self.lacking(origin.cluster).is_some()
            || origin.volumes.iter().any(|report| self.renamed(report.volume) != report.volume)
    }

    fn mark(&self, Mark { mut origin, mut volumes }: Mark) -> Mark {
        let signature = self.lacking(origin.cluster);
        if let Some(id) = signature {
            let token = origin.token.parse().unwrap_or_default();
            let creator = signed_creator(id, Creator { placement: origin.placement, token, cluster: origin.cluster });
            origin.pool = self.luns.owner().pool;
            origin.cluster = creator.cluster;
            origin.epoch = creator.token.epoch;
            origin.domain = self.luns.domain();
            origin.placement = creator.placement;
            origin.token = creator.token.to_string();
            origin.disk = origin.disk.map(|disk| self.catalog_id(disk));
        }
        for (report, marked) in origin.volumes.iter_mut().zip(&mut volumes) {
            report.volume = self.catalog_id(self.renamed(report.volume));
            // A new backing file name changes the checksums.
            report.hash = None;
            report.digest = None;
            marked.allocation = signature.map_or(marked.allocation, |id| signed_token(id, marked.allocation));
            marked.parent = marked.parent.map(|parent| self.catalog_id(self.renamed(parent)));
        }
        Mark::fitted(origin, volumes)
    }

    /// Replaces the name that each header has, because the marks of two placements can give a volume different parents.
    fn rename_backing_files(&self) -> Result<(), DomainError> {
        let scan = Scan::read(self.luns.clone(), self.volume_context)?.strict();
        let mut seen = BTreeSet::new();
        for placement in scan.placements.values() {
            let Publication::Published(mark, _) = &placement.publication else { continue };
            for volume in scan.volumes_of(placement) {
                let id = volume.mapped.allocation.id;
                let marked = mark.volumes.iter().find(|marked| marked.allocation == id);
                let Some(parent) = marked.and_then(|marked| marked.parent) else { continue };
                let Ok(file) = scan.file(volume) else { continue };
                if !seen.insert((id, parent)) {
                    continue;
                }
                self.volume_context.check_in()?;
                match self.rename_backing_file(&file, parent) {
                    Ok(()) => {}
                    Err(Qcow2Error::Storage(error)) => return Err(error.into()),
                    Err(error) => {
                        tracing::warn!(allocation = %id, %error, "a damaged image keeps its backing file name")
                    }
                }
            }
        }
        Ok(())
    }

    fn rename_backing_file(&self, file: &ExtentFile, parent: Uuid) -> Result<(), Qcow2Error> {
        let named = qcow2::read_foreign_header(file)?.backing.and_then(|name| name.parse().ok());
        if named.is_some_and(|named| named != parent && self.catalog_id(self.renamed(named)) == parent) {
            file.allow(Access::Published)?;
            qcow2::rename_backing(file, &parent.to_string())?;
        }
        Ok(())
    }
}

/// No cluster issues tokens in epoch 0. Tokens of different entries keep their order, which scans depend on.
fn signed_token(signature: Uuid, token: Token) -> Token {
    if token == Token::default() {
        return token;
    }
    let derived = PlacementId::derive("signed token", &[signature.as_bytes(), token.to_string().as_bytes()]);
    let (_, salt) = derived.uuid().as_u64_pair();
    let index = if token.epoch == 0 {
        token.index >> 1
    } else {
        1 << 63 | token.epoch << INDEX_BITS | token.index << SPARE_BITS
    };
    Token { epoch: 0, index, ordinal: salt as u32 }
}

fn signed_creator(signature: Uuid, former: Creator) -> Creator {
    // The volumes of an attach name their placement, but not its token.
    let is_adopted = former.token == Token::default();
    let named = if is_adopted { Token::adopted(PlacementId::from_uuid(former.placement)) } else { former.token };
    let placement = signed_token(signature, named).placement(ClusterId::from_uuid(signature)).uuid();
    Creator { placement, token: signed_token(signature, former.token), cluster: signature }
}
