//! Has workers count the clusters that data takes in a new qcow2 file. The catalog has only the sizes of the sources,
//! which are far smaller for scattered or compressed data.

use super::measure;
use super::worker_call;
use crate::consensus::core::Core;
use futures_util::StreamExt;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::State;
use sdm_state::plan::estimate::ClusterCounts;
use std::time::Duration;

/// How long a request waits for all counts. It stays below the 10 s that clients before 0.6 wait.
const WAIT: Duration = Duration::from_secs(3);

/// Each call has a process of its own on the worker.
const CALLS_AT_ONCE: usize = 4;
const VOLUMES_PER_CALL: usize = 32;

/// The counts if every cluster had data.
pub(crate) fn most(state: &State, volumes: &[(DiskId, VolumeId)]) -> ClusterCounts {
    volumes.iter().filter_map(|(_, id)| Some((*id, state.volumes.get(id)?.virtual_size))).collect()
}

/// Omits the volumes that no worker has counted in time.
pub(crate) async fn count(core: &Core, state: &State, volumes: &[(DiskId, VolumeId)]) -> ClusterCounts {
    let domain = |(disk, _): &(DiskId, VolumeId)| state.domain_of_disk(*disk);
    let groups = volumes.chunk_by(|a, b| domain(a) == domain(b)).flat_map(|group| group.chunks(VOLUMES_PER_CALL));
    let calls: Vec<_> = groups.map(|group| count_in_domain(core, state, group)).collect();
    let mut answers = futures_util::stream::iter(calls).buffer_unordered(CALLS_AT_ONCE);
    let mut counts = ClusterCounts::new();
    let all = async {
        while let Some(answer) = answers.next().await {
            counts.extend(answer.unwrap_or_default());
        }
    };
    _ = tokio::time::timeout(WAIT, all).await;
    counts
}

async fn count_in_domain(core: &Core, state: &State, volumes: &[(DiskId, VolumeId)]) -> Option<ClusterCounts> {
    let domain = state.domains.get(&state.domain_of_disk(volumes.first()?.0)?)?;
    let worker = &state.workers_reaching(domain.id).next()?.identity;
    let mut files = Vec::new();
    for (disk, volume) in volumes {
        let row = state.volumes.get(volume)?;
        files.push((state.disks.get(disk)?.placement, row.id, row.format));
    }
    let request = wire::MeasureLeavesRequest { counts_clusters: true, ..measure::request(state, domain, &files) };
    let call = async |mut client: worker_call::WorkerClient| client.measure_leaves(request).await;
    let found = worker_call::ask(core, worker.id, &worker.address, call).await.ok()?.leaves;
    Some(found.iter().filter_map(|sizes| Some((sizes.volume_id.parse().ok()?, sizes.cluster_bytes?))).collect())
}

/// The warning of a dry run whose estimate lacks some counts.
pub(crate) fn warning(state: &State, volumes: &[(DiskId, VolumeId)], counts: &ClusterCounts) -> Option<String> {
    let uncounted = volumes.iter().filter(|(_, id)| !counts.contains_key(id));
    let rows = uncounted.filter_map(|(_, id)| state.volumes.get(id));
    let more: u64 = rows.map(|row| row.virtual_size.saturating_sub(row.allocated_bytes)).fold(0, u64::saturating_add);
    (more > 0).then(|| {
        format!("no worker could count the clusters of all sources, so scattered data may need up to {more} bytes more")
    })
}
