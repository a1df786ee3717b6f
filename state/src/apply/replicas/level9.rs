//! Expires points as the members of release 0.3 do: the names go first, and a flatten then merges their layers.

use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::plan::replicas::SPARE_LAYERS;
use crate::plan::replicas::expiry::BASE_MERGE_INTERVAL_MS;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::gc::proof::Proof;
use crate::tables::replicas::Point;
use crate::tables::replicas::Replica;
use sdm_proto::names::Name;

/// Removes the names of the points that the retention drops. The cleanup then merges their layers.
pub(super) fn expire_points(state: &mut State, replica: &mut Replica) {
    // The backup of a restored cluster can name points that were merged since.
    let targets = || replica.disks.iter().filter_map(|disk| state.disks.get(&disk.target?));
    let is_merged = |point: &&Point| targets().any(|disk| state.snapshot_named(disk, &point.name).is_none());
    let merged: Vec<Name> = replica.points.iter().filter(is_merged).map(|point| point.name.clone()).collect();
    retire(state, Retired::Points(replica, &|point| merged.contains(&point.name)), Proof::Gone);
    let times: Vec<u64> = replica.points.iter().map(|point| point.local_s).collect();
    let selected = replica.points.iter().zip(replica.policy.keep.select(&times));
    let expired: Vec<Name> = selected.filter(|(_, is_kept)| !is_kept).map(|(point, _)| point.name.clone()).collect();
    retire(state, Retired::Points(replica, &|point| expired.contains(&point.name)), Proof::Expired);
    let is_due = state.meta.clock_ms.saturating_sub(replica.merged_ms) >= BASE_MERGE_INTERVAL_MS;
    let has_room = (replica.points.len() as u64) < state.meta.settings.chain_max.saturating_sub(SPARE_LAYERS);
    let is_expired = |row: &Volume| {
        row.snapshot
            .as_ref()
            .is_some_and(|own| own.origin.is_some() && replica.points.iter().all(|point| point.name != own.name))
    };
    let mut merges_base = false;
    for disk in replica.disks.iter().filter_map(|disk| disk.target) {
        let chain: Vec<Volume> = state.chain(disk).cloned().collect();
        // A base stays as a snapshot that is no point, unless it is hardly larger than the layer above it.
        let is_large = matches!(&chain[..], [base, next, ..] if base.allocated_bytes / 2 > next.allocated_bytes);
        // A merge that lacks the space for the base would not merge the layers above it either.
        let fits = state
            .check_space(replica.domain, chain.iter().map(|row| row.allocated_bytes).fold(0, u64::saturating_add))
            .is_ok();
        let can_merge_base = is_due && fits;
        let keeps_base = is_large && has_room && !can_merge_base;
        let first = if keeps_base { 1 } else { 0 };
        for row in chain.into_iter().skip(first).filter(is_expired) {
            merges_base |= row.parent.is_none() && is_large;
            state.put_volume(Volume { snapshot: None, ..row });
        }
    }
    if merges_base {
        replica.merged_ms = state.meta.clock_ms;
    }
}
