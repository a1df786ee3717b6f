//! Finds the domains in which a replica has its points. Its disks move one at a time, so there can be several.

use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::replicas::Replica;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use std::collections::BTreeSet;

#[must_use]
pub fn domains(state: &State, replica: &Replica) -> BTreeSet<DomainId> {
    replica.targets().filter_map(|disk| state.domain_of_disk(disk)).collect()
}

/// Whether the domain has the source's backup, or gets it with the next sync.
#[must_use]
pub fn has_backup(state: &State, replica: &Replica, source: DiskId, domain: DomainId) -> bool {
    let Some(own) = replica.sources().find(|own| own.source == source) else { return false };
    match own.target {
        Some(target) => state.domain_of_disk(target) == Some(domain),
        None => replica.domain == domain,
    }
}

/// The replicas that have a source beside its backup while the disk, which is either of them, is in the domain.
pub(crate) fn meeting_in(state: &State, disk: DiskId, domain: DomainId) -> impl Iterator<Item = &Replica> {
    let meets = move |replica: &&Replica| {
        if replica.targets().any(|target| target == disk) {
            replica.sources().any(|own| state.domain_of_disk(own.source) == Some(domain))
        } else {
            has_backup(state, replica, disk, domain)
        }
    };
    replicas_of(state, disk).filter(|replica| !replica.is_removed).filter(meets)
}
