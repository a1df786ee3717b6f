//! Marks a LUN as draining, and removes it from its domain once it is empty.

use super::remains;
use super::report::DrainReport;
use super::report::Left;
use crate::commands::common::Mutation;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::Failure;
use sdm_client::new_request_id;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::time::Duration;
use tokio::time::Instant;

/// How long hosts may take to return the LUN's extents in their reserves.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Replaces a WWID with the path of its LUN.
pub(super) fn path_of(domain: &v1::Domain, device: String) -> String {
    let mut luns = domain.block.iter().flat_map(|block| &block.luns);
    luns.find(|lun| lun.wwid == device).map_or(device, |lun| lun.path.clone())
}

/// Only the moves have a rate limit.
fn without_limit(header: &v1::MutationHeader) -> v1::MutationHeader {
    v1::MutationHeader { limit_bytes_per_second: 0, ..header.clone() }
}

fn mark_request(header: &v1::MutationHeader, domain: &v1::Domain, device: &str, cancel: bool) -> v1::DrainLunRequest {
    v1::DrainLunRequest {
        header: Some(without_limit(header)),
        domain: domain.id.clone(),
        device: device.to_owned(),
        cancel,
    }
}

/// Returns `None` after printing the plan of a dry run.
pub(super) async fn set_mark(
    context: &Context,
    header: &v1::MutationHeader,
    domain: &v1::Domain,
    device: &str,
    cancel: bool,
) -> Result<Option<v1::Transaction>, Failure> {
    let request = mark_request(header, domain, device, cancel);
    let mark = async |link| services::domains(link).drain_lun(request.clone()).await;
    Change::<Mutation>::default().submit(context, header, &format!("mark {device}"), mark).await
}

/// Marks the LUN unless an earlier command has. A dry run only checks that it can be marked.
pub(super) async fn ensure_mark(
    context: &Context,
    header: &v1::MutationHeader,
    domain: &v1::Domain,
    device: &str,
) -> Result<(), Failure> {
    let mut luns = domain.block.iter().flat_map(|block| &block.luns);
    if luns.any(|lun| lun.path == device && lun.state == "draining") {
        return Ok(());
    }
    if !header.dry_run {
        return set_mark(context, header, domain, device, false).await.map(drop);
    }
    let request = mark_request(header, domain, device, false);
    context.cluster.call(async |link| services::domains(link).drain_lun(request.clone()).await).await?;
    Ok(())
}

fn awaits_only_workers(refusal: &Refusal) -> bool {
    refusal.reason == Reason::DomainInUse && refusal.blockers.iter().all(|blocker| blocker.kind == "worker")
}

fn reduce_request(header: &v1::MutationHeader, domain: &v1::Domain, device: &str) -> v1::ReduceDomainRequest {
    v1::ReduceDomainRequest {
        header: Some(without_limit(header)),
        domain: domain.id.clone(),
        device: device.to_owned(),
        lost: false,
    }
}

/// For a dry run: adds the trash and the held garbage on the LUN to the report, and warns if the other LUNs are too full.
pub(super) async fn plan_removal(
    context: &Context,
    header: &v1::MutationHeader,
    domain: &v1::Domain,
    report: &mut DrainReport,
) -> Result<(), Failure> {
    for lun in domain.block.iter().flat_map(|block| &block.luns).filter(|lun| lun.path == report.device) {
        // The domain's free space includes that of an active LUN.
        let needed = if lun.state == "active" { lun.bytes } else { lun.used_bytes };
        if domain.free_bytes < needed && !report.moved.is_empty() {
            let hint = format!("add a LUN first: sdm domain extend {} --device PATH", domain.name);
            context.printer.warn("the other LUNs may lack the space", &hint);
        }
    }
    let request = reduce_request(header, domain, &report.device);
    let planned = context.cluster.call(async |link| services::domains(link).reduce_domain(request.clone()).await).await;
    let Err(error) = planned else { return Ok(()) };
    if error.refusal.reason != Reason::DomainInUse {
        return Err(error.into());
    }
    let mut garbage = remains::garbage(context, domain, true).await?;
    garbage.retain(|item| error.refusal.blockers.iter().any(|blocker| blocker.id == item.name));
    report.left.extend(garbage);
    Ok(())
}

/// Removes the report's LUN, or adds to the report what prevents that.
pub(super) async fn remove(
    context: &Context,
    header: &v1::MutationHeader,
    domain: &v1::Domain,
    report: &mut DrainReport,
) -> Result<(), Failure> {
    let header = v1::MutationHeader { request_id: new_request_id(), ..without_limit(header) };
    let request = reduce_request(&header, domain, &report.device);
    // Dry runs leave no refused transactions in the history.
    let trial = reduce_request(&v1::MutationHeader { dry_run: true, ..header.clone() }, domain, &report.device);
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Instant::now() < deadline {
        let planned =
            context.cluster.call(async |link| services::domains(link).reduce_domain(trial.clone()).await).await;
        if !planned.is_err_and(|error| awaits_only_workers(&error.refusal)) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let reduce = async |link| services::domains(link).reduce_domain(request.clone()).await;
    let label = format!("remove {}", report.device);
    match Change::<Mutation>::default().submit(context, &header, &label, reduce).await {
        Ok(_) => report.removed = true,
        Err(failure) if failure.refusal.reason == Reason::DomainInUse && !failure.refusal.blockers.is_empty() => {
            for blocker in &failure.refusal.blockers {
                let is_known = report.left.iter().any(|left| left.kind == blocker.kind && left.name == blocker.id);
                if !is_known {
                    report.left.push(Left::new(&blocker.kind, &blocker.id, blocker.description.as_str(), ""));
                }
            }
        }
        Err(failure) => return Err(failure),
    }
    Ok(())
}
