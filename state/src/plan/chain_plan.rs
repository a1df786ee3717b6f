//! A chain plan describes, layer by layer, the placement that a transaction stage builds. The dry run, the work order
//! and the commit each derive it from the catalog under the transaction's locks, so it is never stored.

use super::increments;
use crate::immediate_operations;
use crate::plan::disk::commits::commit_of;
use crate::plan::disk::flatten::flattened;
use crate::plan::disk::relocation;
use crate::plan::vm::definitions::revert_target;
use crate::special_operations;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::RAW_BLOCK_BYTES;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::txn::Inheritance;
use crate::tables::txn::Marker;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::Stages;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;

/// A qcow2 image has whole sectors.
pub(crate) const SECTOR_BYTES: u64 = 512;

/// Upper bound of fixed qcow2 overhead: the header, L1 table and refcounts of the largest disk.
pub(crate) const QCOW2_FIXED_BYTES: u64 = 1 << 20;

/// Divisor for qcow2 overhead that grows with data (L2 tables, refcount blocks): 10 bytes per 64 KiB, rounded up.
pub(crate) const QCOW2_SHARE: u64 = 4096;

/// A placement that is to be built.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ChainPlan {
    pub disk: DiskId,
    pub name: Name,
    pub description: String,
    /// Whether all volumes are read-only.
    pub template: bool,
    pub target: DomainId,
    pub source: Option<Source>,
    /// The chain, root first.
    pub layers: Vec<Layer>,
}

/// The placement that another one is built from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Source {
    pub domain: DomainId,
    pub placement: PlacementId,
    pub volumes: Vec<Volume>,
}

impl Source {
    pub(super) fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.id == id)
    }
}

impl ChainPlan {
    /// The estimated space that the build needs on the target file system.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.layers.iter().map(|layer| self.layer_bytes(layer, true)).fold(0, u64::saturating_add)
    }

    /// The bytes that the build copies.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.layers.iter().map(|layer| self.layer_bytes(layer, false)).fold(0, u64::saturating_add)
    }

    fn layer_bytes(&self, layer: &Layer, reserve: bool) -> u64 {
        let row = &layer.volume;
        let source = |id: &VolumeId| self.source.as_ref().and_then(|source| source.volume(*id));
        let data = match &layer.from {
            LayerSource::Link | LayerSource::LinkCopy(_) => return 0,
            LayerSource::Fresh if row.preallocated => row.virtual_size,
            LayerSource::Fresh => return 0,
            LayerSource::Bytes(id) => {
                return source(id).map_or(0, |v| if reserve { v.allocated_bytes } else { v.file_size });
            }
            LayerSource::Changes { bytes, .. } | LayerSource::Received { bytes } => *bytes,
            LayerSource::Flatten(ids) => {
                let allocated = ids.iter().filter_map(source).map(|volume| volume.allocated_bytes);
                allocated.fold(0, u64::saturating_add).min(row.virtual_size)
            }
        };
        let held = if row.preallocated { row.virtual_size } else { data };
        match row.format {
            _ if !reserve => data,
            Format::Raw => held,
            Format::Qcow2 => held.saturating_add(held / QCOW2_SHARE).saturating_add(QCOW2_FIXED_BYTES),
        }
    }
}

/// Rounds `bytes` to a valid size for the format.
pub(crate) fn size_for(format: Format, bytes: u64) -> u64 {
    match format {
        Format::Raw => bytes,
        Format::Qcow2 => bytes.checked_next_multiple_of(RAW_BLOCK_BYTES).unwrap_or(bytes),
    }
}

/// A volume that is to show the guest what `from` shows. Only a raw file is padded, so a qcow2 size needs no rounding.
pub(crate) fn derived_volume(txn: &Txn, id: VolumeId, disk: DiskId, format: Format, from: &Volume) -> Volume {
    let overwritten = from.overwritten && id == from.id;
    let row = Volume { overwritten, ..planned_volume(id, disk, format, from.virtual_size) };
    let is_exact = txn.inheritance.is_some() && from.format == Format::Qcow2;
    if is_exact { Volume { virtual_size: from.virtual_size, ..row } } else { row }
}

