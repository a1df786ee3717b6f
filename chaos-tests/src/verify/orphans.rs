//! Audits domains for orphans: directories that a hung or paused worker created after their garbage was collected.
//! `catalog` then checks that nothing is left.

use super::await_idle;
use super::catalog::TIMEOUT;
use super::catalog::await_reach;
use crate::history::History;
use crate::workload::Answer;
use crate::workload::Endpoints;
use sdm_client::Link;
use sdm_client::services::garbage;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::audit_domain_response::Message;
use tonic::Response;
use tonic::Status;

/// Audits these domains and waits until the orphans are collected. Returns their names under `images/`.
pub async fn collect_orphans(
    members: &mut Endpoints,
    history: &History,
    domains: &[&str],
) -> Result<Vec<String>, String> {
    await_reach(members).await?;
    let mut orphans = Vec::new();
    for &name in domains {
        let id = sdm_client::new_request_id();
        history.record().request_ids.insert(id.clone());
        let header = Some(v1::MutationHeader { request_id: id, ..v1::MutationHeader::default() });
        let request = v1::AuditDomainRequest { header, domain: name.to_owned(), grace_ms: 1_000, apply: true };
        let call = |channel| audited(channel, request.clone());
        // Two audits at once could start transactions that only one of them reports.
        match members.call_in_turn(TIMEOUT, call).await.0 {
            Answer::Done((summary, found)) => {
                orphans.extend(found);
                history.record().request_ids.extend(summary.transaction_ids);
            }
            other => return Err(format!("cannot audit domain {name}: {other:?}")),
        }
    }
    await_idle(members, true).await?;
    Ok(orphans)
}

async fn audited(
    channel: Link,
    request: v1::AuditDomainRequest,
) -> Result<Response<(v1::AuditSummary, Vec<String>)>, Status> {
    let mut stream = garbage(channel).audit_domain(request).await?.into_inner();
    let (mut summary, mut orphans) = (None, Vec::new());
    while let Some(response) = stream.message().await? {
        match response.message {
            Some(Message::Summary(last)) => summary = Some(last),
            Some(Message::Finding(finding)) if finding.kind == "orphan" => orphans.push(finding.name),
            _ => {}
        }
    }
    summary
        .map(|summary| Response::new((summary, orphans)))
        .ok_or_else(|| Status::unavailable("the audit ended without a summary"))
}
