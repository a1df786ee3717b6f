//! Begins the transactions that change a replica, for clients and for the schedule.

use crate::consensus::core::Core;
use crate::present::local_seconds;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::names::Name;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::known_replica;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::txn::Spec;

pub(crate) async fn start_sync(
    core: &Core,
    request: v1::SyncReplicaRequest,
    is_scheduled: bool,
) -> Result<MutationResult, Refusal> {
    let v1::SyncReplicaRequest { header, replica, compare } = request;
    let hash = RequestHash::of("replica-sync").text("replica", &replica).flag("compare", compare);
    let lock_wait_ms = match &header {
        Some(header) if header.no_wait_lock && !is_scheduled => Some(0),
        Some(header) if header.lock_wait_ms > 0 => Some(header.lock_wait_ms),
        Some(_) | None => None,
    };
    let change = |state: &State, name: &Name| {
        let local_s = local_seconds(&known_replica(state, name)?.policy);
        let lock_wait_ms = if state.meta.feature_level >= LEVEL_10 { lock_wait_ms } else { None };
        Ok(ReplicaChange::Sync { compare, is_scheduled, local_s, lock_wait_ms })
    };
    begin(core, header, hash, &replica, change).await
}

pub(crate) async fn begin(
    core: &Core,
    header: Option<v1::MutationHeader>,
    hash: RequestHash,
    name: &str,
    change: impl FnOnce(&State, &Name) -> Result<ReplicaChange, Refusal> + Send,
) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(name)?;
    Mutation::parse(header, hash)?.begin(core, |state| Ok(Spec::Replica { change: change(state, &name)?, name })).await
}
