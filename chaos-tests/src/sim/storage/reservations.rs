//! The SCSI reservations of the LUNs, of the type "write exclusive, all registrants". The LUNs in one directory share one.
//!
//! A host without a key cannot write, flush or renew its lease, and a revocation aborts the host's writes in flight.

use sdm_proto::order::ChangeKeys;
use sdm_proto::order::KeyChange;
use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;

#[derive(Debug, Default)]
struct Reservation {
    keys: BTreeMap<String, u64>,
    is_reserved: bool,
    /// How often each host's key was revoked.
    revocations: BTreeMap<String, u64>,
}

#[derive(Debug, Default)]
pub struct Reservations(BTreeMap<PathBuf, Reservation>);

impl Reservations {
    fn of(&self, lun: &str) -> Option<&Reservation> {
        self.0.get(Path::new(lun).parent()?)
    }

    /// `None` while the host may not write. The number changes with each revocation, which aborts the writes in flight.
    pub fn access(&self, worker: &str, lun: &str) -> Option<u64> {
        let Some(reservation) = self.of(lun) else { return Some(0) };
        let may_write = !reservation.is_reserved || reservation.keys.contains_key(worker);
        may_write.then(|| reservation.revocations.get(worker).copied().unwrap_or(0))
    }

    pub fn revocations(&self) -> u64 {
        self.0.values().flat_map(|reservation| reservation.revocations.values()).sum()
    }

    /// Returns false for a reservation conflict.
    pub fn change(&mut self, worker: &str, order: &ChangeKeys) -> bool {
        let directory = order.domain.path().parent().map(Path::to_owned).unwrap_or_default();
        let Reservation { keys, is_reserved, revocations } = self.0.entry(directory).or_default();
        match &order.change {
            KeyChange::Register { .. } => _ = keys.insert(worker.to_owned(), order.key),
            KeyChange::Reserve { .. } if keys.get(worker) != Some(&order.key) => return false,
            KeyChange::Reserve { revoked } => {
                *is_reserved = true;
                for (host, _) in keys.extract_if(.., |_, key| revoked.iter().any(|host| host.key == *key)) {
                    *revocations.entry(host).or_default() += 1;
                }
            }
            KeyChange::Clear => (*keys, *is_reserved) = Default::default(),
        }
        true
    }
}
