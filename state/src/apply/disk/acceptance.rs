//! Commits `sdm volume accept`: the catalog takes the hash and the size that a worker measured.

use crate::apply::ApplyContext;
use crate::apply::block::acceptance::confirm;
use crate::apply::damage;
use crate::apply::replicas;
use crate::measurement::grown_size;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::tables::catalog::Volume;
use crate::tables::txn::Outcome;
use crate::tables::txn::Txn;
use crate::tables::work::VolumeResult;
use sdm_proto::human::hex;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn hash_text(hash: Option<[u8; 32]>) -> String {
    hash.map_or_else(|| "none".to_owned(), |hash| hex(&hash))
}

/// Refuses a volume that has shrunk: the guest would lose the end of its disk.
pub(in crate::apply) fn check_not_shrunk(state: &State, results: &[VolumeResult]) -> Result<(), Refusal> {
    for result in results {
        let Some(row) = state.volumes.get(&result.volume) else { continue };
        if result.virtual_size < row.virtual_size {
            let found = result.virtual_size;
            let recorded = row.virtual_size;
            let message = format!("volume {} has shrunk from {recorded} to {found} bytes", row.id);
            return Err(Refusal::new(Class::Precondition, Reason::SizeMismatch, message)
                .hint("restore the file from a backup, or grow it to its recorded size and accept it again"));
        }
    }
    Ok(())
}

impl State {
    pub(in crate::apply) fn commit_acceptance(
        &mut self,
        context: &mut ApplyContext,
        txn: &mut Txn,
        id: DiskId,
        results: &[VolumeResult],
    ) -> Outcome {
        let Some(disk) = self.disks.get(&id).cloned() else { return Outcome::default() };
        // A replica's own merge in place has changed no guest data.
        let is_after_merge = backs_up_vms(self) && self.index.replica_steps.contains_key(&txn.id);
        for result in results {
            let Some(row) = self.volumes.get(&result.volume).cloned() else { continue };
            let old = hash_text(row.digest.or(row.blake3));
            let new = hash_text(result.digest.or(result.blake3));
            self.note(txn, format!("volume {}: replaced the recorded hash {old} with {new}", row.id));
            let VolumeResult { virtual_size: found, file_size, allocated_bytes, blake3, digest, .. } = *result;
            // Only a leaf may grow: a layer must not be larger than the layer above it.
            let is_leaf = !disk.template && disk.volumes.last() == Some(&row.id);
            let grown = if is_leaf { grown_size(&row, found) } else { None };
            let has_grown = grown.is_some();
            let virtual_size = grown.unwrap_or(row.virtual_size);
            self.put_volume(Volume {
                virtual_size,
                file_size,
                allocated_bytes,
                blake3,
                digest,
                check: damage::acceptance(self, txn),
                ..row.without_checksums()
            });
            confirm(self, disk.placement, result.volume);
            if !is_after_merge {
                replicas::require_comparison_of_users(self, result.volume);
            }
            if has_grown {
                self.note(txn, format!("the disk has grown to {virtual_size} bytes"));
                self.project(context, disk.placement);
            }
        }
        let domain = self.domain_of(&disk).map(|domain| domain.id);
        Outcome { domain, disk: Some(id), placement: Some(disk.placement), volumes: disk.volumes, ..Outcome::default() }
    }
}
