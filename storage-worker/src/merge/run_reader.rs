//! Reads and hashes runs of guest data ahead of a merge, which takes them in order.

use std::ops::Range;

use bytes::Bytes;

use crate::flatten::Chain;
use crate::flatten::FlattenError;
use crate::flatten::RangeRead;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::copy::is_zero;

/// The longest run of clusters of this size that is read at once.
pub(super) fn run_bytes_max(cluster_bytes: u64) -> u64 {
    cluster_bytes.max(UNIT_BYTES as u64)
}

pub(super) struct PlannedRun {
    /// Guest addresses.
    pub range: Range<u64>,
    /// `None` if the run is known to be zeros.
    pub read: Option<RangeRead>,
}

pub(super) struct Run {
    pub range: Range<u64>,
    pub bytes: Bytes,
    cluster_bytes: usize,
    /// The hash of each cluster; `None` for zeros. Empty if the run was not read.
    hashes: Vec<Option<blake3::Hash>>,
}

/// A cluster that is not all zeros.
pub(super) struct ClusterData {
    /// Its place in the bytes of its run.
    pub part: Range<usize>,
    pub hash: blake3::Hash,
}

impl Run {
    /// The guest address of each cluster, and its data unless it is all zeros.
    pub fn clusters(&self) -> impl Iterator<Item = (u64, Option<ClusterData>)> + '_ {
        self.range.clone().step_by(self.cluster_bytes).enumerate().map(|(number, guest)| {
            let start = number * self.cluster_bytes;
            let part = start..self.bytes.len().min(start + self.cluster_bytes);
            let hash = self.hashes.get(number).copied().flatten();
            (guest, hash.map(|hash| ClusterData { part, hash }))
        })
    }
}

pub(super) struct RunReader {
    pipeline: Pipeline<'static, Result<Run, FlattenError>>,
    cluster_bytes: usize,
    /// The end of the last planned run; `None` when no run is left.
    planned: Option<u64>,
}

impl RunReader {
    pub fn new(chain: &Chain, cluster_bytes: u64) -> Self {
        let pipeline = Pipeline::new(chain.read_threads(cluster_bytes as usize));
        Self { pipeline, cluster_bytes: cluster_bytes as usize, planned: Some(0) }
    }

    /// The next run. `plan` returns the first run at or after a guest address.
    pub fn next(
        &mut self,
        mut plan: impl FnMut(u64) -> Result<Option<PlannedRun>, FlattenError>,
    ) -> Result<Option<Run>, FlattenError> {
        while let Some(at) = self.planned
            && !self.pipeline.is_full()
        {
            let planned = plan(at)?;
            self.planned = planned.as_ref().map(|run| run.range.end);
            if let Some(run) = planned {
                self.push(run);
            }
        }
        self.pipeline.wait()?.transpose()
    }

    fn push(&mut self, PlannedRun { range, read }: PlannedRun) {
        let cluster_bytes = self.cluster_bytes;
        let Some(read) = read else {
            return self.pipeline.push_result(Ok(Run {
                range,
                bytes: Bytes::new(),
                cluster_bytes,
                hashes: Vec::new(),
            }));
        };
        self.pipeline.push(move || {
            let bytes = read.read()?;
            let hash = |cluster| (!is_zero(cluster)).then(|| blake3::hash(cluster));
            let hashes = bytes.chunks(cluster_bytes).map(hash).collect();
            Ok(Run { range, bytes, cluster_bytes, hashes })
        });
    }
}
