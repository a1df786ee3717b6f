//! Ends the growth of a thin volume. The same code runs after a guest's shutdown and after the death of its host.

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::RECORD_BYTES;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::VolumeError;
use crate::domain::block::disks::extent_file::ExtentFile;
use crate::domain::block::disks::formats::owner_record::OwnerRecord;
use crate::domain::block::disks::formats::owner_record::chunks;
use crate::domain::block::disks::formats::owner_record::record_areas;
use crate::domain::block::disks::formats::slot::Slot;
use crate::domain::block::disks::records::Records;
use crate::domain::block::disks::volume_context::VolumeContext;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::block::Allocation;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::MappedVolume;
use sdm_proto::failpoint;
use sdm_proto::guests::SealedVolume;
use sdm_proto::order::SealVolume;

/// A crash leaks a few clusters. One lost sector of a table leaks this many, and an expert can still save their data.
const LOST_TABLE_CLUSTERS: u64 = 32;

pub(in crate::domain::block::disks) fn seal_volume(
    luns: &Luns,
    volume_context: &VolumeContext,
    order: &SealVolume,
) -> Result<SealedVolume, DomainError> {
    _ = failpoint::hit("volumes.sealing");
    let mut allocation = order.allocation.clone();
    let known = order.allocation.extent_count();
    let unreported = find_extensions(luns, order)?;
    for (position, extent) in &unreported {
        if *position == allocation.extent_count() {
            allocation.append(ExtentRange::one(*extent));
        }
    }
    let whole = luns.layout().bytes_of(allocation.extent_count());
    let bytes = if order.is_in_use {
        None
    } else {
        match shorten(luns, volume_context, &allocation, order.kept_bytes) {
            // The seal must finish, so that `volume repair` or the collector can run. Without a length,
            // they need the whole map.
            Err(DomainError::Volume(error)) if !matches!(error, VolumeError::Cancelled) => {
                tracing::warn!(volume = %allocation.volume, %error, "a volume keeps its spare extents");
                // No owner records follow the length, and a check of the LUNs would take that for a restore.
                let record = Slot::read(luns, allocation.slot)?.record.valid();
                Some(
                    record
                        .filter(|record| record.allocation == allocation.id)
                        .map_or(whole, |own| own.bytes.min(whole)),
                )
            }
            shortened => Some(shortened?),
        }
    };
    let used = luns.layout().extents_for(bytes.unwrap_or(whole)).max(1);
    let count = allocation.extent_count();
    let mut areas = record_areas(luns, &allocation, used.min(count)..count)?;
    let strays = unreported.iter().filter(|(position, _)| *position >= count);
    areas.extend(strays.flat_map(|(_, extent)| luns.records(ExtentRange::one(*extent))).map(|(_, area)| area));
    luns.verify_owner()?;
    areas.iter().try_for_each(Area::zero)?;
    luns.flush()?;
    Ok(SealedVolume {
        added: crate::domain::block::disks::formats::owner_record::runs_at(&allocation, known..used),
        bytes,
    })
}

/// The positions and extents of the volume whose records are in the reserve, by rising position.
fn find_extensions(luns: &Luns, order: &SealVolume) -> Result<Vec<(u32, u32)>, DomainError> {
    let mut found = Vec::new();
    for (run, table) in order.reserve.runs().iter().flat_map(|run| luns.records(*run)) {
        let mut extents = run.extents();
        for chunk in chunks(table) {
            for (block, extent) in chunk.read()?.chunks(RECORD_BYTES as usize).zip(&mut extents) {
                if let Some(record) = OwnerRecord::decode(block).valid()
                    && record.domain == luns.domain()
                    && record.allocation == order.allocation.id
                {
                    found.push((record.position, extent));
                }
            }
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Returns the volume's length. An image that cannot be checked keeps all of its bytes.
fn shorten(
    luns: &Luns,
    volume_context: &VolumeContext,
    allocation: &Allocation,
    kept_bytes: u64,
) -> Result<u64, DomainError> {
    let record = Records::read(luns, allocation)?.verified()?;
    let Some(former_bytes) = record.before_guest else { return Ok(record.bytes) };
    let file =
        ExtentFile::new(luns, volume_context, &MappedVolume { allocation: allocation.clone(), users: 1 }, record);
    let Some((used, end)) = unless_damaged(&file, qcow2::used_ranges(&file, &volume_context.cancel))? else {
        return Ok(record.bytes);
    };
    // A volume that QEMU has not written must keep its length, because its checksum covers that.
    let end = end.max(kept_bytes);
    let bytes = if end > former_bytes { end.next_multiple_of(BLOCK_BYTES as u64) } else { former_bytes };
    let bytes = bytes.min(record.bytes);
    luns.verify_owner()?;
    used.gaps(former_bytes..bytes).into_iter().try_for_each(|gap| file.erase(gap))?;
    file.seal(bytes)?;
    Ok(bytes)
}

/// Zeroes the bytes of a qcow2 volume that are no part of its image, because another program wrote it. The caller flushes.
pub(in crate::domain::block::disks) fn erase_unused(
    file: &ExtentFile,
    volume_context: &VolumeContext,
) -> Result<(), DomainError> {
    let Some(leaked) = unless_damaged(file, qcow2::leaked_clusters(file, &volume_context.cancel))? else {
        return Ok(());
    };
    if leaked >= LOST_TABLE_CLUSTERS {
        tracing::warn!(volume = file.entry(), leaked, "an image that may have lost a table keeps all of its bytes");
        return Ok(());
    }
    let Some((used, _)) = unless_damaged(file, qcow2::used_ranges(file, &volume_context.cancel))? else {
        return Ok(());
    };
    let (bytes, _) = file.bytes_and_allocation()?;
    used.gaps(0..bytes).into_iter().try_for_each(|gap| file.erase(gap))
}

/// `None` if the image is damaged.
fn unless_damaged<T>(file: &ExtentFile, result: Result<T, Qcow2Error>) -> Result<Option<T>, DomainError> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(Qcow2Error::Storage(error)) => Err(error.into()),
        Err(Qcow2Error::Cancelled) => Err(VolumeError::Cancelled.into()),
        Err(error) => {
            tracing::warn!(volume = file.entry(), %error, "a damaged image keeps all bytes of its extents");
            Ok(None)
        }
    }
}
