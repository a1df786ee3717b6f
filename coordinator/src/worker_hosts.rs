//! What the workers that are connected to this member report about their clocks and CAs.

use sdm_proto::ids::WorkerId;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::internal::v1::HostStatus;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// The last report of each connected worker, and the time at which it arrived.
type Reports = BTreeMap<WorkerId, (HostStatus, u64)>;

#[derive(Debug, Default)]
pub(crate) struct WorkerHosts(Mutex<Reports>);

impl WorkerHosts {
    pub fn set(&self, worker: WorkerId, report: Option<HostStatus>) {
        let mut reports = self.reports();
        match report {
            Some(report) => reports.insert(worker, (report, unix_ms())),
            None => reports.remove(&worker),
        };
    }

    pub fn reports(&self) -> MutexGuard<'_, Reports> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
