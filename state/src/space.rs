//! Sums up the sizes of each domain's disks, for display. No decision reads these sums.

use crate::state::State;
use crate::state::replicas::holding_replica;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The space of a domain's disks and templates. Trash and garbage do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskTotals {
    /// The sum of their virtual sizes.
    pub provisioned_bytes: u64,
    /// The space that their volumes take. A shared volume counts once.
    pub allocated_bytes: u64,
    /// The space that guests can still fill. A leaf can grow to its virtual size, whatever the layers below it hold.
    pub unallocated_bytes: u64,
}

pub type DomainTotals = BTreeMap<DomainId, DiskTotals>;

/// Reads every disk and volume of the catalog.
#[must_use]
pub fn domain_totals(state: &State) -> DomainTotals {
    state.domains.values().map(|domain| (domain.id, disk_totals(state, domain.id))).collect()
}

fn disk_totals(state: &State, domain: DomainId) -> DiskTotals {
    let mut totals = DiskTotals::default();
    let mut frozen = BTreeSet::new();
    let add = |sum: &mut u64, bytes: u64| *sum = sum.saturating_add(bytes);
    for disk in state.disks_in_from(domain, DiskId::default()) {
        let Some(leaf) = disk.volumes.last().and_then(|id| state.volumes.get(id)) else { continue };
        add(&mut totals.provisioned_bytes, leaf.virtual_size);
        frozen.extend(disk.volumes.iter().filter(|id| disk.template || **id != leaf.id));
        if !disk.template {
            add(&mut totals.allocated_bytes, leaf.allocated_bytes);
        }
        // No guest writes the disk of a replica.
        if !disk.template && holding_replica(state, disk.id).is_none() {
            add(&mut totals.unallocated_bytes, leaf.virtual_size.saturating_sub(leaf.allocated_bytes));
        }
    }
    for volume in frozen.into_iter().filter_map(|id| state.volumes.get(id)) {
        add(&mut totals.allocated_bytes, volume.allocated_bytes);
    }
    totals
}
