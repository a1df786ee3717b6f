//! `sdm worker show`, `drain`, `undrain`, `limit`, `remove`, `confirm-down` and `fence`.

use crate::commands::common::confirm::Confirmation;
use crate::commands::common::list_all;
use crate::commands::common::submit::Change;
use crate::commands::job::RateArg;
use crate::commands::job::require_job_control;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_duration;
use crate::values::parse_reference;
use crate::views::Shown;
use crate::views::TransactionText;
use crate::views::WorkerView;
use clap::Args;
use sdm_client::MutationResponse;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::worker_service_client::WorkerServiceClient;
use serde::Serialize;
use std::future::Future;
use std::time::Instant;

#[derive(Args, Debug)]
pub struct ChangeWorker {
    /// Worker name or id
    worker: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct LimitWorker {
    /// Worker name or id
    worker: String,
    #[command(flatten)]
    rate: RateArg,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct RemoveWorker {
    /// Worker name or id
    worker: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Use this only if the host is powered off or cut off from the storage. Its unfinished writes \
        resume on another host, and the space that it blocks in block domains goes to other disks. A host that is \
        still running would overwrite both.\n\nExample: sdm worker \
        confirm-down kvm3 --session 4711 --reason \"powered off\"")]
pub struct ConfirmDown {
    /// Worker name or id
    worker: String,
    /// The worker's session id from `sdm worker show`, which guards against acting on stale information
    #[arg(long, value_name = "ID")]
    session: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(
    after_help = "This cuts no power. Run it only after the host was powered off, as the agent fence_sdm does.\n\nExample: \
    sdm worker fence kvm3 --reason \"powered off\""
)]
pub struct FenceWorker {
    /// Worker name or id
    worker: String,
    /// How long to wait until the worker's session has expired
    #[arg(long, value_name = "DURATION", default_value = "50s")]
    wait: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct WorkerResult {
    transaction: v1::Transaction,
    worker: Option<WorkerView>,
    /// The space that the worker blocked before this change.
    #[serde(skip)]
    blocked_before: Vec<v1::BlockedSpace>,
}

#[derive(Serialize)]
struct DrainResult {
    #[serde(flatten)]
    change: WorkerResult,
    /// The VMs that are still on the host. Null if they could not be listed.
    vms: Option<Vec<v1::Vm>>,
}

impl Report for DrainResult {
    fn text(&self) -> String {
        self.change.text_with(self.vms.as_deref().unwrap_or_default())
    }
}

impl Report for WorkerResult {
    fn text(&self) -> String {
        self.text_with(&[])
    }
}

impl WorkerResult {
    fn text_with(&self, vms: &[v1::Vm]) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let Some(view) = &self.worker else { return self.transaction.done() + "next: sdm worker list\n" };
        let state = one_line(&view.state_text());
        let mark = self.transaction.mark();
        let reference = if view.has_namesake { &view.worker.id } else { &view.worker.name };
        let mut text = format!("worker {} is {state}{mark}\n", view.label());
        for space in &self.blocked_before {
            text += &blocked_space_text(space, &view.worker.blocked_space);
        }
        if view.worker.state == "draining" && view.worker.assignments > 0 {
            let work = plural(view.worker.assignments, "assignment");
            text += &format!("it still has {work}; before you stop it, check: sdm worker show {reference}\n");
        }
        if vms.is_empty() {
            return format!("{text}next: sdm worker show {reference}\n");
        }
        text += "these VMs are still on its host:\n";
        for vm in vms {
            text += &format!("  {} ({})\n", one_line(&vm.name), vm.state);
        }
        // No VM can migrate from a lost host.
        if let Some(vm) = vms.iter().find(|vm| vm.state == "unknown") {
            return format!("{text}next: {}\n", one_line(&vm.hint));
        }
        format!("{text}next: sdm vm migrate --from {reference} --to WORKER\n")
    }
}

/// With fencing by the storage, space stays blocked until another host has revoked the worker's key.
fn blocked_space_text(before: &v1::BlockedSpace, now: &[v1::BlockedSpace]) -> String {
    let domain = &before.domain;
    match now.iter().find(|space| space.domain == *domain) {
        Some(space) => format!("it still blocks {} of domain {domain}\n  hint: {}\n", space.amount_text(), space.hint),
        None => {
            format!("it no longer blocks {} of domain {domain}; to free that now: sdm gc run\n", before.amount_text())
        }
    }
}

pub(crate) async fn show(context: &Context, worker: &str) -> Result<ExitCode, Failure> {
    context.printer.print(&Shown(worker_of(context, &parse_reference("WORKER", worker)?).await?))
}

pub(crate) async fn worker_of(context: &Context, reference: &str) -> Result<WorkerView, Failure> {
    let request = v1::GetWorkerRequest { worker: reference.to_owned() };
    let get = async |link| WorkerServiceClient::new(link).get_worker(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing = || Failure::new(Class::NotFound, Reason::WorkerNotFound, format!("there is no worker {reference}"));
    Ok(answer.worker.ok_or_else(missing)?.into())
}

/// The VMs that run on a worker's host or migrate to it, by name.
pub(crate) async fn vms_of(context: &Context, worker: &str) -> Result<Vec<v1::Vm>, Failure> {
    let list = list_all(context, async |link, page| {
        let request = v1::ListVmsRequest { page, worker: worker.to_owned(), include_stopped: false };
        services::vms(link).list_vms(request).await
    });
    Ok(list.await?.sorted_by(|vm| &vm.name).items)
}

async fn finish<A: MutationResponse>(
    context: &Context,
    change: &Change,
    (header, label, worker): (&v1::MutationHeader, &str, Option<&str>),
    ask: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<ExitCode, Failure> {
    let Some(txn) = change.submit_call(context, header, label, ask).await? else { return Ok(ExitCode::Done) };
    context.printer.print(&result_of(context, txn, worker).await)
}

async fn result_of(context: &Context, txn: v1::Transaction, worker: Option<&str>) -> WorkerResult {
    let changed = txn.outcome.as_ref().map(|outcome| outcome.worker_id.as_str()).filter(|id| !id.is_empty());
    let mut worker = match worker {
        Some(worker) => worker_of(context, changed.unwrap_or(worker)).await.ok(),
        None => None,
    };
    if let Some(WorkerView { worker, has_namesake }) = &mut worker {
        *has_namesake = worker_of(context, &worker.name).await.is_ok_and(|named| named.worker.id != worker.id);
    }
    WorkerResult { transaction: txn, worker, blocked_before: Vec::new() }
}

impl ChangeWorker {
    pub(crate) async fn drain(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let worker = parse_reference("WORKER", &self.worker)?;
        let request = v1::DrainWorkerRequest { header: Some(header.clone()), worker };
        let drain = async |link| WorkerServiceClient::new(link).drain_worker(request.clone()).await;
        let label = format!("drain {}", self.worker);
        let Some(txn) = self.change.submit(context, &header, &label, drain).await? else { return Ok(ExitCode::Done) };
        let change = result_of(context, txn, Some(&request.worker)).await;
        // The drain has succeeded, even if the list fails.
        let vms = vms_of(context, &request.worker).await;
        if let Err(failure) = &vms {
            context.printer.warn(&format!("cannot list the host's VMs: {failure}"), "sdm vm list");
        }
        context.printer.print(&DrainResult { change, vms: vms.ok() })
    }

    pub(crate) async fn undrain(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let worker = parse_reference("WORKER", &self.worker)?;
        let request = v1::UndrainWorkerRequest { header: Some(header.clone()), worker };
        let undrain = async |link| WorkerServiceClient::new(link).undrain_worker(request.clone()).await;
        let label = format!("undrain {}", self.worker);
        let ask = context.cluster.call(undrain);
        finish(context, &self.change, (&header, &label, Some(&request.worker)), ask).await
    }
}

impl LimitWorker {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::LimitWorkerRequest {
            header: Some(header.clone()),
            worker: parse_reference("WORKER", &self.worker)?,
            limit_bytes_per_second: self.rate.bytes_per_second()?,
        };
        require_job_control(context).await?;
        let limit = async |link| WorkerServiceClient::new(link).limit_worker(request.clone()).await;
        let label = format!("limit worker {}", self.worker);
        let ask = context.cluster.call(limit);
        finish(context, &self.change, (&header, &label, Some(&request.worker)), ask).await
    }
}

impl RemoveWorker {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let worker = parse_reference("WORKER", &self.worker)?;
        if !header.dry_run && !self.change.mutation.is_repetition() {
            self.confirmed.require(&format!("remove worker {}", self.worker), &self.worker).await?;
        }
        let request = v1::RemoveWorkerRequest { header: Some(header.clone()), worker };
        let remove = async |link| WorkerServiceClient::new(link).remove_worker(request.clone()).await;
        let label = format!("remove {}", self.worker);
        let ask = context.cluster.call(remove);
        // Do not look the worker up afterwards: the name may already belong to a new one.
        finish(context, &self.change, (&header, &label, None), ask).await
    }
}

impl ConfirmDown {
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let worker = parse_reference("WORKER", &self.worker)?;
        require_reason(&header)?;
        let session_id = self.session.clone();
        let request = v1::ConfirmWorkerDownRequest { header: Some(header.clone()), worker, session_id };
        let confirm = async |link| WorkerServiceClient::new(link).confirm_worker_down(request.clone()).await;
        // Another worker may have the same name by now.
        let before =
            worker_of(context, &request.worker).await.ok().filter(|view| view.worker.session_id == self.session);
        let label = format!("confirm {} down", self.worker);
        let Some(txn) = self.change.submit(context, &header, &label, confirm).await? else { return Ok(ExitCode::Done) };
        let blocked_before = before.map(|view| view.worker.blocked_space).unwrap_or_default();
        context.printer.print(&WorkerResult { blocked_before, ..result_of(context, txn, Some(&request.worker)).await })
    }
}

