//! The data directories of all hosts at one instant, as snapshots of their root file systems would have them.

use super::roster::Roster;
use crate::sim::shared::Shared;
use sdm_raft_store::StateView;
use sdm_test_member::SimulatedDisk;
use sdm_test_worker::SimulatedDataDir;
use std::sync::Arc;

#[derive(Debug)]
pub struct HostCopies {
    /// In the order of `Shared::disks`.
    disks: Vec<SimulatedDisk>,
    /// In the order of `Shared::dirs`.
    dirs: Vec<SimulatedDataDir>,
    roster: Roster,
    /// The newest state that a member had applied. The logs may have further entries.
    pub view: Option<Arc<StateView>>,
}

impl HostCopies {
    pub fn take(shared: &Shared) -> Self {
        let disks: Vec<_> = shared.disks.keys().map(|_| SimulatedDisk::new()).collect();
        for (copy, disk) in disks.iter().zip(shared.disks.values()) {
            copy.copy_from(disk);
        }
        let dirs: Vec<_> = shared.dirs.keys().map(|name| SimulatedDataDir::new(name)).collect();
        for (copy, dir) in dirs.iter().zip(shared.dirs.values()) {
            copy.copy_from(dir);
        }
        let Roster { members, running, leaving, .. } = shared.roster().clone();
        let roster = Roster { members, running, leaving, ..Roster::default() };
        Self { disks, dirs, roster, view: shared.applied.newest() }
    }

    /// All hosts must be down.
    pub fn put_back(&self, shared: &Shared) {
        for (disk, copy) in shared.disks.values().zip(&self.disks) {
            disk.copy_from(copy);
        }
        for (dir, copy) in shared.dirs.values().zip(&self.dirs) {
            dir.copy_from(copy);
        }
        *shared.roster() = self.roster.clone();
        shared.applied.forget();
        shared.storage.journal.forget_attempts();
        shared.lun_writers().forget_attempts();
    }
}
