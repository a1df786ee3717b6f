//! Disk faults: power cuts of a host or the shared storage, member disks that fail and are repaired, and rollbacks.

use super::Nemesis;
use crate::sim::fault::DiskFault;
use crate::sim::fault::Fault;
use crate::sim::fault::KILL_OF_ALL;
use crate::sim::fault::KILL_OF_MAJORITY;
use crate::sim::fault::WORKER_KILL;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::plan::Planted;
use rand::RngExt;
use sdm_test_member::Crash;
use std::io::ErrorKind;
use std::time::Duration;
use turmoil::Sim;

/// How long a member may take to exit after a disk error: up to 4 s for open calls, and as long again for those that
/// still hold its data directory.
const TIME_TO_END: Duration = Duration::from_secs(9);

impl Nemesis {
    /// Cuts the power of the shared storage while the workers are down. Some unsynced data may survive.
    pub(super) fn cut_storage(&mut self) {
        if let Some(nfs) = &self.shared.storage.nfs {
            nfs.lookups.forget_renames();
        }
        if self.random.random_range(0..3) == 0 {
            self.shared.storage.files.crash();
        } else {
            self.shared.coverage().count("storage-torn");
            self.shared.storage.files.crash_torn(self.random.random());
        }
    }

    /// Cuts the power of all members and workers, and boots them from their earlier copies.
    pub fn roll_back(&mut self, sim: &mut Sim<'_>) {
        let hosts = [self.plan().member_names(), self.plan().worker_names()].concat();
        for host in &hosts {
            self.kill(sim, "power-cut", host);
        }
        if let Some(copies) = self.shared.host_copies.get() {
            copies.put_back(&self.shared);
        }
        self.undo(sim, &Fault::Down("power-cut", hosts));
    }

    /// Kills a worker's processes. Any other `how` also cuts the power of its host.
    fn kill_worker(&self, sim: &mut Sim<'_>, how: &str, worker: &str) {
        sim.crash(worker);
        if how != WORKER_KILL
            && let Some(dir) = self.shared.dirs.get(worker)
        {
            self.shared.cuts.set_powered_off(worker, true);
            self.shared.storage.forget_host(worker);
            self.shared.sanlock.reset(worker);
            Libvirtd::of(&self.shared, worker).cut_power();
            dir.reboot();
        }
    }

    pub(super) fn fail_disk(&self, how: DiskFault, host: &str) {
        let Some(disk) = self.shared.disks.get(host) else { return };
        match how {
            DiskFault::Files => self.shared.roster().without_files.insert(host.to_owned()),
            _ => self.shared.roster().failing_disk.insert(host.to_owned()),
        };
        match how {
            DiskFault::Syncs => disk.fail_syncs(ErrorKind::Other),
            DiskFault::Writes => disk.fail_writes(ErrorKind::Other),
            DiskFault::Full(bytes) => disk.limit_space(bytes),
            DiskFault::Power(calls, crash) => disk.crash_after(calls, crash),
            DiskFault::Files => disk.fail_files(ErrorKind::StorageFull),
        }
    }

    /// Repairs the disk and reboots the machine, which loses any data whose sync had failed.
    pub(super) fn repair_disk(&self, sim: &mut Sim<'_>, how: DiskFault, host: &str) {
        let Some(disk) = self.shared.disks.get(host) else { return };
        disk.heal();
        disk.slow_syncs(self.plan().sync_time);
        let has_stopped = self.shared.roster().stopped.remove(host);
        if how == DiskFault::Files {
            self.shared.roster().without_files.remove(host);
            if has_stopped {
                sim.bounce(host);
            } else {
                let until = self.shared.now() + TIME_TO_END;
                self.shared.roster().repaired.insert(host.to_owned(), until);
            }
            return;
        }
        if disk.take_planned_crash() {
            self.shared.coverage().count("power-cut-at-a-call");
        }
        disk.crash(Crash::LoseUnsynced);
        sim.crash(host);
        sim.bounce(host);
        self.shared.roster().failing_disk.remove(host);
    }

    pub(super) fn kill(&mut self, sim: &mut Sim<'_>, how: &str, host: &str) {
        let Some(disk) = self.shared.disks.get(host) else { return self.kill_worker(sim, how, host) };
        // Crash the disk first, so that writes from destructors do not reach it.
        let crash = match how {
            "kill" | KILL_OF_ALL | KILL_OF_MAJORITY => Crash::KeepUnsynced,
            "torn-power-cut" => Crash::Tear(self.random.random_range(0..6)),
            _ => Crash::LoseUnsynced,
        };
        self.shared.cuts.set_powered_off(host, crash != Crash::KeepUnsynced);
        disk.crash(crash);
        if self.plan().planted == Some(Planted::LyingDisk) && crash != Crash::KeepUnsynced {
            disk.lose_log_end(2);
        }
        sim.crash(host);
    }
}
