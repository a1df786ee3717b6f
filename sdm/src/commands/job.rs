//! `sdm job`: lists the long-running, data-moving parts of transactions.

use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::views::JobView;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::wire::v1::ListJobsRequest;

#[derive(Subcommand, Debug)]
pub enum JobCommand {
    /// List jobs with their live progress
    List,
}

impl JobCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Self::List = self;
        let list = list_all::<_, JobView, _>(async |page| {
            let request = ListJobsRequest { page: Some(page) };
            let answer = context.cluster.call(async |link| services::jobs(link).list_jobs(request.clone()).await);
            answer.await.map(|answer| (answer.items, answer.page))
        });
        context.printer.print(&list.await?)
    }
}
