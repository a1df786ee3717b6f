//! Says whether garbage is still needed. One table has the needs that each kind of decision must respect.

use crate::plan::replicas::anchors::is_read_by_sync;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::Grant;
use sdm_proto::failpoint;
use sdm_proto::ids::PlacementId;
use strum::VariantArray;

/// Who or what needs the data of garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub(crate) enum Need {
    /// An operator or sdm holds it, or it has no proof.
    Hold,
    /// A later transaction than its own has set the hold, as an operator's does.
    LaterHold,
    /// It is held, and has the map of a disk from before an acceptance.
    FormerMap,
    /// It has writes that its disk lacks, and no restore point has them.
    LostWrites,
    /// It is not due yet.
    Retention,
    /// It is a deleted disk whose deletion has not begun.
    Trash,
    /// It is a deleted disk that can be restored.
    Restore,
    /// A host may still use its extents.
    Host,
    /// A sync has yet to copy its leaf.
    Sync,
    /// A move links its files.
    Move,
}

/// What would destroy or change the data of garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Threat {
    Deletion,
    /// A stopped disk commits a layer into a volume that the garbage shares. A copy is possible instead.
    Commit,
    /// QEMU does that. There is no other way while the VM runs, and the guest has written what sdm holds after a crash.
    LiveCommit,
    /// Its domain accepts LUNs, and reads its garbage from them again.
    Acceptance,
    /// Its domain loses a LUN that is missing, and on which it has extents.
    LunRemoval,
}

impl Threat {
    fn respects(self, need: Need) -> bool {
        match need {
            Need::Hold => matches!(self, Self::Deletion | Self::Commit | Self::LunRemoval),
            Need::LaterHold | Need::LostWrites => self == Self::LiveCommit,
            Need::FormerMap | Need::Trash => self == Self::Acceptance,
            Need::Retention | Need::Sync => matches!(self, Self::Deletion | Self::Commit),
            Need::Restore => self == Self::LunRemoval,
            Need::Host | Need::Move => self == Self::Deletion,
        }
    }
}

impl Need {
    fn applies_to(self, state: &State, row: &Garbage) -> bool {
        match self {
            Self::Hold => row.held.is_some() || matches!(row.proof(), Some(Proof::Missing(_))),
            Self::LaterHold => row.held.as_ref().is_some_and(|hold| hold.txn != row.txn),
            Self::FormerMap => row.former_map.is_some() && row.held.is_some() && !row.is_deletion_assigned(),
            Self::LostWrites => row.lost_writes.as_ref().is_some_and(|lost| lost.point.is_none()),
            Self::Retention => row.due_ms > state.meta.clock_ms && !failpoint::skips("plant.trash-early"),
            Self::Trash => row.trash.is_some() && !row.is_deletion_assigned(),
            Self::Restore => state.restorable(row).is_ok(),
            Self::Host => row.placement.is_some_and(|placement| is_granted(state, placement)),
            Self::Sync => is_read_by_sync(state, row),
            Self::Move => is_linked_by_move(state, row),
        }
    }

    /// Whether other work uses the garbage now, so that the need ends without an operator and at no known time.
    pub fn is_use(self) -> bool {
        match self {
            Self::Host | Self::Sync | Self::Move => true,
            Self::Hold
            | Self::LaterHold
            | Self::FormerMap
            | Self::LostWrites
            | Self::Retention
            | Self::Trash
            | Self::Restore => false,
        }
    }
}

/// The needs that stand against the threat.
pub(crate) fn needed_by<'s>(state: &'s State, row: &'s Garbage, threat: Threat) -> impl Iterator<Item = Need> + 's {
    Need::VARIANTS.iter().copied().filter(move |need| threat.respects(*need) && need.applies_to(state, row))
}

pub(crate) fn is_needed(state: &State, row: &Garbage, threat: Threat) -> bool {
    needed_by(state, row, threat).next().is_some()
}

fn is_linked_by_move(state: &State, garbage: &Garbage) -> bool {
    let Some(trash) = &garbage.trash else { return false };
    let mut markers = state.open_txns_from(0).filter_map(|txn| txn.marker.as_ref());
    markers.any(|marker| marker.links.values().any(|placement| *placement == trash.placement.id))
}

fn is_granted(state: &State, placement: PlacementId) -> bool {
    block::grants_on(state, placement).any(|grant| !(is_planted(state, grant) && block::is_closed(state, grant)))
}

/// Planted bugs for tests: the extents of a closed attempt or discard are reused before its host has let go of them.
fn is_planted(state: &State, grant: &Grant) -> bool {
    let is_batch = |id| state.extent_maps.get(&id).is_some_and(|map| map.slot.is_none());
    failpoint::skips("plant.early-reuse")
        || (failpoint::skips("plant.late-discard") && grant.written.is_some_and(is_batch))
}
