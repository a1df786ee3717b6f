//! Has a worker probe a domain's storage, and records the result.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::expected_files::check_request;
use crate::request::worker_call;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::WorkerId;
use sdm_proto::storage::StorageProbe;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::LastProbe;
use std::time::Duration;

/// A probe makes about twenty calls. A lock can hang while an NFS server's lock service is down.
const PROBE_WITHIN: Duration = Duration::from_secs(20);

/// Sets the summary's storage. A probe that fails does not fail the check.
pub(super) async fn probe(core: &Core, domain: &Domain, summary: &mut v1::DomainCheckSummary) {
    let before = core.view();
    let last = match ask(core, &before.state, domain).await {
        Ok((worker, probe, owner_mismatch)) => {
            summary.owner_mismatch = owner_mismatch;
            record(core, domain, worker, &probe).await;
            let at_ms = core.display_clock_ms(&core.view().state);
            let name = before.state.workers.get(&worker).map(|worker| worker.identity.name.clone());
            name.map(|worker| LastProbe { at_ms, worker, probe })
        }
        Err(error) => {
            summary.probe_error = error;
            None
        }
    };
    let view = core.view();
    let last = last.as_ref().or(domain.last_probe.as_deref());
    summary.storage = Some(present::storage(&view.state, domain, last, core.display_clock_ms(&view.state)));
}

/// Returns the result of the first worker that has one, or else the reason of the last worker.
async fn ask(core: &Core, state: &State, domain: &Domain) -> Result<(WorkerId, StorageProbe, String), String> {
    let mut workers: Vec<_> = state.workers_reaching(domain.id).collect();
    workers.sort_by_key(|worker| (!worker.supports(LEVEL_8), worker.is_read_only(domain.id), !worker.takes_work()));
    let mut error = "no live worker reaches the domain".to_owned();
    for (worker, address) in worker_call::addresses(workers.into_iter()) {
        let request = wire::CheckPlacementsRequest { probe: true, ..check_request(state, domain, Vec::new()) };
        let call = async |mut client: worker_call::WorkerClient| client.check_placements(request).await;
        let answer = worker_call::ask_for(PROBE_WITHIN, core, worker, &address, call).await;
        error = match answer.map(|answer| answer.probe.map(|probe| (probe, answer.owner_mismatch))) {
            Ok(Some((probe, owner_mismatch))) => return Ok((worker, probe.into(), owner_mismatch)),
            Ok(None) => format!("worker {} is too old to probe storage; upgrade it", state.worker_label(worker)),
            Err(refusal) => format!("worker {}: {}", state.worker_label(worker), refusal.message),
        };
    }
    Err(error)
}

async fn record(core: &Core, domain: &Domain, worker: WorkerId, probe: &StorageProbe) {
    if core.view().state.meta.feature_level < LEVEL_8 {
        return;
    }
    let command = Command::RecordProbe { domain: domain.id, worker, probe: Box::new(probe.clone()) };
    if let Err(refusal) = Call::begin(core).propose(command).await {
        tracing::warn!(domain = %domain.name, %refusal, "could not record the result of a storage probe");
    }
}
