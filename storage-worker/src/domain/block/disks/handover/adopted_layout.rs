//! Derives a layout from a volume group. The segments cover its volumes and its free extents, except the few that sdm's
//! tables take. All other logical volumes stay as they are.

use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::MARK_BYTES;
use crate::domain::block::METADATA_BYTES;
use crate::domain::block::RECORD_BYTES;
use crate::domain::block::header::Header;
use crate::domain::block::layout::Layout;
use crate::domain::block::layout::MIB;
use crate::domain::block::layout::Part;
use crate::domain::block::layout::Segment;
use crate::domain::block::luns::require_size;
use crate::domain::block::lvm::VolumeGroup;
use crate::domain::file::is_plain_uuid;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;
use sdm_proto::block;
use sdm_proto::block::ATTACHED_HEADER_OFFSET;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::EXTENT_BYTES_RANGE;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::block::VOLUMES_MAX;
use sdm_proto::human::bytes_text;
use sdm_proto::reason::Reason;
use std::sync::Arc;
use uuid::Uuid;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Free,
    Volume,
    Other,
}

pub(super) fn unsupported(group: &VolumeGroup, why: &str, hint: impl Into<String>) -> LunError {
    let message = format!("the volume group {} cannot be attached: {why}", group.name.escape_debug());
    LunError::refused(Reason::DomainNotSupported, message, hint)
}

/// The first segment of one of oVirt's own logical volumes.
pub(super) fn first_part(group: &VolumeGroup, name: &str) -> Result<Part, LunError> {
    let parts = group.logical_volumes.get(name).and_then(|volume| group.parts(volume));
    let why = || format!("it has no linear logical volume `{name}` on the given LUNs");
    parts.map(|parts| parts[0]).ok_or_else(|| unsupported(group, &why(), "name every LUN of an oVirt data domain"))
}

/// The first LUN must be the one that has `metadata`.
pub(super) fn layout_of(group: &VolumeGroup, domain: Uuid, all: &[Arc<dyn Lun>]) -> Result<Layout, DomainError> {
    let extent_bytes = group.extent_bytes();
    let wholes = (0..all.len()).map(|lun| group.extents_of(lun));
    let is_aligned = wholes.clone().all(|whole| whole.offset.is_multiple_of(DIRECT_ALIGNMENT as u64));
    let is_supported_size = extent_bytes.is_power_of_two() && EXTENT_BYTES_RANGE.contains(&extent_bytes);
    if !is_aligned || !is_supported_size {
        return Err(unsupported(group, "its extents have an unusual size or alignment", MOVE_DISKS).into());
    }
    wholes.clone().try_for_each(|whole| require_size(&*all[whole.lun], whole.end()))?;
    let on_first = |name: &str, bytes_min: u64| match first_part(group, name)? {
        part if part.lun == 0 && part.bytes >= bytes_min => Ok(part),
        part => {
            let from = all[part.lun].path();
            let to = all[0].path();
            let why = format!("its logical volume `{name}` is too small, or not in one piece on the LUN of `metadata`");
            Err(unsupported(group, &why, format!("move it with LVM: pvmove --alloc contiguous -n {name} {from} {to}")))
        }
    };
    let metadata = on_first("metadata", 2 * MIB)?;
    let ids = on_first("ids", MIB)?;
    let leases = on_first("leases", 101 * MIB)?;
    let lease_slots = leases.bytes / MIB - 100;
    let metadata_slots = (metadata.bytes - MIB) / METADATA_BYTES;
    let volume_slots = lease_slots.min(metadata_slots).min(VOLUMES_MAX.into()) as u32;

    let mut space = Space { group, uses: uses_of(group, all.len())?, rest: None };
    let marks = space.take(2 * u64::from(volume_slots) * MARK_BYTES)?;
    let mut tables = Vec::new();
    for whole in wholes.clone() {
        tables.push(space.take(whole.bytes / extent_bytes * RECORD_BYTES)?);
    }
    let mut segments = Vec::new();
    for (lun, (uses, table)) in space.uses.iter().zip(&tables).enumerate() {
        for run in runs(uses, |used| used != Use::Other) {
            segments.push(Segment {
                lun,
                records_lun: Some(table.lun),
                records_offset: table.offset + u64::from(run.first) * RECORD_BYTES,
                data_offset: group.part_of(lun, run).offset,
                extents: run.count,
            });
        }
    }
    let known = |(lun, whole): (&Arc<dyn Lun>, Part)| block::Lun {
        path: lun.path().to_owned(),
        wwid: lun.wwid().to_owned(),
        bytes: whole.end(),
    };
    let layout = Layout {
        domain,
        generation: 1,
        summary: BlockLayout {
            extent_bytes,
            removed: ExtentSet::default(),
            extents: segments.iter().map(|segment| segment.extents).fold(0, u32::saturating_add),
            volume_slots,
            mark_slots: 2 * volume_slots,
            lockspace_offset: ids.offset,
            leases_offset: leases.offset,
            luns: all.iter().zip(wholes).map(known).collect(),
        },
        sector_bytes: all[0].properties()?.sector_bytes,
        extents_offset: group.extents_of(0).offset,
        metadata_offset: metadata.offset,
        header_offset: leases.offset + ATTACHED_HEADER_OFFSET,
        marks_offset: marks.offset,
        marks_lun: marks.lun,
        segments,
        pending: None,
    };
    Header::check_size(&layout)?;
    Ok(layout)
}

