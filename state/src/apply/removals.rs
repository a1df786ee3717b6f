//! Removes disks and jobs. Unlike the other writes, these removals also change the replicas and the garbage.

use crate::index::changed_rows::Touched;
use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::state::runs::forget_saves;
use crate::tables::gc::proof::Proof;
use crate::tables::work::Owner;
use sdm_proto::ids::DiskId;

impl State {
    pub(crate) fn remove_disk(&mut self, id: DiskId, reason: &str, proof: Proof) {
        if let Some(disk) = self.disks.get(&id) {
            let name = disk.name.clone();
            self.index.disk_names.remove(&name);
            self.index.unmeasured_disks.remove(&id);
            self.index.foreign_chains.remove(&id);
            self.index.later_changes.remove(&id);
            self.index.volume_users.change(VolumeUser::Disk(id), &disk.volumes, &[]);
            self.emit_disk_gone_event(&name, id, reason);
            forget_saves(self, id);
            super::replicas::disk_removed(self, id, proof);
        }
        self.disks.remove(&id);
    }

    pub(crate) fn remove_job(&mut self, id: u64) {
        self.drop_checkpoint(Owner::Job(id));
        let Some(job) = self.jobs.get(&id) else { return };
        self.index.contents.unpromise(job);
        let txn = job.txn;
        let old = job.work.clone();
        self.touch(Touched::Txn(txn));
        self.index_work(Owner::Job(id), Some(old), None);
        self.jobs.remove(&id);
    }
}
