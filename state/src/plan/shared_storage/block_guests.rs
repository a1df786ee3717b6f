//! Derives what hosts map and extend for their guests in block domains (docs/adr/0031).

use crate::live::txn_of_disk;
use crate::plan;
use crate::plan::domain::block_space::data_bytes;
use crate::plan::domain::block_space::with_tables;
use crate::plan::vm::live_merge::Merge;
use crate::runs;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::shared_storage::extents::Fence;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Reserve;
use crate::tables::txn::Built;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Operation;
use crate::tables::txn::live::Stage;
use crate::tables::work::Owner;
use sdm_proto::block::Allocation;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::guests::Headroom;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::filled_bytes;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// A volume of an attached disk, in one of the placements that QEMU may open.
pub(crate) struct UsedVolume<'s> {
    pub domain: DomainId,
    pub placement: PlacementId,
    pub allocation: &'s Allocation,
    pub row: Volume,
    /// Whether QEMU may write it, if the disk is attached for writing.
    pub is_written: bool,
    /// It is written, and its host extends it.
    pub grows: bool,
    /// Estimates of what it holds, and of what a live transaction adds to it.
    written_bytes: u64,
    pub incoming_bytes: u64,
    /// Its virtual size after that transaction.
    virtual_bytes: u64,
}

impl UsedVolume<'_> {
    /// Enough for the block job, and for the headroom.
    pub fn min_extents(&self, state: &State) -> u32 {
        let Some(layout) = block::layout(state, self.domain) else { return 0 };
        let extents = state.meta.settings.thin_headroom;
        let virtual_bytes = self.virtual_bytes;
        let filled = self.row.file_size.saturating_add(self.incoming_bytes).min(with_tables(self.row.virtual_size));
        if state.meta.feature_level < LEVEL_10 {
            return layout.extents_for(filled).saturating_add(extents.saturating_mul(2));
        }
        let written = self.written_bytes.saturating_add(self.incoming_bytes).min(filled_bytes(virtual_bytes));
        Headroom { extents, extent_bytes: layout.extent_bytes, virtual_bytes }.extents_after(written)
    }
}

/// Whether a host extends the volume while it writes it. A preallocated one needs that for its bitmaps, and oVirt's also
/// for its tables.
pub(crate) fn grows(state: &State, volume: &Volume) -> bool {
    volume.format == Format::Qcow2 && (!volume.preallocated || state.meta.feature_level >= LEVEL_10)
}

/// Whether the volume lacks extents for some of the guest's data, so that only a VM can write it.
pub(crate) fn is_thin(state: &State, volume: &Volume) -> bool {
    let is_short = volume.allocated_bytes < with_tables(volume.virtual_size);
    grows(state, volume) && (!volume.preallocated || is_short)
}

/// An estimate of what was written to a volume of the disk. The catalog's size of one that grows includes its headroom.
fn written_bytes(state: &State, disk: DiskId, volume: &Volume) -> u64 {
    let allocation = state.disks.get(&disk).and_then(|row| block::allocation_of(state, row.placement, volume.id));
    let layout = state.domain_of_disk(disk).and_then(|domain| block::layout(state, domain));
    let Some((allocation, layout)) = allocation.zip(layout) else { return data_bytes(volume) };
    if !grants_of_disk(state, disk).filter_map(Grant::growth).any(|growth| growth.allocation == allocation.id) {
        return data_bytes(volume);
    }
    let extents = state.meta.settings.thin_headroom;
    let headroom = Headroom { extents, extent_bytes: layout.extent_bytes, virtual_bytes: volume.virtual_size };
    data_bytes(volume).min(headroom.threshold(allocation.extent_count()))
}

/// What a live transaction adds to one volume of a disk, and the virtual size that the volume gets.
struct Incoming {
    placement: PlacementId,
    volume: VolumeId,
    bytes: u64,
    virtual_bytes: u64,
}

fn of_merge(state: &State, disk: &Disk, merge: &Merge<'_>) -> Incoming {
    let (source, target) = merge.source_and_target();
    let mut bytes = merge.reserved_bytes();
    if state.meta.feature_level >= LEVEL_10 && !target.preallocated {
        bytes = bytes.min(with_tables(written_bytes(state, disk.id, source)));
    }
    let virtual_bytes = source.virtual_size.max(target.virtual_size);
    Incoming { placement: disk.placement, volume: target.id, bytes, virtual_bytes }
}

