//! What the clients know of the disks that they made, and what each request makes of that.

use super::disk_op::DISK_BYTES;
use super::disk_op::End;
use super::disk_op::GROWTH_BYTES;
use super::disk_op::Op;
use super::disk_op::is_common;
use super::guest::Content;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// What is known of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Known {
    /// It is there, and so.
    There(Disk),
    /// It is not there.
    Gone,
    /// Whatever is found is right.
    Anything,
}

/// A disk that is there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// By name.
    pub domain: String,
    /// By name, the oldest first, with what guests had written then. There may be others.
    pub snapshots: Vec<(String, Option<Content>)>,
    /// What guests wrote; None where it may be anything.
    pub content: Option<Content>,
    /// Whether its newest volume is a qcow2 image; None where nobody looked.
    pub qcow2: Option<bool>,
    /// Whether it shares no volume with another disk.
    pub is_alone: bool,
    /// A request got no answer, and may still take effect: where the disk lies, how large it is and what its volumes are is
    /// not known. What a guest sees is.
    pub is_unsettled: bool,
}

/// What all clients know of the disks, by name.
#[derive(Debug, Default)]
pub struct Shelf(Mutex<BTreeMap<String, Known>>);

impl Shelf {
    /// The disks, for a moment.
    pub fn disks(&self) -> MutexGuard<'_, BTreeMap<String, Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is known of this one.
    pub fn known(&self, name: &str) -> Known {
        self.disks().get(name).cloned().unwrap_or(Known::Gone)
    }

    /// A request has ended so. What the trash gives back, its client knows.
    pub fn learn(&self, op: &Op, end: &End) {
        let known = self.known(op.disk());
        let mut disks = self.disks();
        if is_common(op.disk()) {
            // Others change it meanwhile. What they may find is for the search.
            for name in op.names() {
                disks.insert(name.to_owned(), Known::Anything);
            }
            return;
        }
        if let (Op::Clone { disk, .. }, End::Committed | End::Unknown(_)) = (op, end)
            && let Some(Known::There(source)) = disks.get_mut(disk)
        {
            // What it is written into from now on is a new layer.
            (source.is_alone, source.qcow2) = (false, None);
        }
        let after = match (end, op) {
            (End::Not(_), _) | (_, Op::Accept { .. }) => known,
            (End::Committed, Op::Create { domain, qcow2, .. }) => Known::There(Disk::new(domain, *qcow2)),
            (End::Committed, Op::Copy { disk, domain, .. } | Op::Clone { disk, domain, .. }) => match disks.get(disk) {
                Some(Known::There(source)) => Known::There(Disk {
                    domain: domain.clone(),
                    snapshots: Vec::new(),
                    qcow2: None,
                    is_alone: matches!(op, Op::Copy { .. }),
                    ..source.clone()
                }),
                _ => Known::Anything,
            },
            (End::Committed, Op::Delete { .. }) => Known::Gone,
            (End::Committed, Op::Rename { name, .. }) => {
                disks.insert(name.clone(), known);
                Known::Gone
            }
            (End::Unknown(_), Op::Rename { name, .. }) => {
                disks.insert(name.clone(), Known::Anything);
                Known::Anything
            }
            (_, Op::Restore { .. }) => Known::Anything,
            (_, op) => match known {
                Known::There(disk) => disk.after(op, matches!(end, End::Committed)),
                other => other,
            },
        };
        disks.insert(op.disk().to_owned(), after);
    }
}

impl Disk {
    fn new(domain: &str, qcow2: bool) -> Self {
        Self {
            domain: domain.to_owned(),
            snapshots: Vec::new(),
            content: Some(Content::of_zeros(DISK_BYTES)),
            qcow2: Some(qcow2),
            is_alone: true,
            is_unsettled: false,
        }
    }

