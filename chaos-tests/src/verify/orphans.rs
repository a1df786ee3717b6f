//! What a worker that hung or stood still makes after its garbage was collected is an orphan: only an audit finds it.
//! Whether anything is left afterwards is for `catalog` to say.

use super::await_idle;
use super::catalog::PATIENCE;
use super::catalog::await_reach;
use crate::history::History;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::Link;
use crate::workload::garbage;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::audit_domain_response::Message;
use tonic::Response;
use tonic::Status;

/// Audits these domains, and waits until the orphans that were found are collected; their names beneath `images/`.
///
/// # Errors
/// A domain cannot be audited, or garbage stays.
pub async fn collect_orphans(
    members: &mut Endpoints,
    history: &History,
    domains: &[&str],
) -> Result<Vec<String>, String> {
    await_reach(members).await?;
    let mut orphans = Vec::new();
    for &name in domains {
        let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string();
        history.record().request_ids.insert(id.clone());
        let header = Some(v1::MutationHeader { request_id: id, ..v1::MutationHeader::default() });
        let request = v1::AuditDomainRequest { header, domain: name.to_owned(), grace_ms: 1_000, apply: true };
        let call = |channel| audited(channel, request.clone());
        match members.insist(PATIENCE, call).await.0 {
            Answer::Done((summary, found)) => {
                orphans.extend(found);
                history.record().request_ids.extend(summary.transaction_ids);
            }
            other => return Err(format!("domain {name} cannot be audited: {other:?}")),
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
    while let Some(said) = stream.message().await? {
        match said.message {
            Some(Message::Summary(last)) => summary = Some(last),
            Some(Message::Finding(finding)) if finding.kind == "orphan" => orphans.push(finding.name),
            _ => {}
        }
    }
    summary
        .map(|summary| Response::new((summary, orphans)))
        .ok_or_else(|| Status::unavailable("an audit without a summary"))
}