fn of_mirror(state: &State, disk: &Disk, built: &Built) -> Option<Incoming> {
    let leaf = state.chain(disk.id).last()?;
    let bytes =
        if state.meta.feature_level >= LEVEL_10 { written_bytes(state, disk.id, leaf) } else { data_bytes(leaf) };
    let volume = *built.marker.volumes.last()?;
    Some(Incoming { placement: built.placement, volume, bytes, virtual_bytes: leaf.virtual_size })
}

/// The host extends a preallocated leaf to its new size, because no order may extend a volume that grows.
fn of_resize(state: &State, disk: &Disk, txn: &Txn) -> Option<Incoming> {
    let Spec::ResizeDisk { size, .. } = txn.spec else { return None };
    let leaf = state.chain(disk.id).last().filter(|leaf| leaf.preallocated && grows(state, leaf))?;
    let bytes = with_tables(size.saturating_sub(leaf.virtual_size));
    Some(Incoming { placement: disk.placement, volume: leaf.id, bytes, virtual_bytes: size })
}

/// The catalog's chain and the one that a live transaction has built, as far as they are in block domains. The result is
/// the same in every stage after the build, so no device changes while QEMU switches.
pub(crate) fn used_volumes(state: &State, id: DiskId) -> Vec<UsedVolume<'_>> {
    if !block::has_domains(state) {
        return Vec::new();
    }
    let Some(disk) = state.disks.get(&id) else { return Vec::new() };
    let mut chains = vec![(disk.placement, state.chain(id).cloned().collect::<Vec<_>>())];
    let mut committed = Vec::new();
    let mut incoming = txn_of_disk(state, id).and_then(|txn| of_resize(state, disk, txn));
    if let Some(txn) = txn_of_disk(state, id)
        && let Some(built) = txn.built.iter().find(|built| built.marker.disk == Some(id))
        && let Some(chain_plan) = plan::vm::live::chain_plan(state, txn, &built.marker)
    {
        chains.push((built.placement, chain_plan.layers.into_iter().map(|layer| layer.volume).collect()));
        if let Some(merge) = Merge::on_disk(state, txn, id) {
            let target = merge.source_and_target().1;
            committed.extend([target].into_iter().chain(merge.rebased()).map(|row| row.id));
            incoming = Some(of_merge(state, disk, &merge));
        } else if txn.live().is_some_and(|live| live.operation == Operation::Move) {
            incoming = of_mirror(state, disk, built);
        }
        // From here on, the catalog's size of the target includes what the job has written.
        let has_job_ended = matches!(txn.live_stage(), Some(Stage::Switch | Stage::Relink | Stage::Rollback));
        if has_job_ended && state.meta.feature_level >= LEVEL_10 {
            incoming = None;
        }
    }
    let mut used = Vec::<UsedVolume<'_>>::new();
    for (placement, rows) in chains {
        let map = state.extent_maps.get(&placement).filter(|map| !block::is_unmapped(state, map.domain));
        let Some(domain) = map.map(|map| map.domain) else { continue };
        let leaf = rows.last().map(|row| row.id);
        for row in rows {
            let Some(allocation) = block::allocation_of(state, placement, row.id) else { continue };
            let own = incoming.as_ref().filter(|incoming| (incoming.placement, incoming.volume) == (placement, row.id));
            let is_written = Some(row.id) == leaf || committed.contains(&row.id);
            let is_mirror_target = own.is_some() && placement != disk.placement;
            let written_bytes = if row.preallocated {
                row.file_size
            } else if is_mirror_target {
                0
            } else {
                written_bytes(state, id, &row)
            };
            used.push(UsedVolume {
                domain,
                placement,
                allocation,
                is_written,
                grows: is_written && grows(state, &row),
                written_bytes,
                incoming_bytes: own.map_or(0, |own| own.bytes),
                virtual_bytes: own.map_or(row.virtual_size, |own| own.virtual_bytes),
                row,
            });
        }
    }
    used
}

/// The host that extends the disk's volumes. During a migration that is the source.
pub(crate) fn writer(state: &State, disk: DiskId) -> Option<&Attachment> {
    let writers = state.attachments_of(disk).filter(|attachment| attachment.access == Access::Write);
    let source = runs::run_of_disk(state, disk).map(|run| run.worker());
    writers.min_by_key(|attachment| Some(attachment.worker) != source)
}

