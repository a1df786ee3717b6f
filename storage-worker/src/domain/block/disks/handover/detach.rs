//! Returns a domain as an ordinary volume group: with one logical volume for each volume, or as it was before an attach.

use super::attach::original_group;
use super::entry_writer::EntryWriter;
use super::inventory::IMAGE_TAG;
use super::inventory::Inventory;
use super::inventory::PARENT_TAG;
use super::inventory::SLOT_TAG;
use super::ovirt_volumes::add_ovirt_volumes;
use super::store::Store;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::BlockDomains;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::Owner;
use crate::domain::block::disks::formats::slot::write_metadata;
use crate::domain::block::disks::scan::Publication;
use crate::domain::block::disks::scan::Scan;
use crate::domain::block::disks::scan::ScannedPlacement;
use crate::domain::block::disks::scan::ScannedVolume;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Part;
use crate::domain::block::lun_paths::open_first;
use crate::domain::block::luns::require_owner;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use crate::domain::file::Legality;
use crate::domain::file::VolumeMetadata;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::DetachDomain;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::block::Allocation;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use uuid::Uuid;

use sdm_host_io::order::WriteCatalog;

impl<S: Storage> BlockDomains<'_, S> {
    /// Runs a step on the domain and its group, also in the middle of a detach. Finishes an interrupted commit instead.
    async fn detach_step(
        &self,
        root: &DomainRoot,
        step: impl FnOnce(&Luns, VolumeGroup) -> Result<(), DomainError>,
    ) -> Result<(), DomainError> {
        let first = [open_first(self.storage, root).await?];
        let is_returned = |group: VolumeGroup| !group.is_claimed() && group.name == root.domain.to_string();
        if Label::read_intact(&first[0])?.is_none() && VolumeGroup::read(&first).is_ok_and(is_returned) {
            return first[0].flush().map_err(DomainError::DetachUnfinished);
        }
        let luns = Luns::open_in_pool(self.storage, root).await?;
        require_owner(root.domain, Owner { is_released: false, ..*luns.owner() }, Owner::of(root))?;
        luns.require_labels()?;
        let group = VolumeGroup::of(&luns)?;
        if !group.is_claimed() {
            return finish_commit(&luns, &group).map_err(DomainError::after_release);
        }
        step(&luns, group).map_err(|error| if luns.owner().is_released { error.after_release() } else { error })
    }

    pub async fn write_catalog_section(&self, order: &WriteCatalog) -> Result<(), DomainError> {
        self.detach_step(&order.domain, |luns, _| Store::of(luns).write_section(order.section, &order.catalog)).await
    }

    /// Idempotent. After a refusal the domain is still usable.
    pub async fn detach(&self, order: &DetachDomain) -> Result<(), DomainError> {
        self.detach_step(&order.domain, |luns, group| self.return_disks(order, luns, group)).await
    }

    /// Undoes an attach. Idempotent.
    pub async fn restore_group(&self, root: &DomainRoot) -> Result<(), DomainError> {
        self.detach_step(root, |luns, group| self.return_original(root, luns, &group)).await
    }

    fn return_disks(&self, order: &DetachDomain, luns: &Luns, mut group: VolumeGroup) -> Result<(), DomainError> {
        let store = Store::of(luns);
        let writer = GroupWriter::new(luns)?;
        store.write_section(0, &order.catalog)?;
        store.expect_commit(&group)?;
        let catalog = store.catalog()?;
        if catalog.texts.is_empty() {
            return Err(LunError::damaged(luns.all[0].path(), "catalog").into());
        }
        let scan = Scan::read(luns.clone(), &self.volume_context)?;
        require_catalog(&scan, &catalog.contents.disks().map(|(_, disk)| disk.placement()).collect())?;
        group.release(luns)?;
        let volumes = tagged_volumes(&scan)?;
        let used = volumes.values().flat_map(|(_, volume)| volume.mapped.allocation.extents()).collect();
        add_ovirt_volumes(luns, &self.volume_context, &mut group, &used)?;
        for (placement, volume) in volumes.into_values() {
            self.volume_context.check_in()?;
            add_volume(&scan, &mut group, placement, volume)?;
        }
        require_accepted(luns, &writer, &group)?;
        store.retire_original()?;
        commit(luns, &writer, &group)
    }

    fn return_original(&self, root: &DomainRoot, luns: &Luns, group: &VolumeGroup) -> Result<(), DomainError> {
        let mut original = original_group(luns)?;
        let writer = GroupWriter::new(luns)?;
        require_accepted(luns, &writer, &original)?;
        let store = Store::of(luns);
        let catalog = Store::of(luns).catalog()?;
        if catalog.is_current(&original) {
            store.expect_commit(group)?;
        }
        if !luns.owner().is_released {
            let inventory = Inventory::read(luns, &self.volume_context, &original, &catalog)?;
            let mut entries = EntryWriter::new(&inventory, &catalog, root, "");
            for key in inventory.keys().into_values() {
                let entry = inventory.entry(key)?;
                entries.write_records(key, &entry)?;
                entries.write_names(&entry)?;
            }
        }
        original.seqno = group.seqno;
        commit(luns, &writer, &original)
    }
}

