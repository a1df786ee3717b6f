//! Uses what releases 0.3 to 0.5 added, from the archive that `record-features.sh` writes.
//!
//! - `block_domains`: disks on a LUN, a detached volume group, and SCSI keys.
//! - `changed_luns`: a drained LUN and an accepted domain.
//! - `replicas`: a replica, and increments.
//! - `restore_points`: a held and a damaged point, and mirrors.
//! - `definitions`: a VM's definition and its firmware state, and a cloned VM.
//! - `tasks`: a created VM, and an open task.
//! - `wwid`: makes an unpacked LUN pass for the recorded one.

mod block_domains;
mod changed_luns;
mod definitions;
mod replicas;
mod restore_points;
mod tasks;
mod wwid;

use super::answers::Comparison;
use super::answers::replay;
use super::fixture::Fixture;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use serde_json::Value;
use serde_json::json;
use std::path::Path;

/// The unpacked archive, and the cluster that runs the commands.
struct UpgradedCluster {
    sdm: Sdm,
    /// Set if the commands do not go to the recorded cluster.
    new_cluster: Option<Cluster>,
    fixture: Fixture,
}

impl UpgradedCluster {
    /// Starts no process.
    fn unpack(release: &str) -> Self {
        let fixture = Fixture::unpack_archive(release, "features.tar.gz");
        for lun in ["san.lun", "fenced.lun"] {
            wwid::update_label(&fixture.cluster.path(lun));
        }
        for lun in ["san.lun", "fenced.lun", "shelf.lun"] {
            wwid::update_physical_volume(&fixture.cluster.path(lun));
        }
        Self { sdm: fixture.cluster.sdm(), new_cluster: None, fixture }
    }

    /// Starts the recorded member and worker.
    fn start(release: &str) -> Self {
        let mut upgraded = Self::unpack(release);
        upgraded.fixture.start_member();
        upgraded.start_worker();
        upgraded
    }

    /// Starts a new cluster with the empty domains `main` and `spare`, and leaves the recorded one stopped.
    fn start_new_cluster(release: &str) -> Self {
        let upgraded = Self::unpack(release);
        let cluster = Cluster::start(&Topology::standard());
        for domain in ["main", "spare"] {
            cluster.make_domain(domain);
        }
        Self { sdm: cluster.sdm(), new_cluster: Some(cluster), ..upgraded }
    }

    fn start_worker(&mut self) {
        self.fixture.start_worker();
        self.await_reach("san");
    }

    #[track_caller]
    fn await_reach(&self, domain: &str) {
        let cluster = self.new_cluster.as_ref().unwrap_or(&self.fixture.cluster);
        cluster.await_reach(domain, &["host-1"]);
    }

    /// The path of a file of the archive.
    fn path(&self, name: &str) -> String {
        text(&self.fixture.cluster.path(name)).to_owned()
    }

    #[track_caller]
    fn done(&self, line: &str) -> Value {
        self.sdm.done(&split_arguments(line))
    }

    /// Reads a file of the archive's `contents`.
    #[track_caller]
    fn recorded(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(&format!("contents/{name}"))).expect("the content is recorded")
    }

    /// Like `recorded`, without the final newline.
    #[track_caller]
    fn recorded_text(&self, name: &str) -> String {
        String::from_utf8(self.recorded(name)).expect("the content is text").trim_end().to_owned()
    }

    /// Checks that a disk or a snapshot (`DISK@SNAPSHOT`) exports with the bytes of a recorded content.
    #[track_caller]
    fn assert_holds(&self, image: &str, content: &str) {
        let file = self.path("export.raw");
        let mut arguments = vec!["disk", "export", "--collapse", "--format=raw", "--overwrite"];
        match image.split_once('@') {
            Some((disk, snapshot)) => arguments.extend([disk, &file, "--snapshot", snapshot]),
            None => arguments.extend([image, &file]),
        }
        self.sdm.done(&arguments);
        let exported = std::fs::read(&file).expect("the export exists");
        assert!(exported == self.recorded(content), "{image} differs from {content}");
    }

    #[track_caller]
    fn assert_is_clean(&self, domain: &str) {
        let check = self.done(&format!("domain check {domain} --hash"));
        assert_eq!(check["findings"], json!([]), "{check}");
    }

    /// From 0.5 on, the recorded cluster has a paused task, which this aborts first.
    #[track_caller]
    fn assert_nothing_is_open(&self) {
        let has_task = self.new_cluster.is_none() && Path::new(&self.path("contents/task")).exists();
        if has_task {
            self.done(&format!("txn abort {}", self.recorded_text("task")));
        }
        nothing_is_open(&self.sdm);
    }

    /// Reads the manifest of one of a replica's disks.
    #[track_caller]
    fn manifest(&self, disk: &str) -> Value {
        let shown = self.done(&format!("disk show {disk}"));
        let file = Path::new(text_of(&shown, "path")).join("replica.json");
        serde_json::from_slice(&std::fs::read(file).expect("the manifest exists")).expect("the manifest is JSON")
    }

    /// The firmware state of a VM that has `disk`. No command prints it, so this reads the manifest of a new replica.
    #[track_caller]
    fn firmware(&self, vm: &str, disk: &str) -> Value {
        self.done(&format!("replica create probe --vm {vm} --to spare"));
        self.done("replica sync probe");
        self.manifest(&format!("probe.{disk}"))["vm"]["firmware"].clone()
    }

    /// Checks that a VM has the firmware state that was recorded at a point.
    #[track_caller]
    fn assert_firmware(&self, vm: &str, disk: &str, point: u32) {
        let is_equal = self.firmware(vm, disk) == self.recorded_vm(point)["firmware"];
        assert!(is_equal, "{vm} lacks the firmware state of point {point}");
    }

    /// The definition and the firmware state of the VM at a point of its replica.
    fn recorded_vm(&self, point: u32) -> Value {
        serde_json::from_slice(&self.recorded(&format!("vm@point-{point}.json"))).expect("the file is JSON")
    }
}

fn commands_give_the_recorded_answers_and_state_hashes(release: &str) {
    let mut upgraded = UpgradedCluster::unpack(release);
    replay(release, &Sdm::default(), "offline", Comparison::Files);
    upgraded.fixture.start_member();
    replay(release, &upgraded.sdm, "queries", Comparison::RecordedObjects);
    upgraded.start_worker();
    replay(release, &upgraded.sdm, "changes", Comparison::NewObjects);
}

for_each_release!(
    [of_0_3: RELEASE_0_3, of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    commands_give_the_recorded_answers_and_state_hashes
);
