//! Converts what only block domains have to API messages: LUNs, volume slots, and the space that hosts block.

use super::domain_label;
use sdm_proto::block::Lun;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::block::BlockedSpace;
use sdm_state::shared_storage::block::reserves_in;
use sdm_state::shared_storage::luns;
use sdm_state::shared_storage::reservations;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::shared_storage::extents::BlockDomain;
use sdm_state::tables::shared_storage::reservations::HostKey;
use sdm_state::tables::shared_storage::reservations::KeyState;
use sdm_state::tables::shared_storage::reservations::Reservation;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The longest list of blocked space, so that a message stays small in a large cluster.
const SHOWN_MAX: usize = 100;

const DISKS_SHOWN_MAX: usize = 20;

/// `None` for a file domain.
pub(crate) fn storage(state: &State, domain: &Domain, now_ms: u64) -> Option<v1::BlockStorage> {
    let (row, capacity) = domain.block.as_ref().zip(block::capacity(state, domain.id))?;
    let luns = row.layout.luns.iter().map(|lun| shown_lun(state, domain.id, row, lun));
    let mut blocked = block::blocked_space(state, domain.id);
    blocked.sort_by_key(|blocked| Reverse(blocked.bytes));
    let mut reserves: Vec<_> = reserves_in(state, domain.id).collect();
    // The reserves with the lowest percentage of their target come first.
    reserves.sort_by_key(|reserve| {
        (u64::from(reserve.extents.count()) * 100).checked_div(reserve.target.into()).unwrap_or(u64::MAX)
    });
    let reserves = reserves.into_iter().map(|reserve| v1::Reserve {
        worker: state.worker_label(reserve.worker),
        bytes: row.layout.bytes_of(reserve.extents.count()),
        target_bytes: row.layout.bytes_of(reserve.target),
    });
    let disposal = block::disposal(state, domain.id);
    Some(v1::BlockStorage {
        discard: disposal.discards,
        erase: disposal.erases,
        reserve_bytes: reserves.clone().map(|reserve| reserve.bytes).fold(0, u64::saturating_add),
        reserves: reserves.take(SHOWN_MAX).collect(),
        luns: luns.collect(),
        extent_bytes: row.layout.extent_bytes,
        volume_slots: capacity.volume_slots,
        free_volume_slots: capacity.free_volume_slots,
        mapped: row.is_mapped,
        warnings: super::lun_faults::warnings(state, domain),
        fencing: row.reservation.as_ref().map(|reservation| fencing(state, domain.id, reservation)),
        blocked_bytes: blocked.iter().map(|blocked| blocked.bytes).fold(0, u64::saturating_add),
        blocked_space: blocked
            .iter()
            .take(SHOWN_MAX)
            .map(|blocked| blocked_space(state, domain.id, blocked, now_ms))
            .collect(),
    })
}

fn shown_lun(state: &State, domain: DomainId, row: &BlockDomain, lun: &Lun) -> v1::Lun {
    let Lun { path, wwid, bytes } = lun.clone();
    let other_path_workers =
        luns::workers_with_other_path(state, domain, &wwid).map(|worker| worker.identity.name.to_string()).collect();
    let active = v1::Lun { path, wwid, bytes, other_path_workers, state: "active".to_owned(), ..Default::default() };
    let Some(closed) = row.closed_lun(&lun.wwid) else { return active };
    let disks: BTreeSet<&str> = luns::disks_on(state, domain, &closed.extents).map(|disk| disk.name.as_str()).collect();
    v1::Lun {
        state: if row.is_missing(&lun.wwid) { "missing" } else { "draining" }.to_owned(),
        used_bytes: row.layout.bytes_of(luns::count_used(state, domain, &closed.extents)),
        disk_count: disks.len() as u64,
        disks: disks.into_iter().take(DISKS_SHOWN_MAX).map(str::to_owned).collect(),
        ..active
    }
}

fn fencing(state: &State, domain: DomainId, reservation: &Reservation) -> v1::ScsiFencing {
    let mut keys: Vec<_> =
        state.workers.values().filter_map(|worker| Some((worker, worker.keys.get(&domain)?))).collect();
    keys.sort_by_key(|(worker, key)| (key.state == KeyState::Registered, &worker.identity.name));
    let problem = fencing_problem(state, domain, reservation, &keys);
    let shown = |(worker, key): (&Worker, &HostKey)| v1::ScsiKey {
        worker: worker.identity.name.to_string(),
        key: format!("{:#x}", key.value),
        state: key.state.as_str().to_owned(),
        error: key.failures.error.clone(),
    };
    v1::ScsiFencing {
        state: reservation.state().to_owned(),
        problem,
        keys: keys.into_iter().take(SHOWN_MAX).map(shown).collect(),
    }
}

