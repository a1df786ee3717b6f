//! The clients' model of the catalog: the expected state of each disk, and how each operation changes it.

use super::disk_op::DISK_BYTES;
use super::disk_op::Op;
use super::disk_op::OpOutcome;
use super::disk_op::is_common;
use super::guest::Content;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedState {
    There(Disk),
    Gone,
    /// Any state is acceptable.
    Anything,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    pub domain: String,
    /// Names and guest content, oldest first. The disk may have other snapshots too.
    pub snapshots: Vec<(String, Option<Content>)>,
    /// What guests wrote, or `None` if unknown.
    pub content: Option<Content>,
    /// Whether the leaf is qcow2, or `None` if unknown.
    pub qcow2: Option<bool>,
    /// Whether it shares no volume with another disk.
    pub is_alone: bool,
    /// An unanswered request may still take effect, so the domain, size and volumes are unknown. The guest content is
    /// still known.
    pub is_unsettled: bool,
}

/// The expected state of every disk, by name.
#[derive(Debug, Default)]
pub struct ExpectedDisks(Mutex<BTreeMap<String, ExpectedState>>);

impl ExpectedDisks {
    pub fn disks(&self) -> MutexGuard<'_, BTreeMap<String, ExpectedState>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn known(&self, name: &str) -> ExpectedState {
        self.disks().get(name).cloned().unwrap_or(ExpectedState::Gone)
    }

    /// Applies the outcome of an operation. After a restore, the caller supplies the disk's earlier state.
    pub fn learn(&self, op: &Op, end: &OpOutcome) {
        let known = self.known(op.disk());
        let mut disks = self.disks();
        if is_common(op.disk()) {
            // Other clients change it concurrently, so only the linearizability check can verify it.
            for name in op.names() {
                disks.insert(name.to_owned(), ExpectedState::Anything);
            }
            return;
        }
        if let (Op::Clone { disk, .. }, OpOutcome::Committed | OpOutcome::Unknown(_)) = (op, end)
            && let Some(ExpectedState::There(source)) = disks.get_mut(disk)
        {
            // Later writes to the source go to a new layer.
            (source.is_alone, source.qcow2) = (false, None);
        }
        let after = match (end, op) {
            (OpOutcome::Failed(_), _) | (_, Op::Accept { .. } | Op::Export { .. }) => known,
            (OpOutcome::Committed, Op::Create { domain, qcow2, .. }) => ExpectedState::There(Disk::new(domain, *qcow2)),
            (OpOutcome::Committed, Op::Import { domain, content, .. }) => {
                ExpectedState::There(Disk { content: Some(content.clone()), ..Disk::new(domain, false) })
            }
            (OpOutcome::Unknown(_), Op::Create { .. } | Op::Import { .. } | Op::Copy { .. } | Op::Clone { .. }) => {
                ExpectedState::Anything
            }
            (OpOutcome::Committed, Op::Copy { disk, domain, .. } | Op::Clone { disk, domain, .. }) => {
                match disks.get(disk) {
                    Some(ExpectedState::There(source)) => ExpectedState::There(Disk {
                        domain: domain.clone(),
                        snapshots: Vec::new(),
                        qcow2: None,
                        is_alone: matches!(op, Op::Copy { .. }),
                        ..source.clone()
                    }),
                    _ => ExpectedState::Anything,
                }
            }
            (OpOutcome::Committed, Op::Delete { .. }) => ExpectedState::Gone,
            (OpOutcome::Committed, Op::Rename { name, .. }) => {
                disks.insert(name.clone(), known);
                ExpectedState::Gone
            }
            (OpOutcome::Unknown(_), Op::Rename { name, .. }) => {
                disks.insert(name.clone(), ExpectedState::Anything);
                ExpectedState::Anything
            }
            (_, Op::Restore { .. }) => ExpectedState::Anything,
            (_, op) => match known {
                ExpectedState::There(disk) => disk.after(op, matches!(end, OpOutcome::Committed)),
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

    /// The state after an operation that committed, or that may have.
    fn after(mut self, op: &Op, is_acknowledged: bool) -> ExpectedState {
        self.is_unsettled |= !is_acknowledged;
        match op {
            Op::Move { to, .. } => self.domain.clone_from(to),
            Op::Grow { bytes, .. } => self.content = self.content.map(|content| content.grown_by(*bytes)),
            Op::Convert { qcow2, .. } => self.qcow2 = Some(*qcow2),
            Op::Flatten { .. } => (self.is_alone, self.qcow2) = (self.is_alone || is_acknowledged, None),
            Op::Snapshot { name, .. } => {
                self.qcow2 = None;
                if is_acknowledged {
                    self.snapshots.push((name.clone(), self.content.clone()));
                }
            }
            Op::DeleteSnapshot { name, .. } => {
                self.qcow2 = None;
                self.snapshots.retain(|(known, _)| known != name);
            }
            Op::Revert { name, .. } if is_acknowledged => {
                self.qcow2 = None;
                let kept = self.snapshots.iter().position(|(known, _)| known == name).map_or(0, |at| at + 1);
                self.snapshots.truncate(kept);
                self.content = self.snapshots.last().and_then(|(_, content)| content.clone());
            }
            // After an unanswered revert or delete, the content or existence of the disk is unknown.
            _ => return ExpectedState::Anything,
        }
        ExpectedState::There(self)
    }

    /// Describes how the catalog's row differs from this state. `others` are all disks in the catalog.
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
            return Some(format!("it shares a volume with {other}, but should share none"));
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
    use crate::sim::clients::disk_op::GROWTH_BYTES;

    fn create(name: &str) -> Op {
        Op::Create { name: name.to_owned(), domain: "a".to_owned(), qcow2: false }
    }

    fn row(id: &str, volume: &str, bytes: u64) -> v1::Disk {
        let volume =
            v1::Volume { id: volume.to_owned(), virtual_size: bytes, format: "raw".to_owned(), ..Default::default() };
        v1::Disk { id: id.to_owned(), domain: "a".to_owned(), volumes: vec![volume], ..Default::default() }
    }

    #[test]
    fn only_acknowledged_changes_are_required() {
        let (expected_disks, disk) = (ExpectedDisks::default(), "c1.0-1".to_owned());
        expected_disks.learn(&create(&disk), &OpOutcome::Committed);
        expected_disks.learn(&Op::Grow { disk: disk.clone(), bytes: GROWTH_BYTES }, &OpOutcome::Committed);
        let ExpectedState::There(known) = expected_disks.known(&disk) else { panic!("it was made") };
        assert_eq!(known.differs(&row("1", "v", DISK_BYTES + GROWTH_BYTES), &[]), None);
        assert!(known.differs(&row("1", "v", DISK_BYTES), &[]).is_some(), "it did not grow");
        let elsewhere = v1::Disk { domain: "b".to_owned(), ..row("1", "v", DISK_BYTES + GROWTH_BYTES) };
        assert!(known.differs(&elsewhere, &[]).is_some(), "it was never moved");
        let sharer = row("2", "v", DISK_BYTES);
        assert!(known.differs(&row("1", "v", DISK_BYTES + GROWTH_BYTES), &[sharer]).is_some(), "it was never cloned");
        expected_disks.learn(
            &Op::Move { disk: disk.clone(), to: "b".to_owned(), keep_sharing: false },
            &OpOutcome::Unknown(String::new()),
        );
        let ExpectedState::There(known) = expected_disks.known(&disk) else { panic!("it is still there") };
        assert_eq!(known.differs(&elsewhere, &[]), None);
        assert_eq!(known.differs(&row("1", "v", DISK_BYTES), &[]), None, "nothing is known of its size any more");
        expected_disks.learn(&Op::Delete { disk: disk.clone() }, &OpOutcome::Unknown(String::new()));
        assert_eq!(expected_disks.known(&disk), ExpectedState::Anything);
        expected_disks.learn(&create("c1.0-2"), &OpOutcome::Unknown(String::new()));
        assert_eq!(expected_disks.known("c1.0-2"), ExpectedState::Anything, "it may still be created");
    }
}
