//! Has workers measure the leaves that guests write, and proposes the results. No request fails because a measurement
//! does: the state remembers the disk, and `background::leaf_sizes` tries again.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::worker_call;
use futures_util::future::join_all;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::Leaf;
use sdm_state::command::Measurement;
use sdm_state::command::Under;
use sdm_state::measurement::has_unmeasured_disks;
use sdm_state::measurement::is_worth_recording;
use sdm_state::measurement::leaf_to_measure;
use sdm_state::plan::vm::live;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::txn::Spec;
use std::time::Duration;

/// How long a request waits for a measurement. With a lock test, it stays below the 10 s that clients before 0.6 wait.
const REQUEST_WAIT: Duration = Duration::from_secs(3);

/// The worker to ask. The guest's host sees its writes first. Otherwise each `round` picks another worker, so that a
/// faulty one does not block the leaf.
pub(crate) fn worker_for(state: &State, leaf: &Leaf, round: usize) -> Option<WorkerId> {
    let host = leaf.writer.filter(|id| state.workers.get(id).is_some_and(|host| host.reaches(leaf.domain)));
    host.or_else(|| {
        let turn = round.checked_rem(state.workers_reaching(leaf.domain).count())?;
        state.workers_reaching(leaf.domain).nth(turn).map(|worker| worker.identity.id)
    })
}

/// Measures leaves of one domain on one worker, and records what has changed in at most one log entry.
pub(crate) async fn measure(core: &Core, worker: WorkerId, leaves: &[Leaf]) -> Result<(), Refusal> {
    let before = core.view();
    let domain = leaves.first().and_then(|leaf| before.state.domains.get(&leaf.domain));
    let (Some(domain), Some(row)) = (domain, before.state.workers.get(&worker)) else { return Ok(()) };
    let files: Vec<_> = leaves.iter().map(|leaf| (leaf.placement, leaf.volume, leaf.format)).collect();
    let request = request(&before.state, domain, &files);
    let call = async |mut client: worker_call::WorkerClient| client.measure_leaves(request).await;
    let found = worker_call::ask(core, worker, &row.identity.address, call).await?.leaves;
    let measurement = |leaf: &Leaf| {
        let id = leaf.volume.to_string();
        let &wire::LeafSizes { virtual_size, file_size, allocated_bytes, .. } =
            found.iter().find(|sizes| sizes.volume_id == id)?;
        Some(Measurement { leaf: *leaf, virtual_size, file_size, allocated_bytes })
    };
    let mut measurements: Vec<Measurement> = leaves.iter().filter_map(measurement).collect();
    let view = core.view();
    measurements.retain(|measurement| {
        block::has_same_map(&before.state, &view.state, measurement.leaf.placement)
            && is_worth_recording(&view.state, measurement)
    });
    if !measurements.is_empty() {
        let count = measurements.len();
        Call::begin(core).propose(Command::RecordMeasurements { measurements }).await?;
        tracing::debug!(event = "leaves_measured", %worker, count, "recorded the sizes of leaves");
    }
    Ok(())
}

pub(super) fn request(
    state: &State,
    domain: &Domain,
    files: &[(PlacementId, VolumeId, Format)],
) -> wire::MeasureLeavesRequest {
    let file = |(placement, volume, format): &(PlacementId, VolumeId, Format)| wire::LeafFile {
        placement_id: placement.to_string(),
        volume_id: volume.to_string(),
        qcow2: *format == Format::Qcow2,
    };
    wire::MeasureLeavesRequest {
        domain: Some(worker_call::target_with_maps(state, domain, files.iter().map(|(placement, ..)| *placement))),
        pool_id: state.meta.pool_id.to_string(),
        cluster_id: state.cluster_id().to_string(),
        epoch: domain.adopted_epoch.unwrap_or(state.meta.epoch),
        leaves: files.iter().map(file).collect(),
        counts_clusters: false,
    }
}

/// Measures the disk if that has not happened since its write attachment ended.
pub(crate) async fn after_guest(core: &Core, disk: DiskId) {
    measure_now(core, disk, false).await;
}

async fn measure_now(core: &Core, disk: DiskId, under_guest: bool) {
    let view = core.view();
    let Some(leaf) = leaf_to_measure(&view.state, disk).filter(|leaf| under_guest || leaf.writer.is_none()) else {
        return;
    };
    let Some(worker) = worker_for(&view.state, &leaf, 0) else { return };
    let result = tokio::time::timeout(REQUEST_WAIT, Box::pin(measure(core, worker, &[leaf]))).await;
    if !matches!(result, Ok(Ok(()))) {
        tracing::warn!(%disk, %worker, ?result, "could not measure the disk; continuing with the request");
    }
}

/// Measures the leaves that a guest writes or has written, before a transaction plans with their sizes.
pub(crate) async fn before_transaction(core: &Core, state: &State, spec: &Spec, under: Option<Under>) {
    // Some operations that need no sizes already wait for a lock test while the storage hangs.
    let is_live = live::is_live(state, spec);
    if spec.describe().ignores_sizes || !(is_live || has_unmeasured_disks(state)) {
        return;
    }
    let Ok(plan) = state.dry_run(spec, under) else { return };
    let disks = plan.locks.into_keys().filter_map(|resource| match resource {
        Resource::Disk(disk) => Some(disk),
        _ => None,
    });
    let measurements: Vec<_> = disks.map(|disk| measure_now(core, disk, is_live)).collect();
    join_all(measurements).await;
}
