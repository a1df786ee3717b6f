//! The one way in which placements, attempts, extent maps and restore points end, and the one way in which sdm holds
//! garbage. Each caller states its proof. `plan::needs` says whether the garbage is still needed afterwards.

#![expect(clippy::disallowed_methods, reason = "this module owns these calls")]

use crate::apply::ApplyContext;
use crate::apply::stamps;
use crate::state::State;
use crate::state::extents::remove_map;
use crate::tables::catalog::Placement;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Hold;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::replicas::Point;
use crate::tables::replicas::Replica;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;

pub(in crate::apply) enum Retired<'a> {
    /// A disk's placement, which leaves the catalog and becomes garbage.
    Placement(&'a mut ApplyContext, OldPlacement<'a>),
    /// What is on the storage but not in the catalog: an attempt's files, or the directory of a domain.
    Files(Files),
    /// The row of a placement whose files stay as they are.
    Row(PlacementId),
    /// An extent map. The extents that no other map has become free.
    Map(PlacementId),
    /// The points of a replica that the function selects. The caller stores the replica.
    Points(&'a mut Replica, &'a dyn Fn(&Point) -> bool),
    /// The disks of a replica's points that the function selects. The proof decides whether such a point ends, or stays
    /// with its other disks.
    PointDisks(&'a mut Replica, &'a dyn Fn(&State, &Point, DiskId) -> bool),
}

pub(in crate::apply) struct OldPlacement<'a> {
    pub row: &'a Placement,
    pub txn: TxnId,
    pub why: &'a str,
    /// The bytes that its deletion frees.
    pub bytes: u64,
    /// See [`Garbage::volumes`].
    pub volumes: Vec<VolumeId>,
    pub retention_ms: u64,
}

/// Returns the garbage, if it makes any.
pub(in crate::apply) fn retire(state: &mut State, retired: Retired<'_>, proof: Proof) -> Option<Token> {
    match retired {
        Retired::Placement(context, old) => return retire_placement(state, context, old, proof),
        Retired::Files(files) => return Some(put_garbage(state, Garbage::new(files, state.meta.clock_ms), proof)),
        Retired::Row(placement) => remove_row(state, placement),
        Retired::Map(placement) => remove_map(state, placement),
        Retired::Points(replica, ends) => replica.points.retain(|point| !ends(point)),
        Retired::PointDisks(replica, is_lost) => retire_point_disks(state, replica, is_lost, &proof),
    }
    None
}

fn retire_placement(
    state: &mut State,
    context: &mut ApplyContext,
    old: OldPlacement<'_>,
    proof: Proof,
) -> Option<Token> {
    let OldPlacement { row, txn, why, bytes, volumes, retention_ms } = old;
    let place = Place::within(state.domains.get(&row.domain)?);
    remove_row(state, row.id);
    let files = Files {
        id: context.next_token(state),
        kind: if proof == Proof::Ordered { Kind::Deleted } else { Kind::Superseded },
        place,
        placement: Some(row.id),
        creator: row.token,
        // A directory name derives from both the token and the cluster that created it.
        cluster: state.creator_of(row),
        txn,
        evidence: format!("{why} (transaction {txn})").into(),
        bytes,
    };
    let mut garbage = Garbage::new(files, state.meta.clock_ms);
    garbage.due_ms = garbage.due_ms.saturating_add(retention_ms);
    garbage.volumes = volumes;
    garbage.stamps = row.stamps.clone();
    Some(put_garbage(state, garbage, proof))
}

fn retire_point_disks(
    state: &State,
    replica: &mut Replica,
    is_lost: &dyn Fn(&State, &Point, DiskId) -> bool,
    proof: &Proof,
) {
    for mut point in std::mem::take(&mut replica.points) {
        let (lost, kept): (Vec<DiskId>, Vec<DiskId>) =
            replica.targets_of(&point).into_iter().partition(|disk| is_lost(state, &point, *disk));
        if lost.is_empty() {
            replica.points.push(point);
        } else if !kept.is_empty() && !ends_point(state, replica, &point, proof) {
            let lost_disks = replica.disks.iter().filter(|disk| disk.target.is_some_and(|id| lost.contains(&id)));
            point.missing.extend(lost_disks.map(|disk| disk.name.clone()));
            point.disks = kept;
            replica.points.push(point);
        }
    }
}

/// Only an operator or the retention ends a point that still has a disk, and the retention never ends a held one.
fn ends_point(state: &State, replica: &Replica, point: &Point, proof: &Proof) -> bool {
    if !has_proofs(state) {
        return true;
    }
    match proof {
        Proof::Ordered => true,
        Proof::Expired => !replica.policy.held.contains(&point.name),
        Proof::Replaced { .. } | Proof::NeverCommitted | Proof::Gone | Proof::Missing(_) => false,
    }
}

pub(in crate::apply) fn has_proofs(state: &State) -> bool {
    state.meta.feature_level >= LEVEL_12
}

fn remove_row(state: &mut State, placement: PlacementId) {
    state.remove_projection(placement);
    state.remove_placement(placement);
}

fn put_garbage(state: &mut State, mut row: Garbage, proof: Proof) -> Token {
    if let Proof::Missing(doubt) = &proof {
        row.held = Some(Hold::of_doubt(doubt, &row, state.meta.clock_ms, has_proofs(state)));
    }
    // The catalog has not followed it, so it may have any earlier stamp.
    if row.kind == Kind::Orphan || matches!(proof, Proof::Missing(_)) {
        row.stamps = stamps::all_earlier(state);
    }
    if has_proofs(state) {
        row.set_proof(proof);
    }
    let id = row.id;
    state.put_garbage(row);
    id
}

/// Holds garbage, unless it awaits an operator already. Returns whether that has ended the attempt to delete it.
pub(in crate::apply) fn hold(state: &mut State, id: Token, doubt: &Doubt) -> bool {
    let Some(mut row) = state.garbage.get(&id).cloned() else { return false };
    // A row with lost writes also has that reason in another field.
    let replaces_any_hold = *doubt == Doubt::InterruptedSwitch;
    let is_more_exact = *doubt == Doubt::Revived && row.doubt().is_some();
    if row.awaits_operator() && !replaces_any_hold && !is_more_exact {
        return false;
    }
    row.held = Some(Hold::of_doubt(doubt, &row, state.meta.clock_ms, has_proofs(state)));
    // A held row has no attempt. The count of attempts still shows that a deletion was assigned.
    let was_assigned = row.work.attempt.take().is_some();
    state.put_garbage(row);
    was_assigned
}

/// Ends a hold for an operator. That order is the proof of garbage about which sdm had a doubt.
pub(in crate::apply) fn release(row: &mut Garbage) {
    let lacks_proof = row.doubt().is_some() || matches!(row.proof(), Some(Proof::Missing(_)));
    if lacks_proof {
        row.set_proof(Proof::Ordered);
    }
    row.held = None;
    row.lost_writes = None;
}
