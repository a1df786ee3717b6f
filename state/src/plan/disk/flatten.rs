//! Computes the chain of a flattened disk: its own snapshots and its leaf. Every other layer is merged into the one
//! above it. A kept volume that other disks use is copied under a new id, so that nothing stays shared.
//!
//! ```text
//!   before   t (template's) ◄─ s (own snapshot, a clone uses it) ◄─ x (frozen for a clone) ◄─ leaf
//!   after                      s' = what is seen through t, s    ◄─ leaf = what is seen through x, leaf
//! ```
//! The ids are chosen when the transaction begins and are stored in its marker. While it runs, other disks can stop
//! sharing but cannot start. Everything else follows from the marker and the locked chain.

use crate::index::volume_users::VolumeUser;
use crate::plan::chain_plan::Layer;
use crate::plan::chain_plan::LayerSource;
use crate::plan::chain_plan::derived_volume;
use crate::plan::chain_plan::linked;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::txn::Marker;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;

/// A volume that a flattened disk keeps.
pub(crate) struct Kept<'a> {
    pub volume: &'a Volume,
    /// Whether other disks also use it, in which case a copy replaces it.
    pub shared: bool,
}

fn is_kept(disk: &Disk, volume: &Volume) -> bool {
    disk.volumes.last() == Some(&volume.id) || (volume.disk == disk.id && volume.snapshot.is_some())
}

impl State {
    /// The volumes that a disk keeps when it is flattened, root first; the last one is its leaf.
    pub(crate) fn kept_volumes<'a>(&'a self, disk: &'a Disk) -> impl Iterator<Item = Kept<'a>> + 'a {
        let kept = self.chain(disk.id).filter(|row| is_kept(disk, row));
        kept.map(|volume| Kept { volume, shared: self.is_used_beside(disk, volume.id) })
    }

    /// Whether another disk, live or in the trash, uses the volume.
    pub(crate) fn is_used_beside(&self, disk: &Disk, volume: VolumeId) -> bool {
        self.volume_users(volume).any(|user| user != VolumeUser::Disk(disk.id))
    }

    /// Whether a disk shares nothing and has no layer but its own snapshots and its leaf.
    pub(crate) fn is_flat(&self, disk: &Disk) -> bool {
        self.kept_volumes(disk).filter(|kept| !kept.shared).count() == disk.volumes.len()
    }

    /// The volume ids of a flattened disk, root first. New ids derive from `parts`.
    pub(crate) fn flattened_ids(&self, disk: DiskId, parts: &[&[u8]; 3]) -> Vec<VolumeId> {
        let Some(disk) = self.disks.get(&disk) else { return Vec::new() };
        let id = |(at, kept): (u32, Kept<'_>)| {
            let [cluster, txn, index] = parts;
            let place = at.to_be_bytes();
            if kept.shared { VolumeId::derive("volume", &[cluster, txn, index, &place]) } else { kept.volume.id }
        };
        (0..).zip(self.kept_volumes(disk)).map(id).collect()
    }

    /// Whether the transaction flattens a disk that is already flat.
    pub(crate) fn flattens_nothing(&self, txn: &Txn) -> bool {
        let Spec::FlattenDisk { disk } = &txn.spec else { return false };
        let chain = self.disks.get(disk).map(|disk| &disk.volumes);
        chain.is_some() && chain == txn.marker.as_ref().map(|marker| &marker.volumes)
    }
}

/// Computes the flattened layers from the current chain and the ids in the marker.
pub(crate) fn flattened(txn: &Txn, disk: &Disk, chain: &[Volume], marker: &Marker) -> Option<Vec<Layer>> {
    let mut layers: Vec<Layer> = Vec::new();
    // Volumes to merge into the next kept layer.
    let mut group: Vec<&Volume> = Vec::new();
    for row in chain {
        group.push(row);
        if !is_kept(disk, row) {
            continue;
        }
        let id = *marker.volumes.get(layers.len())?;
        let parent = layers.last().map(|layer| layer.volume.id);
        layers.push(kept_layer(txn, &group, row, id, parent));
        group.clear();
    }
    (group.is_empty() && layers.len() == marker.volumes.len()).then_some(layers)
}

/// The layer that replaces `top` and the dropped volumes below it.
fn kept_layer(txn: &Txn, group: &[&Volume], top: &Volume, id: VolumeId, parent: Option<VolumeId>) -> Layer {
    // A qcow2 header names its backing volume by id, so the file can be reused while that id is unchanged.
    let as_it_is = group.len() == 1 && top.parent == parent;
    if as_it_is && id == top.id {
        return linked(top);
    }
    let row = derived_volume(txn, id, top.disk, top.format, top);
    let snapshot = top.snapshot.clone();
    let illegal_mark = top.illegal_mark.clone();
    let volume = Volume { parent, legal: top.legal, snapshot, illegal_mark, ..row };
    let from = if as_it_is {
        LayerSource::Bytes(top.id)
    } else {
        LayerSource::Flatten(group.iter().map(|volume| volume.id).collect())
    };
    Layer { volume, from }
}