    /// After this change, or, where nobody told, after what it may have been.
    fn after(mut self, op: &Op, is_told: bool) -> Known {
        self.is_unsettled |= !is_told;
        match op {
            Op::Move { to, .. } => self.domain.clone_from(to),
            Op::Grow { .. } => self.content = self.content.map(|content| content.grown_by(GROWTH_BYTES)),
            Op::Convert { qcow2, .. } => self.qcow2 = Some(*qcow2),
            Op::Flatten { .. } => (self.is_alone, self.qcow2) = (self.is_alone || is_told, None),
            Op::Snapshot { name, .. } => {
                self.qcow2 = None;
                if is_told {
                    self.snapshots.push((name.clone(), self.content.clone()));
                }
            }
            Op::DeleteSnapshot { name, .. } => {
                self.qcow2 = None;
                self.snapshots.retain(|(known, _)| known != name);
            }
            Op::Revert { name, .. } if is_told => {
                self.qcow2 = None;
                let kept = self.snapshots.iter().position(|(known, _)| known == name).map_or(0, |at| at + 1);
                self.snapshots.truncate(kept);
                self.content = self.snapshots.last().and_then(|(_, content)| content.clone());
            }
            // What a guest sees may be one thing or the other; deleted, it may be there or not.
            _ => return Known::Anything,
        }
        Known::There(self)
    }

    /// What the catalog's row says otherwise; the others are the catalog's other disks.
    pub fn differs(&self, row: &v1::Disk, others: &[v1::Disk]) -> Option<String> {
        let snapshots: BTreeSet<&str> = row.snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
        if self.snapshots.iter().any(|(name, _)| !snapshots.contains(name.as_str())) {
            return Some(format!("it has the snapshots {snapshots:?} instead of {:?}", self.snapshots));
        }
        let is_shared = |volume: &v1::Volume| {
            let has = |other: &&v1::Disk| other.volumes.iter().any(|one| one.id == volume.id);
            others.iter().filter(|other| other.id != row.id).find(has).map(|other| other.name.clone())
        };
        if let Some(other) = row.volumes.iter().filter(|_| self.is_alone).find_map(is_shared) {
            return Some(format!("it shares a volume with {other}, and was to share none"));
        }
        let leaf = row.volumes.last().filter(|_| !self.is_unsettled)?;
        if row.domain != self.domain {
            return Some(format!("it is in {} instead of {}", row.domain, self.domain));
        }
        let format = |qcow2: bool| if qcow2 { "qcow2" } else { "raw" };
        if let Some(format) = self.qcow2.map(format).filter(|format| *format != leaf.format) {
            return Some(format!("it is {} instead of {format}", leaf.format));
        }
        let bytes = self.content.as_ref().map(Content::bytes)?;
        (leaf.virtual_size != bytes).then(|| format!("it has {} bytes instead of {bytes}", leaf.virtual_size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(name: &str) -> Op {
        Op::Create { name: name.to_owned(), domain: "a".to_owned(), qcow2: false }
    }

    fn row(id: &str, volume: &str, bytes: u64) -> v1::Disk {
        let volume =
            v1::Volume { id: volume.to_owned(), virtual_size: bytes, format: "raw".to_owned(), ..Default::default() };
        v1::Disk { id: id.to_owned(), domain: "a".to_owned(), volumes: vec![volume], ..Default::default() }
    }

    #[test]
    fn what_was_acknowledged_is_missed_and_what_was_not_is_not() {
        let (shelf, disk) = (Shelf::default(), "c1.0-1".to_owned());
        shelf.learn(&create(&disk), &End::Committed);
        shelf.learn(&Op::Grow { disk: disk.clone() }, &End::Committed);
        let Known::There(known) = shelf.known(&disk) else { panic!("it was made") };
        assert_eq!(known.differs(&row("1", "v", DISK_BYTES + GROWTH_BYTES), &[]), None);
        assert!(known.differs(&row("1", "v", DISK_BYTES), &[]).is_some(), "it did not grow");
        let elsewhere = v1::Disk { domain: "b".to_owned(), ..row("1", "v", DISK_BYTES + GROWTH_BYTES) };
        assert!(known.differs(&elsewhere, &[]).is_some(), "nobody moved it");
        let sharer = row("2", "v", DISK_BYTES);
        assert!(known.differs(&row("1", "v", DISK_BYTES + GROWTH_BYTES), &[sharer]).is_some(), "nobody cloned it");
        shelf.learn(&Op::Move { disk: disk.clone(), to: "b".to_owned() }, &End::Unknown(String::new()));
        let Known::There(known) = shelf.known(&disk) else { panic!("it is still there") };
        assert_eq!(known.differs(&elsewhere, &[]), None);
        assert_eq!(known.differs(&row("1", "v", DISK_BYTES), &[]), None, "nothing is known of its size any more");
        shelf.learn(&Op::Delete { disk: disk.clone() }, &End::Unknown(String::new()));
        assert_eq!(shelf.known(&disk), Known::Anything);
    }
}