pub(crate) fn grants_of_disk(state: &State, disk: DiskId) -> impl Iterator<Item = &Grant> {
    state.index.extents.grants_by_disk.get(disk).filter_map(|id| state.grants.get(&id))
}

pub(crate) fn growths_of(state: &State, reserve: (DomainId, WorkerId)) -> impl Iterator<Item = &Grant> {
    state.index.extents.grants_by_reserve.get(reserve).filter_map(|id| state.grants.get(&id))
}

/// A grant whose volume must be sealed before the disk is used. Until then the state may lack some of its extents.
///
/// It also finds a grant that the end of the current entry closes, because work is assigned before that.
#[must_use]
pub fn unsealed(state: &State, disk: DiskId) -> Option<&Grant> {
    // A write of a fenced host may still be on its way to the disk.
    let mut on_disk = state.disks.get(&disk).into_iter().flat_map(|row| block::grants_on(state, row.placement));
    if let Some(grant) = on_disk.find(|grant| reservations::awaits_revocation(state, grant)) {
        return Some(grant);
    }
    let mut growths = grants_of_disk(state, disk).filter_map(|grant| Some((grant, grant.growth()?))).peekable();
    growths.peek()?;
    let host = writer(state, disk).map(|attachment| attachment.worker);
    let used = used_volumes(state, disk);
    let grows = |id: Token| used.iter().any(|used| used.grows && used.allocation.id == id);
    let mut ended = growths.filter(|(grant, growth)| {
        !grant.is_open_for_guest() || host != Some(grant.worker) || !grows(growth.allocation)
    });
    ended.next().map(|(grant, _)| grant)
}

/// A disk of the work that is [`unsealed`].
pub(crate) fn unsealed_disk(state: &State, owner: Owner) -> Option<&Disk> {
    if state.grants.is_empty() {
        return None;
    }
    let mut disks = Vec::new();
    if let Owner::Projection(placement) = owner {
        disks.extend(state.placements.get(&placement).map(|row| row.disk));
    } else if let Some(txn) = state.owning_txn(owner) {
        disks.extend(txn.spec.describe().disk);
        disks.extend(txn.marker.as_ref().and_then(|marker| marker.disk));
        disks.extend(plan::increments::current_copy(txn).map(|copy| copy.source));
        disks.extend(txn.live().into_iter().flat_map(|live| &live.disks));
    }
    disks.into_iter().filter(|disk| unsealed(state, *disk).is_some()).find_map(|disk| state.disks.get(&disk))
}

/// # Errors
/// `LOCKED` if the disk is [`unsealed`].
pub(crate) fn refuse_unsealed(state: &State, disk: &Disk) -> Result<(), Refusal> {
    let Some(grant) = unsealed(state, disk.id) else { return Ok(()) };
    if reservations::awaits_revocation(state, grant) {
        let message =
            format!("host {} may write disk {} until its key is revoked", state.worker_label(grant.worker), disk.name);
        return Err(
            Refusal::new(Class::Precondition, Reason::Locked, message).hint(block::release_hint(state, grant.worker))
        );
    }
    let host = state.worker_label(grant.growth().map_or(grant.worker, |growth| growth.host));
    let message = format!("the extents that host {host} added to disk {} have not been read yet", disk.name);
    let hint = match grant.growth().map(|growth| growth.fence) {
        Some(Fence::NeedsWorker) => "start a worker that reaches the disk's domain".to_owned(),
        Some(Fence::NotFenced | Fence::Inherited) | None => block::release_hint(state, grant.worker),
    };
    Err(Refusal::new(Class::Precondition, Reason::Locked, message).hint(hint))
}

/// The reserve's target in a domain that may be nearly full.
pub(crate) fn fair_target(state: &State, reserve: &Reserve) -> u32 {
    reserve.target.min(target_max(state, reserve.domain))
}

/// The limit for each reserve's target in the domain. Half of the unused space stays free for refills.
pub(crate) fn target_max(state: &State, domain: DomainId) -> u32 {
    let mut hosts = 0_u32;
    let mut reserved = 0_u32;
    for row in block::reserves_in(state, domain) {
        hosts += 1;
        reserved = reserved.saturating_add(row.extents.count());
    }
    let unused = reserved.saturating_add(block::free_room(state, domain).extents);
    (unused / (2 * hosts.max(1))).max(1)
}

