//! Keeps deleted disks restorable. On storage only the legality in `.meta` and the stamp change; the directory stays in place.

use crate::apply::ApplyContext;
use crate::apply::stamps;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Trashed;
use crate::tables::later_changes::LaterChange;
use crate::tables::txn::Outcome;
use crate::tables::txn::Txn;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::token::Token;

impl State {
    /// The rows that a restore needs, or `None` without retention. Call this before the rows are removed.
    pub(in crate::apply) fn trashed(&self, disk: &Disk, retention_ms: u64) -> Option<Box<Trashed>> {
        if retention_ms == 0 {
            return None;
        }
        let placement = self.placements.get(&disk.placement)?.clone();
        let volumes = self.chain(disk.id).cloned().collect();
        Some(Box::new(Trashed { disk: disk.clone(), volumes, placement }))
    }

    /// Restores a deleted disk. The plan has validated the request.
    pub(in crate::apply) fn restore_trash(&mut self, txn: TxnId, id: Token, name: Option<Name>) -> Outcome {
        let Some(row) = self.garbage.get(&id).cloned() else { return Outcome::default() };
        self.project_trash(&row);
        let Some(trashed) = row.trash else { return Outcome::default() };
        let Trashed { mut disk, placement, .. } = *trashed;
        disk.later_change.take_if(|change| **change == LaterChange::Revived);
        if let Some(name) = name {
            disk.rename(name);
        }
        let outcome = Outcome {
            domain: Some(placement.domain),
            disk: Some(disk.id),
            placement: Some(placement.id),
            volumes: disk.volumes.clone(),
            ..Outcome::default()
        };
        // The trash keeps the volume rows alive, so add the disk before removing the trash.
        let domain = placement.domain;
        let (disk_id, placement_id) = (disk.id, placement.id);
        let volumes = disk.volumes.clone();
        self.put_placement(placement);
        self.put_disk(disk);
        self.remove_garbage(id);
        stamps::order_kept(self, placement_id, txn);
        // Its volumes are shared again, so the other placements' metadata needs an update.
        for sharer in self.only_sharers(domain, disk_id, &volumes) {
            self.want_projection(sharer);
        }
        outcome
    }

    /// Makes trash due; what a worker can delete now is assigned in this entry, the collectors take the rest.
    pub(in crate::apply) fn purge_trash(
        &mut self,
        context: &mut ApplyContext,
        txn: &mut Txn,
        ids: &[Token],
    ) -> Outcome {
        let bytes = ids.iter().filter_map(|id| self.garbage.get(id)).map(|row| row.bytes).fold(0, u64::saturating_add);
        let (assigned, _) = self.make_due(context, ids);
        self.note(
            txn,
            format!("deletions assigned: {assigned} of {}; those disks can no longer be restored", ids.len()),
        );
        Outcome { bytes, ..Outcome::default() }
    }

    /// Requests a rewrite of the disk's legality on storage. The value depends on whether the disk is in the trash when
    /// the order is sent.
    pub(in crate::apply) fn project_trash(&mut self, garbage: &Garbage) {
        if let Some(placement) = garbage.placement {
            self.want_projection(placement);
        }
    }
}
