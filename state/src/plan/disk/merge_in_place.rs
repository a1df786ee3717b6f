//! Plans the stages of a merge in place: the space that copying up needs, and the volume that is rebased.

use crate::plan::chain_plan::QCOW2_FIXED_BYTES;
use crate::plan::chain_plan::QCOW2_SHARE;
use crate::plan::disk::commits::commit_of;
use crate::plan::disk::volumes::in_place_volume;
use crate::plan::work_kind::WorkKind;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;

/// Divisor for the worst-case metadata overhead: 8 table bytes and 2 refcount bytes per 512-byte cluster, plus the
/// refcounts of that metadata, rounded up.
const SMALLEST_CLUSTERS_SHARE: u64 = 32;

/// Worst-case fixed overhead: data, a table and refcounts rounded up to 2 MiB clusters, plus a rewritten 8 MiB refcount
/// table.
const LARGEST_CLUSTERS_BYTES: u64 = 16 << 20;

impl State {
    /// The expected and the maximum growth of the child. They differ for data that is compressed or stored in units
    /// smaller than the child's clusters.
    pub(crate) fn merged_bytes(&self, disk: DiskId, volume: VolumeId) -> (u64, u64) {
        let Some(row) = self.chain(disk).find(|row| row.id == volume) else { return (0, 0) };
        let with = |bytes: u64, share: u64, fixed: u64| bytes.saturating_add(bytes / share).saturating_add(fixed);
        let most = with(row.virtual_size, SMALLEST_CLUSTERS_SHARE, LARGEST_CLUSTERS_BYTES);
        if self.meta.feature_level >= LEVEL_10 && holding_replica(self, disk).is_some() {
            // Only the worker knows whether it can free the merged file while it proceeds.
            if self.meta.feature_level >= LEVEL_11 {
                return (0, most);
            }
            // A prune is for a full domain, so only what is certain counts. The worker counts the clusters before it writes.
            let child_bytes = self.child_in_chain(disk, volume).map_or(0, |child| child.allocated_bytes);
            return (row.allocated_bytes.saturating_sub(child_bytes), most);
        }
        (with(row.allocated_bytes, QCOW2_SHARE, QCOW2_FIXED_BYTES).min(most), most)
    }

    pub(crate) fn work_kind_of_merge(&self, txn: &Txn, disk: DiskId, volume: VolumeId) -> WorkKind {
        let Some(domain) = self.disks.get(&disk).and_then(|row| self.domain_of(row)) else { return WorkKind::Instant };
        let builds = txn.merge_stage() == Some(MergeStage::Relink);
        let more_bytes = if builds { 0 } else { self.merged_bytes(disk, volume).0 };
        WorkKind::InPlace { domain: domain.id, more_bytes, builds }
    }

    /// The volume whose backing file this stage changes.
    pub(crate) fn rebased(&self, txn: &Txn) -> Option<VolumeId> {
        if txn.merge_stage() != Some(MergeStage::Relink) {
            return None;
        }
        let volume = match commit_of(self, txn) {
            Some(merge) => merge.rebased(),
            None => in_place_volume(self, txn),
        };
        volume.map(|volume| volume.id)
    }
}