/// How a transaction that begins now derives its volumes.
pub(crate) fn inheritance(state: &State, spec: &Spec) -> Option<Inheritance> {
    (spec.describe().derives_volumes && !state.is_level_7()).then_some(Inheritance::Full)
}

/// The parent of the source's leaf, if the operation clones a disk whose leaf is unwritten. The clone can share that
/// parent, and the source needs no new layer.
pub(crate) fn unwritten_base(state: &State, spec: &Spec) -> Option<VolumeId> {
    let Spec::CloneLinked { disk, snapshot: None, .. } = spec else { return None };
    state.chain(*disk).last().filter(|leaf| leaf.unwritten)?.parent
}

/// A layer that hard-links the volume's existing file.
pub(crate) fn linked(volume: &Volume) -> Layer {
    Layer { volume: volume.clone(), from: LayerSource::Link }
}

/// A volume that is still to be made.
fn planned_volume(id: VolumeId, disk: DiskId, format: Format, virtual_size: u64) -> Volume {
    Volume::new(id, disk, format, size_for(format, virtual_size))
}

/// A snapshot that the transaction creates now.
pub(super) fn new_snapshot(state: &State, txn: &Txn, name: &Name) -> Snapshot {
    Snapshot {
        id: None,
        name: name.clone(),
        description: String::new(),
        created_ms: state.meta.clock_ms,
        created_unix_ms: txn.began_unix_ms,
        txn: txn.id,
        frozen: None,
        origin: None,
        exports: Vec::new(),
    }
}

/// The new leaf over a chain.
pub(super) fn leaf_over(txn: &Txn, chain: &[Volume], id: VolumeId, disk: DiskId) -> Option<Layer> {
    let parent = chain.last()?;
    let row = derived_volume(txn, id, disk, Format::Qcow2, parent);
    Some(Layer { volume: Volume { parent: Some(parent.id), ..row }, from: LayerSource::Fresh })
}

/// The chain up to and including `volume`, or the full chain if `volume` is `None`.
fn up_to(mut chain: Vec<Volume>, volume: Option<VolumeId>) -> Option<Vec<Volume>> {
    if let Some(volume) = volume {
        let at = chain.iter().position(|row| row.id == volume)?;
        chain.truncate(at + 1);
    }
    Some(chain)
}

impl State {
    /// The chain of the disk, or of one of its snapshots, root first.
    pub(crate) fn seen_chain(&self, disk: DiskId, snapshot: Option<VolumeId>) -> Vec<&Volume> {
        let mut chain: Vec<&Volume> = self.chain(disk).collect();
        if let Some(at) = snapshot.and_then(|volume| chain.iter().position(|row| row.id == volume)) {
            chain.truncate(at + 1);
        }
        chain
    }

    /// The format of the image that an export builds, or `None` if it sends a volume's file unchanged.
    pub(crate) fn export_conversion(
        &self,
        disk: DiskId,
        snapshot: Option<VolumeId>,
        wanted: Option<Format>,
    ) -> Option<Format> {
        match &self.seen_chain(disk, snapshot)[..] {
            [one] => wanted.filter(|wanted| *wanted != one.format),
            _ => Some(wanted.unwrap_or(Format::Raw)),
        }
    }

    /// The bytes that an export goes through: the volume's file, or the guest's address space.
    pub(crate) fn exported_bytes(&self, disk: DiskId, snapshot: Option<VolumeId>, format: Option<Format>) -> u64 {
        let is_converted = self.export_conversion(disk, snapshot, format).is_some();
        self.seen_chain(disk, snapshot)
            .last()
            .map_or(0, |row| if is_converted { row.virtual_size } else { row.file_size })
    }

    /// A disk's volumes, root first. None if one is missing, so that nothing is built from a partial chain.
    pub(crate) fn whole_chain(&self, disk: &Disk) -> Option<Vec<Volume>> {
        disk.volumes.iter().map(|id| self.volumes.get(id).cloned()).collect()
    }

