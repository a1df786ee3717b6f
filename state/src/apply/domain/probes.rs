//! Records the result of a storage probe. It is only displayed.

use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::catalog::LastProbe;
use crate::tables::reply::Reply;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::storage::StorageProbe;

pub(in crate::apply) fn record_probe(
    state: &mut State,
    id: DomainId,
    worker: WorkerId,
    probe: &StorageProbe,
) -> Result<Reply, Refusal> {
    state.refuse_suspended()?;
    let domain = state.known_domain(id)?.clone();
    let worker = state.known_worker(worker)?.identity.name.clone();
    let last_probe = Some(Box::new(LastProbe { at_ms: state.meta.clock_ms, worker, probe: probe.clone() }));
    state.put_domain(Domain { last_probe, ..domain });
    Ok(Reply::Done)
}
