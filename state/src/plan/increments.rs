//! Plans the layers that pass between disks: the increments of exports and imports, and the points of replicas.
//!
//! A base is found only by its snapshot's id. A name can be used again, and a volume can get other data.

use crate::plan::conditions::Use;
use crate::plan::conditions::usable_disk;
use crate::state::replicas::replicas_of;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::ExportForm;
use sdm_proto::order::FileHash;
use sdm_proto::order::Increment;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

use super::Plan;
use super::chain_plan::ChainPlan;
use super::chain_plan::Layer;
use super::chain_plan::LayerSource;
use super::chain_plan::SECTOR_BYTES;
use super::chain_plan::leaf_over;
use super::chain_plan::linked;
use super::chain_plan::new_snapshot;
use super::chain_plan::of_disk;
use super::chain_plan::size_for;
use super::disk::snapshots::own_locks;
use super::disk_label;
use super::domain::block_space::data_bytes;
use super::plan;
use super::replicas::anchors::base_layers;
use super::replicas::shared_anchors::placement_of;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CommittedLeaf;
use crate::tables::replicas::KeptLeaf;
use crate::tables::replicas::LeafPlace;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::txn::Marker;
use crate::tables::txn::PartialExport;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;

/// QEMU's limit for the name of a backing file.
const BACKING_BYTES_MAX: usize = 1023;

/// The number of the disk's volumes up to and including the snapshot with this id.
pub(crate) fn layers_up_to(state: &State, disk: DiskId, snapshot: VolumeId) -> Option<usize> {
    state.chain(disk).position(|row| row.snapshot_id() == Some(snapshot)).map(|at| at + 1)
}

/// The form in which the worker sends the chain up to the volume `top`.
pub(crate) fn export_form(
    state: &State,
    disk: DiskId,
    top: Option<VolumeId>,
    form: Option<&PartialExport>,
) -> Result<Option<ExportForm>, Refusal> {
    let Some(form) = form else { return Ok(None) };
    let row = state.known_disk(disk)?.0;
    let chain = state.seen_chain(disk, top);
    let not_earlier = || {
        let message = format!("--since must name a snapshot of disk {} that is older than the exported one", row.name);
        Refusal::new(Class::Precondition, Reason::WrongBase, message).hint(format!("sdm snapshot list {}", row.name))
    };
    let count = |since| layers_up_to(state, disk, since).filter(|count| *count < chain.len()).ok_or_else(not_earlier);
    let (since, backing, backing_format) = match form {
        PartialExport::Ranges { since } => {
            return Ok(Some(ExportForm::Ranges { base_layers: since.map_or(Ok(0), count)? }));
        }
        PartialExport::Increment { since, backing, backing_format } => (*since, backing, *backing_format),
    };
    if backing.len() > BACKING_BYTES_MAX || backing.chars().any(char::is_control) {
        let message = format!("the backing file's name must be one line of at most {BACKING_BYTES_MAX} bytes");
        return Err(Refusal::new(Class::Invalid, Reason::BadPath, message).hint("give another --backing"));
    }
    let base_layers = count(since)?;
    let base = chain.get(base_layers - 1).and_then(|row| row.snapshot.as_ref()).ok_or_else(not_earlier)?;
    let Some((top, snapshot)) = chain.last().and_then(|top| Some((top, top.snapshot.as_ref()?))) else {
        let hint = format!("take a snapshot with `sdm snapshot create {} NAME`, then add --snapshot NAME", row.name);
        return Err(
            Refusal::new(Class::Precondition, Reason::NotASnapshot, "an increment must end at a snapshot").hint(hint)
        );
    };
    let increment = Increment {
        base_id: since,
        base_name: base.name.clone(),
        base_digests: base.exports.iter().copied().map(FileHash).collect(),
        snapshot_id: snapshot.id.unwrap_or(top.id),
        snapshot_name: snapshot.name.clone(),
        virtual_size: top.virtual_size,
    };
    let backing =
        if backing.is_empty() { format!("{}.{}", base.name, backing_format.as_str()) } else { backing.clone() };
    Ok(Some(ExportForm::Increment { base_layers, backing, backing_format, increment }))
}

/// The volumes that a new layer is put on: the frozen ones, or the only one.
fn kept_volumes(disk: &Disk) -> &[VolumeId] {
    match disk.volumes.split_last() {
        Some((_leaf, frozen)) if !frozen.is_empty() => frozen,
        Some(_) | None => &disk.volumes,
    }
}

/// The volume that a new layer is put on.
pub(crate) fn base_of<'s>(state: &'s State, disk: &Disk) -> Option<&'s Volume> {
    state.volumes.get(kept_volumes(disk).last()?)
}

/// The ids of a disk's volumes after a layer and a new leaf were added. A repair keeps only `sound_layers` of the old ones.
/// New ids derive from `parts`.
pub(super) fn appended_ids(
    state: &State,
    disk: Option<DiskId>,
    sound_layers: Option<usize>,
    parts: &[&[u8]],
) -> Vec<VolumeId> {
    let kept = disk.and_then(|id| state.disks.get(&id)).map(kept_volumes).unwrap_or_default();
    kept.iter()
        .copied()
        .take(sound_layers.unwrap_or(usize::MAX))
        .chain(["volume", "leaf"].map(|purpose| VolumeId::derive(purpose, parts)))
        .collect()
}

