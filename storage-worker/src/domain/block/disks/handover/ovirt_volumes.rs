//! Creates the logical volumes that oVirt needs and sdm does not use, in free extents.

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::checksummed::is_filled_with;
use crate::domain::block::disks::volume_context::VolumeContext;
use crate::domain::block::layout::MIB;
use crate::domain::block::lvm::VolumeGroup;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::ext3_image;
use sdm_host_io::lease::format;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::human::bytes_text;
use sdm_proto::reason::Reason;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

/// The names of the logical volumes, and the sizes that vdsm gives them.
const VOLUMES: [(&str, u64); 4] =
    [("inbox", 16 * MIB), ("outbox", 16 * MIB), ("xleases", 1024 * MIB), ("master", 1024 * MIB)];

/// Adds those that the group lacks, unless oVirt could not use the LUNs anyway. The caller flushes.
pub(super) fn add_ovirt_volumes(
    luns: &Luns,
    volume_context: &VolumeContext,
    group: &mut VolumeGroup,
    used: &BTreeSet<u32>,
) -> Result<(), DomainError> {
    let layout = luns.layout();
    let is_usable = luns.all[0].properties()?.is_device && luns.geometry().sector_bytes() == 512;
    let missing: Vec<_> =
        VOLUMES.into_iter().filter(|(name, _)| is_usable && !group.logical_volumes.contains_key(*name)).collect();
    let needed: u32 = missing.iter().map(|(_, bytes)| layout.extents_for(*bytes)).sum();
    let mut free = (0..layout.extents).filter(|extent| !used.contains(extent));
    if free.clone().take(needed as usize).count() < needed as usize {
        let message =
            format!("a detach needs {} of free space for oVirt's logical volumes", bytes_text(layout.bytes_of(needed)));
        let hint = format!(
            "activate the domain, then delete disks or add space: sdm domain extend {} --device PATH",
            luns.domain()
        );
        return Err(LunError::refused(Reason::NoSpace, message, hint).into());
    }
    for (name, bytes) in missing {
        let extents: Vec<u32> = free.by_ref().take(layout.extents_for(bytes) as usize).collect();
        let areas: Vec<Area> = extents.iter().filter_map(|extent| luns.extent(*extent)).collect();
        for area in &areas {
            volume_context.check_in()?;
            area.zero()?;
        }
        // No extent is smaller than these chunks.
        let write = |offset: u64, chunk: &[u8]| {
            let area = &areas[(offset / layout.extent_bytes) as usize];
            Area::new(&area.lun, area.offset + offset % layout.extent_bytes, MIB).write(chunk)
        };
        if name == "xleases" {
            let index = format::external_leases(luns.geometry(), luns.domain());
            write(index.offset, &index.data)?;
        } else if name == "master" {
            let failed = |error| StorageError::new("format", name, error);
            let image = ext3_image(bytes).map_err(failed)?;
            let mut chunk = vec![0; MIB as usize];
            for offset in (0..bytes).step_by(chunk.len()) {
                image.read_exact_at(&mut chunk, offset).map_err(failed)?;
                if !is_filled_with(&chunk, 0) {
                    write(offset, &chunk)?;
                }
            }
        }
        let mut runs = ExtentSet::default();
        for extent in extents {
            runs.insert(ExtentRange::one(extent));
        }
        let parts: Vec<_> = runs.runs().iter().flat_map(|run| luns.layout.parts_of(*run)).collect();
        group.put(name, &parts, Vec::new());
    }
    Ok(())
}
