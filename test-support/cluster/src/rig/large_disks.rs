//! Disks and storage on which a live operation can lose writes.
//!
//! A mirror or an active commit begins by reading the leaf's tables, and a faulty QEMU misses the guest's writes until
//! it has read them all. That takes longer the more tables QEMU has not cached, and the slower the storage is.

use super::HOST_1;
use super::LARGE_DISK_BYTES;
use super::Rig;
use super::Vm;
use crate::text_of;
use sdm_demo_support::batches::CLUSTER_BYTES;
use sdm_test_processes::Mount;
use sdm_test_processes::format_image;
use sdm_test_processes::run;
use sdm_test_processes::slow_device;
use std::path::Path;
use std::time::Duration;

/// How much of a disk one qcow2 table maps.
pub const BYTES_PER_TABLE: u64 = 512 << 20;

/// A disk with many tables, on which the guest still allocates slowly. It suits tests that copy their disks often.
pub const MEDIUM_DISK_BYTES: u64 = LARGE_DISK_BYTES / 2;

const SLOW_STORAGE_BYTES: u64 = 16 << 30;
const READ_DELAY: Duration = Duration::from_millis(2);

impl Rig {
    /// Like `create_vm`, with disks of `LARGE_DISK_BYTES`.
    #[track_caller]
    pub fn create_large_vm(&self, name: &str, disks: &[&str]) -> Vm {
        self.create_vm_with_size(name, disks, LARGE_DISK_BYTES)
    }

    /// Like `create_large_vm`, and starts the guest on the first host.
    #[track_caller]
    pub fn running_large_vm(&self, name: &str, disks: &[&str]) -> Vm {
        let vm = self.create_large_vm(name, disks);
        self.host(HOST_1).start_vm(&vm);
        vm
    }

    /// Gives the qcow2 leaf of each of the VM's disks all of its tables, one for each `BYTES_PER_TABLE`. It zeroes a
    /// cluster in each that the guest has not touched. The VM must be off, so its next QEMU has none of them cached.
    #[track_caller]
    pub fn add_cold_tables(&self, vm: &Vm) {
        let touched = vm.touched_clusters();
        for disk in &vm.disks {
            let shown = self.sdm.done(&["disk", "show", disk]);
            let leaf = shown["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a disk has a leaf");
            let bytes = shown["virtual_size"].as_u64().expect("a disk has a size");
            let mut commands = Vec::new();
            for start in (0..bytes).step_by(BYTES_PER_TABLE as usize) {
                let mut cluster = start / CLUSTER_BYTES;
                while touched.contains(&cluster) {
                    cluster += 1;
                }
                commands.push(format!("--cmd=write -q -z {} {CLUSTER_BYTES}", cluster * CLUSTER_BYTES));
            }
            let mut arguments = vec!["--format=qcow2", "--cache=unsafe", text_of(leaf, "path")];
            arguments.extend(commands.iter().map(String::as_str));
            // sdm must know that the leaf changes.
            self.sdm.done(&["disk", "attach", disk, "--host", HOST_1, "--wait-lock", "30s"]);
            run("qemu-io", &arguments);
            // QEMU's first direct read would otherwise wait until the kernel has written the tables.
            run("sync", &[text_of(leaf, "path")]);
            self.sdm.done(&["disk", "detach", disk]);
        }
    }

    /// Stops a VM on the first host, adds cold tables, and starts it again.
    #[track_caller]
    pub fn restart_with_cold_tables(&self, vm: &Vm) {
        self.sdm.done(&["vm", "stop", vm.name(), "--force"]);
        self.await_run_ended(vm);
        self.add_cold_tables(vm);
        self.host(HOST_1).start_vm(vm);
    }
}

/// Mounts a new ext4 with slow reads, backed by a file beside `path`.
pub(super) fn mount_slow_storage(path: &Path) -> Mount {
    let image = path.with_extension("ext4");
    // Few inodes and no journal leave the kernel little to initialize.
    format_image(&image, "ext4", SLOW_STORAGE_BYTES, &["-N", "4096", "-O", "^has_journal"])
        .expect("the file system is made");
    let device = slow_device(&image, READ_DELAY).expect("the device is attached");
    Mount::device(&device.path, path)
}
