//! The common end of every mutation that needs nobody's bytes: begun, perhaps waited for.

use crate::commands::common::Mutation;
use crate::commands::common::wait_for_outcome;
use crate::commands::status::status_of;
use crate::context::Begun;
use crate::context::Context;
use crate::context::repeat_hint;
use crate::output::Failure;
use crate::views::DryRunView;
use sdm_client::MutationResponse;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::future::Future;

/// From this feature level on every member knows dry runs.
const DRY_RUN_LEVEL: u32 = 2;

/// Whether a command waits for the outcome.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct Waiting {
    /// Return when the transaction is recorded, instead of waiting for its outcome
    #[arg(long, help_heading = "Change options")]
    no_wait: bool,
}

/// Options of every change that needs nobody's bytes.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct Change {
    #[command(flatten)]
    pub mutation: Mutation,
    #[command(flatten)]
    waiting: Waiting,
}

impl Change {
    /// Begins it and waits for its outcome, unless told not to. None after a dry run, whose plan is
    /// printed.
    ///
    /// # Errors
    /// It was refused or aborted, or nobody can tell.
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
}

/// Asks for a transaction and notes what goes on from then on. A refusal to begin gets its request's id.
/// None after a dry run, whose plan is printed.
///
/// # Errors
/// The member refused, answered without a transaction, or nobody answered.
pub async fn begin<A: MutationResponse>(
    context: &Context,
    header: &v1::MutationHeader,
    begun: Begun,
    ask: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<Option<v1::Transaction>, Failure> {
    if header.dry_run {
        return show_plan(context, ask).await.map(|()| None);
    }
    let id = &header.request_id;
    // Before the call: the answer can be lost while the transaction is not.
    context.attachment.set(Begun::Asked(id.clone()));
    match ask.await.map(MutationResponse::into_parts) {
        Ok((Some(txn), _)) => {
            context.attachment.set(begun);
            Ok(Some(txn))
        }
        Ok((None, _)) => {
            let message = "the member's answer holds no transaction";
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

/// Refuses what a member of an earlier release would not notice in a request, and therefore do otherwise: below the
/// feature level from which on there is no such member.
///
/// # Errors
/// `FEATURE_LEVEL`, or nobody can tell the level.
pub async fn require_level(context: &Context, what: &str, needed: u32) -> Result<(), Failure> {
    let level = status_of(context).await?.feature_level;
    if level >= needed {
        return Ok(());
    }
    let message = format!("{what} need feature level {needed}, and the cluster has level {level}");
    let refusal = Refusal::new(Class::Unsupported, Reason::FeatureLevel, message);
    Err(refusal.hint("upgrade all members (sdm status)").into())
}

async fn show_plan<A: MutationResponse>(
    context: &Context,
    ask: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<(), Failure> {
    require_level(context, "dry runs", DRY_RUN_LEVEL).await?;
    let (_, plan) = ask.await?.into_parts();
    let missing = || Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's answer holds no plan");
    context.printer.print(&DryRunView::from(plan.ok_or_else(missing)?)).map(|_| ())
}

impl Waiting {
    /// Waits for the outcome, unless told not to; then the transaction is handed back as it is.
    ///
    /// # Errors
    /// It was refused or aborted, or nobody can tell any more.
    pub async fn outcome(
        &self,
        context: &Context,
        txn: v1::Transaction,
        label: &str,
    ) -> Result<v1::Transaction, Failure> {
        if !self.no_wait {
            return wait_for_outcome(&context.cluster, txn, label, context.printer.format).await;
        }
        // A repetition may find it ended.
        sdm_client::outcome_of(&txn).unwrap_or(Ok(()))?;
        Ok(txn)
    }
}
