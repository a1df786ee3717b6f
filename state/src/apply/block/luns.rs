//! Records which LUNs of a block domain are draining or missing.

use super::grants;
use crate::apply::ApplyContext;
use crate::apply::replicas;
use crate::shared_storage::block;
use crate::shared_storage::copies;
use crate::shared_storage::copies::Barred;
use crate::state::State;
use crate::tables::cluster::workers::DomainProbe;
use crate::tables::cluster::workers::Worker;
use crate::tables::shared_storage::extents::BlockDomain;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use std::collections::BTreeSet;

pub(super) fn change_row(state: &mut State, id: DomainId, change: impl FnOnce(&mut BlockDomain)) {
    let Some(mut domain) = state.domains.get(&id).cloned() else { return };
    let Some(block) = &mut domain.block else { return };
    change(block);
    state.put_domain(domain);
}

pub(in crate::apply) fn set_draining(
    state: &mut State,
    context: &mut ApplyContext,
    id: DomainId,
    lun: &LunExtents,
    is_on: bool,
) {
    change_row(state, id, |block| {
        block.draining.retain(|known| known.wwid != lun.wwid);
        if is_on {
            block.draining.push(lun.clone());
        }
    });
    refill_reserves(state, id);
    context.workers_changed = true;
}

/// Runs when a LUN has left the domain. Only a lost one can have had data.
pub(super) fn removed(state: &mut State, context: &mut ApplyContext, id: DomainId) {
    let Some(layout) = block::layout(state, id) else { return };
    let maps = block::maps_in(state, id).filter(|map| state.domain_of_placement(map.placement).is_some());
    let mut lost = BTreeSet::new();
    for map in maps {
        for allocation in block::allocations(state, map) {
            if allocation.runs.iter().any(|run| layout.removed.overlaps(*run)) {
                lost.extend(copies::barred(state, map.placement, VolumeId::from_uuid(allocation.volume)));
            }
        }
    }
    let reason = "it had data on a LUN that is lost";
    for barred in lost {
        state.bar(barred, reason);
        if let Barred::Volume(volume) = barred {
            replicas::record_loss(state, volume, reason);
        }
    }
    grants::renew_releases(state, context, id);
}

fn refill_reserves(state: &mut State, id: DomainId) {
    let keys: Vec<_> = block::reserves_in(state, id).map(|row| (id, row.worker)).collect();
    state.index.extents.changed_reserves.extend(keys);
}

/// Runs after a probe. The domain works without the LUNs that its best-connected host lacks, and a host that lacks other
/// LUNs does not reach it. So one host's fault takes no space and no disk from the others.
pub(in crate::apply) fn follow_probes(state: &mut State, context: &mut ApplyContext, id: DomainId) {
    let Some(row) = block::row(state, id).cloned() else { return };
    let lacking = |probe: &DomainProbe| -> Vec<LunExtents> {
        let is_member = |lun: &&LunExtents| row.layout.luns.iter().any(|own| own.wwid == lun.wwid);
        probe.missing_luns.iter().filter(is_member).cloned().collect()
    };
    let probes = state.workers.values().filter(|worker| worker.is_live()).filter_map(|worker| worker.domains.get(&id));
    let usable = probes.filter(|probe| probe.error.is_none() || !probe.missing_luns.is_empty());
    let Some(missing) = usable.map(lacking).min_by_key(Vec::len) else { return };
    let lacks_luns = |worker: &&Worker| worker.domains.get(&id).is_some_and(|probe| !probe.missing_luns.is_empty());
    for mut worker in state.workers.values().filter(lacks_luns).cloned().collect::<Vec<_>>() {
        let Some(probe) = worker.domains.get_mut(&id) else { continue };
        let needed = lacking(probe).into_iter().find(|lun| !missing.contains(lun));
        let needed = needed.and_then(|lun| row.layout.luns.iter().find(|own| own.wwid == lun.wwid));
        probe.error = needed.map(|lun| {
            format!("the domain's LUN `{}` does not exist, or cannot be read [{}]", lun.path, Reason::LunMissing)
        });
        state.put_worker(worker);
    }
    if missing != row.missing {
        change_row(state, id, |block| block.missing = missing);
        refill_reserves(state, id);
        grants::renew_releases(state, context, id);
    }
}
