//! `sdm vm stop`. All guests get their request first, so that they shut down together.

use super::changes::VmResult;
use super::several;
use super::several::Answer;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::begin;
use crate::commands::common::submit::plan_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::one_line;
use clap::Args;
use sdm_client::services;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use std::pin::pin;
use std::time::Duration;

/// Most guests shut down sooner.
const FORCE_HINT_AFTER: Duration = Duration::from_secs(15);

#[derive(Args, Debug)]
pub struct StopVm {
    /// VM names or UUIDs
    #[arg(required = true, value_name = "VM")]
    vms: Vec<String>,
    /// End QEMU at once, like a power cut, instead of asking the guest
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: Change,
}

impl StopVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        several::check_request_id(&self.vms, &self.change.mutation)?;
        let mut begun = Vec::new();
        for vm in &self.vms {
            begun.push(self.request(context, vm).await);
        }
        begun.reverse();
        let finish = async |position: usize| match begun.pop().expect("each VM has a request")? {
            Answer::Planned(plan) => Ok(Answer::Planned(plan)),
            Answer::Done(txn) => Ok(Answer::Done(VmResult::of(self.outcome(context, &self.vms[position], txn).await?))),
        };
        several::for_each(context, &self.vms, finish).await
    }

    async fn request(&self, context: &Context, vm: &str) -> Result<Answer<v1::Transaction>, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::StopVmRequest { header: Some(header.clone()), vm: vm.to_owned(), force: self.force };
        let ask = context.cluster.call(async |link| services::vms(link).stop_vm(request.clone()).await);
        if header.dry_run {
            return Ok(Answer::Planned(Box::new(plan_of(ask.await?)?.into())));
        }
        let txn = begin(context, &header, Begun::Transaction(header.request_id.clone()), ask).await?;
        Ok(Answer::Done(txn.unwrap_or_default()))
    }

    async fn outcome(&self, context: &Context, vm: &str, txn: v1::Transaction) -> Result<v1::Transaction, Failure> {
        context.in_flight.set(Begun::Transaction(txn.id.clone()));
        let label = one_line(&format!("stop {vm}"));
        let mut outcome = pin!(self.change.outcome(context, txn, &label));
        if !self.force {
            if let Ok(outcome) = tokio::time::timeout(FORCE_HINT_AFTER, &mut outcome).await {
                return outcome;
            }
            let vm = shell_word(vm);
            let hint = format!("to power it off, which loses what the guest has not written: sdm vm stop {vm} --force");
            context.printer.warn(&format!("the guest of VM {vm} has not shut down yet"), &hint);
        }
        outcome.await
    }
}
