//! Tests that guest data survives changes that other programs make to the files.
//!
//! - `changed_volumes`: a volume is modified outside sdm.
//! - `commits`: a stopped disk's snapshot is deleted without a copy of its base.
//! - `crashed_guests`: QEMU crashes and leaves a dirty image.
//! - `detached_domains`: oVirt uses a detached domain.
//! - `digests`: checksums skip holes and follow each operation.
//! - `drains`: disks leave a domain or a LUN, and keep what they share.
//! - `exports`: formats, compression, block devices and standard output.
//! - `golden_images`: a disk has many clones, and snapshots are deleted beneath them.
//! - `increments`, `nbd`, `replicas`: backups of disks. `replica_repairs` has damage, a full domain and changing disks, and
//!   `replica_mirrors` copies of a replica's directory. `replica_model` has two replicas of a VM that changes.
//! - `latency`: the bytes and the waits of operations on slow storage.
//! - `ovirt_return`: a detached domain has the form that oVirt expects.
//! - `properties`: bitmaps, preallocation, format and size across changes of a chain.
//! - `pulls`: the connections and the memory of a copy between workers.
//! - `guest_sizes`: a guest changes a leaf's allocation, and QEMU grows it.
//! - `restored_clusters`: disks change after the backup from which the cluster is restored.
//! - `later_changes`: the findings of such a cluster, and their hints.
//! - `rollbacks`: all hosts return to earlier copies of their data directories.
//! - `running_guests`: QEMU has a volume open.
//! - `storage_features`: the storage is small, read-only, or lacks a feature.

mod changed_volumes;
mod commits;
mod crashed_guests;
mod damage;
mod detached_domains;
mod digests;
mod drains;
mod exports;
mod golden_images;
mod guest_sizes;
mod increments;
mod latency;
mod later_changes;
mod nbd;
mod ovirt_return;
mod properties;
mod pulls;
mod replica_mirrors;
mod replica_model;
mod replica_repairs;
mod replicas;
mod restored_clusters;
mod rollbacks;
mod running_guests;
mod storage_features;
mod vm_backups;
mod vm_files;

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use serde_json::Value;
use std::path::PathBuf;

/// A cluster with one member, the worker `host-1` and the domains `fast` and `bulk`.
struct Fixture {
    cluster: Cluster,
    sdm: Sdm,
    /// The directory of `fast`.
    fast: PathBuf,
}

impl Fixture {
    /// None if QEMU's tools are missing.
    fn start() -> Option<Self> {
        Self::with_topology(&Topology::standard())
    }

    fn with_topology(topology: &Topology) -> Option<Self> {
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        ready(&test, &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("qemu-nbd"), Need::Tool("stdbuf")])
            .then(|| {
                let cluster = Cluster::start(topology);
                let fast = cluster.make_domain("fast");
                cluster.make_domain("bulk");
                Self { sdm: cluster.sdm(), cluster, fast }
            })
    }

    /// Runs a command line whose words are separated by spaces.
    #[track_caller]
    fn done(&self, line: &str) -> Value {
        self.sdm.done(&line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn refused(&self, line: &str) -> Refused {
        self.sdm.refused(&line.split(' ').collect::<Vec<_>>())
    }

    /// Imports a 64 MiB qcow2 image whose first MiB is filled with ones.
    #[track_caller]
    fn import(&self, disk: &str, options: &str) {
        let file = self.cluster.path(&format!("{disk}.qcow2"));
        run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", options, text(&file), "64M"]);
        run("qemu-io", &["-c", "write -P 1 0 1M", text(&file)]);
        self.done(&format!("disk import {} --name {disk} --domain fast --format qcow2", text(&file)));
    }

    #[track_caller]
    fn volumes(&self, disk: &str) -> Vec<Value> {
        self.done(&format!("disk show {disk}"))["volumes"].as_array().expect("a chain").clone()
    }

    #[track_caller]
    fn leaf(&self, disk: &str) -> PathBuf {
        path_of(self.volumes(disk).last().expect("a leaf"))
    }

    /// Attaches the disk, runs qemu-io commands on it, and detaches it. The commands may kill qemu-io.
    #[track_caller]
    fn guest(&self, disk: &str, commands: &[&str]) {
        let attached = self.done(&format!("disk attach {disk} --host host-1"));
        let mut arguments =
            vec!["-f", text_of(&attached["attachment"], "format"), text_of(&attached["attachment"], "path")];
        arguments.extend(commands.iter().flat_map(|command| ["-c", command]));
        let output = try_run("qemu-io", &arguments);
        assert!(output.status.code().is_none_or(|code| code == 0), "{output:?}");
        self.done(&format!("disk detach {disk}"));
    }

    /// Checks that QEMU reads `pattern`, such as `1 0 1M` (byte, offset, length), from the disk.
    #[track_caller]
    fn assert_holds(&self, disk: &str, pattern: &str) {
        let leaf = self.volumes(disk).pop().expect("a leaf");
        run(
            "qemu-io",
            &["-r", "-f", text_of(&leaf, "format"), "-c", &format!("read -P {pattern}"), text_of(&leaf, "path")],
        );
    }
}

fn path_of(volume: &Value) -> PathBuf {
    PathBuf::from(text_of(volume, "path"))
}
