//! Derives the maps, records and marks of an inventory's entries, and replaces the ids that the cluster has elsewhere.

use super::inventory::Entry;
use super::inventory::Inventory;
use super::inventory::Key;
use super::store::KeptCatalog;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::block::disks::extent_file::Access;
use crate::domain::block::disks::extent_file::ExtentFile;
use crate::domain::block::disks::formats::mark::DiskProperties;
use crate::domain::block::disks::formats::mark::Mark;
use crate::domain::block::disks::formats::mark::MarkedVolume;
use crate::domain::block::disks::formats::mark::mark_area;
use crate::domain::block::disks::formats::owner_record::Creator;
use crate::domain::block::disks::formats::owner_record::write_records;
use crate::domain::block::disks::formats::slot::VolumeRecord;
use crate::domain::block::disks::formats::slot::write_metadata;
use crate::domain::block::disks::guests::seal::erase_unused;
use crate::domain::block::disks::lease::replace_other_lease;
use crate::domain::file::StoredCatalog;
use crate::domain::file::VolumeMetadata;
use crate::domain::file::adopted_mark;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::block::Allocation;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::LayerName;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::replacement_id;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use uuid::Uuid;

pub(super) struct EntryWriter<'s> {
    inventory: &'s Inventory<'s>,
    root: &'s DomainRoot,
    transaction: &'s str,
    replaced: BTreeSet<Uuid>,
    /// The marks of the catalog's disks, by placement.
    marks: BTreeMap<Uuid, PlacementMark>,
    shared: BTreeSet<Uuid>,
    /// The volumes whose records are written.
    written: BTreeSet<Uuid>,
    /// The volumes whose unused bytes are erased.
    erased: BTreeSet<Uuid>,
}

impl<'s> EntryWriter<'s> {
    pub fn new(
        inventory: &'s Inventory<'s>,
        catalog: &KeptCatalog,
        root: &'s DomainRoot,
        transaction: &'s str,
    ) -> Self {
        let marks =
            catalog.texts.iter().filter_map(|text| StoredCatalog::parse(text)).flat_map(|section| section.marks(root));
        let marks = marks.map(|mark| (mark.placement, mark)).collect();
        Self {
            inventory,
            root,
            transaction,
            replaced: BTreeSet::new(),
            marks,
            shared: catalog.contents.shared(),
            written: BTreeSet::new(),
            erased: BTreeSet::new(),
        }
    }

    /// Also finishes the replacements that have begun, because a template and its clones can be on different pages.
    pub fn replacing(self, ids: &[Uuid]) -> Self {
        let candidates = self.inventory.replaced.iter().chain(ids).copied();
        let replaced = candidates.filter(|id| self.inventory.can_replace(*id)).collect();
        Self { replaced, ..self }
    }

    fn id(&self, id: Uuid) -> Uuid {
        if self.replaced.contains(&id) { replacement_id(DomainId::from_uuid(self.root.domain), id) } else { id }
    }

    pub fn image(&self, entry: &Entry) -> OvirtImage {
        let mut image = OvirtImage { notes: Vec::new(), ..entry.image.clone() };
        if !entry.chain.is_empty() {
            image.name = self.id(entry.id).to_string();
        }
        for volume in &mut image.chain {
            volume.id = self.id(volume.id);
            volume.owner = self.id(volume.owner);
        }
        image
    }

    fn mapped(&self, volume: Uuid) -> MappedVolume {
        let allocation = Allocation { volume: self.id(volume), ..self.inventory.volumes[&volume].allocation.clone() };
        MappedVolume { allocation, users: 1 }
    }

    fn origin(&self, entry: &Entry) -> PlacementMark {
        let adopted = adopted_mark(self.root, self.transaction, self.id(entry.id), &self.image(entry));
        match self.marks.get(&entry.id) {
            Some(listed) => PlacementMark { volumes: adopted.volumes, ..listed.clone() },
            None => adopted,
        }
    }

    /// A volume outside all chains has the records of an unfinished attempt.
    fn creator_of_other(&self, volume: Uuid) -> Creator {
        let placement = PlacementId::derive("kept volume", &[self.root.domain.as_bytes(), volume.as_bytes()]);
        Creator { placement: placement.uuid(), token: Token::adopted(placement), cluster: self.root.cluster }
    }

    fn chain_map(&self, key: Key, entry: &Entry) -> Option<PlacementMap> {
        let Key::Image(id, slot) = key else { return None };
        let volumes = entry.chain.iter().map(|layer| self.mapped(layer.id)).collect();
        (!entry.chain.is_empty()).then(|| PlacementMap { placement: self.id(id), slot: Some(slot), volumes })
    }

    /// What a scan finds once the entry is written.
    pub fn maps(&self, key: Key, entry: &Entry) -> Vec<RecordedPlacement> {
        let chain = self.chain_map(key, entry).map(|map| {
            let PlacementMark { token, cluster, .. } = self.origin(entry);
            RecordedPlacement {
                map,
                token: token.parse().unwrap_or_default(),
                cluster,
                is_published: true,
                broken: Vec::new(),
            }
        });
        let others = entry.others.iter().map(|volume| {
            let Creator { placement, token, cluster } = self.creator_of_other(*volume);
            let map = PlacementMap { placement, slot: None, volumes: vec![self.mapped(*volume)] };
            RecordedPlacement { map, token, cluster, is_published: false, broken: Vec::new() }
        });
        chain.into_iter().chain(others).collect()
    }

