//! Inspects a detached volume group, claims it, and reports its disks and their maps.

use super::adopted_layout::MOVE_DISKS;
use super::adopted_layout::first_part;
use super::adopted_layout::layout_of;
use super::adopted_layout::unsupported;
use super::entry_writer::EntryWriter;
use super::inventory::Entry;
use super::inventory::Inventory;
use super::inventory::Key;
use super::store::Store;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::BlockDomains;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::MARK_BYTES;
use crate::domain::block::Owner;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::formats::slot::slot_area;
use crate::domain::block::header::Header;
use crate::domain::block::label::Label;
use crate::domain::block::layout::MIB;
use crate::domain::block::lifecycle::create::clear_records;
use crate::domain::block::lifecycle::leases::initialize_empty;
use crate::domain::block::lifecycle::new_luns::open_new;
use crate::domain::block::luns::require_owner;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use crate::domain::file::Catalog;
use crate::domain::file::DomainMetadata;
use crate::domain::file::PAGE_BYTES;
use crate::domain::file::TIMEOUTS_WATCHED_IN_POOL;
use crate::domain::file::catalog_hash;
use crate::domain::file::image_cost;
use crate::domain::file::is_plain_uuid;
use crate::domain::file::metadata_value;
use crate::domain::live_hosts::TIMEOUTS_WATCHED;
use crate::domain::live_hosts::find_live_hosts;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::AdoptImages;
use sdm_host_io::order::AttachLuns;
use sdm_host_io::order::DomainState;
use sdm_host_io::order::Finding;
use sdm_host_io::order::InspectLuns;
use sdm_host_io::order::InspectionPage;
use sdm_host_io::order::ReadCatalog;
use sdm_proto::block::LayoutResult;
use sdm_proto::location::DomainRoot;
use sdm_proto::ovirt::ImagePage;
use sdm_proto::reason::Reason;
use std::sync::Arc;
use uuid::Uuid;

/// The size of a map and of a run in a page.
const MAP_BYTES: usize = 400;
const RUN_BYTES: usize = 24;

/// A volume group that an attach may take.
struct Candidate {
    /// With the layout that the attach gives them.
    luns: Luns,
    /// As it was before any attempt of the attach.
    original: VolumeGroup,
    /// The group's current change counter.
    seqno: u64,
    /// The cluster that has claimed the group.
    owner: Option<Owner>,
}

impl Candidate {
    async fn open<S: Storage>(
        storage: &S,
        root: &DomainRoot,
        devices: &[String],
        from_pool: Option<Uuid>,
    ) -> Result<Self, DomainError> {
        let mut all = Vec::new();
        open_new(storage, devices, &mut all).await?;
        let group = VolumeGroup::read(&all)?;
        let domain = domain_of(&group)?;
        if !root.domain.is_nil() && root.domain != domain {
            return Err(DomainError::DomainMissing { path: root.path().into(), domain: root.domain });
        }
        let is_allowed = |pool: &String| {
            let pool = pool.parse::<Uuid>().unwrap_or_default();
            let is_former_pool = !group.is_claimed() && from_pool == Some(pool);
            pool == root.pool || is_former_pool
        };
        if let Some(pool) = group.pools().into_iter().find(|pool| !is_allowed(pool)) {
            return Err(DomainError::Taken {
                domain,
                pool: pool.escape_debug().to_string(),
                is_marked: group.is_claimed(),
            });
        }
        if let Some(id) = group.missing() {
            let message =
                format!("the domain has another LUN, whose physical volume has the UUID {}", id.escape_debug());
            let hint = "name every LUN of the domain with --device; `blkid` shows their UUIDs";
            return Err(LunError::refused(Reason::LunMissing, message, hint).into());
        }
        // The layout requires that the LUN with `metadata` is the first one.
        let metadata_lun = first_part(&group, "metadata")?.lun;
        all[..=metadata_lun].rotate_right(1);
        let group = group.on(&all)?;
        let seqno = group.seqno;
        let (owner, original) = if group.is_claimed() {
            let (owner, original) = unfinished_claim(&group, domain, &all)?;
            (Some(owner), original)
        } else {
            (None, group)
        };
        let layout = layout_of(&original, domain, &all)?;
        Ok(Self { luns: Luns::new(all, layout, Owner::of(root))?, original, seqno, owner })
    }

