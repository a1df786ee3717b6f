//! `JobService`: lists the jobs that are moving data, with live progress.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::call::answer;
use crate::request::page::Page;
use crate::request::progress::ProgressQuery;
use crate::request::progress::ProgressReader;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::job_service_server::JobService;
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

    async fn list(&self, request: v1::ListJobsRequest) -> Result<v1::ListJobsResponse, Refusal> {
        let page = Page::<u64>::parse("jobs", request.page.as_ref())?;
        let view = Call::begin(&self.core).read().await?;
        let state = &view.state;
        let rows = state.jobs.from_key(&page.first_key()).map(|(id, row)| (*id, row));
        let (rows, next) = page.take(rows, state.applied_index());
        let attempts = rows.iter().filter_map(|job| job.work.attempt.as_ref());
        let mut progress = self.progress.ask(ProgressQuery::about(state, attempts)).await;
        let items = rows
            .into_iter()
            .map(|job| {
                let token = job.work.attempt.as_ref().map(|attempt| attempt.token.to_string());
                let live = token.and_then(|token| progress.remove(&token));
                present::job(state, job, live)
            })
            .collect();
        Ok(v1::ListJobsResponse { items, page: Some(next) })
    }
}

#[tonic::async_trait]
impl JobService for JobApi {
    async fn list_jobs(&self, request: Request<v1::ListJobsRequest>) -> Result<Response<v1::ListJobsResponse>, Status> {
        answer(self.list(request.into_inner()).await)
    }
}
