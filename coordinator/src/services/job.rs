//! `JobService`: shows jobs with their live progress, and pauses, resumes and limits them.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::job_lookup;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::progress::ProgressQuery;
use crate::request::progress::ProgressReader;
use crate::services::Context;
use sdm_proto::ids::TxnId;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::SpeedLimits;
use sdm_state::job_control::job_work;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::work::Work;

pub(crate) async fn with_progress(reader: &ProgressReader, state: &State, txns: &[&Txn]) -> Vec<v1::Job> {
    let attempt = |txn| job_work(state, present::acting(state, txn)).and_then(Work::sent_attempt);
    let queries = ProgressQuery::about(state, txns.iter().copied().filter_map(attempt));
    let progress = reader.ask(queries).await;
    let speed_limits = SpeedLimits::new(state);
    let mut jobs = Vec::new();
    for txn in txns {
        let live = attempt(txn).and_then(|attempt| progress.get(&attempt.token.to_string()).cloned());
        jobs.push(present::job(state, txn, speed_limits.of(txn), live));
    }
    jobs
}

pub(crate) async fn list_jobs(
    context: &Context,
    request: v1::ListJobsRequest,
) -> Result<v1::ListJobsResponse, Refusal> {
    let page = Page::<u64>::parse("jobs", request.page.as_ref())?;
    let view = Call::begin(&context.core).read().await?;
    let state = &view.state;
    let txns =
        state.open_txns_from(page.first_key()).filter(|txn| job_work(state, txn).is_some() || txn.task().is_some());
    let (txns, next) = page.take_rows(txns.map(|txn| (txn.began_index, txn)), state.applied_index());
    let jobs = with_progress(&context.progress, state, &txns).await;
    let (items, next) = page.shorten(txns.iter().map(|txn| txn.began_index).zip(jobs), next);
    Ok(v1::ListJobsResponse { items, page: Some(next) })
}

pub(crate) async fn get_job(context: &Context, request: v1::GetJobRequest) -> Result<v1::GetJobResponse, Refusal> {
    let view = Call::begin(&context.core).read().await?;
    let state = &view.state;
    let txn = job_lookup::job(state, &request.job)?;
    Ok(v1::GetJobResponse {
        job: with_progress(&context.progress, state, &[txn]).await.pop(),
        revision: state.applied_index(),
    })
}

async fn change(
    core: &Core,
    header: Option<v1::MutationHeader>,
    hash: RequestHash,
    job: &str,
    change: impl FnOnce(TxnId) -> ThrottleChange + Send,
) -> Result<MutationResult, Refusal> {
    let mutation = Mutation::parse(header, hash.text("job", job))?;
    mutation.begin(core, |state| Ok(Spec::Throttle(change(job_lookup::job(state, job)?.id)))).await
}

pub(crate) async fn pause_job(core: &Core, request: v1::PauseJobRequest) -> Result<MutationResult, Refusal> {
    let v1::PauseJobRequest { header, job } = request;
    change(core, header, RequestHash::of("job-pause"), &job, |txn| ThrottleChange::PauseJob { txn }).await
}

pub(crate) async fn resume_job(core: &Core, request: v1::ResumeJobRequest) -> Result<MutationResult, Refusal> {
    let v1::ResumeJobRequest { header, job } = request;
    change(core, header, RequestHash::of("job-resume"), &job, |txn| ThrottleChange::ResumeJob { txn }).await
}

pub(crate) async fn limit_job(core: &Core, request: v1::LimitJobRequest) -> Result<MutationResult, Refusal> {
    let v1::LimitJobRequest { header, job, limit_bytes_per_second: rate } = request;
    let hash = RequestHash::of("job-limit").number("limit", rate);
    let limit = Rate::from_wire(rate);
    change(core, header, hash, &job, |txn| ThrottleChange::LimitJob { txn, limit }).await
}
