//! Compares the model with the state and the storage after each entry.

use super::WORKERS;
use super::model::Attached;
use super::model::Model;
use super::model::ModelDisk;
use super::storage::BLOCK;
use super::storage::Blocks;
use super::storage::Storage;
use crate::world;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_state::State;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::txn::Spec;
use std::collections::BTreeSet;

type Checked = Result<(), String>;

fn same<T: PartialEq + std::fmt::Debug>(what: &str, model: &T, state: &T) -> Checked {
    if model == state { Ok(()) } else { Err(format!("{what}: the model has {model:?}, the state {state:?}")) }
}

/// Whether an in-place merge has copied all of the parent into this volume and was interrupted after updating the
/// header. The merge can only roll forward, and the guest sees the same data either way.
fn is_rebased_early(state: &State, disk: &Disk, volume: &Volume, backing: Option<VolumeId>) -> bool {
    let merges = |spec: &Spec| matches!(spec, Spec::DeleteSnapshot { disk: of, in_place: true, .. } if *of == disk.id);
    let parent = volume.parent.and_then(|id| state.volumes.get(&id));
    parent.is_some_and(|parent| parent.parent == backing)
        && state.txns.values().any(|txn| !txn.phase.is_final() && merges(&txn.spec))
}

impl Model {
    /// Checks everything that users can see.
    pub fn check(&mut self, state: &State, storage: &Storage) -> Checked {
        let ids: BTreeSet<DiskId> = state.disks.values().map(|disk| disk.id).collect();
        same("disks", &self.disks.keys().copied().collect(), &ids)?;
        for disk in state.disks.values() {
            let placement = state.placements.get(&disk.placement).ok_or("a disk lies nowhere")?;
            let row = self.disks.get(&disk.id).ok_or("a disk is not in the model")?;
            self.check_disk(state, storage, (disk, placement), row)?;
        }
        self.check_domains(state)?;
        self.check_hosts(state)?;
        self.check_trash(state, storage)
    }

    fn check_disk(
        &self,
        state: &State,
        storage: &Storage,
        (disk, placement): (&Disk, &Placement),
        row: &ModelDisk,
    ) -> Checked {
        let what = |word: &str| format!("{word} of disk {}", row.name);
        same(&what("name"), &row.name.as_str(), &disk.name.as_str())?;
        same(&what("words"), &row.about, &disk.description)?;
        same(&what("domain"), &row.domain, &placement.domain)?;
        same(&what("template"), &row.template, &disk.template)?;
        let dir = placement.id.to_string();
        if storage.dir(placement.domain, &dir).is_none_or(|dir| dir.creator != placement.token) {
            return Err(format!("disk {} is in the catalog, but its directory is not on the storage", row.name));
        }
        for id in &disk.volumes {
            let volume = state.volumes.get(id).ok_or("a volume has no row")?;
            same(&what("legality"), &!self.illegal.contains(id), &volume.legal)?;
            let file = storage.file(placement.domain, &dir, *id).ok_or_else(|| what("a missing file"))?;
            let backed = file.backing == volume.parent || is_rebased_early(state, disk, volume, file.backing);
            let fits = file.format == volume.format && backed && file.size >= volume.virtual_size;
            if !fits {
                return Err(format!("file {id} of disk {} is {file:?}, its row {volume:?}", row.name));
            }
            if volume.blake3.is_some_and(|known| known != storage.hash(file)) {
                return Err(format!("the hash of volume {id} of disk {} is not that of its file", row.name));
            }
        }
        let leaf = disk.volumes.last().and_then(|id| state.volumes.get(id)).ok_or("no leaf")?;
        same(&what("size"), &row.size, &leaf.virtual_size)?;
        same(&what("content"), &row.blocks, &seen(storage, placement, leaf.id, row.size)?)?;
        let names = |names: Vec<(String, u64)>| names;
        let model = names(row.shots.iter().map(|shot| (shot.name.clone(), shot.size)).collect());
        let actual = state
            .snapshots_of(disk)
            .filter_map(|volume| Some((volume.snapshot.as_ref()?.name.to_string(), volume.virtual_size)));
        same(&what("snapshots"), &model, &names(actual.collect()))?;
        for shot in &row.shots {
            let seen = seen(storage, placement, shot.volume, shot.size)?;
            same(&what(&format!("snapshot {}", shot.name)), &shot.blocks, &seen)?;
        }
        Ok(())
    }

