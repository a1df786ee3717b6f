//! Derives the orders that register, revoke and clear the keys of SCSI reservations.

use super::extents::without_txn;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::shared_storage::reservations::Failures;
use sdm_proto::block::Allocation;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::Assignment;
use sdm_proto::order::ChangeKeys;
use sdm_proto::order::KeyChange;
use sdm_proto::order::Order;
use sdm_proto::order::RevokedHost;
use std::collections::BTreeMap;

/// The longest pause after a failure. A revocation is urgent, and another worker may succeed.
const DELAY_MAX_MS: u64 = 10_000;

pub(super) fn orders(state: &State, worker: WorkerId) -> Vec<Assignment> {
    let mut orders = Vec::new();
    for (domain, key) in state.workers.get(&worker).into_iter().flat_map(|row| &row.keys) {
        let Some((root, reservation)) = state.root(*domain).zip(reservations::of(state, *domain)) else { continue };
        let order = |token, change, failures: &Failures| {
            let delay_ms = if failures.count == 0 { 0 } else { state.backoff_after(failures.count).min(DELAY_MAX_MS) };
            without_txn(
                token,
                Order::ChangeKeys(ChangeKeys {
                    domain: root.clone(),
                    key: key.value,
                    registered_luns: key.registered_luns,
                    change,
                    delay_ms,
                }),
                None,
            )
        };
        if key.state.is_to_register() && !reservation.is_closing && !key.failures.needs_operator {
            orders.push(order(
                key.token,
                KeyChange::Register { fenced_attempts: key.fenced_attempts.clone() },
                &key.failures,
            ));
        }
        if let Some(task) = reservation.task.as_ref().filter(|task| task.worker == worker) {
            let revoked = task.revoked.iter().filter_map(|host| revoked(state, *host, *domain)).collect();
            let change = if reservation.is_closing { KeyChange::Clear } else { KeyChange::Reserve { revoked } };
            orders.push(order(task.token, change, &reservation.failures));
        }
    }
    orders
}

fn revoked(state: &State, worker: WorkerId, domain: DomainId) -> Option<RevokedHost> {
    let key = state.workers.get(&worker)?.keys.get(&domain)?;
    let placements = reservations::grants_of(state, worker, domain).flat_map(|grant| &grant.placements);
    let allocations =
        placements.filter_map(|id| state.extent_maps.get(id)).flat_map(|map| block::allocations(state, map));
    let volumes: BTreeMap<_, _> =
        allocations.map(|found| (found.id, Allocation { runs: Vec::new(), ..*found })).collect();
    Some(RevokedHost {
        key: key.value,
        host_id: state.workers.get(&worker)?.host_id,
        volumes: volumes.into_values().collect(),
    })
}
