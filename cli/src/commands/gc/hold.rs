//! `sdm gc hold` and `sdm gc unhold`: protect a garbage item from deletion, or remove that protection.

use crate::commands::common::confirm::Confirmation;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::views::TransactionText;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::gc_service_client::GcServiceClient;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct HoldGarbage {
    /// Garbage id (see `sdm gc list`)
    id: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct UnholdGarbage {
    /// Garbage id (see `sdm gc list`)
    id: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

/// The result of a change to garbage items.
#[derive(Serialize)]
struct GarbageResult {
    transaction: v1::Transaction,
    #[serde(skip)]
    done: String,
}

impl Report for GarbageResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        txn.unfinished().unwrap_or_else(|| format!("{}{}\n", self.done, txn.mark()))
    }
}

/// Prints the result of a change to garbage items.
pub(super) fn print_done(context: &Context, txn: v1::Transaction, done: String) -> Result<ExitCode, Failure> {
    context.printer.print(&GarbageResult { transaction: txn, done })
}

impl HoldGarbage {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        if header.reason.is_empty() {
            let refusal = Refusal::new(
                Class::Invalid,
                Reason::ReasonMissing,
                "a hold requires --reason, so that other operators know why the item is kept",
            );
            return Err(refusal.hint(format!("sdm gc hold {} --reason TEXT", self.id)).into());
        }
        let request = v1::HoldGarbageRequest { header: Some(header.clone()), id: self.id.clone() };
        let ask = context.cluster.call(async |link| GcServiceClient::new(link).hold_garbage(request.clone()).await);
        let label = format!("hold {}", self.id);
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        print_done(context, txn, format!("garbage {} is on hold (to release it: sdm gc unhold {0})", self.id))
    }
}

impl UnholdGarbage {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        if self.confirmed.prompts() && !header.dry_run {
            let request = v1::GetGarbageRequest { id: self.id.clone() };
            let get = async |link| GcServiceClient::new(link).get_garbage(request.clone()).await;
            let found = context.cluster.call(get).await?;
            if found.garbage.is_some_and(|item| item.hold.is_some() && item.due_ms <= found.clock_ms) {
                let action = format!("release the hold on garbage {}, which is due and will be deleted", self.id);
                self.confirmed.ask(&action, &[]).await?;
            }
        }
        let request = v1::UnholdGarbageRequest { header: Some(header.clone()), id: self.id.clone() };
        let ask = context.cluster.call(async |link| GcServiceClient::new(link).unhold_garbage(request.clone()).await);
        let label = format!("unhold {}", self.id);
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        print_done(context, txn, format!("released the hold on garbage {}", self.id))
    }
}
