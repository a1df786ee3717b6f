//! Checks the extents of block domains: the state's invariants during the run, and the owner records at its end. It
//! also reads disks from their extents, without the worker's code for volumes.

use super::lun_writes::open_luns;
use crate::history::Guarantee;
use crate::sim::clients::domain_client::SPARE;
use crate::sim::clients::image;
use crate::sim::clients::operator::POLL_INTERVAL;
use crate::sim::plan::Planted;
use crate::sim::shared::Shared;
use crate::verify::SETTLE_TIME;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::Done;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ScanRecords;
use sdm_proto::block::Allocation;
use sdm_proto::block::PlacementMap;
use sdm_proto::guests::device_name;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::PoolIdentity;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::invariants;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::shared_storage::extents::ExtentMap;
use sdm_state::tables::shared_storage::reservations::KeyState;
use sdm_storage_worker::domain::block::Luns;
use sdm_storage_worker::execute;
use sdm_test_worker::SimulatedStorage;

/// What a new LUN and a discarded extent are full of.
pub const MARKER: u8 = sdm_test_worker::DISCARDED;

/// No guest and no image format writes this many marker bytes in a row.
const MARKER_RUN: usize = 32;

/// Fails if the bytes show some of a LUN that was never written.
pub fn find_marker(bytes: &[u8]) -> Result<(), String> {
    match bytes.as_chunks().0.iter().position(|run| *run == [MARKER; MARKER_RUN]) {
        Some(run) => Err(format!("byte {} shows the LUN's marker", run * MARKER_RUN)),
        None => Ok(()),
    }
}

/// Checks a state that is newer than all before. An optimized member does not.
pub fn check_state(shared: &Shared, state: &State) {
    // That bug must be found by what it does to the LUN.
    if shared.plan.planted != Some(Planted::EarlyReuse)
        && let Err(broken) = invariants::check_rules(state)
    {
        shared.violated(Guarantee::Fenced, format!("the state breaks its invariants: {broken:?}"));
    }
    for domain in state.domains.values() {
        if let Some(evidence) = domain.block.as_ref().and_then(|block| block.outdated.as_ref()) {
            let what = format!("no LUN was restored, but those of {} are marked as outdated: {evidence}", domain.name);
            shared.violated(Guarantee::Serves, what);
        }
    }
    let allocations_of = |placement| state.extent_maps.get(placement).into_iter().flat_map(|map| &map.allocations);
    for writer in state.grants.values().filter(|grant| !grant.is_open_for_guest()) {
        let others = state.grants.values().filter(|grant| grant.guest.is_none() && grant.id != writer.id);
        let known = others.flat_map(|grant| &grant.placements).flat_map(allocations_of);
        let is_written = |id: &&Token| match writer.growth() {
            Some(growth) => growth.allocation == **id,
            None => writer.written.iter().flat_map(allocations_of).any(|written| written == *id),
        };
        shared.lun_writers().may_keep_spare.extend(known.filter(is_written));
    }
    shared.lun_writers().aborted_merges.observe(state, &shared.storage.journal);
    let is_lost = |worker| state.workers.get(&worker).is_some_and(|row| !row.is_live());
    let mut blocked = state.domains.values().flat_map(|domain| block::blocked_space(state, domain.id));
    let is_blocked = blocked.any(|blocked| blocked.bytes > 0 && is_lost(blocked.worker));
    shared.coverage().add("space-blocked-by-lost-host", u64::from(is_blocked));
}

fn unregistered_workers(state: &State) -> impl Iterator<Item = &Worker> {
    state.workers.values().filter(|row| row.keys.values().any(|key| key.state != KeyState::Registered))
}

