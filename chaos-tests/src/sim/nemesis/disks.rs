//! What happens to disks: power that fails under a member or the shared storage, disks that fall ill and are mended.

use super::Nemesis;
use crate::sim::fault::KILL_OF_ALL;
use crate::sim::fault::KILL_OF_MAJORITY;
use crate::sim::fault::SickDisk;
use crate::sim::plan::Planted;
use rand::RngExt;
use sdm_raft_store::disk::Crash;
use sdm_storage_worker::data_dir::SimulatedFolder;
use std::io::ErrorKind;
use std::time::Duration;
use turmoil::Sim;

/// How long a process may take to end after its disk refused something: it waits up to 4 s for its open calls, and as
/// long again for those that still hold its folder.
const TIME_TO_END: Duration = Duration::from_secs(9);

impl Nemesis {
    /// The workers are down; their hosts will be started anew. Some of what was not synced may be there all the same.
    pub(super) fn cut_storage(&mut self) {
        if self.random.random_range(0..3) == 0 {
            self.shared.storage.files.crash();
        } else {
            self.shared.coverage().count("storage-torn");
            self.shared.storage.files.crash_torn(self.random.random());
        }
        if let Some(nfs) = &self.shared.storage.nfs {
            nfs.forget_missing();
        }
        self.shared.folders.values().for_each(SimulatedFolder::reboot);
    }

    pub(super) fn sicken(&self, how: SickDisk, host: &str) {
        let Some(disk) = self.shared.disks.get(host) else { return };
        match how {
            SickDisk::Files => self.shared.roster().without_files.insert(host.to_owned()),
            _ => self.shared.roster().sick.insert(host.to_owned()),
        };
        match how {
            SickDisk::Syncs => disk.fail_syncs(ErrorKind::Other),
            SickDisk::Writes => disk.fail_writes(ErrorKind::Other),
            SickDisk::Full(bytes) => disk.limit_space(bytes),
            SickDisk::Power(calls, crash) => disk.crash_after(calls, crash),
            SickDisk::Files => disk.fail_files(ErrorKind::StorageFull),
        }
    }

    /// The disk works again, and the machine is started anew: what a sync had failed for is lost.
    pub(super) fn mend(&self, sim: &mut Sim<'_>, how: SickDisk, host: &str) {
        let Some(disk) = self.shared.disks.get(host) else { return };
        disk.heal();
        disk.slow_syncs(self.plan().sync_time);
        let has_stopped = self.shared.roster().stopped.remove(host);
        if how == SickDisk::Files {
            self.shared.roster().without_files.remove(host);
            if has_stopped {
                sim.bounce(host);
            } else {
                let until = self.shared.now() + TIME_TO_END;
                self.shared.roster().mended.insert(host.to_owned(), until);
            }
            return;
        }
        if disk.take_planned_crash() {
            self.shared.coverage().count("power-cut-at-a-call");
        }
        disk.crash(Crash::LoseUnsynced);
        sim.crash(host);
        sim.bounce(host);
        self.shared.roster().sick.remove(host);
    }

    pub(super) fn kill(&mut self, sim: &mut Sim<'_>, how: &str, host: &str) {
        let Some(disk) = self.shared.disks.get(host) else {
            sim.crash(host);
            return;
        };
        // The disk first: what destructors still write must find it dead.
        let crash = match how {
            "kill" | KILL_OF_ALL | KILL_OF_MAJORITY => Crash::KeepUnsynced,
            "torn-power-cut" => Crash::Tear(self.random.random_range(0..6)),
            _ => Crash::LoseUnsynced,
        };
        self.shared.cuts.set_dark(host, crash != Crash::KeepUnsynced);
        disk.crash(crash);
        if self.plan().planted == Some(Planted::LyingDisk) && crash != Crash::KeepUnsynced {
            disk.lose_log_end(2);
        }
        sim.crash(host);
    }
}
