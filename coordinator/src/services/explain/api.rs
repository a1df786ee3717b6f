//! The `ExplainService` handler. It explains the object that a name identifies, or lists the candidates if there are
//! several.

use super::catalog;
use super::cluster;
use super::domain;
use super::garbage;
use super::lock;
use super::lookup;
use super::lookup::Object;
use super::transaction;
use super::vm;
use crate::consensus::core::Core;
use crate::request::call::Call;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;

pub(crate) async fn explain(core: &Core, request: v1::ExplainRequest) -> Result<v1::ExplainResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = core.display_state(&view.state);
    explain_name(&state, &request.object, state.meta.clock_ms)
}

pub(crate) fn explain_name(state: &State, object: &str, clock_ms: u64) -> Result<v1::ExplainResponse, Refusal> {
    let mut found = lookup::find(state, object.trim())?;
    let one = if found.len() == 1 { found.pop() } else { None };
    let candidates = found.iter().map(|object| lookup::candidate(state, object)).collect();
    let explanation = one.map(|object| explain_object(state, &object, clock_ms));
    Ok(v1::ExplainResponse { explanation, candidates, revision: state.applied_index(), clock_ms })
}

fn explain_object(state: &State, object: &Object, now_ms: u64) -> v1::Explanation {
    match object {
        Object::Lock(id) => lock::of_lock(state, *id, now_ms),
        Object::Resource(resource) => lock::of_resource(state, resource, now_ms),
        Object::Session(id) => lock::of_session(state, *id),
        Object::Txn(id) => transaction::of_txn(state, *id),
        Object::Job(id) => transaction::of_job(state, *id),
        Object::Attempt(token) => transaction::of_attempt(state, *token),
        Object::Event(index) => transaction::of_events(state, *index),
        Object::Member(id) => cluster::of_member(state, *id),
        Object::Worker(id) => cluster::of_worker(state, *id),
        Object::Domain(id) => domain::of_domain(state, *id),
        Object::Disk(id) => catalog::of_disk(state, *id, now_ms),
        Object::Volume(id) => catalog::of_volume(state, *id),
        Object::Placement(id) => catalog::of_placement(state, *id),
        Object::Garbage(id) => garbage::of_garbage(state, *id),
        Object::Plan(id) => garbage::of_plan(state, *id),
        Object::Attachment(id) => catalog::of_attachment(state, *id),
        Object::Replica(name) => super::replica::of_replica(state, name),
        Object::Vm(id) => vm::of_vm(state, *id),
    }
}
