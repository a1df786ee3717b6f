//! Runs a command for each of several VMs. Each gets its own request, and a failure does not stop the others.

use crate::commands::common::Mutation;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::output::Report;
use crate::output::plural;
use crate::views::DryRunView;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use serde::Serialize;

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Answer<R> {
    Planned(Box<DryRunView>),
    Done(R),
}

impl<R: Report> Report for Answer<R> {
    fn text(&self) -> String {
        match self {
            Self::Planned(plan) => plan.text(),
            Self::Done(result) => result.text(),
        }
    }
}

#[derive(Serialize)]
struct Item<R> {
    vm: String,
    /// What the command prints for one VM; null after a failure.
    result: Option<R>,
    /// The reason code of the failure.
    error: Option<String>,
}

#[derive(Serialize)]
struct Results<R> {
    items: Vec<Item<R>>,
}

impl<R: Report> Report for Results<R> {
    /// The results were printed as they came.
    fn text(&self) -> String {
        let failed: Vec<_> =
            self.items.iter().filter(|item| item.error.is_some()).map(|item| shell_word(&item.vm)).collect();
        if failed.is_empty() {
            return String::new();
        }
        format!("failed for {} of {}: {}\n", failed.len(), plural(self.items.len() as u64, "VM"), failed.join(" "))
    }
}

/// Refuses an option that concerns one VM.
pub(super) fn refuse_for_several(vms: &[String], option: &str, is_given: bool) -> Result<(), Refusal> {
    if is_given && vms.len() > 1 {
        return Err(Refusal::new(Class::Invalid, Reason::Usage, format!("{option} takes only one VM"))
            .hint("run one command for each VM"));
    }
    Ok(())
}

pub(super) fn check_request_id(vms: &[String], mutation: &Mutation) -> Result<(), Refusal> {
    refuse_for_several(vms, "--request-id", mutation.is_repetition())
}

/// `act` gets the position of each VM in turn. The exit code is that of the first failure.
pub(super) async fn for_each<R: Report>(
    context: &Context,
    vms: &[String],
    mut act: impl AsyncFnMut(usize) -> Result<R, Failure>,
) -> Result<ExitCode, Failure> {
    if vms.len() == 1 {
        return context.printer.print(&act(0).await?);
    }
    let mut first_failure = None;
    let mut items = Vec::new();
    for (position, vm) in vms.iter().enumerate() {
        let mut item = Item { vm: vm.clone(), result: None, error: None };
        match act(position).await {
            Ok(result) => {
                if context.printer.format == Format::Table {
                    context.printer.print(&result)?;
                }
                item.result = Some(result);
            }
            Err(mut failure) => {
                failure.refusal.message = format!("{}: {}", shell_word(vm), failure.refusal.message).into();
                first_failure.get_or_insert(context.printer.fail(&failure));
                item.error = Some(failure.refusal.reason);
            }
        }
        items.push(item);
    }
    context.printer.print(&Results { items })?;
    Ok(first_failure.unwrap_or(ExitCode::Done))
}