    pub(super) fn source_of(&self, disk: &Disk) -> Option<Source> {
        let domain = self.domain_of(disk)?.id;
        Some(Source { domain, placement: disk.placement, volumes: self.whole_chain(disk)? })
    }

    /// Stages of an operation; each builds one placement.
    pub(crate) fn stages(&self, spec: &Spec) -> u32 {
        let description = spec.describe();
        let is_template = || description.disk.and_then(|disk| self.disks.get(&disk)).is_some_and(|disk| disk.template);
        match description.stages {
            Stages::One => 1,
            Stages::PerDisk(disks) => u32::try_from(disks).unwrap_or(u32::MAX),
            Stages::FreezeThenClone if is_template() || unwritten_base(self, spec).is_some() => 1,
            Stages::FreezeThenClone | Stages::MergeThenRelink => 2,
        }
    }

    /// The marker of a stage, with new ids. The entry's index keeps them unique even if a pruned request id is reused.
    pub(crate) fn marker(&self, id: TxnId, spec: &Spec, stage: u32) -> Option<Marker> {
        let index = self.meta.applied_index.to_be_bytes();
        let parts: [&[u8]; 3] = [self.meta.cluster_id.as_ref().map_or(&[], |id| id.bytes()), id.bytes(), &index];
        let new_disk = DiskId::derive("disk", &parts);
        let new_volume = VolumeId::derive("volume", &parts);
        let chain = |disk: &DiskId| self.disks.get(disk).map(|disk| disk.volumes.clone()).unwrap_or_default();
        let with_leaf = |mut volumes: Vec<VolumeId>, last: Option<&VolumeId>| {
            if let Some(at) = last.and_then(|last| volumes.iter().position(|id| id == last)) {
                volumes.truncate(at + 1);
            }
            volumes.push(new_volume);
            volumes
        };
        let (disk, volumes) = match spec {
            Spec::CreateDisk { .. } | Spec::ImportDisk { .. } | Spec::CopyDisk { .. } => (new_disk, vec![new_volume]),
            Spec::ExportDisk { disk } | Spec::MoveDisk { disk, .. } | Spec::ConvertDisk { disk, .. } => {
                (*disk, chain(disk))
            }
            Spec::RelocateDisk { disk, to } => return relocation::marker(self, *disk, *to, new_volume),
            // The exported volume, or the top of the exported chain.
            Spec::ExportChain { disk, snapshot, .. } => {
                (*disk, self.seen_chain(*disk, *snapshot).last().map(|row| row.id).into_iter().collect())
            }
            Spec::AcceptVolume { disk, volume } | Spec::VerifyVolume { disk, volume } => (*disk, vec![*volume]),
            Spec::FlattenDisk { disk } => (*disk, self.flattened_ids(*disk, &parts)),
            Spec::ResizeDisk { disk, .. } => (*disk, chain(disk).last().copied().into_iter().collect()),
            Spec::CreateSnapshot { disk, .. } => (*disk, with_leaf(chain(disk), None)),
            Spec::SnapshotDisks { disks, .. } => {
                let disk = disks.get(stage as usize)?;
                (*disk, with_leaf(chain(disk), None))
            }
            Spec::ImportIncrement { disk, .. } => (*disk, increments::appended_ids(self, Some(*disk), None, &parts)),
            Spec::AddPoint { copies, .. } => {
                let copy = copies.get(stage as usize)?;
                (
                    copy.target.unwrap_or(new_disk),
                    increments::appended_ids(self, copy.target, copy.sound_layers, &parts),
                )
            }
            Spec::DeleteSnapshot { disk, volume, in_place: true } if stage == 0 => {
                (*disk, self.child_in_chain(*disk, *volume).map(|row| row.id).into_iter().collect())
            }
            Spec::DeleteSnapshot { disk, volume, .. } => {
                (*disk, chain(disk).into_iter().filter(|id| id != volume).collect())
            }
            Spec::RevertVm { disks, snapshots, .. } => {
                let (disk, volume) = revert_target(self, disks, snapshots, stage)?;
                (disk, with_leaf(chain(&disk), Some(&volume.id)))
            }
            Spec::RevertSnapshot { disk, volume, .. } => (*disk, with_leaf(chain(disk), Some(volume))),
            Spec::CloneLinked { disk, .. } if stage + 1 < self.stages(spec) => (*disk, with_leaf(chain(disk), None)),
            Spec::CloneLinked { disk, snapshot, .. } => {
                (new_disk, with_leaf(chain(disk), snapshot.or(unwritten_base(self, spec)).as_ref()))
            }
            Spec::CreateDomain { .. }
            | Spec::Domain(_)
            | Spec::Vm(_)
            | Spec::SnapshotVm { .. }
            | Spec::RenewAnchors { .. }
            | Spec::Noop { .. }
            | immediate_operations!() => return None,
        };
        Some(Marker::new(disk, volumes))
    }