/// Whether some of the reserve's extents may belong to volumes of which its host no longer knows.
pub(crate) fn is_withheld(state: &State, reserve: &Reserve) -> bool {
    let mut growths = growths_of(state, (reserve.domain, reserve.worker)).filter_map(Grant::growth);
    growths.any(|growth| growth.fence != Fence::NotFenced)
}

/// What the host may map. A domain is listed until the host has let go of all of its volumes.
#[must_use]
pub fn host_volumes(state: &State, worker: WorkerId) -> Vec<HostVolumes> {
    let grants = state.index.extents.grants_by_worker.get(worker).filter_map(|id| state.grants.get(&id));
    let domains: BTreeSet<DomainId> = grants.filter(|grant| grant.guest.is_some()).map(|grant| grant.domain).collect();
    if domains.is_empty() {
        return Vec::new();
    }
    let mut volumes = BTreeMap::<(DomainId, Token), HostVolume>::new();
    for attachment in state.attachments_at(worker).filter(|attachment| !runs::is_link_unknown(state, attachment)) {
        let all_used = used_volumes(state, attachment.disk);
        // A move within a domain gives a frozen volume two devices. QEMU has the old one open, and opens the new one
        // by the volume's stable path.
        let linked: BTreeMap<_, _> =
            all_used.iter().map(|used| ((used.domain, used.row.id), used.allocation.id)).collect();
        for used in all_used {
            let is_linked = linked.get(&(used.domain, used.row.id)) == Some(&used.allocation.id);
            let new = host_volume(state, attachment, &used);
            let known = volumes.entry((used.domain, used.allocation.id)).or_insert(new);
            if is_linked && !known.disks.contains(&attachment.disk.uuid()) {
                known.disks.push(attachment.disk.uuid());
            }
        }
    }
    let of_domain = |domain: DomainId| {
        let reserve = state.reserves.get(&(domain, worker)).filter(|reserve| !is_withheld(state, reserve));
        let surplus = reserve.map_or(0, |reserve| surplus_extents(reserve, target_max(state, domain)));
        let own = volumes.iter().filter(|((of, _), _)| *of == domain);
        Some(HostVolumes {
            domain: state.root(domain)?,
            extent_bytes: block::layout(state, domain)?.extent_bytes,
            headroom: state.meta.settings.thin_headroom,
            volumes: own.map(|(_, volume)| volume.clone()).collect(),
            growths: growths_of(state, (domain, worker)).map(|grant| grant.attempt).collect(),
            reserve: reserve.map(|reserve| reserve.extents.clone()).unwrap_or_default(),
            revision: reserve.map(|reserve| reserve.revision).unwrap_or_default(),
            surplus,
            closed: block::row(state, domain)?.closed_extents(),
        })
    };
    domains.into_iter().filter_map(of_domain).collect()
}

/// The extents that a reserve has beyond its target, if it has more than about twice the target.
pub(crate) fn surplus_extents(reserve: &Reserve, target_max: u32) -> u32 {
    if reserve.target == 0 {
        return 0;
    }
    let count = reserve.extents.count();
    let target = reserve.target.min(target_max).saturating_add(reserve.owed);
    if count / 2 > target { count - target } else { 0 }
}

fn host_volume(state: &State, attachment: &Attachment, used: &UsedVolume<'_>) -> HostVolume {
    let is_written = used.is_written && attachment.access == Access::Write;
    let grant = grants_of_disk(state, attachment.disk)
        .find_map(|grant| Some((grant, grant.growth().filter(|growth| growth.allocation == used.allocation.id)?)));
    let mode = match grant {
        _ if !is_written => MapMode::ReadOnly,
        _ if !used.grows => MapMode::Fixed,
        Some((grant, growth)) if grant.is_open_for_guest() && grant.worker == attachment.worker => {
            MapMode::Thin { grant: grant.attempt, min_extents: growth.min_extents }
        }
        Some(_) | None => MapMode::Incoming,
    };
    HostVolume {
        allocation: used.allocation.clone(),
        disks: Vec::new(),
        virtual_bytes: used.row.virtual_size,
        mode,
        has_lease: is_written && state.domains.get(&used.domain).is_some_and(|domain| domain.sanlock.is_some()),
        vm: if is_written { attachment.vm() } else { None },
        is_migrating: is_written && runs::run_of_attachment(state, attachment).is_some_and(|run| run.is_migrating()),
    }
}