pub(super) const MOVE_DISKS: &str = "move its disks to a data domain of version 5 in oVirt; nothing was changed";

/// The use of each extent of each LUN.
fn uses_of(group: &VolumeGroup, luns: usize) -> Result<Vec<Vec<Use>>, LunError> {
    let free = |lun| vec![Use::Free; group.run_of(&group.extents_of(lun)).count as usize];
    let mut uses: Vec<_> = (0..luns).map(free).collect();
    for (name, volume) in &group.logical_volumes {
        let refusal =
            |what: &str| unsupported(group, &format!("the logical volume {} {what}", name.escape_debug()), MOVE_DISKS);
        for part in group.parts(volume).ok_or_else(|| refusal("has a segment that is not linear"))? {
            let run = group.run_of(&part);
            let own = &mut uses[part.lun][run.first as usize..run.end() as usize];
            if own.iter().any(|used| *used != Use::Free) {
                return Err(refusal("overlaps another one"));
            }
            own.fill(if is_plain_uuid(name) { Use::Volume } else { Use::Other });
        }
    }
    Ok(uses)
}

/// The longest runs of adjacent extents whose use is wanted.
fn runs(uses: &[Use], is_wanted: fn(Use) -> bool) -> Vec<ExtentRange> {
    let mut found = Vec::new();
    let mut first = 0;
    for chunk in uses.chunk_by(|a, b| is_wanted(*a) == is_wanted(*b)) {
        let count = chunk.len() as u32;
        if is_wanted(chunk[0]) {
            found.push(ExtentRange { first, count });
        }
        first += count;
    }
    found
}

struct Space<'g> {
    group: &'g VolumeGroup,
    uses: Vec<Vec<Use>>,
    /// What the last table has left of its extents.
    rest: Option<Part>,
}

impl Space<'_> {
    /// Takes adjacent bytes from the free extents.
    fn take(&mut self, bytes: u64) -> Result<Part, LunError> {
        let part = match self.rest.filter(|rest| rest.bytes >= bytes) {
            Some(rest) => rest,
            None => self.take_extents(bytes.div_ceil(self.group.extent_bytes()) as u32)?,
        };
        self.rest = Some(Part { offset: part.offset + bytes, bytes: part.bytes - bytes, ..part });
        Ok(Part { bytes, ..part })
    }

    fn take_extents(&mut self, count: u32) -> Result<Part, LunError> {
        for (lun, uses) in self.uses.iter_mut().enumerate() {
            let found = runs(uses, |used| used == Use::Free).into_iter().find(|run| run.count >= count);
            if let Some(ExtentRange { first, .. }) = found {
                uses[first as usize..][..count as usize].fill(Use::Other);
                return Ok(self.group.part_of(lun, ExtentRange { first, count }));
            }
        }
        let bytes = bytes_text(u64::from(count) * self.group.extent_bytes());
        let message = format!("the volume group has no {bytes} of adjacent free space left for sdm's tables");
        Err(LunError::refused(
            Reason::NoSpace,
            message,
            "delete a disk or extend the domain in oVirt; nothing was changed",
        ))
    }
}
