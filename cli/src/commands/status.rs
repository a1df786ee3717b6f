//! `sdm status`: shows the cluster's health, members and object counts.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::age_text;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::views::StatusView;
use clap::Args;
use sdm_client::foreign_endpoints;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1::GetStatusRequest;
use sdm_proto::wire::v1::GetStatusResponse;
use sdm_proto::wire::v1::HealthCheck;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct StatusCommand {
    /// Exit with code 10 if there are warnings, or 11 if there are errors
    #[arg(long)]
    check: bool,
    /// Wait until the cluster has a leader and a quorum; --wait alone waits 30s
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "30s")]
    wait: Option<String>,
}

/// How often to poll for a leader. A new cluster elects one in about a second.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl StatusCommand {
    /// Prints the status from a member with a quorum, or else from any member, marked as having none.
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let mut status = match &self.wait {
            Some(text) => wait_for_leader(context, parse_duration("--wait", text)?).await?,
            None => status_of(context).await?,
        };
        for (address, refusal) in foreign_endpoints(&context.cluster, &status.cluster_id).await {
            status.checks.push(HealthCheck {
                code: refusal.reason,
                severity: "warn".to_owned(),
                message: format!("the endpoints disagree: {address} belongs to another cluster: {}", refusal.message),
                hint: "stop members that are left from before a restore, or correct --endpoints; until then, set \
                       --cluster-id so that commands cannot reach the wrong cluster"
                    .to_owned(),
            });
        }
        let status = StatusView::from(status);
        context.printer.print(&status)?;
        Ok(if self.check { status.check() } else { ExitCode::Done })
    }
}

/// Polls until a member reports a leader with a quorum.
async fn wait_for_leader(context: &Context, timeout: Duration) -> Result<GetStatusResponse, Failure> {
    let mut last = Failure::new(Class::Unavailable, Reason::Unreachable, "no member has answered");
    let polling = tokio::time::timeout(timeout, async {
        loop {
            match status_of(context).await {
                Ok(status) if status.has_quorum && !status.leader.is_empty() => return Ok(status),
                Ok(status) => last = without_leader(&status),
                Err(failure) if failure.refusal.class == Class::Unavailable => last = failure,
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    match polling.await {
        Ok(ended) => ended,
        Err(_) => {
            let waited = age_text(milliseconds(timeout));
            last.refusal.message = format!("no leader within {waited}: {}", last.refusal.message).into();
            Err(last)
        }
    }
}

fn without_leader(status: &GetStatusResponse) -> Failure {
    let message = format!("{} is reachable, but the cluster has no leader with a quorum", status.answered_by);
    let hint = status.quorum_check().map_or("`sdm status` shows the state of each member", |check| &check.hint);
    Refusal::new(Class::Unavailable, Reason::NoQuorum, message).hint(hint).into()
}

/// Returns the status from a member with a quorum, or else the most recent one.
pub async fn status_of(context: &Context) -> Result<GetStatusResponse, Failure> {
    if context.printer.stale.is_some() {
        // Ask one member only, so that the label belongs to the status that is shown.
        let ask = async |link| services::cluster(link).get_status(GetStatusRequest {}).await;
        return Ok(context.cluster.call(ask).await?);
    }
    let mut best: Option<GetStatusResponse> = None;
    let calls = context.cluster.call_all(
        async |link| services::cluster(link).get_status(GetStatusRequest {}).await,
        |answer: GetStatusResponse| {
            let has_quorum = answer.has_quorum;
            if has_quorum || best.as_ref().is_none_or(|best| answer.revision > best.revision) {
                best = Some(answer);
            }
            has_quorum
        },
    );
    calls.await?;
    Ok(best.unwrap_or_default())
}