/// In an idle cluster no grant may be left, and so no blocked space. The owner records must equal the maps.
pub async fn check_end(shared: &Shared) {
    let begun = tokio::time::Instant::now();
    let is_busy = |state: &State| !state.grants.is_empty() || unregistered_workers(state).next().is_some();
    while shared.applied.newest().is_some_and(|view| is_busy(&view.state)) && begun.elapsed() < SETTLE_TIME {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let Some(view) = shared.applied.newest() else { return };
    let state = &view.state;
    for grant in state.grants.values() {
        shared.violated(Guarantee::Serves, format!("a grant is left: {grant:?}"));
    }
    for Worker { identity, keys, .. } in unregistered_workers(state) {
        shared.violated(Guarantee::Serves, format!("worker {} is not registered again: {keys:?}", identity.name));
    }
    if let Err(broken) = invariants::check(state) {
        shared.violated(Guarantee::Fenced, format!("the final state breaks its invariants: {broken:?}"));
    }
    for domain in state.domains.values().filter(|domain| domain.block.is_some()) {
        if let Err(why) = compare_records(shared, state, root_of(state, domain)).await {
            shared.violated(Guarantee::Kept, format!("the records of domain {} are wrong: {why}", domain.name));
        }
    }
}

fn root_of(state: &State, domain: &Domain) -> DomainRoot {
    let identity = PoolIdentity { pool: state.meta.pool_id, cluster: state.cluster_id(), epoch: state.meta.epoch };
    // The operator may have erased a label, and not have repaired it yet.
    DomainRoot { header_offsets: domain.header_offsets(), ..identity.root(domain.id.uuid(), domain.location.clone()) }
}

async fn compare_records(shared: &Shared, state: &State, root: DomainRoot) -> Result<(), String> {
    let maps = block::maps_in(state, DomainId::from_uuid(root.domain));
    let mut maps: Vec<PlacementMap> = maps.filter_map(|map| block::placement_map(state, map.placement)).collect();
    let mut after = None;
    loop {
        let order = Order::ScanRecords(ScanRecords { domain: root.clone(), after, is_strict: false });
        let page = match execute::run_on(&shared.storage.files, order, OrderContext::silent()).await {
            Outcome::Done(Done::Scanned(page)) if page.damaged.is_empty() => page,
            other => return Err(format!("{other:?}")),
        };
        for recorded in page.placements {
            let mut known = maps.extract_if(.., |map| map.placement == recorded.map.placement).next();
            for (mapped, found) in known.iter_mut().flat_map(|map| &mut map.volumes).zip(&recorded.map.volumes) {
                let id = VolumeId::from_uuid(mapped.allocation.volume);
                let was_known = shared.lun_writers().may_keep_spare.contains(&mapped.allocation.id);
                if (was_known || shared.lun_writers().aborted_merges.may_have_unused_extents(id))
                    && let Some(volume) = state.volumes.get(&id)
                    && let Some(layout) = block::layout(state, DomainId::from_uuid(root.domain))
                {
                    mapped
                        .allocation
                        .truncate(layout.extents_for(volume.file_size).max(found.allocation.extent_count()));
                }
            }
            if known.as_ref() != Some(&recorded.map) || !recorded.is_published || !recorded.broken.is_empty() {
                return Err(format!("the LUN has {recorded:?}, and the state has {known:?}"));
            }
            shared.coverage().count("records-compared");
        }
        after = page.next_after;
        if after.is_none() {
            return if maps.is_empty() { Ok(()) } else { Err(format!("the LUN lacks {maps:?}")) };
        }
    }
}

/// Reads all extents of a thin volume that is not sealed: those in the state, then any more that QEMU's table had.
async fn read_growing(
    shared: &Shared,
    luns: &Luns,
    domain: DomainId,
    allocation: &Allocation,
) -> Result<Vec<u8>, String> {
    let table = shared.hypervisors.written_tables().get(&device_name(domain.uuid(), allocation.id)).cloned();
    let (mut known, mut written) = (Vec::new(), Vec::new());
    for area in allocation.extents().filter_map(|extent| luns.extent(extent)) {
        known.extend_from_slice(&area.read().map_err(|error| error.to_string())?);
    }
    for segment in table.map(|table| table.segments).unwrap_or_default() {
        let lun = shared.storage.files.open_lun(segment.lun.as_ref(), LunAccess::Read).await;
        let start = written.len();
        written.resize(start + segment.bytes as usize, 0);
        lun.and_then(|lun| lun.read_at(&mut written[start..], segment.offset)).map_err(|error| error.to_string())?;
    }
    shared.coverage().add("unreported-extensions-read", u64::from(written.len() > known.len()));
    known.extend_from_slice(written.get(known.len()..).unwrap_or_default());
    Ok(known)
}

/// The length in a volume's record on the LUN, which is what workers read and copy.
async fn stored_length(shared: &Shared, state: &State, map: &ExtentMap, volume: VolumeId) -> Result<u64, String> {
    let domain = root_of(state, state.domains.get(&map.domain).ok_or("it has no domain")?);
    let mut after = Some(String::new());
    while let Some(name) = after {
        let order = Order::InspectDomain(InspectDomain {
            domain: domain.clone(),
            after: name,
            free_too: false,
            volumes: true,
            compare_catalog: false,
            requires_mount: false,
            survey: false,
            include_changed: false,
            from_pool: None,
        });
        let page = match execute::run_on(&shared.storage.files, order, OrderContext::silent()).await {
            Outcome::Done(Done::Inspected(page)) => page,
            other => return Err(format!("{other:?}")),
        };
        if let Some(image) = page.images.iter().find(|image| image.name == map.placement.to_string())
            && let FoundKind::Placement { details, .. } = &image.kind
            && let Some(found) = details.iter().find(|found| found.volume == volume.uuid())
        {
            return Ok(found.file_bytes);
        }
        after = page.next_after;
    }
    Err(format!("volume {volume} has no record"))
}

/// A storage that has the volumes of a disk as files, and the chain with its paths there. Volumes on a LUN are copied
/// from the extents that `state` gives them, and must have no byte that was not written for them.
pub async fn files_of(
    shared: &Shared,
    state: Option<&State>,
    disk: &v1::Disk,
) -> Result<(SimulatedStorage, Vec<v1::Volume>), String> {
    if !shared.plan.is_block(&disk.domain) {
        return Ok((shared.storage.files.clone(), disk.volumes.clone()));
    }
    let state = state.ok_or("there is no state")?;
    let map = state.extent_maps.values().find(|map| map.placement.to_string() == disk.placement_id);
    let (map, files, mut chain) = (map.ok_or("it has no map")?, SimulatedStorage::new(), Vec::new());
    let luns = open_luns(&shared.storage.files, block::layout(state, map.domain).ok_or("its domain has no layout")?)?;
    for volume in &disk.volumes {
        let allocation = block::allocations(state, map).find(|allocation| allocation.volume.to_string() == volume.id);
        let (allocation, mut bytes) = (allocation.ok_or("a volume has no allocation")?, Vec::new());
        let is_growing =
            state.grants.values().any(|grant| grant.growth().is_some_and(|it| it.allocation == allocation.id));
        let id = VolumeId::from_uuid(allocation.volume);
        // A seal may have shortened the volume since the client's call.
        let row = state.volumes.get(&id).filter(|_| shared.plan.workload.has_vms());
        let mut file_size = row.map_or(volume.file_size, |row| row.file_size);
        let may_be_longer = shared.lun_writers().aborted_merges.may_be_longer(id);
        if is_growing {
            bytes = read_growing(shared, &luns, map.domain, allocation).await?;
        } else if may_be_longer {
            file_size = file_size.max(stored_length(shared, state, map, id).await?);
        }
        for extent in allocation.extents().filter(|_| !is_growing) {
            let area = luns.extent(extent).ok_or("an extent is beyond the LUNs")?;
            let used = area.bytes.min(file_size - bytes.len() as u64);
            bytes.extend(&area.read().map_err(|error| error.to_string())?[..used as usize]);
            // A restore keeps the spare extents of a volume that it finds unsealed, with their old bytes (docs/adr/0031).
            if shared.plan.workload.has_vms() && state.meta.restored.is_some() {
                continue;
            }
            find_marker(&bytes).map_err(|why| format!("volume {}: {why}", volume.id))?;
            // An attach gives the extents and the allocations new numbers.
            if disk.domain != SPARE {
                let written = shared.lun_writers().require_written(map.domain, extent, allocation.id, used);
                written.map_err(|why| format!("volume {} in allocation {}: {why}", volume.id, allocation.id))?;
            }
        }
        if !is_growing && (bytes.len() as u64) < file_size {
            return Err(format!("volume {} is longer than its extents", volume.id));
        }
        image::create(&files, &volume.id, &bytes).await?;
        chain.push(v1::Volume { path: format!("/{}", volume.id), ..volume.clone() });
    }
    shared.coverage().add("layered-chains-read-from-lun", u64::from(chain.len() > 1));
    Ok((files, chain))
}
