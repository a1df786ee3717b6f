//! Submits a mutation, and then waits for its outcome or prints the plan of a dry run.

use crate::commands::common::Mutation;
use crate::commands::common::wait_for_outcome;
use crate::commands::status::status_of;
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
use sdm_proto::refusal::Refusal;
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

// Options of every mutation that transfers no data.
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

    /// Submits the mutation and waits for its outcome, unless `--no-wait` is set. Returns `None` after a dry run.
    pub async fn carry_out<A: MutationResponse>(
        &self,
        context: &Context,
        header: &v1::MutationHeader,
        label: &str,
        ask: impl Future<Output = Result<A, sdm_client::Error>>,
    ) -> Result<Option<v1::Transaction>, Failure> {
        let id = &header.request_id;
        let Some(txn) = begin(context, header, Begun::Transaction(id.clone()), ask).await? else { return Ok(None) };
        self.waiting.outcome(context, txn, label).await.map(Some)
    }

    /// Like `carry_out`, for a mutation that is one call.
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
        self.carry_out(context, header, label, context.cluster.call(send)).await
    }
}

/// Submits a mutation and records it as in flight. Returns `None` after printing the plan of a dry run.
pub async fn begin<A: MutationResponse>(
    context: &Context,
    header: &v1::MutationHeader,
    begun: Begun,
    ask: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<Option<v1::Transaction>, Failure> {
    if header.limit_bytes_per_second > 0 {
        require_level(context, "rate limits", LEVEL_8).await?;
    }
    if header.dry_run {
        return show_plan(context, ask).await.map(|()| None);
    }
    let id = &header.request_id;
    // Record it first, because the transaction can start even if the response is lost.
    context.attachment.set(Begun::Requested(id.clone()));
    match ask.await.map(MutationResponse::into_parts) {
        Ok((Some(txn), _)) => {
            context.attachment.set(begun);
            Ok(Some(txn))
        }
        Ok((None, _)) => {
            let message = "the member's response contains no transaction";
            Err(Failure::new(Class::Internal, Reason::EmptyAnswer, message).of_request(id))
        }
        Err(error) => {
            let mut failure = Failure::from(error);
            if failure.refusal.class == Class::Unavailable {
                failure.refusal.hint = format!("{}; then {}", failure.refusal.hint, repeat_hint(id)).into();
            }
            Err(failure.of_request(id))
        }
    }
}

/// Refuses a request below the feature level that it needs, because an older member would ignore its new fields.
pub async fn require_level(context: &Context, what: &str, needed: u32) -> Result<(), Failure> {
    let level = status_of(context).await?.feature_level;
    if level >= needed {
        return Ok(());
    }
    let message = format!("{what} need feature level {needed}, but the cluster is at level {level}");
    let refusal = Refusal::new(Class::Unsupported, Reason::FeatureLevel, message);
    Err(refusal.hint("upgrade all members (sdm status)").into())
}

async fn show_plan<A: MutationResponse>(
    context: &Context,
    ask: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<(), Failure> {
    context.printer.print(&DryRunView::from(plan_of(ask.await?)?)).map(|_| ())
}

/// The plan in the response to a dry run.
pub fn plan_of(response: impl MutationResponse) -> Result<v1::DryRun, Failure> {
    let missing = || Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no plan");
    response.into_parts().1.ok_or_else(missing)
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
            return wait_for_outcome(&context.cluster, txn, label, context.printer.format).await;
        }
        // A repeated request may find the transaction already ended.
        sdm_client::outcome_of(&txn).unwrap_or(Ok(()))?;
        Ok(txn)
    }
}
