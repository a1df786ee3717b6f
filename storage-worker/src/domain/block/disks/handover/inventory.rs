//! Reads the disks of a volume group from its tags, its `.meta` texts and its qcow2 headers. Read-only.

use super::adopted_layout::MOVE_DISKS;
use super::adopted_layout::unsupported;
use super::store::KeptCatalog;
use crate::domain::DomainError;
use crate::domain::block::Luns;
use crate::domain::block::METADATA_BYTES;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::disks::extent_file::ExtentFile;
use crate::domain::block::disks::formats::owner_record::Creator;
use crate::domain::block::disks::formats::slot::Slot;
use crate::domain::block::disks::formats::slot::VolumeRecord;
use crate::domain::block::disks::scan::Scan;
use crate::domain::block::disks::volume_context::VolumeContext;
use crate::domain::block::lvm::LogicalVolume;
use crate::domain::block::lvm::VolumeGroup;
use crate::domain::file::ListedDisk;
use crate::domain::file::VolumeMetadata;
use crate::domain::file::is_plain_uuid;
use crate::domain::ovirt_image::Layer;
use crate::domain::ovirt_image::ReadImage;
use crate::domain::ovirt_image::VOLUMES_MAX;
use crate::domain::ovirt_image::assess;
use crate::domain::ovirt_image::chain_of;
use crate::domain::ovirt_image::skipped;
use sdm_host_io::order::Finding;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::FoundVolume;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::block::Allocation;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::RANGES_MAX;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::ImageChange;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::replacement_id;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use uuid::Uuid;

pub(super) const IMAGE_TAG: &str = "IU_";
pub(super) const PARENT_TAG: &str = "PU_";
pub(super) const SLOT_TAG: &str = "MD_";
const UNFINISHED_TAG: &str = "OVIRT_VOL_INITIALIZING";

/// All ids are those of the tags, even where an attach has replaced them on the LUN.
pub(super) struct Inventory<'c> {
    pub luns: Luns,
    pub volume_context: VolumeContext,
    catalog: &'c KeptCatalog,
    listed: BTreeMap<String, ListedDisk<'c>>,
    /// No program has changed the volume group since sdm detached it.
    is_untouched: bool,
    pub volumes: BTreeMap<Uuid, Volume>,
    /// The volumes that are tagged with each image.
    images: BTreeMap<Uuid, Vec<Uuid>>,
    /// For each parent, the smallest size among its children.
    child_bytes: BTreeMap<Uuid, u64>,
    /// Maps the replacement of each id to that id.
    originals: BTreeMap<Uuid, Uuid>,
    /// The ids whose replacement has begun.
    pub replaced: BTreeSet<Uuid>,
    pub slots: Vec<Slot>,
}

/// A logical volume that is named by a UUID.
pub(super) struct Volume {
    pub allocation: Allocation,
    /// Its image and its metadata, or why it is no part of a disk.
    pub role: Result<(Uuid, VolumeMetadata), String>,
    tagged_parent: Option<Uuid>,
}

/// An image, or a logical volume that belongs to none.
pub(super) struct Entry {
    /// For a disk of the catalog, only its chain counts unless it has a `change`.
    pub image: OvirtImage,
    pub id: Uuid,
    /// Base first.
    pub chain: Vec<Layer>,
    pub old_backing_names: Vec<(Uuid, Uuid)>,
    /// The volumes that are kept as garbage.
    pub others: Vec<Uuid>,
    /// How a disk of the catalog differs from it.
    pub finding: Option<Finding>,
}

impl Entry {
    fn skipped(id: Uuid, name: &str, why: &str, others: Vec<Uuid>) -> Self {
        Self {
            image: skipped(name, why).image,
            id,
            chain: Vec::new(),
            old_backing_names: Vec::new(),
            others,
            finding: None,
        }
    }
}

/// Where an entry is among all entries. An image's number is the slot of its mark.
#[derive(Clone, Copy)]
pub(super) enum Key {
    Image(Uuid, u32),
    Volume(Uuid),
}

fn slot_of(volume: &LogicalVolume) -> Option<u32> {
    if volume.tag(UNFINISHED_TAG).is_some() {
        return None;
    }
    volume.tag(SLOT_TAG)?.parse().ok()
}