/// The commit may have reached only some of the LUNs. oVirt repairs that itself once it has the domain.
fn finish_commit(luns: &Luns, group: &VolumeGroup) -> Result<(), DomainError> {
    let store = Store::of(luns);
    if store.catalog()?.is_current(group) {
        store.expect_commit(group)?;
    }
    if group.pools().is_empty() {
        GroupWriter::new(luns)?.write(group)?;
    }
    Ok(luns.all.iter().try_for_each(Label::remove)?)
}

/// Fails unless LVM would commit the group. The domain then keeps its owner, also if an earlier attempt has released it.
fn require_accepted(luns: &Luns, writer: &GroupWriter<'_>, group: &VolumeGroup) -> Result<(), DomainError> {
    let Err(error) = writer.check(group) else { return Ok(()) };
    if luns.owner().is_released {
        luns.header()?.write_owner(&Owner { is_released: false, ..*luns.owner() })?;
    }
    Err(error.into())
}

/// No worker opens the domain once its owner is released, so the commit cannot give it two users.
fn commit(luns: &Luns, writer: &GroupWriter<'_>, group: &VolumeGroup) -> Result<(), DomainError> {
    luns.flush()?;
    luns.verify_owner()?;
    let release = || {
        luns.header()?.write_owner(&Owner { is_released: true, ..*luns.owner() })?;
        writer.write(group)?;
        Ok(luns.all.iter().try_for_each(Label::remove)?)
    };
    release().map_err(DomainError::after_release)
}

fn refusal(reason: Reason, what: String, hint: &str) -> LunError {
    LunError::refused(reason, format!("the domain cannot be detached: {what}"), hint)
}

/// The logical volumes come from the records, so those must describe exactly the catalog's disks.
fn require_catalog(scan: &Scan, listed: &BTreeSet<Uuid>) -> Result<(), LunError> {
    let domain = scan.luns.domain();
    let is_whole = |volume: &&ScannedVolume| !volume.is_broken && volume.record.is_some() && volume.metadata.is_some();
    let is_complete = |found: &ScannedPlacement| match &found.publication {
        Publication::Published(mark, _) => scan.volumes_of(found).filter(is_whole).count() == mark.volumes.len(),
        Publication::Uncertain | Publication::Unpublished => false,
    };
    if let Some(id) = listed.iter().find(|id| !scan.placements.get(id).is_some_and(is_complete)) {
        let hint = format!("`sdm domain check {domain}` names the disk; repair or delete it");
        return Err(refusal(Reason::DomainCorrupt, format!("the records of placement {id} are incomplete"), &hint));
    }
    match scan.placements.keys().find(|id| !listed.contains(id)) {
        Some(id) => {
            let what = format!("placement {id} has extents, but is not in the catalog");
            Err(refusal(Reason::UnexpectedEntry, what, &format!("sdm gc audit {domain}")))
        }
        None => Ok(()),
    }
}

