//! The SCSI reservations of a storage array, which change only on the orders that hosts execute.

use sdm_proto::ids::DomainId;
use sdm_proto::order::ChangeKeys;
use sdm_proto::order::KeyChange;
use sdm_proto::reason::Reason;
use sdm_state::State;
use sdm_state::shared_storage::reservations;
use sdm_state::tables::shared_storage::reservations::KeyState;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Array {
    pub keys: BTreeMap<String, u64>,
    pub is_reserved: bool,
}

impl Array {
    pub fn accepts_writes(&self, host: &str) -> bool {
        !self.is_reserved || self.keys.contains_key(host)
    }

    pub fn execute(&mut self, host: &str, order: &ChangeKeys) -> Report {
        match &order.change {
            KeyChange::Register { .. } => _ = self.keys.insert(host.to_owned(), order.key),
            KeyChange::Reserve { .. } if self.keys.get(host) != Some(&order.key) => {
                return Report::Refused(crate::live::fixture::refusal(Reason::ReservationKeyLost));
            }
            KeyChange::Reserve { revoked } => {
                self.is_reserved = true;
                self.keys.retain(|_, key| revoked.iter().all(|host| host.key != *key));
            }
            KeyChange::Clear => (self.keys, self.is_reserved) = Default::default(),
        }
        Report::Done { volumes: Vec::new(), bytes: 0 }
    }

    /// Panics if a host that counts as fenced can write, or if any other host cannot write the disks that it has attached.
    pub fn check(&self, state: &State, domain: DomainId) {
        let is_on = reservations::of(state, domain).is_some_and(|row| row.is_reserved && !row.is_closing);
        for worker in state.workers.values() {
            let (host, id) = (worker.identity.name.as_str(), worker.identity.id);
            match reservations::key_state(state, id, domain) {
                Some(KeyState::Revoked) => assert!(!is_on || !self.accepts_writes(host), "{host} can write: {self:?}"),
                Some(KeyState::Revoking) => {}
                Some(KeyState::Offered | KeyState::Renewing | KeyState::Registered) | None => {
                    let has_guests = state.attachments_in(domain).any(|attachment| attachment.worker == id);
                    assert!(!has_guests || self.accepts_writes(host), "{host} is cut off: {:?}", worker.keys);
                }
            }
        }
    }
}