    /// The placement that the current stage builds layer by layer, if any.
    pub(crate) fn chain_plan(&self, txn: &Txn) -> Option<ChainPlan> {
        let marker = txn.marker.as_ref()?;
        if txn.live().is_some() {
            return super::vm::live::chain_plan(self, txn, marker);
        }
        if let Spec::RelocateDisk { to, .. } = txn.spec {
            return relocation::chain_plan(self, marker, to);
        }
        let new_volume = *marker.volumes.last()?;
        match &txn.spec {
            Spec::CreateDisk { name, domain, size, format, preallocated, description } => {
                let row = planned_volume(new_volume, marker.disk?, *format, *size);
                Some(ChainPlan {
                    disk: marker.disk?,
                    name: name.clone(),
                    description: description.clone(),
                    template: false,
                    target: *domain,
                    source: None,
                    layers: vec![Layer {
                        volume: Volume { preallocated: *preallocated, ..row },
                        from: LayerSource::Fresh,
                    }],
                })
            }
            Spec::CopyDisk { .. } => self.chain_plan_of_copy(txn, marker.disk?, new_volume),
            Spec::CloneLinked { disk, snapshot, name, description } => {
                let source = self.disks.get(disk)?;
                if txn.stage() + 1 < self.stages(&txn.spec) {
                    return self.with_new_leaf(txn, source, None, new_volume);
                }
                let clone = Disk {
                    id: marker.disk?,
                    name: name.clone(),
                    description: description.clone(),
                    template: false,
                    ..source.clone()
                };
                let placed = self.source_of(source)?;
                self.built_over(txn, &clone, placed, snapshot.or(unwritten_base(self, &txn.spec)), new_volume)
            }
            Spec::ConvertDisk { disk, format, preallocated } => {
                let disk = self.disks.get(disk)?;
                let source = self.source_of(disk)?;
                let [old] = &source.volumes[..] else { return None };
                let volume = Volume {
                    preallocated: *preallocated,
                    snapshot: old.snapshot.clone(),
                    ..derived_volume(txn, old.id, old.disk, *format, old)
                };
                let layers = vec![Layer { volume, from: LayerSource::Flatten(vec![old.id]) }];
                Some(of_disk(disk, source, layers))
            }
            // A disk that is already flat needs no build.
            Spec::FlattenDisk { disk } if !self.flattens_nothing(txn) => {
                let disk = self.disks.get(disk)?;
                let source = self.source_of(disk)?;
                let layers = flattened(txn, disk, &source.volumes, marker)?;
                Some(of_disk(disk, source, layers))
            }
            Spec::CreateSnapshot { disk, name, description } => {
                self.chain_plan_of_snapshot(txn, self.disks.get(disk)?, name, description, new_volume)
            }
            Spec::SnapshotDisks { name, description, .. } => {
                self.chain_plan_of_snapshot(txn, self.disks.get(&marker.disk?)?, name, description, new_volume)
            }
            Spec::ImportIncrement { increment, allocated_bytes, .. } => {
                increments::import_chain_plan(self, txn, marker, increment, *allocated_bytes)
            }
            Spec::AddPoint { domain, point, .. } => increments::point_chain_plan(self, txn, marker, *domain, point),
            Spec::DeleteSnapshot { disk, volume, .. } => chain_plan_of_merge(self, txn, *disk, *volume),
            Spec::RevertVm { disks, snapshots, .. } => {
                let (disk, volume) = revert_target(self, disks, snapshots, txn.stage())?;
                let disk = self.disks.get(&disk)?;
                self.built_over(txn, disk, self.source_of(disk)?, Some(volume.id), new_volume)
            }
            Spec::RevertSnapshot { disk, volume, .. } => {
                let disk = self.disks.get(disk)?;
                self.built_over(txn, disk, self.source_of(disk)?, Some(*volume), new_volume)
            }
            Spec::FlattenDisk { .. }
            | Spec::SnapshotVm { .. }
            | Spec::RenewAnchors { .. }
            | special_operations!()
            | immediate_operations!() => None,
        }
    }

