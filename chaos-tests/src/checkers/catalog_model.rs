//! The sequential model of the catalog: disks by name, with their domain and snapshots, and the trash.

use super::intervals::Model;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    /// Unknown until a read shows it.
    pub id: Option<String>,
    pub domain: String,
    /// Names, oldest first.
    pub snapshots: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogOp {
    Create {
        name: String,
        domain: String,
    },
    Delete {
        name: String,
    },
    Restore {
        name: String,
    },
    Move {
        name: String,
        to: String,
    },
    Rename {
        name: String,
        to: String,
    },
    Snapshot {
        name: String,
        snapshot: String,
    },
    Merge {
        name: String,
        snapshot: String,
    },
    /// Also discards the newer snapshots.
    Revert {
        name: String,
        snapshot: String,
    },
    /// Either operation. A request resolves its disk name on arrival, but a concurrent rename may be applied first.
    Either(Box<CatalogOp>, Box<CatalogOp>),
    Read {
        name: String,
        seen: Option<Disk>,
    },
}

impl CatalogOp {
    /// The same change under another disk name. `None` for operations that do not change an existing disk.
    pub fn called(&self, other: &str) -> Option<Self> {
        let mut changed = self.clone();
        match &mut changed {
            Self::Delete { name }
            | Self::Move { name, .. }
            | Self::Rename { name, .. }
            | Self::Snapshot { name, .. }
            | Self::Merge { name, .. }
            | Self::Revert { name, .. } => other.clone_into(name),
            Self::Create { .. } | Self::Restore { .. } | Self::Read { .. } | Self::Either(..) => return None,
        }
        Some(changed)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Catalog {
    disks: BTreeMap<String, Disk>,
    /// The last deleted disk of each name. Retention is not modelled.
    trash: BTreeMap<String, Disk>,
}

#[derive(Clone, Copy, Debug)]
pub struct CatalogModel;

impl Model for CatalogModel {
    type State = Catalog;
    type Op = CatalogOp;

    fn initial(&self) -> Self::State {
        Catalog::default()
    }

    fn is_read(&self, op: &CatalogOp) -> bool {
        matches!(op, CatalogOp::Read { .. })
    }

    fn apply(&self, before: &Self::State, op: &CatalogOp) -> Option<Self::State> {
        let mut after = before.clone();
        let Catalog { disks, trash } = &mut after;
        match op {
            CatalogOp::Create { name, domain } => {
                let disk = Disk { domain: domain.clone(), ..Disk::default() };
                if disks.insert(name.clone(), disk).is_some() {
                    return None;
                }
            }
            CatalogOp::Delete { name } => {
                trash.insert(name.clone(), disks.remove(name)?);
            }
            CatalogOp::Restore { name } => {
                if disks.insert(name.clone(), trash.remove(name)?).is_some() {
                    return None;
                }
            }
            CatalogOp::Move { name, to } => disks.get_mut(name)?.domain.clone_from(to),
            CatalogOp::Rename { name, to } => {
                let disk = disks.remove(name)?;
                if disks.insert(to.clone(), disk).is_some() {
                    return None;
                }
            }
            CatalogOp::Snapshot { name, snapshot } => {
                let snapshots = &mut disks.get_mut(name)?.snapshots;
                if snapshots.contains(snapshot) {
                    return None;
                }
                snapshots.push(snapshot.clone());
            }
            CatalogOp::Merge { name, snapshot } => {
                let snapshots = &mut disks.get_mut(name)?.snapshots;
                snapshots.remove(snapshots.iter().position(|known| known == snapshot)?);
            }
            CatalogOp::Revert { name, snapshot } => {
                let snapshots = &mut disks.get_mut(name)?.snapshots;
                let newer = snapshots.iter().position(|known| known == snapshot)? + 1;
                snapshots.truncate(newer);
            }
            CatalogOp::Either(first, second) => {
                return self.apply(before, first).or_else(|| self.apply(before, second));
            }
            CatalogOp::Read { name, seen } => match (disks.get_mut(name), seen) {
                (None, None) => {}
                (Some(disk), Some(seen)) if is_the_same(disk, seen) => disk.id = disk.id.take().or(seen.id.clone()),
                _ => return None,
            },
        }
        Some(after)
    }
}

fn is_the_same(disk: &Disk, seen: &Disk) -> bool {
    let other = disk.id.as_ref().zip(seen.id.as_ref()).is_some_and(|(known, seen)| known != seen);
    !other && disk.domain == seen.domain && disk.snapshots == seen.snapshots
}
