//! Adds up the estimates of a task's steps, and follows the peak of each resource.

use crate::dry_run::Terms;
use crate::index::extents::Room;
use crate::plan::disk::snapshot_ids::with_snapshot_volume;
use crate::plan::estimate;
use crate::plan::estimate::Estimate;
use crate::plan::tasks::space;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Format;
use crate::tables::tasks::Upload;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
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
    bytes: Gauge,
    volumes: Gauge,
    marks: Gauge,
}

/// An amount that falls again when an old copy is deleted.
#[derive(Clone, Copy, Default)]
struct Gauge {
    now: u64,
    peak: u64,
}

impl Gauge {
    fn take(&mut self, amount: u64) {
        self.now = self.now.saturating_add(amount);
        self.peak = self.peak.max(self.now);
    }

    fn release(&mut self, amount: u64) {
        self.now = self.now.saturating_sub(amount);
    }
}

impl Demand {
    fn take(&mut self, Estimate { domain, bytes, room }: Estimate, times: u32) {
        let usage = self.domains.entry(domain).or_default();
        usage.bytes.take(bytes.saturating_mul(times.into()));
        usage.volumes.take(u64::from(room.volumes) * u64::from(times));
        usage.marks.take(u64::from(room.marks) * u64::from(times));
    }

    fn release(&mut self, Estimate { domain, bytes, room }: Estimate) {
        let usage = self.domains.entry(domain).or_default();
        usage.bytes.release(bytes);
        usage.volumes.release(room.volumes.into());
        usage.marks.release(room.marks.into());
    }

    /// Adds a step that the task runs `times` times.
    pub(super) fn add(&mut self, state: &State, spec: &Spec, terms: &Terms, times: u32) {
        if let Spec::MoveDisk { disk, to } | Spec::RelocateDisk { disk, to } = *spec {
            return self.add_move(state, spec, disk, to);
        }
        // A revert must not fail after its power-off.
        if matches!(spec, Spec::RevertVm { .. }) {
            return;
        }
        let counted = spec.describe().disk.and_then(|disk| estimate::with_counts(state, disk, &terms.counts));
        let state = counted.as_ref().unwrap_or(state);
        let resolved = with_snapshot_volume(state, spec).ok().flatten();
        let drafts = state.drafts(resolved.as_ref().unwrap_or(spec), terms);
        for (position, draft) in drafts.iter().enumerate() {
            // A merge under a guest takes its space in the stage after the build.
            let Some(estimate) = Estimate::of(state, &at_action(draft)) else { continue };
            // The source of linked clones gets its new layer only once.
            self.take(estimate, if position + 1 < drafts.len() { 1 } else { times });
            if matches!(spec, Spec::DeleteSnapshot { .. }) {
                self.release(estimate);
            }
        }
    }

    /// Adds the second copy that an uploaded qcow2 image needs to get another format or its preallocation.
    pub(super) fn add_conversion(&mut self, state: &State, domain: DomainId, upload: &Upload, size: u64) {
        let is_raw = upload.format == Some(Format::Raw);
        if !is_raw && !upload.preallocated {
            return;
        }
        let is_on_luns = block::layout(state, domain).is_some();
        let room = if is_on_luns { Room { extents: 0, volumes: 1, marks: 1 } } else { Room::default() };
        let bytes = if upload.preallocated || is_on_luns { size } else { upload.allocated_bytes };
        self.take(Estimate { domain, bytes, room }, 1);
        self.release(Estimate { domain, bytes: upload.allocated_bytes, room });
    }

    /// Adds the volumes of a disk that the target lacks. A move under a guest takes as much as that of a stopped disk.
    fn add_move(&mut self, state: &State, spec: &Spec, disk: DiskId, to: DomainId) {
        let Some(row) = state.disks.get(&disk) else { return };
        let draft = Txn { progress: Progress::START, ..state.draft(spec, 0) };
        let Some(marker) = &draft.marker else { return };
        let mut new_volumes = Vec::new();
        for &volume in row.volumes.iter().filter(|volume| !marker.links.contains_key(volume)) {
            if self.copied.insert(volume) {
                new_volumes.push(volume);
            }
        }
        let estimate = Estimate::of_copies(state, &draft, to, &new_volumes);
        self.take(estimate, 1);
        let (Some(block), true) = (block::row(state, to), state.domain_of_disk(disk) == Some(to)) else { return };
        // The old placement frees its slots, and those of its extents that are not on the draining LUN.
        let closed = block.closed_extents();
        let mut freed = Room { marks: 1, ..Room::default() };
        for old in new_volumes.iter().filter_map(|volume| block::allocation_of(state, row.placement, *volume)) {
            if block::users(state, old.id) == 1 {
                let on_lun: u32 = old.runs.iter().flat_map(|run| closed.within(*run)).map(|run| run.count).sum();
                freed = freed.plus(Room { extents: old.extent_count().saturating_sub(on_lun), volumes: 1, marks: 0 });
            }
        }
        self.release(Estimate { domain: to, bytes: block.layout.bytes_of(freed.extents), room: freed });
    }

    /// The most space that the task takes at a time, in all domains.
    pub(super) fn bytes(&self) -> u64 {
        self.domains.values().map(|usage| usage.bytes.peak).fold(0, u64::saturating_add)
    }

    /// # Errors
    /// NO_SPACE.
    pub(super) fn check(&self, state: &State) -> Result<(), Refusal> {
        for (&domain, usage) in &self.domains {
            let count = |gauge: Gauge| u32::try_from(gauge.peak).unwrap_or(u32::MAX);
            let checked = match block::layout(state, domain) {
                Some(layout) => {
                    let extents = layout.extents_for(usage.bytes.peak);
                    space::check_room(
                        state,
                        domain,
                        Room { extents, volumes: count(usage.volumes), marks: count(usage.marks) },
                    )
                }
                None => state.check_space(domain, usage.bytes.peak),
            };
            checked.map_err(|refusal| space::with_holders(state, domain, refusal))?;
        }
        Ok(())
    }
}

fn at_action(draft: &Txn) -> Txn {
    let mut txn = draft.clone();
    if let Some(live) = txn.progress.live_mut() {
        live.stage = live.operation.action();
    }
    txn
}
