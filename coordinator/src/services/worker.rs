//! `WorkerService`: lists workers, drains and removes them, and records that a host is confirmed down.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::call::answer;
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
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::worker_service_server::WorkerService;
use sdm_state::tables::throttle::Rate;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::workers::Worker;
use sdm_state::tables::workers::WorkerChange;
use tonic::Request;
use tonic::Response;
use tonic::Status;

#[derive(Clone)]
pub struct WorkerApi {
    core: Core,
}

impl WorkerApi {
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { core }
    }

    async fn list(&self, request: v1::ListWorkersRequest) -> Result<v1::ListWorkersResponse, Refusal> {
        let page = Page::<WorkerId>::parse("workers", request.page.as_ref())?;
        let view = Call::begin(&self.core).read().await?;
        let state = &self.core.display_state(&view.state);
        let rows = state.workers.from_key(&page.first_key()).map(|(id, row)| (*id, row));
        let (rows, next) = page.take(rows, state.applied_index());
        let items = rows.into_iter().map(|row| present::worker(state, row)).collect();
        Ok(v1::ListWorkersResponse { items, page: Some(next) })
    }

    async fn get(&self, request: v1::GetWorkerRequest) -> Result<v1::GetWorkerResponse, Refusal> {
        let view = Call::begin(&self.core).read().await?;
        let state = &self.core.display_state(&view.state);
        let row = resolve::worker(state, &request.worker)?;
        let worker =
            Some(v1::Worker { lockspaces: present::leases::hosts_of(state, row), ..present::worker(state, row) });
        Ok(v1::GetWorkerResponse { worker, revision: state.applied_index() })
    }

    async fn change(
        &self,
        header: Option<v1::MutationHeader>,
        kind: &str,
        worker: &str,
        is_meant: fn(&Worker) -> bool,
        change: impl FnOnce(WorkerId) -> WorkerChange,
    ) -> Result<MutationResult, Refusal> {
        let mutation = Mutation::parse(header, RequestHash::of(kind).text("worker", worker))?;
        let resolve = |state: &_| {
            let worker = resolve::worker_where(state, worker, is_meant)?;
            Ok(Spec::Worker(change(worker.identity.id)))
        };
        mutation.begin(&self.core, resolve).await
    }

    async fn limit(&self, request: v1::LimitWorkerRequest) -> Result<v1::LimitWorkerResponse, Refusal> {
        let rate = request.limit_bytes_per_second;
        let hash = RequestHash::of("worker-limit").text("worker", &request.worker).number("limit", rate);
        let begun = Mutation::parse(request.header, hash)?.begin(&self.core, |state| {
            let worker = resolve::worker_where(state, &request.worker, Worker::is_live)?.identity.id;
            Ok(Spec::Throttle(ThrottleChange::LimitWorker { worker, limit: Rate::from_wire(rate) }))
        });
        let MutationResult { transaction, plan } = begun.await?;
        Ok(v1::LimitWorkerResponse { transaction, plan })
    }

    async fn confirm_down(
        &self,
        request: v1::ConfirmWorkerDownRequest,
    ) -> Result<v1::ConfirmWorkerDownResponse, Refusal> {
        require_reason(request.header.as_ref(), "confirm that a host is down")?;
        let session = request.session_id.parse().map_err(|_| {
            Refusal::new(
                Class::Invalid,
                Reason::BadSession,
                "a valid session id is required to confirm that a host is down",
            )
            .hint(format!(
                "`sdm worker show {}` shows the session id",
                request.worker.chars().take(64).collect::<String>()
            ))
        })?;
        let hash = RequestHash::of("worker-confirm-down").text("worker", &request.worker).number("session", session);
        let mutation = Mutation::parse(request.header, hash)?;
        let begun = mutation.begin(&self.core, |state| {
            // Another worker may have the same name by now.
            let had = |worker: &Worker| worker.last_session() == Some(session);
            let worker = resolve::worker_where(state, &request.worker, had)?.identity.id;
            Ok(Spec::Worker(WorkerChange::ConfirmDown { worker, session }))
        });
        let MutationResult { transaction, plan } = begun.await?;
        Ok(v1::ConfirmWorkerDownResponse { transaction, plan })
    }
}

#[tonic::async_trait]
impl WorkerService for WorkerApi {
    async fn list_workers(
        &self,
        request: Request<v1::ListWorkersRequest>,
    ) -> Result<Response<v1::ListWorkersResponse>, Status> {
        answer(self.list(request.into_inner()).await)
    }

    async fn limit_worker(
        &self,
        request: Request<v1::LimitWorkerRequest>,
    ) -> Result<Response<v1::LimitWorkerResponse>, Status> {
        answer(self.limit(request.into_inner()).await)
    }

    async fn get_worker(
        &self,
        request: Request<v1::GetWorkerRequest>,
    ) -> Result<Response<v1::GetWorkerResponse>, Status> {
        answer(self.get(request.into_inner()).await)
    }

    async fn drain_worker(
        &self,
        request: Request<v1::DrainWorkerRequest>,
    ) -> Result<Response<v1::DrainWorkerResponse>, Status> {
        let request = request.into_inner();
        let drain = |worker| WorkerChange::Drain { worker };
        let begun = self.change(request.header, "worker-drain", &request.worker, Worker::is_live, drain).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::DrainWorkerResponse { transaction, plan }))
    }

    async fn undrain_worker(
        &self,
        request: Request<v1::UndrainWorkerRequest>,
    ) -> Result<Response<v1::UndrainWorkerResponse>, Status> {
        let request = request.into_inner();
        let undrain = |worker| WorkerChange::Undrain { worker };
        let begun = self.change(request.header, "worker-undrain", &request.worker, Worker::is_live, undrain).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::UndrainWorkerResponse { transaction, plan }))
    }

    async fn remove_worker(
        &self,
        request: Request<v1::RemoveWorkerRequest>,
    ) -> Result<Response<v1::RemoveWorkerResponse>, Status> {
        let request = request.into_inner();
        let remove = |worker| WorkerChange::Remove { worker };
        // Only a lost worker can be removed.
        let is_lost = |worker: &Worker| !worker.is_live();
        let begun = self.change(request.header, "worker-remove", &request.worker, is_lost, remove).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::RemoveWorkerResponse { transaction, plan }))
    }

    async fn confirm_worker_down(
        &self,
        request: Request<v1::ConfirmWorkerDownRequest>,
    ) -> Result<Response<v1::ConfirmWorkerDownResponse>, Status> {
        answer(self.confirm_down(request.into_inner()).await)
    }
}