/// Each volume, with the one placement that its tag will name. That is the one that ends with it, if there is one.
fn tagged_volumes(scan: &Scan) -> Result<BTreeMap<Uuid, (&ScannedPlacement, &ScannedVolume)>, LunError> {
    let mut tagged = BTreeMap::<Uuid, (&ScannedPlacement, &ScannedVolume)>::new();
    let ends_with =
        |placement, volume| scan.volumes_of(placement).last().is_some_and(|last| std::ptr::eq(last, volume));
    for placement in scan.placements.values() {
        for volume in scan.volumes_of(placement) {
            let id = volume.mapped.allocation.volume;
            let is_named =
                volume.metadata.as_ref().is_some_and(|metadata| metadata.image == placement.creator.placement);
            if let Some(&(other, known)) = tagged.get(&id) {
                let is_last = ends_with(placement, volume);
                let is_others_last = ends_with(other, known);
                let is_same_allocation = std::ptr::eq(known, volume);
                let is_leaf_of_both = is_last && is_others_last;
                if !is_same_allocation || is_leaf_of_both {
                    let what = format!("LVM cannot describe the two disks that have volume {id}");
                    return Err(refusal(
                        Reason::SharedVolume,
                        what,
                        "copy one of them with `sdm disk copy --collapse`, and delete it",
                    ));
                }
                let replaces_other = !is_others_last && (is_last || is_named);
                if !replaces_other {
                    continue;
                }
            }
            tagged.insert(id, (placement, volume));
        }
    }
    Ok(tagged)
}

/// Adds the logical volume, and makes the `.meta` text describe the volume as a part of this placement.
fn add_volume(
    scan: &Scan,
    group: &mut VolumeGroup,
    placement: &ScannedPlacement,
    volume: &ScannedVolume,
) -> Result<(), DomainError> {
    let luns = &scan.luns;
    let Allocation { volume: id, slot, runs, .. } = &volume.mapped.allocation;
    let damaged = || LunError::damaged(luns.all[0].path(), "metadata");
    let (stored, record) = volume.metadata.as_ref().zip(volume.record).ok_or_else(damaged)?;
    let found = scan.metadata(placement, volume).ok_or_else(damaged)?;
    let image = placement.creator.placement;
    let is_raw = found.format == VolumeFormat::Raw;
    let metadata = VolumeMetadata {
        image,
        parent: found.parent,
        role: found.role,
        legality: if found.illegal { Legality::Illegal } else { Legality::Legal },
        // vdsm has no sparse raw volumes on block storage.
        preallocated: stored.preallocated || is_raw,
        ..stored.clone()
    };
    if metadata != *stored {
        write_metadata(luns, *slot, &metadata)?;
    }
    let parts: Vec<_> = runs.iter().flat_map(|run| luns.layout.parts_of(*run)).collect();
    // oVirt's guests see all of a raw logical volume, and the end of its last extent has an earlier owner's data.
    if is_raw {
        zero_uninitialized(luns, &parts, record.initialized_bytes)?;
    }
    let tags = vec![
        format!("{IMAGE_TAG}{image}"),
        format!("{PARENT_TAG}{}", found.parent.unwrap_or_default()),
        format!("{SLOT_TAG}{slot}"),
    ];
    group.put(&id.to_string(), &parts, tags);
    Ok(())
}

/// Zeroes all but the first `initialized` bytes of a volume that consists of these parts.
fn zero_uninitialized(luns: &Luns, parts: &[Part], mut initialized: u64) -> Result<(), DomainError> {
    for part in parts {
        if initialized < part.bytes {
            Area::new(&luns.all[part.lun], part.offset + initialized, part.bytes - initialized).zero()?;
        }
        initialized = initialized.saturating_sub(part.bytes);
    }
    Ok(())
}