/// The allocation that has the extents of the logical volume `id`.
fn allocation_of(
    luns: &Luns,
    group: &VolumeGroup,
    id: Uuid,
    volume: &LogicalVolume,
    slot: u32,
) -> Result<Allocation, DomainError> {
    let domain = DomainId::from_uuid(luns.domain());
    let derived = PlacementId::derive("allocation", &[domain.bytes(), id.as_bytes(), &group.seqno.to_be_bytes()]);
    let mut allocation = Allocation { id: Token::adopted(derived), volume: id, slot, runs: Vec::new() };
    for part in group.parts(volume).unwrap_or_default() {
        match luns.layout.run_of(&part) {
            Some(run) if allocation.runs.len() < RANGES_MAX => allocation.append(run),
            _ => {
                let why = format!("the logical volume {id} has more than {RANGES_MAX} segments");
                return Err(unsupported(group, &why, MOVE_DISKS).into());
            }
        }
    }
    Ok(allocation)
}

impl<'c> Inventory<'c> {
    /// # Errors
    /// The domain holds a hosted engine, or exceeds a limit.
    pub fn read(
        luns: &Luns,
        volume_context: &VolumeContext,
        group: &VolumeGroup,
        catalog: &'c KeptCatalog,
    ) -> Result<Self, DomainError> {
        let domain = DomainId::from_uuid(luns.domain());
        let mut slots = Vec::new();
        let entries = (luns.layout().volume_slots, METADATA_BYTES);
        Scan::read_table(volume_context, luns.metadata(0), entries, |_, bytes| slots.push(Slot::decode(bytes)))?;
        let named = group.logical_volumes.iter().filter(|(name, _)| is_plain_uuid(name));
        let named: BTreeMap<Uuid, _> = named.filter_map(|(name, volume)| Some((name.parse().ok()?, volume))).collect();
        let ids = named.keys().copied().chain(named.values().filter_map(|volume| volume.tag(IMAGE_TAG)?.parse().ok()));
        let ids: BTreeSet<Uuid> = ids.collect();
        // The result of an earlier replacement is a volume or an image of its own.
        let originals =
            ids.iter().map(|id| (replacement_id(domain, *id), *id)).filter(|(new, _)| !ids.contains(new)).collect();
        let mut users = vec![0_usize; slots.len()];
        for slot in named.values().filter_map(|volume| slot_of(volume)) {
            let why = || format!("the slot {slot} of a volume is beyond the first segment of `metadata` or `leases`");
            let hint = "move each of the two into one piece: pvmove --alloc contiguous";
            *users.get_mut(slot as usize).ok_or_else(|| unsupported(group, &why(), hint))? += 1;
        }
        let mut free_slots = (0..).zip(&users).filter(|(_, count)| **count == 0).map(|(slot, _)| slot);
        let mut inventory = Self {
            luns: luns.clone(),
            volume_context: volume_context.clone(),
            catalog,
            listed: catalog.contents.disks().collect(),
            is_untouched: catalog.is_current(group),
            volumes: BTreeMap::new(),
            images: BTreeMap::new(),
            child_bytes: BTreeMap::new(),
            originals,
            replaced: BTreeSet::new(),
            slots,
        };
        for (id, volume) in named {
            let own_slot = slot_of(volume).filter(|slot| users.get(*slot as usize) == Some(&1));
            let slot = own_slot.or_else(|| free_slots.next());
            let slot = slot.ok_or_else(|| unsupported(group, "it has more volumes than slots for them", MOVE_DISKS))?;
            let allocation = allocation_of(luns, group, id, volume, slot)?;
            let role = inventory.role_of(volume, own_slot);
            if let Ok((image, metadata)) = &role {
                if DiskType::from_code(&metadata.disk_type).is_hosted_engine() {
                    let why = format!("it holds a hosted engine (image {image} has DISKTYPE={})", metadata.disk_type);
                    return Err(DomainError::NotSupported { domain: domain.uuid(), why });
                }
                inventory.images.entry(*image).or_default().push(id);
                if let Some(parent) = metadata.parent {
                    let smallest = inventory.child_bytes.entry(parent).or_insert(u64::MAX);
                    *smallest = metadata.virtual_bytes.min(*smallest);
                }
            }
            let tagged_parent =
                volume.tag(PARENT_TAG).and_then(|tag| tag.parse().ok()).filter(|id: &Uuid| !id.is_nil());
            inventory.volumes.insert(id, Volume { allocation, role, tagged_parent });
        }
        Ok(inventory)
    }