/// Only a worker can tell whether the leaf is still empty, so it checks that.
pub(super) fn plan_import(state: &State, disk: DiskId, increment: &Increment) -> Result<Plan, Refusal> {
    let (disk, domain) = usable_disk(state, disk, Use::ApplyIncrement)?;
    let name = &disk.name;
    let Increment { base_id, base_name, snapshot_name, .. } = increment;
    refuse_unconfirmed(state, disk, state.chain(disk.id))?;
    state.check_size(increment.virtual_size)?;
    let holds_base = |row: &Volume| {
        row.snapshot_id() == Some(*base_id) || row.snapshot.as_ref().is_some_and(|own| own.origin == Some(*base_id))
    };
    let is_imported = |row: &Volume| {
        disk.volumes.len() == 1 && row.digest.is_some_and(|digest| increment.base_digests.contains(&FileHash(digest)))
    };
    let Some(base) = base_of(state, disk).filter(|row| holds_base(row) || is_imported(row)) else {
        let found = match base_of(state, disk) {
            Some(row) if disk.volumes.len() > 1 => {
                format!("ends with {}, which is another one", state.snapshot_word(disk, row.id))
            }
            Some(_) | None => "is not an unchanged import of that snapshot".to_owned(),
        };
        let hint = match state.chain(disk.id).find(|row| holds_base(row)) {
            Some(row) => format!("apply the next increment instead, or discard the later data: sdm snapshot revert {name} {} --discard-newer", state.snapshot_named_or_id(disk, row.id)),
            None => "apply the increments in their order, to a disk that was imported from a whole export of the first base; that export must be made before the first increment".to_owned(),
        };
        let hint = match replicas_of(state, disk.id).find(|replica| replica.policy.anchor) {
            Some(replica) => format!(
                "{hint}; if the anchor of replica {0} is in the way, run `sdm replica set {0} --no-anchor` and sync it",
                replica.name
            ),
            None => hint,
        };
        let message = format!("the increment applies to snapshot {base_name} ({base_id}), but disk {name} {found}");
        return Err(Refusal::new(Class::Precondition, Reason::WrongBase, message).hint(hint));
    };
    if increment.virtual_size < base.virtual_size
        || !increment.virtual_size.is_multiple_of(SECTOR_BYTES)
        || base_name == snapshot_name
    {
        let message = format!("the header of the increment does not fit its base {base_name}");
        return Err(Refusal::new(Class::Invalid, Reason::IncrementInvalid, message).hint("export the increment again"));
    }
    if state.snapshot_named(disk, snapshot_name).is_some() {
        let message = format!("disk {name} already has a snapshot {snapshot_name}");
        return Err(Refusal::new(Class::Conflict, Reason::SnapshotExists, message)
            .hint(format!("sdm snapshot delete {name} {snapshot_name}")));
    }
    state.refuse_long_chain(disk, kept_volumes(disk).len() + 2 - disk.volumes.len())?;
    let summary = format!("import snapshot {snapshot_name} onto disk {name} in {}", domain.name);
    Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
}

/// Links of the marker's old volumes, a new snapshot, and a new leaf.
fn appended(
    state: &State,
    txn: &Txn,
    marker: &Marker,
    snapshot: Snapshot,
    size: u64,
    from: LayerSource,
) -> Option<Vec<Layer>> {
    let [kept @ .., id, leaf] = &marker.volumes[..] else { return None };
    let disk = marker.disk?;
    let mut layers = kept.iter().map(|id| state.volumes.get(id).map(linked)).collect::<Option<Vec<_>>>()?;
    // A revert can shrink a source, but a layer cannot be smaller than its parent. The end then reads as zeros.
    let size = size.max(layers.last().map_or(0, |parent| parent.volume.virtual_size));
    let volume = Volume {
        parent: kept.last().copied(),
        snapshot: Some(snapshot),
        ..Volume::new(*id, disk, Format::Qcow2, size)
    };
    let leaf = leaf_over(txn, std::slice::from_ref(&volume), *leaf, disk)?;
    layers.extend([Layer { volume, from }, leaf]);
    Some(layers)
}

pub(super) fn import_chain_plan(
    state: &State,
    txn: &Txn,
    marker: &Marker,
    increment: &Increment,
    bytes: u64,
) -> Option<ChainPlan> {
    let disk = state.disks.get(&marker.disk?)?;
    let snapshot = |name, origin| Snapshot { origin: Some(origin), ..new_snapshot(state, txn, name) };
    let new = snapshot(&increment.snapshot_name, increment.snapshot_id);
    let mut layers = appended(state, txn, marker, new, increment.virtual_size, LayerSource::Received { bytes })?;
    if let (Spec::ImportIncrement { file_size, .. }, [.., received, _]) = (&txn.spec, &mut layers[..]) {
        received.volume.file_size = *file_size;
    }
    if disk.volumes.len() == 1 {
        layers.first_mut()?.volume.snapshot = Some(snapshot(&increment.base_name, increment.base_id));
    }
    Some(of_disk(disk, state.source_of(disk)?, layers))
}

