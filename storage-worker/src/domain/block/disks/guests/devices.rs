//! Gives volumes to guests as devices, and extends the thin ones.
//!
//! ```text
//! owner records ──▶ flush ──▶ verify the domain's owner ──▶ volume record ──▶ flush ──▶ table
//! ```
//! A guest therefore writes no extent that the LUN does not attribute to its volume.

use crate::domain::DomainError;
use crate::domain::block::Luns;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::VolumeError;
use crate::domain::block::disks::formats::owner_record::runs_at;
use crate::domain::block::disks::formats::owner_record::write_records;
use crate::domain::block::disks::formats::slot::Slot;
use crate::domain::block::disks::formats::slot::VolumeRecord;
use crate::domain::block::disks::records::Records;
use crate::domain::block::disks::records::read_claims;
use crate::domain::block::disks::records::require_no_stray;
use sdm_host_io::driver::Storage;
use sdm_host_io::mapper::Device;
use sdm_host_io::mapper::Request;
use sdm_host_io::mapper::Segment;
use sdm_host_io::mapper::Table;
use sdm_host_io::order::MapVolumes;
use sdm_host_io::order::MappedDevices;
use sdm_host_io::runs::RunDir;
use sdm_proto::block::Allocation;
use sdm_proto::failpoint;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::LEASE_SUFFIX;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::device_name;
use sdm_proto::guests::device_prefix;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

pub(in crate::domain::block::disks) fn ask(
    run_dir: Option<&dyn RunDir>,
    request: &Request,
) -> Result<Vec<Device>, VolumeError> {
    let run_dir = run_dir.ok_or_else(|| VolumeError::Mapper("the worker lacks the option `vms`".to_owned()))?;
    run_dir.mapper(request).map_err(|error| VolumeError::Mapper(error.to_string()))
}

/// A volume that cannot be mapped does not hold up the others.
pub async fn map_volumes<S: Storage>(
    storage: &S,
    order: &MapVolumes,
    run_dir: Option<&dyn RunDir>,
) -> Result<MappedDevices, DomainError> {
    let failures = if order.volumes.is_empty() {
        BTreeMap::new()
    } else {
        let luns = Luns::open(storage, &order.domain).await?;
        claim_and_load(&luns, order, run_dir)?
    };
    let Some(kept) = &order.kept else { return Ok(MappedDevices { failures, devices: None }) };
    let kept: BTreeSet<&String> = kept.iter().collect();
    let mut devices = Vec::new();
    for device in ask(run_dir, &Request::List { prefix: device_prefix(order.domain.domain) })? {
        let should_remove = order.removes && !device.is_open && !kept.contains(&device.name);
        if should_remove && ask(run_dir, &Request::Remove { name: device.name.clone() }).is_ok() {
            continue;
        }
        devices.push(device);
    }
    Ok(MappedDevices { failures, devices: Some(devices) })
}

/// Writes the records of the order's volumes, and then loads their tables. Returns the errors by allocation.
fn claim_and_load(
    luns: &Luns,
    order: &MapVolumes,
    run_dir: Option<&dyn RunDir>,
) -> Result<BTreeMap<Token, String>, DomainError> {
    let mut failures = BTreeMap::new();
    let mut claimed = Vec::new();
    for volume in &order.volumes {
        match claim(luns, volume) {
            Ok(record) => claimed.push((volume, record)),
            Err(error) => {
                failures.insert(volume.allocation.id, error.to_string());
            }
        }
    }
    if claimed.iter().any(|(volume, _)| is_thin(volume)) {
        luns.flush()?;
        luns.verify_owner()?;
        for (volume, record) in &claimed {
            if is_thin(volume) {
                record.write(luns, &volume.allocation)?;
            }
        }
        luns.flush()?;
        _ = failpoint::hit("volumes.recorded");
    }
    for (volume, record) in claimed {
        if let Err(error) = load(luns, run_dir, volume, record.bytes) {
            failures.insert(volume.allocation.id, error.to_string());
        }
    }
    Ok(failures)
}