    pub(super) fn chain_plan_of_snapshot(
        &self,
        txn: &Txn,
        disk: &Disk,
        name: &Name,
        description: &str,
        leaf: VolumeId,
    ) -> Option<ChainPlan> {
        let snapshot = Snapshot {
            description: description.to_owned(),
            frozen: if self.meta.feature_level >= LEVEL_9 { txn.live().map(|live| live.frozen) } else { None },
            ..new_snapshot(self, txn, name)
        };
        self.with_new_leaf(txn, disk, Some(snapshot), leaf)
    }

    /// Freezes the disk's chain and adds a new leaf.
    fn with_new_leaf(&self, txn: &Txn, disk: &Disk, snapshot: Option<Snapshot>, leaf: VolumeId) -> Option<ChainPlan> {
        let mut chain_plan = self.built_over(txn, disk, self.source_of(disk)?, None, leaf)?;
        if snapshot.is_some() {
            let frozen = chain_plan.layers.iter_mut().rev().nth(1)?;
            frozen.volume.snapshot = snapshot;
        }
        Some(chain_plan)
    }

    /// A disk that shares the source chain up to `last` and has a new leaf on top.
    fn built_over(
        &self,
        txn: &Txn,
        disk: &Disk,
        source: Source,
        last: Option<VolumeId>,
        leaf: VolumeId,
    ) -> Option<ChainPlan> {
        let chain = up_to(source.volumes.clone(), last)?;
        let mut layers: Vec<Layer> = chain.iter().map(linked).collect();
        layers.push(leaf_over(txn, &chain, leaf, disk.id)?);
        Some(of_disk(disk, source, layers))
    }

    fn chain_plan_of_copy(&self, txn: &Txn, new_disk: DiskId, new_volume: VolumeId) -> Option<ChainPlan> {
        let Spec::CopyDisk { disk, snapshot, name, description, to, format, preallocated, template, .. } = &txn.spec
        else {
            return None;
        };
        let source = self.source_of(self.disks.get(disk)?)?;
        let chain = up_to(source.volumes.clone(), *snapshot)?;
        let seen = chain.last()?;
        let format = format.unwrap_or(seen.format);
        // A single volume in the requested form is copied byte for byte, which preserves format-specific data.
        let as_it_is = chain.len() == 1 && seen.format == format && (seen.preallocated || !*preallocated);
        let from = if as_it_is {
            LayerSource::Bytes(seen.id)
        } else {
            LayerSource::Flatten(chain.iter().map(|row| row.id).collect())
        };
        let row = derived_volume(txn, new_volume, new_disk, format, seen);
        Some(ChainPlan {
            disk: new_disk,
            name: name.clone(),
            description: description.clone(),
            template: *template,
            target: *to,
            layers: vec![Layer { volume: Volume { preallocated: *preallocated, ..row }, from }],
            source: Some(source),
        })
    }
}

pub(super) fn of_disk(disk: &Disk, source: Source, layers: Vec<Layer>) -> ChainPlan {
    ChainPlan {
        disk: disk.id,
        name: disk.name.clone(),
        description: disk.description.clone(),
        template: disk.template,
        target: source.domain,
        layers,
        source: Some(source),
    }
}

