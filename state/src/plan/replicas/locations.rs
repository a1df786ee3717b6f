//! Finds the domains in which a replica has its points. Its disks move one at a time, so there can be several.

use crate::runs::definitions_of;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::present_source;
use crate::state::replicas::replicas_of;
use crate::state::replicas::replicas_of_vm;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Says that some of the replica's disks have moved and others have not. No directory has a whole point then.
#[must_use]
pub fn split(state: &State, replica: &Replica) -> Option<Refusal> {
    let mut disks = replica.targets().filter_map(|id| state.disks.get(&id));
    let behind = disks.find(|disk| state.domain_of_disk(disk.id) != Some(replica.domain))?;
    let (old, new) = state.domain_of(behind).zip(state.domains.get(&replica.domain))?;
    if replica.is_removed {
        return None;
    }
    let (old, new) = (&old.name, &new.name);
    let message = format!(
        "replica {} is split between domains {old} and {new}, so neither directory has a whole point for a mirror",
        replica.name
    );
    let hint = format!(
        "finish its move: sdm domain drain {old} --to {new}; or for each disk: sdm disk move {} --to {new} --keep-sharing",
        behind.name
    );
    Some(Refusal::new(Class::Precondition, Reason::ReplicaSplit, message).hint(hint))
}

/// The disk that the next sync copies. A restore changes that at once.
#[must_use]
pub fn next_source(state: &State, own: &ReplicaDisk) -> DiskId {
    if backs_up_vms(state) { present_source(state, own) } else { own.source }
}

/// Whether the domain has the source's backup, or gets it with the next sync.
#[must_use]
pub fn has_backup(state: &State, replica: &Replica, source: DiskId, domain: DomainId) -> bool {
    let Some(own) = replica.sources().find(|own| next_source(state, own) == source) else { return false };
    match own.target {
        Some(target) => state.domain_of_disk(target) == Some(domain),
        None => replica.domain == domain,
    }
}

/// The replicas that have a source beside its backup while the disk, which is either of them, is in the domain.
pub(crate) fn meeting_in(state: &State, disk: DiskId, domain: DomainId) -> impl Iterator<Item = &Replica> {
    let meets = move |replica: &&Replica| {
        if replica.targets().any(|target| target == disk) {
            replica.sources().any(|own| state.domain_of_disk(next_source(state, own)) == Some(domain))
        } else {
            has_backup(state, replica, disk, domain)
        }
    };
    // Until their next sync, these are not indexed by a restored disk.
    let of_vms = definitions_of(state, disk).flat_map(move |vm| replicas_of_vm(state, vm.id));
    replicas_of(state, disk).chain(of_vms).filter(|replica| !replica.is_removed).filter(meets)
}