    /// Refuses a group that this host or a host in its lockspace uses.
    async fn require_unused(&self, watches: bool) -> Result<(), DomainError> {
        let luns = &self.luns;
        let domain = self.luns.domain();
        for lun in luns.all.iter() {
            if let Err(error) = lun.claim() {
                if !error.is(StorageErrorKind::InUse) {
                    return Err(error.into());
                }
                let message = format!("the LUN `{}` cannot be used: {}", lun.path(), error.source);
                let hint =
                    format!("deactivate the domain's logical volumes on every host: vgchange --activate n {domain}");
                return Err(LunError::refused(Reason::LunInUse, message, hint).into());
            }
        }
        if !watches || self.owner.is_some() {
            return Ok(());
        }
        let factor = if self.original.pools().is_empty() { TIMEOUTS_WATCHED } else { TIMEOUTS_WATCHED_IN_POOL };
        let lockspace = luns.on_first(luns.layout().lockspace_offset, MIB);
        match find_live_hosts(luns.geometry(), factor, || lockspace.read()).await? {
            Some(who) => Err(DomainError::LiveHosts { domain, who }),
            None => Ok(()),
        }
    }
}

/// Accepts data domains of version 5.
fn domain_of(group: &VolumeGroup) -> Result<Uuid, DomainError> {
    let text = group.metadata();
    if text.is_empty() || !is_plain_uuid(&group.name) {
        return Err(unsupported(
            group,
            "it is not a storage domain",
            "copy its logical volumes with `sdm disk import`",
        )
        .into());
    }
    let metadata =
        DomainMetadata::decode(&text).map_err(|error| DomainError::corrupt("the volume group's tags", error))?;
    let why = match ["CLASS", "VERSION"].map(|key| metadata_value(&text, key)) {
        [class, _] if class != "Data" => format!("it has CLASS={}", class.escape_debug()),
        [_, version] if version != "5" => format!("it has version {}", version.escape_debug()),
        _ if metadata.domain.to_string() != group.name => "its tags name another domain".to_owned(),
        _ if metadata.alignment_bytes != MIB => "its leases are not aligned to 1 MiB".to_owned(),
        _ if !group.is_claimed() && !group.system_id.is_empty() => "another system's id protects it".to_owned(),
        _ => return Ok(metadata.domain),
    };
    Err(unsupported(group, &why, MOVE_DISKS).into())
}

/// The owner of a claimed group, and the group from before its claim. Only the cluster knows whether that attach is unfinished.
fn unfinished_claim(
    group: &VolumeGroup,
    domain: Uuid,
    all: &[Arc<dyn Lun>],
) -> Result<(Owner, VolumeGroup), DomainError> {
    let store = Store { lun: Arc::clone(&all[0]), leases_offset: first_part(group, "leases")?.offset, domain };
    let owner = match Label::read(&all[0])? {
        Some(label) => Header::read(Header::area(&all[0], label.header_offset))?.owner(),
        None => None,
    };
    let is_current = |claimer: &Owner| match owner {
        Some(owner) => Owner { is_released: false, ..owner } == *claimer,
        None => *claimer != Owner::default(),
    };
    match store.original()?.filter(|(claimer, _)| is_current(claimer)) {
        Some((claimer, original)) => Ok((claimer, original.on(all)?)),
        None => {
            let message =
                format!("domain {domain} is not detached: it belongs to cluster {}", owner.unwrap_or_default().cluster);
            let hint = "if `sdm domain list` shows it, it is attached already; otherwise detach it in that cluster, or, if \
                 that is lost, restore its backup or use `sdm domain accept`";
            Err(LunError::refused(Reason::DomainNotDetached, message, hint).into())
        }
    }
}

/// The group from before this cluster's attach.
pub(super) fn original_group(luns: &Luns) -> Result<VolumeGroup, DomainError> {
    let owner = Owner { is_released: false, ..*luns.owner() };
    let original = Store::of(luns).original()?.filter(|(claimer, _)| *claimer == owner);
    let (_, group) =
        original.ok_or_else(|| LunError::damaged(luns.all[0].path(), "copy of the former volume group"))?;
    group.on(&luns.all)
}