/// The placement that the current stage builds when a stopped disk's snapshot is deleted.
fn chain_plan_of_merge(state: &State, txn: &Txn, disk: DiskId, volume: VolumeId) -> Option<ChainPlan> {
    if txn.merge_stage() == Some(MergeStage::Write) {
        return None;
    }
    let disk = state.disks.get(&disk)?;
    let source = state.source_of(disk)?;
    let layers = match txn.merge_method()? {
        MergeMethod::Copy => merged(txn, &source.volumes, volume)?,
        MergeMethod::CopyUp => left_out(&source.volumes, volume)?,
        MergeMethod::CommitDown => commit_of(state, txn)?.layers(state),
        MergeMethod::LivePull | MergeMethod::LiveCommit | MergeMethod::LiveCommitLeaves => return None,
    };
    Some(of_disk(disk, source, layers))
}

/// The chain with a volume merged into its child. The child keeps its id and virtual size, so the layers above stay
/// valid. At the root, the result is again what the disk was before its first snapshot: raw, preallocated or both.
fn merged(txn: &Txn, chain: &[Volume], gone: VolumeId) -> Option<Vec<Layer>> {
    let at = chain.iter().position(|row| row.id == gone)?;
    let base = chain.get(at)?;
    let child = chain.get(at + 1)?;
    let inheritance = if base.disk == child.disk { txn.inheritance } else { None };
    // Padding a raw file would change the size that the guest sees.
    let is_raw = inheritance == Some(Inheritance::Full)
        && base.format == Format::Raw
        && child.virtual_size.is_multiple_of(RAW_BLOCK_BYTES);
    let rewritten = |row: &Volume, format| Volume {
        parent: row.parent,
        legal: row.legal,
        illegal_mark: row.illegal_mark.clone(),
        snapshot: row.snapshot.clone(),
        pending_merge: row.pending_merge.clone(),
        ..derived_volume(txn, row.id, row.disk, format, row)
    };
    let volume = Volume {
        parent: base.parent,
        preallocated: inheritance.is_some() && base.preallocated,
        ..rewritten(child, if is_raw { Format::Raw } else { child.format })
    };
    let mut layers: Vec<Layer> = chain.iter().take(at).map(linked).collect();
    layers.push(Layer { volume, from: LayerSource::Flatten(vec![base.id, child.id]) });
    let mut above = chain.iter().skip(at + 2);
    // A header records its backing file's format, and the old placement still needs the old header.
    if is_raw && let Some(next) = above.next() {
        layers.push(Layer { volume: rewritten(next, next.format), from: LayerSource::Flatten(vec![next.id]) });
    }
    layers.extend(above.map(linked));
    Some(layers)
}

/// The chain without a volume that was already merged into its child. The child takes over its parent.
fn left_out(chain: &[Volume], gone: VolumeId) -> Option<Vec<Layer>> {
    let at = chain.iter().position(|row| row.id == gone)?;
    let base = chain.get(at)?;
    let child = chain.get(at + 1)?;
    let child = Volume { parent: base.parent, ..child.clone() };
    let below = chain.iter().take(at).map(linked);
    let above = chain.iter().skip(at + 2).map(linked);
    Some(below.chain(std::iter::once(linked(&child))).chain(above).collect())
}

/// A volume of a placement that is to be built.
#[derive(Clone, Debug, PartialEq)]
pub struct Layer {
    /// The planned row. Unknown sizes are 0.
    pub volume: Volume,
    pub from: LayerSource,
}

/// Where a layer's bytes come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LayerSource {
    /// A hard link of the same volume in the source placement.
    Link,
    /// A hard link of the same volume in this placement, which another disk has in the target domain.
    LinkCopy(PlacementId),
    /// A new, empty layer on top of the previous one.
    Fresh,
    /// The bytes of this volume's file in the source placement.
    Bytes(VolumeId),
    /// The merged guest data of these source volumes, base first, on top of the previous layer.
    Flatten(Vec<VolumeId>),
    /// What a snapshot of a disk in `domain` has that the previous layer lacks. `bytes` is an estimate.
    Changes { domain: DomainId, bytes: u64 },
    /// The increment that a client sends.
    Received { bytes: u64 },
}
