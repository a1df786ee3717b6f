//! `JobService`: shows jobs with their live progress, and pauses, resumes and limits them.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::call::answer;
use crate::request::job_lookup;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::progress::ProgressQuery;
use crate::request::progress::ProgressReader;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::job_service_server::JobService;
use sdm_state::State;
use sdm_state::job_control::Paces;
use sdm_state::job_control::job_work;
use sdm_state::tables::throttle::Rate;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::work::Work;
use tonic::Request;
use tonic::Response;
use tonic::Status;

#[derive(Clone)]
pub struct JobApi {
    core: Core,
    progress: ProgressReader,
}

impl JobApi {
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { progress: ProgressReader::new(core.clone()), core }
    }

    pub(crate) async fn with_progress(&self, state: &State, txns: &[&Txn]) -> Vec<v1::Job> {
        let attempt = |txn| job_work(state, txn).and_then(Work::sent_attempt);
        let queries = ProgressQuery::about(state, txns.iter().copied().filter_map(attempt));
        let mut progress = self.progress.ask(queries).await;
        let paces = Paces::new(state);
        let mut jobs = Vec::new();
        for txn in txns {
            let live = attempt(txn).and_then(|attempt| progress.remove(&attempt.token.to_string()));
            jobs.push(present::job(state, txn, paces.of(txn), live));
        }
        jobs
    }

    async fn list(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsResponse, Refusal> {
        let page = Page::<u64>::parse("jobs", request.page.as_ref())?;
        let view = Call::begin(&self.core).read().await?;
        let state = &view.state;
        let txns = state.open_txns_from(page.first_key()).filter(|txn| job_work(state, txn).is_some());
        let (txns, next) = page.take(txns.map(|txn| (txn.began_index, txn)), state.applied_index());
        Ok(v1::ListJobsResponse { items: self.with_progress(state, &txns).await, page: Some(next) })
    }

    async fn get(&self, request: v1::GetJobRequest) -> Result<v1::GetJobResponse, Refusal> {
        let view = Call::begin(&self.core).read().await?;
        let state = &view.state;
        let txn = job_lookup::job(state, &request.job)?;
        Ok(v1::GetJobResponse { job: self.with_progress(state, &[txn]).await.pop(), revision: state.applied_index() })
    }

    async fn change(
        &self,
        header: Option<v1::MutationHeader>,
        hash: RequestHash,
        job: &str,
        change: impl FnOnce(TxnId) -> ThrottleChange,
    ) -> Result<MutationResult, Refusal> {
        let mutation = Mutation::parse(header, hash.text("job", job))?;
        mutation.begin(&self.core, |state| Ok(Spec::Throttle(change(job_lookup::job(state, job)?.id)))).await
    }
}

#[tonic::async_trait]
impl JobService for JobApi {
    async fn list_jobs(&self, request: Request<v1::ListJobsRequest>) -> Result<Response<v1::ListJobsResponse>, Status> {
        answer(self.list(request.into_inner()).await)
    }

    async fn get_job(&self, request: Request<v1::GetJobRequest>) -> Result<Response<v1::GetJobResponse>, Status> {
        answer(self.get(request.into_inner()).await)
    }

    async fn pause_job(&self, request: Request<v1::PauseJobRequest>) -> Result<Response<v1::PauseJobResponse>, Status> {
        let v1::PauseJobRequest { header, job } = request.into_inner();
        let begun =
            self.change(header, RequestHash::of("job-pause"), &job, |txn| ThrottleChange::PauseJob { txn }).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::PauseJobResponse { transaction, plan }))
    }

    async fn resume_job(
        &self,
        request: Request<v1::ResumeJobRequest>,
    ) -> Result<Response<v1::ResumeJobResponse>, Status> {
        let v1::ResumeJobRequest { header, job } = request.into_inner();
        let begun =
            self.change(header, RequestHash::of("job-resume"), &job, |txn| ThrottleChange::ResumeJob { txn }).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::ResumeJobResponse { transaction, plan }))
    }

    async fn limit_job(&self, request: Request<v1::LimitJobRequest>) -> Result<Response<v1::LimitJobResponse>, Status> {
        let v1::LimitJobRequest { header, job, limit_bytes_per_second: rate } = request.into_inner();
        let (hash, limit) = (RequestHash::of("job-limit").number("limit", rate), Rate::from_wire(rate));
        let begun = self.change(header, hash, &job, |txn| ThrottleChange::LimitJob { txn, limit }).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::LimitJobResponse { transaction, plan }))
    }
}
