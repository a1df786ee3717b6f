//! `sdm job`: shows and controls the long-running, data-moving parts of transactions.

use super::txn;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::list_all;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::values::parse_rate;
use crate::views::Shown;
use crate::views::TransactionText;
use crate::views::job_state_text;
use crate::views::next_job_command;
use clap::Args;
use clap::Subcommand;
use sdm_client::MutationResponse;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum JobCommand {
    /// List jobs with their live progress
    List,
    /// Show a job's state, progress and rate limit
    Show(JobName),
    /// Follow a job's progress and exit with its result
    Watch(JobName),
    /// Stop a job's I/O until it is resumed
    ///
    /// The job keeps its locks, its reserved space and its progress, and does not time out.
    Pause(ChangeJob),
    /// Continue a paused job
    Resume(ChangeJob),
    /// Set or remove a job's rate limit
    ///
    /// The limits of its workers and domains apply as well.
    Limit {
        #[command(flatten)]
        job: ChangeJob,
        #[command(flatten)]
        rate: RateArg,
    },
    /// Cancel a job by aborting its transaction, like `sdm txn abort`
    Cancel {
        #[command(flatten)]
        name: JobName,
        /// Reason for cancelling, recorded in the transaction's history
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Args, Debug)]
pub struct JobName {
    /// Job id, transaction id or a prefix of it, or the name of the job's disk
    job: String,
}

#[derive(Args, Debug)]
pub struct ChangeJob {
    #[command(flatten)]
    name: JobName,
    #[command(flatten)]
    change: Change,
}

// The argument of the commands that set a limit.
#[derive(Args, Debug)]
pub struct RateArg {
    /// Bytes per second, such as 50M, 50MiB/s or 1G; "none" removes the limit
    rate: String,
}

impl RateArg {
    /// Returns 0 for no limit.
    pub(super) fn bytes_per_second(&self) -> Result<u64, Failure> {
        Ok(parse_rate("RATE", &self.rate)?)
    }
}

#[derive(Serialize)]
struct JobResult {
    transaction: v1::Transaction,
    job: Option<v1::Job>,
}

impl Report for JobResult {
    fn text(&self) -> String {
        let done = self.transaction.done();
        let Some(job) = &self.job else { return done };
        format!("{done}job {} is {}\nnext: {}\n", job.id, one_line(&job_state_text(job)), next_job_command(job))
    }
}

impl JobCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::List => list(context).await,
            Self::Show(name) => context.printer.print(&Shown(job_of(context, &name.job).await?)),
            Self::Watch(name) => txn::watch(context, &job_of(context, &name.job).await?.transaction_id).await,
            Self::Cancel { name, reason, dry_run } => {
                let id = job_of(context, &name.job).await?.transaction_id;
                txn::abort(context, id, reason.unwrap_or_else(|| "the job was cancelled".to_owned()), dry_run).await
            }
            Self::Pause(job) => {
                let header = job.change.mutation.header()?;
                let request = v1::PauseJobRequest { header: Some(header.clone()), job: job.name.job.clone() };
                let pause = async |link| services::jobs(link).pause_job(request.clone()).await;
                job.finish(context, &header, context.cluster.call(pause)).await
            }
            Self::Resume(job) => {
                let header = job.change.mutation.header()?;
                let request = v1::ResumeJobRequest { header: Some(header.clone()), job: job.name.job.clone() };
                let resume = async |link| services::jobs(link).resume_job(request.clone()).await;
                job.finish(context, &header, context.cluster.call(resume)).await
            }
            Self::Limit { job, rate } => {
                let header = job.change.mutation.header()?;
                let request = v1::LimitJobRequest {
                    header: Some(header.clone()),
                    job: job.name.job.clone(),
                    limit_bytes_per_second: rate.bytes_per_second()?,
                };
                let limit = async |link| services::jobs(link).limit_job(request.clone()).await;
                job.finish(context, &header, context.cluster.call(limit)).await
            }
        }
    }
}

impl ChangeJob {
    async fn finish<A: MutationResponse>(
        &self,
        context: &Context,
        header: &v1::MutationHeader,
        ask: impl Future<Output = Result<A, sdm_client::Error>>,
    ) -> Result<ExitCode, Failure> {
        require_job_control(context).await?;
        let label = format!("change job {}", self.name.job);
        let Some(txn) = self.change.submit_call(context, header, &label, ask).await? else { return Ok(ExitCode::Done) };
        // The user's name for the job may select another one by now.
        let job = job_of(context, txn.objects.first().unwrap_or(&self.name.job)).await.ok();
        context.printer.print(&JobResult { transaction: txn, job })
    }
}

/// An older member would only answer that it does not know the call.
pub(super) async fn require_job_control(context: &Context) -> Result<(), Failure> {
    require_level(context, "pauses and rate limits", LEVEL_8).await
}

async fn list(context: &Context) -> Result<ExitCode, Failure> {
    let list = list_all(context, async |link, page| services::jobs(link).list_jobs(v1::ListJobsRequest { page }).await);
    context.printer.print(&list.await?)
}

async fn job_of(context: &Context, job: &str) -> Result<v1::Job, Failure> {
    let request = v1::GetJobRequest { job: job.to_owned() };
    let answer = context.cluster.call(async |link| services::jobs(link).get_job(request.clone()).await).await?;
    let missing = || Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no job");
    answer.job.ok_or_else(missing)
}