    fn role_of(&mut self, volume: &LogicalVolume, slot: Option<u32>) -> Result<(Uuid, VolumeMetadata), String> {
        let image = volume.tag(IMAGE_TAG).unwrap_or_default();
        if volume.tag(UNFINISHED_TAG).is_some() {
            return Err("a volume that oVirt has not finished".to_owned());
        }
        if image.starts_with("_remove_me_ZERO_") {
            return Err("a volume that oVirt deleted and was to overwrite with zeros, which sdm does not do".to_owned());
        }
        if image.starts_with("_remove_me_") {
            return Err("a volume that oVirt deleted and has not erased yet".to_owned());
        }
        let image = image.parse().map_err(|_| "no tag names its image")?;
        let slot = &self.slots[slot.ok_or("no tag names a metadata slot of its own")? as usize];
        let stored = slot.metadata.clone().ok_or("its metadata slot is empty or invalid")?;
        let recorded = if let Decoded::Valid(record) = slot.record { Some(record.volume) } else { None };
        let ids = [Some(stored.image), stored.parent, recorded].into_iter().flatten();
        self.replaced.extend(ids.filter_map(|id| self.originals.get(&id)));
        let parent = stored.parent.map(|id| self.original(id));
        Ok((image, VolumeMetadata { image: self.original(stored.image), parent, ..stored }))
    }

    fn original(&self, id: Uuid) -> Uuid {
        self.originals.get(&id).copied().unwrap_or(id)
    }

    /// False if the group has the replacement already. The cluster then skips the disks that have the id.
    pub fn can_replace(&self, id: Uuid) -> bool {
        self.originals.contains_key(&replacement_id(DomainId::from_uuid(self.luns.domain()), id))
    }