/// What prevents fencing by the storage in the domain. It is empty if no problem is known.
fn fencing_problem(state: &State, domain: DomainId, reservation: &Reservation, keys: &[(&Worker, &HostKey)]) -> String {
    let is_pending = !reservation.is_reserved && !reservation.is_closing;
    let delays = |worker: &&Worker| reservations::delays_reservation(state, worker, domain);
    if is_pending && let Some(worker) = state.workers.values().find(delays) {
        let error = worker.keys.get(&domain).map_or("", |key| key.failures.error.as_str());
        if error.is_empty() && worker.is_live() {
            return String::new();
        }
        let why = if error.is_empty() { "its worker is lost, and it has disks attached" } else { error };
        return format!("host {} has not registered: {why}", worker.identity.name);
    }
    let has_live_key = keys.iter().any(|(worker, _)| worker.reaches(domain));
    if !has_live_key && !reservation.is_closing {
        return "no live worker has a key".to_owned();
    }
    reservation.failures.error.clone()
}

/// The space that one host blocks, by domain.
pub(crate) fn blocked_by(state: &State, worker: WorkerId) -> Vec<v1::BlockedSpace> {
    let domains: BTreeSet<DomainId> = block::closed_grants(state, worker).map(|grant| grant.domain).collect();
    let own = domains.into_iter().filter_map(|domain| {
        let blocked = block::blocked_space(state, domain).into_iter().find(|blocked| blocked.worker == worker)?;
        Some(blocked_space(state, domain, &blocked, state.meta.clock_ms))
    });
    own.take(SHOWN_MAX).collect()
}

fn blocked_space(state: &State, domain: DomainId, blocked: &BlockedSpace, now_ms: u64) -> v1::BlockedSpace {
    // A grant is as old as its attempt, which may have run for hours before its extents became garbage.
    let since_ms = state.garbage_in(domain).filter_map(|garbage| {
        let mut grants = block::grants_on(state, garbage.placement?);
        let grant = grants.find(|grant| grant.worker == blocked.worker && block::is_closed(state, grant))?;
        Some(grant.since_ms.max(garbage.since_ms))
    });
    v1::BlockedSpace {
        domain: domain_label(state, domain),
        worker: state.worker_label(blocked.worker),
        worker_lost: is_lost(state, blocked.worker),
        items: blocked.placements,
        bytes: blocked.bytes,
        age_ms: now_ms.saturating_sub(since_ms.min().unwrap_or(blocked.since_ms)),
        cause: cause(state, blocked.worker),
        hint: block::release_hint(state, blocked.worker),
    }
}

/// The worker whose host keeps the garbage from being assigned for deletion. Of several, a lost one is chosen.
pub(crate) fn blocking_worker(state: &State, garbage: &Garbage) -> Option<WorkerId> {
    let placement = garbage.placement?;
    let is_assigned = garbage.work.attempt.is_some();
    if is_assigned || !state.is_garbage_blocked(garbage) {
        return None;
    }
    block::grants_on(state, placement).map(|grant| grant.worker).max_by_key(|worker| is_lost(state, *worker))
}

pub(crate) fn is_lost(state: &State, worker: WorkerId) -> bool {
    !state.workers.get(&worker).is_some_and(Worker::is_live)
}

pub(super) fn cause(state: &State, worker: WorkerId) -> String {
    let name = state.worker_label(worker);
    if is_lost(state, worker) {
        format!("worker {name} is lost and not fenced, so its host may still use the extents")
    } else {
        format!("worker {name} has not yet confirmed that its I/O on the extents has ended")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn shown(sample: &Sample) -> v1::BlockStorage {
        storage(&sample.state, sample.domain("san1"), sample.state.meta.clock_ms).unwrap()
    }

    #[test]
    fn blocked_space_names_its_host_and_the_command_that_frees_it() {
        let mut sample = Sample::with_block_domain();
        sample.leave_blocked_garbage();
        let storage = shown(&sample);
        assert_eq!((storage.luns[0].wwid.as_str(), storage.slots_text().as_str()), ("naa.6001", "1 of 20 used"));
        let [live] = &storage.blocked_space[..] else { panic!("one host, not {storage:?}") };
        assert_eq!((live.worker.as_str(), live.worker_lost, live.items, live.bytes), ("a", false, 1, 4 << 20));
        assert_eq!(blocked_by(&sample.state, sample.worker("a").identity.id), storage.blocked_space);
        sample.lose("a");
        let lost = shown(&sample).blocked_space.remove(0);
        assert!(lost.worker_lost && lost.hint.contains("sdm worker confirm-down a --session 2"), "{lost:?}");
    }

    #[test]
    fn the_age_of_blocked_space_does_not_include_its_attempt() {
        let mut sample = Sample::with_block_domain();
        let txn = sample.begin_disk_in("db-01", "san1");
        sample.pass(8_000);
        sample.abort(txn);
        sample.pass(1_000);
        assert_eq!(shown(&sample).blocked_space[0].age_ms / 1000, 1);
        sample.release_extents();
        assert_eq!((shown(&sample).blocked_bytes, shown(&sample).blocked_space.len()), (0, 0));
    }
}