fn is_thin(volume: &HostVolume) -> bool {
    matches!(volume.mode, MapMode::Thin { .. })
}

/// Verifies the volume's records, and writes the missing owner records of a thin one. Returns its new volume record.
fn claim(luns: &Luns, volume: &HostVolume) -> Result<VolumeRecord, DomainError> {
    let allocation = &volume.allocation;
    let count = volume.allocation.extent_count();
    let guest_record = Slot::read(luns, allocation.slot)?
        .record
        .valid()
        .filter(|record| record.allocation == allocation.id && record.before_guest.is_some());
    let has_unknown_extents = guest_record.is_some_and(|record| record.extents(luns) > count);
    if volume.mode != MapMode::Incoming && has_unknown_extents {
        let message = format!(
            "volume {} has extents that this host does not know; stop its VM, which makes a worker read them",
            allocation.volume
        );
        return Err(VolumeError::Lost(message).into());
    }
    let record = match guest_record {
        // An extension must not read the records of a whole large volume.
        Some(record) if is_thin(volume) => record,
        _ => Records::read(luns, allocation)?.verified()?,
    };
    if !is_thin(volume) {
        return Ok(record);
    }
    let positions = record.extents(luns)..count;
    require_no_stray(allocation, positions.start, &read_claims(luns, allocation, positions.clone())?)?;
    write_records(luns, allocation, positions, record.creator)?;
    let before_guest = record.before_guest.or(Some(record.bytes));
    let changes = record.changes.wrapping_add(1);
    Ok(VolumeRecord { before_guest, changes, ..record.with_length(luns.layout().bytes_of(count)) })
}

fn load(luns: &Luns, run_dir: Option<&dyn RunDir>, volume: &HostVolume, bytes: u64) -> Result<(), DomainError> {
    let allocation = &volume.allocation;
    let name = device_name(luns.domain(), volume.allocation.id);
    let mut table = Table { writable: volume.mode != MapMode::ReadOnly, ..table_of(luns, allocation, bytes) };
    if volume.mode == MapMode::Incoming && !failpoint::skips("plant.no-error-segment") {
        // More than the source can add. The image's tables and bitmaps make it larger than the disk.
        table.error_bytes = volume.virtual_bytes.saturating_mul(2).next_multiple_of(luns.layout().extent_bytes);
    }
    ask(run_dir, &Request::Load { name: name.clone(), table })?;
    if volume.has_lease
        && let Some(lease) = luns.lease(allocation.slot)
    {
        let segments = vec![Segment { lun: lease.lun.path().to_owned(), offset: lease.offset, bytes: lease.bytes }];
        let table = Table { segments, error_bytes: 0, writable: true };
        ask(run_dir, &Request::Load { name: name + LEASE_SUFFIX, table })?;
    }
    Ok(())
}

/// A writable table for the first `bytes` of an allocation. The size of a raw disk is that of its device.
pub(in crate::domain::block::disks) fn table_of(luns: &Luns, allocation: &Allocation, bytes: u64) -> Table {
    let mut segments = Vec::<Segment>::new();
    let mut left = bytes.next_multiple_of(BLOCK_BYTES as u64);
    let runs = runs_at(allocation, 0..luns.layout().extents_for(bytes));
    for area in runs.into_iter().flat_map(|run| run.extents()).map_while(|extent| luns.extent(extent)) {
        let bytes = area.bytes.min(left);
        left -= bytes;
        match segments.last_mut() {
            Some(last) if last.lun == area.lun.path() && last.offset + last.bytes == area.offset => last.bytes += bytes,
            _ => segments.push(Segment { lun: area.lun.path().to_owned(), offset: area.offset, bytes }),
        }
    }
    Table { segments, error_bytes: 0, writable: true }
}
