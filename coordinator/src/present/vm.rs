//! Converts runs and their disks to API messages.

use sdm_proto::storage::stable_path;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::runs::Condition;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::runs::Run;
use std::collections::BTreeSet;

pub(crate) fn vm(state: &State, run: &Run) -> v1::Vm {
    let ((word, hint), condition) = (runs::shown_state(state, run), runs::condition(state, run));
    let disks = run.disks.iter().filter_map(|(disk, access)| {
        Some(v1::VmDisk { read_only: *access == Access::Read, ..vm_disk(state, state.disks.get(disk)?) })
    });
    let mut disks: Vec<_> = disks.collect();
    disks.sort_by(|a, b| a.disk.cmp(&b.disk));
    let locks = run.disks.keys().flat_map(|disk| state.locks_at(&Resource::Disk(*disk)));
    let txns = locks.filter_map(|lock| match lock.owner {
        Owner::Txn(txn) => Some(txn.to_string()),
        Owner::Session(_) => None,
    });
    v1::Vm {
        id: run.id.to_string(),
        name: run.name.clone(),
        state: word.to_owned(),
        state_reason: condition.map(Condition::reason).unwrap_or_default().to_owned(),
        state_text: condition.map(Condition::text).unwrap_or_default().to_owned(),
        worker_id: run.worker().to_string(),
        worker: state.worker_label(run.worker()),
        incoming_worker: run.sides.get(1).map(|side| state.worker_label(side.worker)).unwrap_or_default(),
        since_ms: run.since_ms,
        disks,
        transaction_ids: txns.collect::<BTreeSet<_>>().into_iter().collect(),
        hint: hint.unwrap_or_default(),
        leased: run.sides.first().is_some_and(|side| run.is_covered_by_leases(side)),
    }
}

pub(crate) fn vm_disk(state: &State, disk: &Disk) -> v1::VmDisk {
    let domain = state.domain_of(disk);
    let volumes = || disk.volumes.iter().filter_map(|id| state.volumes.get(id));
    let chain = volumes()
        .map(|volume| v1::VmDiskLayer { volume_id: volume.id.to_string(), format: volume.format.as_str().to_owned() });
    v1::VmDisk {
        disk_id: disk.id.to_string(),
        disk: disk.name.to_string(),
        domain_id: domain.map(|domain| domain.id.to_string()).unwrap_or_default(),
        domain: domain.map(|domain| domain.name.to_string()).unwrap_or_default(),
        read_only: disk.template,
        virtual_size: volumes().next_back().map_or(0, |leaf| leaf.virtual_size),
        stable_path: domain.map(|domain| stable_path(domain.id.uuid(), disk.id.uuid())).unwrap_or_default(),
        chain: chain.collect(),
        sanlock: domain.is_some_and(|domain| domain.sanlock.is_some()),
        preallocated: state.chain(disk.id).any(|volume| volume.preallocated),
        block: domain.is_some_and(|domain| domain.location.is_block()),
    }
}