    /// Writes the records, the leases and the mark. The caller flushes.
    pub fn write_records(&mut self, key: Key, entry: &Entry) -> Result<(), DomainError> {
        for volume in &entry.others {
            let bytes = self.inventory.luns.layout().bytes_of(self.mapped(*volume).allocation.extent_count());
            self.write_volume(*volume, bytes, self.creator_of_other(*volume))?;
        }
        let Some(map) = self.chain_map(key, entry) else { return Ok(()) };
        let listed = self.inventory.listed(entry.id);
        let mut volumes = Vec::new();
        let mut flags = Vec::new();
        for (index, (layer, found)) in entry.chain.iter().zip(&entry.image.chain).enumerate() {
            // A scan distrusts a mark that is older than the creator of one of its volumes.
            let creator =
                Creator { placement: self.id(found.owner), token: Token::default(), cluster: self.root.cluster };
            self.write_volume(layer.id, layer.stat.bytes, creator)?;
            let Allocation { id, slot, .. } = &map.volumes[index].allocation;
            let VolumeMetadata { format, preallocated, .. } = &layer.metadata;
            let parent = layer.parent.map(|parent| self.id(parent));
            volumes.push(MarkedVolume {
                allocation: *id,
                slot: *slot,
                format: *format,
                parent,
                preallocated: *preallocated,
                name: (found.owner != entry.id).then_some(LayerName::Borrowed),
            });
            let is_leaf = index + 1 == entry.chain.len();
            let is_illegal = found.illegal || (is_leaf && entry.image.problem.is_some());
            let is_shared = entry.image.template || found.owner != entry.id;
            let catalog_flags = match listed {
                Some(listed) if entry.finding.is_none() => listed.flags_of(layer.id, self.shared.contains(&layer.id)),
                _ => None,
            };
            flags.push(catalog_flags.unwrap_or((is_illegal, is_shared)));
        }
        let name = listed.map_or(entry.image.alias.as_str(), |listed| listed.stored_name());
        let mark =
            Mark { origin: self.origin(entry), volumes }.encode(&DiskProperties::of(map.placement, name, &flags))?;
        Ok(mark_area(&self.inventory.luns, &map)?.write(&mark)?)
    }

    fn write_volume(&mut self, volume: Uuid, bytes: u64, creator: Creator) -> Result<(), DomainError> {
        if !self.written.insert(volume) {
            return Ok(());
        }
        let luns = &self.inventory.luns;
        let allocation = self.mapped(volume).allocation;
        write_records(luns, &allocation, 0..allocation.extent_count(), creator)?;
        VolumeRecord::new(&allocation, bytes, creator).write(luns, &allocation)?;
        replace_other_lease(luns, &allocation)
    }

    /// Whether the entry has a replaced id, so that its records must be written again.
    pub fn replaces(&self, entry: &Entry) -> bool {
        let ids = entry.image.chain.iter().flat_map(|volume| [volume.id, volume.owner]);
        ids.chain([entry.id]).any(|id| self.replaced.contains(&id))
    }

    /// Zeroes what other programs have left of earlier owners' data in the entry's qcow2 volumes. The caller flushes.
    pub fn erase_old_bytes(&mut self, entry: &Entry) -> Result<(), DomainError> {
        // A damaged disk is not changed, because its repair may need the bytes that its tables no longer name.
        if entry.image.problem.is_some() {
            return Ok(());
        }
        for layer in entry.chain.iter().filter(|layer| layer.metadata.format == VolumeFormat::Qcow2) {
            if self.inventory.keeps_checksum(layer) || !self.erased.insert(layer.id) {
                continue;
            }
            let file = ExtentFile::open(&self.inventory.luns, &self.inventory.volume_context, &self.mapped(layer.id))?;
            erase_unused(&file, &self.inventory.volume_context)?;
        }
        Ok(())
    }

    /// Makes the `.meta` texts and the backing file names agree with the ids. The domain must have its owner.
    pub fn write_names(&self, entry: &Entry) -> Result<(), DomainError> {
        let luns = &self.inventory.luns;
        for layer in &entry.chain {
            let mapped = self.mapped(layer.id);
            let image = self.id(layer.metadata.image);
            let parent = layer.metadata.parent.map(|parent| self.id(parent));
            let metadata = VolumeMetadata { image, parent, ..layer.metadata.clone() };
            if self.inventory.slots[mapped.allocation.slot as usize].metadata.as_ref() != Some(&metadata) {
                write_metadata(luns, mapped.allocation.slot, &metadata)?;
            }
            let has_old_name = entry.old_backing_names.iter().any(|(volume, _)| *volume == layer.id);
            let parent = layer.named_parent.and(layer.parent).map(|parent| self.id(parent));
            let needs_rename = has_old_name || parent != layer.named_parent;
            if needs_rename && let Some(parent) = parent {
                let file = ExtentFile::open(luns, &self.inventory.volume_context, &mapped)?;
                file.allow(Access::Published)?;
                qcow2::rename_backing(&file, &parent.to_string()).map_err(|error| match error {
                    Qcow2Error::Storage(error) => error.into(),
                    error => DomainError::corrupt(layer.id, error),
                })?;
            }
        }
        Ok(())
    }
}