    fn check_domains(&self, state: &State) -> Checked {
        let model: BTreeSet<_> = self.domains.iter().map(|(id, row)| (*id, row.name.clone(), row.active)).collect();
        let actual = state.domains.values().map(|row| (row.id, row.name.to_string(), row.state.is_active())).collect();
        same("domains", &model, &actual)
    }

    fn check_hosts(&self, state: &State) -> Checked {
        let actual: Vec<Attached> = state
            .attachments
            .values()
            .map(|at| Attached {
                disk: at.disk,
                host: super::effects::host_of(at.worker),
                write: at.access == Access::Write,
                session: match &at.owner {
                    sdm_state::tables::attachments::AttachmentOwner::Session { id, nonce } => {
                        Some((*id, nonce.clone()))
                    }
                    _ => None,
                },
                unfenced: at.is_unfenced(),
            })
            .collect();
        let sorted = |mut rows: Vec<Attached>| {
            rows.sort_by_key(|at| (at.disk, at.host));
            rows
        };
        same("attachments", &sorted(self.attached.clone()), &sorted(actual))?;
        for (at, name) in WORKERS.iter().enumerate() {
            let row = state.workers.get(&world::worker_id(name));
            let actual =
                (row.is_some(), row.is_some_and(|row| row.is_live()), row.is_some_and(|row| row.draining.is_some()));
            let host = &self.hosts[at];
            same(&format!("worker {name}"), &(host.known, host.live, host.drained), &actual)?;
        }
        Ok(())
    }

    /// Checks that trash is restorable until its deletion is assigned, and that no deletion is assigned early or during
    /// a hold.
    fn check_trash(&mut self, state: &State, storage: &Storage) -> Checked {
        let now = state.meta.clock_ms;
        let mut gone = Vec::new();
        for (id, trash) in &mut self.trash {
            let name = &trash.disk.name;
            let Some(row) = state.garbage.get(id) else {
                if !trash.deletion_start {
                    return Err(format!("disk {name} vanished from the trash"));
                }
                gone.push(*id);
                continue;
            };
            if row.is_deletion_assigned() && !trash.deletion_start {
                if now < trash.until_ms && !self.purged.contains(id) {
                    return Err(format!("disk {name} is deleted before its time"));
                }
                if self.held.contains(id) {
                    return Err(format!("disk {name} is deleted while it is held"));
                }
                trash.deletion_start = true;
            }
            if trash.deletion_start {
                continue;
            }
            let kept = row.trash.as_ref().ok_or_else(|| format!("disk {name} in the trash has no rows"))?;
            let leaf = *kept.disk.volumes.last().ok_or("no leaf")?;
            same(
                &format!("content of {name} in the trash"),
                &trash.disk.blocks,
                &seen(storage, &kept.placement, leaf, trash.disk.size)?,
            )?;
        }
        for id in gone {
            self.trash.remove(&id);
        }
        let known: BTreeSet<_> = self.trash.keys().copied().collect();
        let actual = state.garbage.values().filter(|row| row.trash.is_some()).map(|row| row.id).collect();
        same("trash", &known, &actual)?;
        let held = state.garbage.values().filter(|row| row.held.is_some()).map(|row| row.id).collect();
        self.held.retain(|id| state.garbage.contains(id));
        same("what is held", &self.held, &held)
    }
}

/// What a guest sees of the first so many bytes.
fn seen(
    storage: &Storage,
    placement: &Placement,
    volume: sdm_proto::ids::VolumeId,
    size: u64,
) -> Result<Blocks, String> {
    let seen = storage.seen(placement.domain, &placement.id.to_string(), volume);
    let mut seen = seen.ok_or_else(|| format!("volume {volume} cannot be read"))?;
    seen.retain(|block, _| *block < size / BLOCK);
    Ok(seen)
}
