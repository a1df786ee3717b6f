//! `sdm request-id`: asks the cluster for a request id that carries its clock.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use clap::Args;
use sdm_proto::wire::v1::IssueRequestIdRequest;
use sdm_proto::wire::v1::IssueRequestIdResponse;
use sdm_proto::wire::v1::cluster_service_client::ClusterServiceClient;

#[derive(Args, Debug)]
pub struct RequestIdCommand {}

impl Report for IssueRequestIdResponse {
    fn text(&self) -> String {
        format!("{}\n", self.request_id)
    }
}

impl RequestIdCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let issue = async |link| ClusterServiceClient::new(link).issue_request_id(IssueRequestIdRequest {}).await;
        context.printer.print(&context.cluster.call(issue).await?)
    }
}
