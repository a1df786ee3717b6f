//! Adds up the space that the steps of a task need of each domain.

use crate::dry_run::PlanShown;
use crate::index::extents::Room;
use crate::plan::disk::relocation;
use crate::plan::tasks::space;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::tasks::Upload;
use crate::tables::txn::Spec;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Demand {
    domains: BTreeMap<DomainId, Usage>,
    /// A shared volume is copied once, however many of its users move.
    copied: BTreeSet<VolumeId>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    bytes: u64,
    /// The highest value of `bytes`, which falls again when an old copy is deleted.
    peak_bytes: u64,
    /// The new volumes and placements that stay.
    volumes: u32,
    marks: u32,
}

impl Usage {
    fn take(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.peak_bytes = self.peak_bytes.max(self.bytes);
    }
}

impl Demand {
    /// Adds a step that the task runs `times` times. `plan` is its dry run.
    pub(super) fn add(&mut self, state: &State, spec: &Spec, plan: &PlanShown, times: u32) {
        if let Spec::MoveDisk { disk, to } | Spec::RelocateDisk { disk, to } = *spec {
            return self.add_move(state, disk, to);
        }
        // A merge frees its space again, and a revert must not fail after its power-off.
        let is_temporary = matches!(spec, Spec::DeleteSnapshot { .. });
        if matches!(spec, Spec::RevertVm { .. }) {
            return;
        }
        for (position, placement) in plan.placements.iter().enumerate() {
            // The source of linked clones gets its new layer only once.
            let times = if position + 1 < plan.placements.len() { 1 } else { times };
            let usage = self.domains.entry(placement.domain).or_default();
            let bytes = placement.reserved_bytes.saturating_mul(times.into());
            usage.take(bytes);
            if is_temporary {
                usage.bytes = usage.bytes.saturating_sub(bytes);
            } else {
                usage.volumes = usage.volumes.saturating_add(times);
                usage.marks = usage.marks.saturating_add(times);
            }
        }
    }

    /// Adds the second copy that an uploaded qcow2 image needs to get another format or its preallocation.
    pub(super) fn add_conversion(&mut self, state: &State, domain: DomainId, upload: &Upload, size: u64) {
        let is_raw = upload.format == Some(Format::Raw);
        if !is_raw && !upload.preallocated {
            return;
        }
        let has_holes = !upload.preallocated && block::layout(state, domain).is_none();
        let usage = self.domains.entry(domain).or_default();
        usage.take(if has_holes { upload.allocated_bytes } else { size });
        usage.bytes = usage.bytes.saturating_sub(upload.allocated_bytes);
    }

    /// Adds the volumes of a disk that the target lacks.
    pub(super) fn add_move(&mut self, state: &State, disk: DiskId, to: DomainId) {
        let Some(row) = state.disks.get(&disk) else { return };
        let Some(marker) = relocation::marker(state, disk, to, VolumeId::default()) else { return };
        let layout = block::layout(state, to);
        let is_within = state.domain_of_disk(disk) == Some(to);
        let closed = block::row(state, to).map(|block| block.closed_extents()).unwrap_or_default();
        let usage = self.domains.entry(to).or_default();
        let mut freed_extents = 0;
        for volume in state.chain(disk).filter(|volume| !marker.links.contains_key(&volume.id)) {
            if !self.copied.insert(volume.id) {
                continue;
            }
            // A LUN has no holes.
            usage.take(match layout {
                Some(layout) => layout.bytes_of(layout.extents_for(volume.file_size).max(1)),
                None => volume.allocated_bytes,
            });
            if !is_within {
                usage.volumes += 1;
            } else if let Some(old) = block::allocation_of(state, row.placement, volume.id)
                && block::users(state, old.id) == 1
            {
                let on_lun: u32 = old.runs.iter().flat_map(|run| closed.within(*run)).map(|run| run.count).sum();
                freed_extents += old.extent_count().saturating_sub(on_lun);
            }
        }
        usage.marks += u32::from(!is_within);
        usage.bytes = usage.bytes.saturating_sub(layout.map_or(0, |layout| layout.bytes_of(freed_extents)));
    }

    /// The most space that the task takes at a time, in all domains.
    pub(super) fn bytes(&self) -> u64 {
        self.domains.values().map(|usage| usage.peak_bytes).fold(0, u64::saturating_add)
    }

    /// # Errors
    /// NO_SPACE.
    pub(super) fn check(&self, state: &State) -> Result<(), Refusal> {
        for (&domain, &Usage { peak_bytes, volumes, marks, .. }) in &self.domains {
            match block::layout(state, domain) {
                Some(layout) => {
                    space::check_room(state, domain, Room { extents: layout.extents_for(peak_bytes), volumes, marks })?;
                }
                None => state.check_space(domain, peak_bytes)?,
            }
        }
        Ok(())
    }
}