    pub fn listed(&self, image: Uuid) -> Option<&ListedDisk<'c>> {
        self.listed.get(&image.to_string())
    }

    /// Whether the cluster may keep the checksum that the catalog has for a volume, so that no byte of it may change. No
    /// other program has extended such a volume.
    pub fn keeps_checksum(&self, layer: &Layer) -> bool {
        let row = self.catalog.contents.volumes.get(&layer.id);
        row.is_some_and(|row| row.has_checksum() && row.file_size == layer.stat.bytes)
    }

    /// The entries by name, including the disks of the catalog that are gone.
    pub fn keys(&self) -> BTreeMap<String, Key> {
        let gone = self.listed.values().map(ListedDisk::placement).filter(|id| !self.images.contains_key(id));
        let images =
            self.images.keys().copied().chain(gone).zip(0..).map(|(id, slot)| (id.to_string(), Key::Image(id, slot)));
        let others = self.volumes.iter().filter(|(_, volume)| volume.role.is_err());
        images.chain(others.map(|(id, _)| (format!("volume-{id}"), Key::Volume(*id)))).collect()
    }

    pub fn entry(&self, key: Key) -> Result<Entry, DomainError> {
        self.volume_context.check_in()?;
        let id = match key {
            Key::Image(id, _) => id,
            Key::Volume(id) => {
                let why = self.volumes[&id].role.as_ref().err().map_or("", String::as_str);
                return Ok(Entry::skipped(id, &format!("volume-{id}"), why, vec![id]));
            }
        };
        let own = self.images.get(&id).cloned().unwrap_or_default();
        let (mut layers, problems) = self.read_layers(&own)?;
        let chain = if layers.len() > VOLUMES_MAX {
            Err(format!("it has more than {VOLUMES_MAX} volumes"))
        } else {
            chain_of(&layers)
        };
        let ReadImage { mut image, old_backing_names } = match chain.as_deref() {
            Ok(chain @ [.., top]) => {
                assess(id, &layers, chain, top.metadata.role == VolumeRole::Shared, problems, Vec::new())
            }
            Ok([]) | Err(_) => {
                let why = problems.first().or(chain.as_ref().err());
                skipped(&id.to_string(), why.map_or("it has no volumes", String::as_str))
            }
        };
        let mut finding = None;
        if let Some(listed) = self.listed(id) {
            let names: Vec<Uuid> = layers.iter().map(|layer| layer.id).chain(own.clone()).collect();
            let difference = listed.compare(&names, &layers.iter().map(found_volume).collect::<Vec<_>>());
            let mut damage =
                layers.iter().find_map(|layer| Some(format!("volume {} {}", layer.id, layer.problem.as_ref()?)));
            if damage.is_none() && image.chain.is_empty() {
                damage = image.problem.clone();
            }
            let difference = difference.or(damage.map(|words| (FindingReason::Unreadable, words)));
            finding = difference.map(|difference| listed.finding(difference));
            if own.is_empty() {
                image.change = Some(ImageChange::Deleted);
            } else if finding.is_some() {
                image = listed.modified(ReadImage { image, old_backing_names: Vec::new() });
            }
        }
        let position = |id: Uuid| image.chain.iter().position(|volume| volume.id == id);
        layers.retain(|layer| position(layer.id).is_some());
        layers.sort_by_key(|layer| position(layer.id));
        let others = own.into_iter().filter(|id| position(*id).is_none()).collect();
        Ok(Entry { image, id, chain: layers, old_backing_names, others, finding })
    }

    /// Reads these volumes and their ancestors. Also returns a description of each volume that is unusable.
    fn read_layers(&self, own: &[Uuid]) -> Result<(Vec<Layer>, Vec<String>), DomainError> {
        let mut layers = Vec::new();
        let mut problems = Vec::new();
        let mut wanted = own.to_vec();
        let mut seen = BTreeSet::new();
        while layers.len() <= VOLUMES_MAX
            && let Some(volume) = wanted.pop()
        {
            if !seen.insert(volume) {
                continue;
            }
            match self.layer(volume)? {
                Ok(layer) => {
                    // A template's volume is tagged with the template's image only.
                    wanted.extend(layer.parent);
                    layers.push(layer);
                }
                Err(why) => problems.push(format!("volume {volume} is missing or half made: {why}")),
            }
        }
        Ok((layers, problems))
    }

    fn layer(&self, id: Uuid) -> Result<Result<Layer, String>, DomainError> {
        let Some(volume) = self.volumes.get(&id) else { return Ok(Err("it has no logical volume".to_owned())) };
        let metadata = match &volume.role {
            Ok((_, metadata)) => metadata,
            Err(why) => return Ok(Err(why.clone())),
        };
        let file = self.file(&volume.allocation, self.length(volume, metadata)?);
        let mut layer = Layer::read(id, metadata.clone(), &file, |id| self.original(id))?;
        if let Ok(layer) = &mut layer {
            layer.stat.allocated_bytes = self.luns.layout().bytes_of(volume.allocation.extent_count());
            if volume.tagged_parent != metadata.parent {
                layer.problem = Some("has another parent in its tag than in its metadata slot".to_owned());
            }
        }
        Ok(layer)
    }

    fn file(&self, allocation: &Allocation, bytes: u64) -> ExtentFile {
        let creator = Creator { placement: Uuid::nil(), token: Token::default(), cluster: Uuid::nil() };
        let mapped = MappedVolume { allocation: allocation.clone(), users: 1 };
        ExtentFile::new(&self.luns, &self.volume_context, &mapped, VolumeRecord::new(allocation, bytes, creator))
    }

    /// A logical volume has no length. A volume keeps the catalog's if nothing can have been written beyond that.
    fn length(&self, volume: &Volume, metadata: &VolumeMetadata) -> Result<u64, DomainError> {
        let id = volume.allocation.volume;
        let whole = self.luns.layout().bytes_of(volume.allocation.extent_count());
        let row = self.catalog.contents.volumes.get(&id).filter(|row| (1..=whole).contains(&row.file_size));
        if metadata.format == VolumeFormat::Raw {
            // oVirt's guests see all of a raw logical volume, as far as its children reach.
            let seen = self.child_bytes.get(&id).map_or(whole, |bytes| metadata.virtual_bytes.max(*bytes).min(whole));
            let was_frozen = metadata.role == VolumeRole::Shared
                || (metadata.role == VolumeRole::Internal
                    && self.catalog.contents.volumes.values().any(|row| row.parent == Some(id)));
            let row = row.filter(|row| metadata.virtual_bytes <= row.file_size && (self.is_untouched || was_frozen));
            return Ok(row.map_or(seen, |row| row.file_size));
        }
        let (end, cluster_bytes) = match qcow2::allocated_end(&self.file(&volume.allocation, whole)) {
            Ok(Some((end, cluster_bytes))) => (end.min(whole), cluster_bytes),
            Err(Qcow2Error::Storage(error)) => return Err(error.into()),
            Ok(None) | Err(_) => return Ok(whole),
        };
        let Some(row) = row else {
            return Ok(if metadata.preallocated { whole } else { end });
        };
        let fits_catalog_length = end <= row.file_size.next_multiple_of(cluster_bytes);
        let is_catalog_reliable = self.is_untouched || row.has_checksum();
        if fits_catalog_length && is_catalog_reliable { Ok(row.file_size) } else { Ok(end.max(row.file_size)) }
    }
}

fn found_volume(layer: &Layer) -> FoundVolume {
    FoundVolume {
        volume: layer.id,
        file_bytes: layer.stat.bytes,
        allocated_bytes: layer.stat.allocated_bytes,
        links: 1,
        image_bytes: layer.virtual_bytes,
        modified_s: 0,
        manifest_digest: None,
        metadata: Ok(layer.metadata.clone().into()),
    }
}