/// How the disks of one section of the catalog differ from the volume group.
fn findings(inventory: &Inventory<'_>, section: &str) -> Result<Vec<Finding>, DomainError> {
    let Ok(Catalog { contents, .. }) = serde_json::from_str(section) else { return Ok(Vec::new()) };
    let mut findings = Vec::new();
    for (_, disk) in contents.disks() {
        let entry = inventory.entry(Key::Image(disk.placement(), 0))?;
        findings.extend(entry.finding);
    }
    Ok(findings)
}

/// Whether a page reports the entry's image. It leaves out the disks that are as the catalog lists them.
fn is_reported(inventory: &Inventory<'_>, entry: &Entry) -> bool {
    inventory.listed(entry.id).is_none() || entry.finding.is_some()
}

/// Fills a page with the entries after a name. `add` returns the size of what it has added.
fn page_after(
    inventory: &Inventory<'_>,
    after: &str,
    mut add: impl FnMut(&mut ImagePage, Key) -> Result<usize, DomainError>,
) -> Result<ImagePage, DomainError> {
    let mut page = ImagePage::default();
    let mut bytes = 0;
    let mut last = None;
    for (name, key) in inventory.keys().into_iter().filter(|(name, _)| name.as_str() > after) {
        if bytes >= PAGE_BYTES {
            return Ok(ImagePage { next_after: last, ..page });
        }
        bytes += add(&mut page, key)?;
        last = Some(name);
    }
    Ok(page)
}