/// What the current stage copies, if the transaction adds a point.
pub(crate) fn current_copy(txn: &Txn) -> Option<&PointCopy> {
    if let Spec::AddPoint { copies, .. } = &txn.spec { copies.get(txn.stage() as usize) } else { None }
}

/// What a point is read from.
pub(crate) struct CopiedChain<'s> {
    pub placement: PlacementId,
    /// They show the data of the source's snapshot.
    pub volumes: Vec<&'s Volume>,
    /// How many of them hold nothing that the target lacks. 0 if that is unknown.
    pub base_layers: usize,
    /// The old leaves that have the earlier changes, oldest first.
    pub kept_leaves: Vec<(PlacementId, &'s Volume)>,
}

/// `None` if a snapshot or an old leaf is gone.
pub(crate) fn copied_chain<'s>(state: &'s State, copy: &'s PointCopy) -> Option<CopiedChain<'s>> {
    let length = layers_up_to(state, copy.source, copy.snapshot)?;
    let mut volumes: Vec<&Volume> = state.chain(copy.source).take(length).collect();
    let located = |leaf: &'s KeptLeaf| Some((placement_of(state, copy.source, leaf)?, &leaf.row));
    let kept_leaves = copy.kept_leaves.iter().map(located).collect::<Option<_>>()?;
    let base_layers = match (copy.committed_leaf.as_deref(), copy.since) {
        (Some(CommittedLeaf { row, place: LeafPlace::Garbage(garbage), .. }), _) => {
            volumes.push(row);
            let placement = replaced_placement(state, copy.source, *garbage, &volumes)?;
            return Some(CopiedChain { placement, volumes, base_layers: length, kept_leaves });
        }
        (Some(leaf), _) => base_layers(state, copy.source, leaf)?,
        (None, Some(since)) => layers_up_to(state, copy.source, since)?,
        (None, None) => 0,
    };
    (base_layers < length).then_some(CopiedChain {
        placement: state.disks.get(&copy.source)?.placement,
        volumes,
        base_layers,
        kept_leaves,
    })
}

/// The placement of the garbage, if it has exactly these volumes. A merge since then may have rewritten their headers.
fn replaced_placement(state: &State, disk: DiskId, garbage: Token, volumes: &[&Volume]) -> Option<PlacementId> {
    let row = state.garbage.get(&garbage)?;
    let is_same_chain = row.volumes.iter().eq(volumes.iter().map(|volume| &volume.id));
    let is_in_domain = state.domain_of_disk(disk) == Some(row.place.domain);
    if is_same_chain && is_in_domain && !row.is_deletion_assigned() { row.placement } else { None }
}

pub(super) fn point_chain_plan(
    state: &State,
    txn: &Txn,
    marker: &Marker,
    domain: DomainId,
    point: &Point,
) -> Option<ChainPlan> {
    let copy = current_copy(txn)?;
    let CopiedChain { volumes: chain, base_layers, kept_leaves, .. } = copied_chain(state, copy)?;
    let top = chain.last()?;
    let target = copy.target.and_then(|id| state.disks.get(&id));
    let taken = chain.iter().find(|row| row.snapshot_id() == Some(copy.snapshot))?.snapshot.as_ref()?;
    let snapshot = Snapshot {
        origin: Some(copy.snapshot),
        frozen: taken.frozen,
        created_unix_ms: point.unix_ms,
        ..new_snapshot(state, txn, &point.name)
    };
    // Without an anchor, the size of the differences is unknown. The worker stops before the domain is full.
    let is_size_known = !copy.has_no_estimate && (copy.is_full() || base_layers > 0);
    let held = chain.iter().skip(base_layers).chain(kept_leaves.iter().map(|(_, row)| row)).map(|row| data_bytes(row));
    let bytes = if is_size_known { held.fold(0, u64::saturating_add).min(top.virtual_size) } else { 0 };
    let size = if top.format == Format::Raw { size_for(Format::Qcow2, top.virtual_size) } else { top.virtual_size };
    let from = LayerSource::Changes { domain: state.domain_of_disk(copy.source)?, bytes };
    let layers = appended(state, txn, marker, snapshot, size, from)?;
    Some(match target {
        Some(disk) => {
            // A repair must not open the damaged file, which may be missing.
            let mut source = state.source_of(disk)?;
            source.volumes.truncate(copy.sound_layers.unwrap_or(usize::MAX));
            let chain_plan = of_disk(disk, source, layers);
            if copy.is_full() { ChainPlan { source: None, ..chain_plan } } else { chain_plan }
        }
        None => ChainPlan {
            disk: marker.disk?,
            name: copy.name.clone(),
            description: String::new(),
            template: false,
            target: domain,
            source: None,
            layers,
        },
    })
}
