//! `sdm lock list`, and `sdm lock show` for a resource.

use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::views::Fields;
use crate::views::List;
use crate::views::fields_text;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::ListLocksRequest;
use serde::Serialize;

pub async fn list_locks(context: &Context) -> Result<ExitCode, Failure> {
    context.printer.print(&all_locks(context).await?)
}

/// Prints the details of every held or waiting lock on a resource.
pub async fn show_locks_on(context: &Context, resource: &str) -> Result<ExitCode, Failure> {
    let List { items, revision } = all_locks(context).await?;
    let items: Vec<v1::Lock> = items.into_iter().filter(|lock| is_on(lock, resource)).collect();
    if items.is_empty() {
        let message = format!("no lock on {resource} is held or requested");
        return Err(Refusal::new(Class::NotFound, Reason::LockNotFound, message)
            .hint("to list all locks: sdm lock list; for past locks: sdm events --kind lock")
            .into());
    }
    context.printer.print(&LocksShown { items, revision })
}

/// Whether the lock covers `resource`, given by name or by id.
fn is_on(lock: &v1::Lock, resource: &str) -> bool {
    lock.names.iter().chain(lock.resources.iter().map(|locked| &locked.resource)).any(|own| own == resource)
}

/// Locks on one resource.
#[derive(Serialize)]
struct LocksShown {
    items: Vec<v1::Lock>,
    revision: u64,
}

impl Report for LocksShown {
    fn text(&self) -> String {
        self.items.iter().map(|lock| fields_text(&lock.fields())).collect::<Vec<_>>().join("\n")
    }
}

pub async fn all_locks(context: &Context) -> Result<List<v1::Lock>, Failure> {
    list_all(context, async |link, page| services::locks(link).list_locks(ListLocksRequest { page }).await).await
}
