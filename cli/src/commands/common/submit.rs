//! Submits a mutation, and then waits for its outcome or prints the plan of a dry run.

use crate::commands::common::Mutation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::wait_for_outcome;
use crate::context::Begun;
use crate::context::Context;
use crate::context::repeat_hint;
use crate::output::Failure;
use crate::views::DryRunView;
use sdm_client::Link;
use sdm_client::MutationResponse;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use std::future::Future;
use tonic::Response;
use tonic::Status;

/// How long a member may hold the response to a short operation. After twice this time, the client also asks another one.
pub const OUTCOME_WAIT_MS: u32 = 250;

// Whether a command waits for the outcome.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct Waiting {
    /// Return as soon as the transaction is recorded, without waiting for its outcome
    #[arg(long, help_heading = "Change options")]
    no_wait: bool,
}

// Options of every mutation that can finish without its command.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct Change<M: clap::Args = Mutation> {
    #[command(flatten)]
    pub mutation: M,
    #[command(flatten)]
    waiting: Waiting,
}

impl<M: clap::Args> Change<M> {
    pub fn waits(&self) -> bool {
        !self.waiting.no_wait
    }

    /// The value of `MutationHeader.outcome_wait_ms` for an operation that is usually short.
    pub fn outcome_wait_ms(&self) -> u32 {
        if self.waiting.no_wait { 0 } else { OUTCOME_WAIT_MS }
    }

    /// Waits for the outcome, or with `--no-wait` returns the transaction as it is.
    pub async fn outcome(
        &self,
        context: &Context,
        txn: v1::Transaction,
        label: &str,
    ) -> Result<v1::Transaction, Failure> {
        self.waiting.outcome(context, txn, label).await
    }

    /// Runs the call that submits the mutation, and waits for the outcome unless `--no-wait` is set. Returns `None`
    /// after a dry run.
    pub async fn submit_call<A: MutationResponse>(
        &self,
        context: &Context,
        header: &v1::MutationHeader,
        label: &str,
        call: impl Future<Output = Result<A, sdm_client::Error>>,
    ) -> Result<Option<v1::Transaction>, Failure> {
        let once_accepted = Begun::Transaction(header.request_id.clone());
        let Some(txn) = begin(context, header, once_accepted, call).await? else { return Ok(None) };
        let txn = self.waiting.outcome(context, txn, label).await?;
        Ok(Some(txn))
    }

    /// Like `submit_call`, for a caller that needs nothing from the response but the transaction.
    pub async fn submit<A: MutationResponse + Send, F>(
        &self,
        context: &Context,
        header: &v1::MutationHeader,
        label: &str,
        send: impl Fn(Link) -> F + Sync,
    ) -> Result<Option<v1::Transaction>, Failure>
    where
        F: Future<Output = Result<Response<A>, Status>> + Send,
    {
        self.submit_call(context, header, label, context.cluster.call(send)).await
    }
}

/// Submits a mutation, and records it as in flight: first as requested, and then as `once_accepted`. Returns `None` after
/// printing the plan of a dry run.
pub async fn begin<A: MutationResponse>(
    context: &Context,
    header: &v1::MutationHeader,
    once_accepted: Begun,
    call: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<Option<v1::Transaction>, Failure> {
    if header.limit_bytes_per_second > 0 {
        require_level(context, "rate limits", LEVEL_8).await?;
    }
    if header.dry_run {
        let plan = plan_of(call.await?)?;
        context.printer.print(&DryRunView::from(plan))?;
        return Ok(None);
    }
    let id = &header.request_id;
    // The transaction can start even if the response is lost.
    context.in_flight.set(Begun::Requested(id.clone()));
    let response = call.await.map_err(|error| request_failure(error, id))?;
    let (txn, _plan) = response.into_parts();
    let Some(txn) = txn else {
        let message = "the member's response contains no transaction";
        return Err(Failure::new(Class::Internal, Reason::EmptyAnswer, message).of_request(id));
    };
    context.in_flight.set(once_accepted);
    for warning in &txn.warnings {
        context.printer.warn(warning, "");
    }
    Ok(Some(txn))
}

/// If the cluster was unavailable, the transaction may have started, so the hint says how to repeat the request.
fn request_failure(error: sdm_client::Error, id: &str) -> Failure {
    let mut failure = Failure::from(error);
    if failure.refusal.class == Class::Unavailable {
        failure.refusal.hint = format!("{}; then {}", failure.refusal.hint, repeat_hint(id)).into();
    }
    failure.of_request(id)
}

/// The plan in the response to a dry run.
pub fn plan_of(response: impl MutationResponse) -> Result<v1::DryRun, Failure> {
    let (_txn, plan) = response.into_parts();
    plan.ok_or_else(|| Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no plan"))
}

impl Waiting {
    /// Waits for the outcome, or with `--no-wait` returns the transaction as it is.
    pub async fn outcome(
        &self,
        context: &Context,
        txn: v1::Transaction,
        label: &str,
    ) -> Result<v1::Transaction, Failure> {
        if !self.no_wait {
            let warnings = txn.warnings.clone();
            let ended = wait_for_outcome(&context.cluster, txn, label, context.printer.format).await?;
            return Ok(v1::Transaction { warnings, ..ended });
        }
        // A repeated request may find the transaction already ended.
        if let Some(outcome) = sdm_client::outcome_of(&txn) {
            outcome?;
        }
        Ok(txn)
    }
}