impl FenceWorker {
    /// It confirms only the session that it sees first, because a later one belongs to a host that is running again.
    pub(crate) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let begun = Instant::now();
        let wait = parse_duration("--wait", &self.wait)?;
        require_reason(&self.change.mutation.header()?)?;
        let first = worker_of(context, &parse_reference("WORKER", &self.worker)?).await?.worker;
        loop {
            let now = worker_of(context, &first.id).await?;
            // The cluster has fenced the previous boot itself.
            if now.worker.boot_id != first.boot_id {
                return context.printer.print(&Shown(now));
            }
            if now.worker.session_id != first.session_id || (now.worker.state != "lost" && begun.elapsed() >= wait) {
                let message = format!("the worker {} still reaches the cluster, so its host is not down", first.name);
                return Err(Refusal::new(Class::Precondition, Reason::HostAlive, message)
                    .hint("power the host off, and keep it off until this command has succeeded")
                    .into());
            }
            if now.worker.state == "lost" {
                return ConfirmDown { worker: first.id, session: first.session_id, change: self.change }
                    .run(context)
                    .await;
            }
            tokio::time::sleep(super::POLL_INTERVAL).await;
        }
    }
}

fn require_reason(header: &v1::MutationHeader) -> Result<(), Refusal> {
    if !header.reason.trim().is_empty() {
        return Ok(());
    }
    Err(Refusal::new(Class::Invalid, Reason::ReasonNeeded, "confirming a host down requires --reason")
        .hint("pass --reason TEXT to record in the audit log how you know that the host is down"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_reported_as_unblocked_only_when_it_is() {
        let space = |domain: &str| v1::BlockedSpace { domain: domain.to_owned(), ..Default::default() };
        let now = [space("reserved")];
        assert!(blocked_space_text(&space("reserved"), &now).starts_with("it still blocks"));
        assert!(blocked_space_text(&space("plain"), &now).starts_with("it no longer blocks"));
    }
}
