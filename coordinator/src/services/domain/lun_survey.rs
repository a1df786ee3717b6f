//! Reads changed LUNs and their disks, before the LUNs are accepted.

use super::acceptance::examine;
use super::acceptance::read_disks;
use super::acceptance::request_hash;
use super::acceptance::root_of;
use super::luns::query;
use super::surveyed_disks::compare_disks;
use crate::consensus::core::Core;
use crate::request::call::Call;
use sdm_proto::block::Lun;
use sdm_proto::ids::DomainId;
use sdm_proto::order::LunIdentity;
use sdm_proto::order::LunQuery;
use sdm_proto::order::StoredDisk;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::renaming::unproven_volumes;
use sdm_state::tables::locks::BLOCKERS_SHOWN;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

const DISKS_PER_MESSAGE: usize = 1000;

/// Runs the survey in the background, because it can take longer than a client waits for an answer.
pub(crate) async fn survey_luns(
    core: &Core,
    request: v1::SurveyLunsRequest,
) -> Result<ReceiverStream<Result<v1::SurveyLunsResponse, Status>>, Refusal> {
    let request = request.accept.unwrap_or_default();
    request_hash(&request)?;
    let view = Call::begin(core).read().await?;
    let (to, stream) = mpsc::channel(1);
    let core = core.clone();
    tokio::spawn(async move {
        let result = tokio::select! {
            biased;
            () = to.closed() => return,
            () = core.closing().cancelled() => {
                Err(Refusal::new(Class::Unavailable, Reason::TryAgain, "the member is shutting down").hint("try again"))
            }
            result = survey(&core, &view.state, &request) => result,
        };
        let messages = match result {
            Ok(messages) => messages.into_iter().map(Ok).collect(),
            Err(refusal) => vec![Err(to_status(&refusal))],
        };
        for message in messages {
            // The client may have disconnected.
            let _ = to.send(message).await;
        }
    });
    Ok(ReceiverStream::new(stream))
}

async fn survey(
    core: &Core,
    state: &State,
    request: &v1::AcceptLunsRequest,
) -> Result<Vec<v1::SurveyLunsResponse>, Refusal> {
    let (accept, identity) = match examine(core, state, request).await {
        Err(refusal) if refusal.reason == Reason::OtherClustersDomain && !request.devices.is_empty() => {
            return Err(with_disks(refusal, read_disks(core, state, &request.devices).await.unwrap_or_default()));
        }
        examined => examined?,
    };
    let devices: Vec<String> = identity.luns.iter().map(|lun| lun.path.clone()).collect();
    if accept.found.needs_absence && request.header.as_ref().is_some_and(|header| header.dry_run) {
        let identity = LunQuery::Identity { devices: devices.clone(), needs_absence: true };
        query(core, state, root_of(state, &devices), identity).await?;
    }
    let interrupted = identity.pending_domain.is_some();
    let luns = compare_luns(state, accept.domain, &identity);
    let mut messages = vec![v1::SurveyLunsResponse { luns, disks: Vec::new(), interrupted }];
    if interrupted {
        return Ok(messages);
    }
    let stored = read_disks(core, state, &devices).await?;
    // The disks of a clone get ids that no catalog has.
    let empty = State::default();
    let catalog = if accept.domain.uuid() == identity.domain { state } else { &empty };
    let renamed = unproven_volumes(catalog, &accept, &stored)?;
    for disks in compare_disks(catalog, accept.domain, &stored, &renamed).chunks(DISKS_PER_MESSAGE) {
        messages.push(v1::SurveyLunsResponse { disks: disks.to_vec(), ..Default::default() });
    }
    Ok(messages)
}

/// Names what the operator would take from the other cluster.
fn with_disks(mut refusal: Refusal, stored: Vec<StoredDisk>) -> Refusal {
    for disk in stored.iter().filter(|disk| !disk.is_superseded).take(BLOCKERS_SHOWN) {
        refusal = refusal.blocker("disk", disk.name.escape_debug().to_string(), "is on these LUNs");
    }
    refusal
}

fn compare_luns(state: &State, domain: DomainId, identity: &LunIdentity) -> Vec<v1::SurveyedLun> {
    let shown = |former: &Lun| v1::SurveyedLun {
        former_path: former.path.clone(),
        former_wwid: former.wwid.clone(),
        ..Default::default()
    };
    let mut luns = Vec::new();
    for (lun, former) in identity.luns.iter().zip(&identity.layout.luns) {
        luns.push(v1::SurveyedLun { path: lun.path.clone(), wwid: lun.wwid.clone(), ..shown(former) });
    }
    let known = block::layout(state, domain).into_iter().flat_map(|layout| &layout.luns);
    for lun in identity.absent.iter().chain(known) {
        if luns.iter().all(|other| other.wwid != lun.wwid && other.former_wwid != lun.wwid) {
            luns.push(shown(lun));
        }
    }
    luns
}