impl<S: Storage> BlockDomains<'_, S> {
    /// Read-only.
    pub async fn inspect_luns(
        &self,
        InspectLuns { inspect, devices }: &InspectLuns,
    ) -> Result<InspectionPage, DomainError> {
        let candidate = Candidate::open(self.storage, &inspect.domain, devices, inspect.from_pool).await?;
        let luns = &candidate.luns;
        let catalog = Store::of(&candidate.luns).catalog()?;
        let inventory = Inventory::read(luns, &self.volume_context, &candidate.original, &catalog)?;
        let head = if inspect.survey { String::new() } else { catalog.texts.first().cloned().unwrap_or_default() };
        if inspect.after.is_empty() {
            candidate.require_unused(inspect.survey).await?;
            GroupWriter::new(luns)?;
        }
        let add = |page: &mut ImagePage, key| {
            let entry = inventory.entry(key)?;
            let bytes = image_cost(&entry.image);
            if is_reported(&inventory, &entry) {
                page.images.push(entry.image);
            }
            Ok(bytes)
        };
        let Owner { cluster, epoch, .. } = candidate.owner.unwrap_or_default();
        Ok(InspectionPage {
            domain: luns.domain(),
            cluster,
            epoch,
            images: Vec::new(),
            next_after: None,
            state: if candidate.owner.is_some() { DomainState::Ours } else { DomainState::Free },
            description: metadata_value(&candidate.original.metadata(), "DESCRIPTION"),
            catalog_findings: findings(&inventory, &head)?,
            catalog: head,
            needs_adoption: true,
            survey: inspect.survey.then(|| page_after(&inventory, &inspect.after, add).map(Box::new)).transpose()?,
            layout: Some(Box::new(LayoutResult { layout: luns.layout().clone(), has_sanlock: false })),
        })
    }

    /// Idempotent. A refusal changes nothing.
    pub async fn attach(&self, order: &AttachLuns) -> Result<(), DomainError> {
        let root = &order.domain;
        let devices = order.layout.luns.iter().map(|lun| lun.path.clone()).collect::<Vec<_>>();
        let candidate = Candidate::open(self.storage, root, &devices, order.from_pool).await?;
        let Candidate { luns, original, seqno, owner } = &candidate;
        if let Some(owner) = owner {
            require_owner(root.domain, *owner, *luns.owner())?;
        }
        candidate.require_unused(!order.holds_lease).await?;
        let store = Store::of(luns);
        let writer = GroupWriter::new(luns)?;
        let catalog = store.catalog()?;
        let inventory = Inventory::read(luns, &self.volume_context, original, &catalog)?;
        // The watch may have taken minutes, in which oVirt may have attached the domain.
        let require_unchanged = || -> Result<(), DomainError> {
            if VolumeGroup::read(&luns.all)?.seqno != *seqno {
                return Err(DomainError::CatalogChanged { domain: root.domain });
            }
            Ok(())
        };
        require_unchanged()?;
        let head = catalog.texts.first().map_or("", String::as_str);
        let matches_order = *luns.layout() == order.layout && catalog_hash(head) == order.catalog_blake3;
        if !matches_order {
            return Err(DomainError::CatalogChanged { domain: root.domain });
        }
        if let Some(io_timeout_s) = order.prepares_lockspace {
            return initialize_empty(luns, io_timeout_s);
        }

        let mut group = original.clone();
        group.seqno = *seqno;
        group.remove_volumes();
        group.claim(luns, &order.description)?;
        // An abort must be able to restore the original.
        writer.check(original)?;
        writer.check(&group)?;

        if owner.is_none() {
            store.write_original(luns.owner(), original)?;
        }
        Header::area(&luns.all[0], luns.layout.header_offset).zero()?;
        luns.flush()?;
        clear_tables(&inventory)?;
        let mut entries = EntryWriter::new(&inventory, &catalog, root, &order.transaction);
        for key in inventory.keys().into_values() {
            entries.write_records(key, &inventory.entry(key)?)?;
        }
        luns.flush()?;
        let header = luns.header()?;
        header.write_name(&order.description)?;
        header.write_layout(&luns.layout)?;
        for (position, lun) in luns.all.iter().enumerate() {
            Label::of(&luns.layout, position).add(lun)?;
        }

        require_unchanged()?;
        writer.write(&group)?;
        header.write_owner(luns.owner())?;
        Luns::open(self.storage, root).await.map(drop)
    }

    pub async fn read_catalog_section(&self, order: &ReadCatalog) -> Result<(String, Vec<Finding>), DomainError> {
        let luns = Luns::open(self.storage, &order.domain).await?;
        let catalog = Store::of(&luns).catalog()?;
        let text = catalog
            .texts
            .get(order.section as usize)
            .ok_or_else(|| LunError::damaged(luns.all[0].path(), "catalog"))?;
        let inventory = Inventory::read(&luns, &self.volume_context, &original_group(&luns)?, &catalog)?;
        Ok((text.clone(), findings(&inventory, text)?))
    }

    /// Reports one page of the disks, with the maps of all its entries. Idempotent.
    pub async fn adopt_images(&self, order: &AdoptImages) -> Result<ImagePage, DomainError> {
        let luns = Luns::open(self.storage, &order.domain).await?;
        let catalog = Store::of(&luns).catalog()?;
        let inventory = Inventory::read(&luns, &self.volume_context, &original_group(&luns)?, &catalog)?;
        let mut entries =
            EntryWriter::new(&inventory, &catalog, &order.domain, &order.transaction).replacing(&order.replaced_ids);
        let page = page_after(&inventory, &order.after, |page, key| {
            let entry = inventory.entry(key)?;
            if entries.replaces(&entry) {
                entries.write_records(key, &entry)?;
            }
            entries.write_names(&entry)?;
            entries.erase_old_bytes(&entry)?;
            let image = entries.image(&entry);
            let maps = entries.maps(key, &entry);
            let volumes = maps.iter().flat_map(|found| &found.map.volumes);
            let bytes = image_cost(&image)
                + volumes.map(|volume| MAP_BYTES + RUN_BYTES * volume.allocation.runs.len()).sum::<usize>();
            if is_reported(&inventory, &entry) {
                page.images.push(image);
            }
            page.maps.extend(maps);
            Ok(bytes)
        })?;
        luns.flush()?;
        Ok(page)
    }
}

/// Clears the marks and the owner records, and the volume records that an earlier attach has left.
fn clear_tables(inventory: &Inventory<'_>) -> Result<(), DomainError> {
    let luns = &inventory.luns;
    clear_records(luns, 0)?;
    if let Some(first) = luns.mark(0) {
        let marks = Area { bytes: u64::from(luns.layout().mark_slots) * MARK_BYTES, ..first };
        marks.zero()?;
    }
    for (slot, _) in (0..).zip(&inventory.slots).filter(|(_, slot)| slot.record != Decoded::Empty) {
        let area = slot_area(luns, slot)?;
        Area::new(&area.lun, area.offset + BLOCK_BYTES as u64, BLOCK_BYTES as u64).write(&[0])?;
    }
    Ok(())
}
