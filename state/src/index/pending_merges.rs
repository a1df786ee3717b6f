//! Indexes the volumes of deleted snapshots that are not merged yet.

use crate::tables::catalog::Volume;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct PendingMerges {
    pub all: imbl::OrdSet<VolumeId>,
    /// Those that a transaction merges in the background now.
    pub running: imbl::OrdMap<VolumeId, TxnId>,
}

impl PendingMerges {
    pub(crate) fn update(&mut self, volume: &Volume) {
        self.remove(&volume.id);
        let Some(merge) = &volume.pending_merge else { return };
        self.all.insert(volume.id);
        if let Some(txn) = merge.txn {
            self.running.insert(volume.id, txn);
        }
    }

    pub(crate) fn remove(&mut self, id: &VolumeId) {
        if self.all.contains(id) {
            self.all.remove(id);
            self.running.remove(id);
        }
    }
}
