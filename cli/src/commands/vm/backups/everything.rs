//! `sdm vm backup --all` without a schedule: makes a point of each VM. The job slots limit the copies that run at once.

use super::backup::settled_backups;
use crate::commands::common::Mutation;
use crate::commands::common::list::list_all;
use crate::commands::common::submit::Change;
use crate::commands::common::wait_for_outcome;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::output::plural;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Default, Serialize)]
struct BackedUp {
    /// The VMs whose sync has made a point, or with `--no-wait` has started.
    vms: Vec<String>,
    /// Why the others have not, by their names.
    failed: BTreeMap<String, String>,
    #[serde(skip)]
    verb: &'static str,
}

impl Report for BackedUp {
    fn text(&self) -> String {
        let mut text = format!("{} {}\n", self.verb, plural(self.vms.len() as u64, "VM"));
        for (vm, cause) in &self.failed {
            text += &format!("VM {} has no new point: {}\n", one_line(vm), one_line(cause));
        }
        text
    }
}

/// `None` for a VM that has opted out.
async fn start(context: &Context, vm: &v1::Vm, header: v1::MutationHeader) -> Result<Option<v1::Transaction>, Failure> {
    let backups = settled_backups(context, &vm.id).await?;
    if backups.policy.is_some_and(|policy| policy.excluded_vms.contains(&vm.name)) {
        return Ok(None);
    }
    let Some(replica) = backups.replicas.first() else {
        let message = "it has no backup of its own; to give it one: sdm vm backup VM --to DOMAIN";
        let lacks_replica = || Refusal::new(Class::NotFound, Reason::ReplicaNotFound, message);
        return Err(backups.obstacle.as_ref().map_or_else(lacks_replica, Refusal::from).into());
    };
    let request = v1::SyncReplicaRequest { header: Some(header), replica: replica.name.clone(), compare: false };
    let sync = async |link| services::replicas(link).sync_replica(request.clone()).await;
    Ok(Some(context.cluster.call(sync).await?.transaction.unwrap_or_default()))
}

pub(super) async fn back_up(context: &Context, change: &Change) -> Result<ExitCode, Failure> {
    let header = change.mutation.header()?;
    if change.mutation.is_repetition() {
        let message = "--request-id names one transaction, but each VM has its own";
        return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("omit it, or name one VM").into());
    }
    let vms = list_all(context, async |link, page| {
        services::vms(link).list_vms(v1::ListVmsRequest { page, worker: String::new(), include_stopped: true }).await
    });
    let mut result = BackedUp::default();
    let mut started = Vec::new();
    if !header.dry_run {
        context.in_flight.set(Begun::Backups);
    }
    for vm in vms.await?.sorted_by(|vm| &vm.name).items.into_iter().filter(|vm| !vm.backup.is_empty()) {
        let own = v1::MutationHeader { request_id: Mutation::default().header()?.request_id, ..header.clone() };
        match start(context, &vm, own).await {
            Ok(txn) => started.extend(txn.map(|txn| (vm.name, txn))),
            Err(failure) if failure.refusal.class == Class::Unavailable => return Err(failure),
            Err(failure) => _ = result.failed.insert(vm.name, failure.refusal.message.to_string()),
        }
    }
    let waits = change.waits() && !header.dry_run;
    for (vm, txn) in started {
        let label = format!("back up {vm}");
        let outcome = match sdm_client::outcome_of(&txn) {
            None if waits => wait_for_outcome(&context.cluster, txn, &label, context.printer.format).await.map(drop),
            outcome => outcome.unwrap_or(Ok(())).map_err(Failure::from),
        };
        match outcome {
            Ok(()) => result.vms.push(vm),
            Err(failure) => _ = result.failed.insert(vm, failure.refusal.message.to_string()),
        }
    }
    result.verb = match (header.dry_run, waits) {
        (true, _) => "dry run: would back up",
        (false, true) => "backed up",
        (false, false) => "started the backups of",
    };
    context.printer.print(&result)?;
    Ok(if result.failed.is_empty() { ExitCode::Done } else { ExitCode::Aborted })
}
