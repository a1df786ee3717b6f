//! The warnings that a real request gets, and not only its dry run.

use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::runs;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DomainId;

#[must_use]
pub fn cautions(state: &State, spec: &Spec, intent: Intent) -> Vec<String> {
    let mut warnings = conditions::warnings(state, spec, intent);
    if let Spec::Domain(DomainChange::Drain { domain, lun, is_on: true }) = spec {
        warnings.extend(last_free_space(state, *domain, lun));
    }
    if let Spec::SnapshotVm { vm, .. } = spec
        && let Some(run) = state.runs.get(vm)
    {
        for disk in runs::missing_disks::given_up(state, run) {
            warnings.push(format!("the snapshot lacks disk {}, which the guest has given up", disk.name));
        }
    }
    warnings
}

/// Warns if the mark on a LUN leaves its domain without a free extent.
fn last_free_space(state: &State, domain: DomainId, lun: &LunExtents) -> Option<String> {
    let mut row = state.domains.get(&domain)?.clone();
    let name = row.name.clone();
    row.block.as_mut()?.draining.push(lun.clone());
    let mut marked = state.clone();
    marked.put_domain(row);
    let is_full = |state: &State| block::free_room(state, domain).extents == 0;
    (is_full(&marked) && !is_full(state)).then(|| {
        format!("only this LUN has free space, so domain {name} takes no new data, and its thin disks cannot grow")
    })
}
