//! `WorkerService`: lists workers, drains and removes them, and records that a host is confirmed down.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::attachment::require_reason;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::dry_run::fencing::released_by_fencing;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;

pub(crate) async fn list_workers(
    core: &Core,
    request: v1::ListWorkersRequest,
) -> Result<v1::ListWorkersResponse, Refusal> {
    let page = Page::<WorkerId>::parse("workers", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let state = &core.display_state(&view.state);
    let rows = state.workers.from_key(&page.first_key()).map(|(id, row)| (*id, row));
    let (items, next) = page.take(rows, state.applied_index(), |row| present::worker(state, row));
    Ok(v1::ListWorkersResponse { items, page: Some(next) })
}

pub(crate) async fn get_worker(core: &Core, request: v1::GetWorkerRequest) -> Result<v1::GetWorkerResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &core.display_state(&view.state);
    let row = resolve::worker(state, &request.worker)?;
    let worker = Some(v1::Worker { lockspaces: present::leases::hosts_of(state, row), ..present::worker(state, row) });
    Ok(v1::GetWorkerResponse { worker, revision: state.applied_index() })
}

async fn change(
    core: &Core,
    header: Option<v1::MutationHeader>,
    kind: &str,
    worker: &str,
    is_meant: fn(&Worker) -> bool,
    change: impl FnOnce(WorkerId) -> WorkerChange + Send,
) -> Result<MutationResult, Refusal> {
    let mutation = Mutation::parse(header, RequestHash::of(kind).text("worker", worker))?;
    let resolve = |state: &_| {
        let worker = resolve::worker_where(state, worker, is_meant)?;
        Ok(Spec::Worker(change(worker.identity.id)))
    };
    mutation.begin(core, resolve).await
}

pub(crate) async fn limit_worker(core: &Core, request: v1::LimitWorkerRequest) -> Result<MutationResult, Refusal> {
    let rate = request.limit_bytes_per_second;
    let hash = RequestHash::of("worker-limit").text("worker", &request.worker).number("limit", rate);
    let resolve = |state: &_| {
        let worker = resolve::worker_where(state, &request.worker, Worker::is_live)?.identity.id;
        Ok(Spec::Throttle(ThrottleChange::LimitWorker { worker, limit: Rate::from_wire(rate) }))
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn confirm_worker_down(
    core: &Core,
    request: v1::ConfirmWorkerDownRequest,
) -> Result<MutationResult, Refusal> {
    require_reason(request.header.as_ref(), "confirm that a host is down")?;
    let session = request.session_id.parse().map_err(|_| {
        Refusal::new(
            Class::Invalid,
            Reason::BadSession,
            "a valid session id is required to confirm that a host is down",
        )
        .hint(format!("`sdm worker show {}` shows the session id", resolve::short(&request.worker)))
    })?;
    let hash = RequestHash::of("worker-confirm-down").text("worker", &request.worker).number("session", session);
    let mut blocked = Vec::new();
    let mut released = Vec::new();
    let resolve = |state: &_| {
        // Another worker may have the same name by now.
        let had = |worker: &Worker| worker.last_session() == Some(session);
        let worker = resolve::worker_where(state, &request.worker, had)?.identity.id;
        blocked = present::block::blocked_by(state, worker);
        released = released_by_fencing(state, worker);
        Ok(Spec::Worker(WorkerChange::ConfirmDown { worker, session }))
    };
    let mut result = Mutation::parse(request.header, hash)?.begin(core, resolve).await?;
    if let Some(plan) = &mut result.plan {
        let step = |space: &v1::BlockedSpace| {
            format!("unblock {} of domain {}, for collection and reuse", space.amount_text(), space.domain)
        };
        plan.steps.extend(released);
        plan.steps.extend(blocked.iter().map(step));
    }
    Ok(result)
}

pub(crate) async fn drain_worker(core: &Core, request: v1::DrainWorkerRequest) -> Result<MutationResult, Refusal> {
    let drain = |worker| WorkerChange::Drain { worker };
    change(core, request.header, "worker-drain", &request.worker, Worker::is_live, drain).await
}

pub(crate) async fn undrain_worker(core: &Core, request: v1::UndrainWorkerRequest) -> Result<MutationResult, Refusal> {
    let undrain = |worker| WorkerChange::Undrain { worker };
    change(core, request.header, "worker-undrain", &request.worker, Worker::is_live, undrain).await
}

pub(crate) async fn remove_worker(core: &Core, request: v1::RemoveWorkerRequest) -> Result<MutationResult, Refusal> {
    let remove = |worker| WorkerChange::Remove { worker };
    // Only a lost worker can be removed.
    let is_lost = |worker: &Worker| !worker.is_live();
    change(core, request.header, "worker-remove", &request.worker, is_lost, remove).await
}
