//! Reads the disks of a domain that has accepted LUNs, for the task of that acceptance.

use crate::consensus::core::Core;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use prost::Message as _;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::reconcile_response::Message;
use sdm_state::State;
use sdm_state::shared_storage::block;

/// Half of a log entry.
const REPORT_BYTES_MAX: usize = 128 << 10;

/// Returns an encoded `v1::Task` with the disks that differed from the catalog.
pub(crate) fn read_accepted_luns(core: Core, domain: DomainId) -> BoxFuture<'static, Result<Vec<u8>, Refusal>> {
    Box::pin(async move {
        let request = v1::ReconcileRequest { domain: domain.to_string(), ..Default::default() };
        let mut responses = super::reconcile(&core, request).await?;
        let mut recovered = Vec::new();
        while let Some(response) = responses.next().await {
            match response.map_err(|status| from_status(&status))?.message {
                Some(Message::Domain(reading)) if reading.state == "failed" => return Err(failure_of(reading)),
                Some(Message::Disk(disk)) => recovered.push(disk),
                Some(Message::Summary(_)) => return Ok(report(recovered, repair_note(&core.view().state, domain))),
                Some(Message::Domain(_)) | None => {}
            }
        }
        Err(Refusal::new(Class::Unavailable, Reason::ReconciliationCut, "the reading of the LUNs ended early"))
    })
}

fn failure_of(reading: v1::DomainReading) -> Refusal {
    let class = if reading.reason == Reason::WorkerUnreachable { Class::Unavailable } else { Class::Precondition };
    let message = format!("the LUNs of domain {} could not be read: {}", reading.name, reading.message);
    Refusal { reason: reading.reason, ..Refusal::new(class, Reason::Aborted, message).hint(reading.hint) }
}

/// Names the other verdict, if disks are illegal and nothing has shown that the LUNs were restored.
fn repair_note(state: &State, domain: DomainId) -> Option<String> {
    let name = &state.domains.get(&domain)?.name;
    let has_illegal = state.disks_in_from(domain, DiskId::default()).any(|disk| !state.is_legal(disk));
    (has_illegal && !block::follows_restore(state, domain)).then(|| {
        format!(
            "only if the LUNs were overwritten, and not restored, this brings the illegal disks back: sdm domain repair \
             {name} --trust-catalog"
        )
    })
}

/// A disk that needs the operator is the last to be cut from the report.
fn report(mut recovered: Vec<v1::DiskRecovery>, note: Option<String>) -> Vec<u8> {
    recovered.sort_by_key(|disk| disk.state == "adopted" || disk.state == "discarded");
    let total = recovered.len();
    let mut bytes = 0;
    recovered.retain(|disk| {
        bytes += disk.encoded_len();
        bytes <= REPORT_BYTES_MAX
    });
    recovered.sort_by(|a, b| a.name.cmp(&b.name));
    let mut notes = Vec::from_iter(note);
    if recovered.len() < total {
        notes.push(format!("{} further disks are not listed: sdm backup reconcile --dry-run", total - recovered.len()));
    }
    v1::Task { recovered, notes, ..Default::default() }.encode_to_vec()
}
