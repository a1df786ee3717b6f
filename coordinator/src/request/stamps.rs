//! Finds a rollback of the log in stamps and marks, so that no guest gets a placement that its disk has left.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::expected_files::check_request;
use crate::request::expected_files::expected;
use crate::request::worker_call;
use futures_util::future::join_all;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamp;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::has_forgotten_attempt;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a VM waits for its host's answer. The host's other starts and ends wait too.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Suspends the cluster if it has not ordered one of these stamps.
///
/// # Errors
/// OLD_COPY.
pub(crate) async fn require_ordered(core: &Core, state: &State, found: &[wire::PlacementStamp]) -> Result<(), Refusal> {
    if state.meta.feature_level < LEVEL_12 {
        return Ok(());
    }
    for found in found {
        let (Ok(placement), Ok(stamp)) = (found.placement_id.parse::<PlacementId>(), found.name.parse::<Stamp>())
        else {
            continue;
        };
        let row = state.placements.get(&placement);
        // This state may be older than the stamp, so the entry decides.
        if row.is_some_and(|row| row.stamps.has_forgotten(state.cluster_id(), &stamp)) {
            Call::begin(core).propose(Command::ReportStamp { placement, stamp }).await?;
        }
    }
    Ok(())
}

/// Suspends the cluster if its log lacks the transaction of one of these placements.
///
/// # Errors
/// OLD_COPY.
pub(crate) async fn require_remembered(core: &Core, images: &[wire::FoundImage]) -> Result<(), Refusal> {
    let view = core.view();
    let state = &view.state;
    if state.meta.feature_level < LEVEL_12 {
        return Ok(());
    }
    for image in images.iter().filter(|image| image.kind() == wire::found_image::Kind::Placement) {
        let (Ok(token), Ok(txn)) = (image.token.parse(), image.transaction_id.parse()) else { continue };
        let is_own = image.cluster_id.parse::<ClusterId>().is_ok_and(|cluster| cluster == state.cluster_id());
        // This state may be older than the placement, so the entry decides.
        if is_own && has_forgotten_attempt(state, token, txn) {
            Call::begin(core).propose(Command::ReportMark { token, txn }).await?;
        }
    }
    Ok(())
}

/// Like [`require_ordered`], for the stamps that the host reads now. If it does not answer, the request goes ahead.
pub(crate) async fn require_current(
    core: &Core,
    state: &State,
    host: WorkerId,
    disks: &[DiskId],
) -> Result<(), Refusal> {
    let Some(worker) = state.workers.get(&host).filter(|worker| worker.supports(LEVEL_12)) else { return Ok(()) };
    let domains: BTreeSet<DomainId> = disks.iter().filter_map(|disk| state.domain_of_disk(*disk)).collect();
    let reached = domains.iter().filter(|id| worker.reaches(**id)).filter_map(|id| state.domains.get(id));
    let checks = reached.map(|domain| {
        let placements = disks.iter().filter_map(|disk| expected(state, domain, *disk)).collect();
        let request = wire::CheckPlacementsRequest { writers: true, ..check_request(state, domain, placements) };
        let check = async |mut client: worker_call::WorkerClient| client.check_placements(request).await;
        worker_call::ask_for(ANSWER_WITHIN, core, host, &worker.identity.address, check)
    });
    for answer in join_all(checks.collect::<Vec<_>>()).await {
        match answer {
            Ok(answer) => require_ordered(core, state, &answer.stamps).await?,
            Err(refusal) => tracing::warn!(%host, %refusal, "could not read the stamps; continuing with the request"),
        }
    }
    Ok(())
}
