//! Models the replica of one disk of the first domain. Its points are in the second domain.

use super::World;
use crate::luns::Kind;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;

/// The file that lists the points in the directory of a replica's disk.
pub const MANIFEST: &str = "replica.json";

pub struct ExpectedReplica {
    source: String,
    pub exists: bool,
    /// The retention.
    pub keep: &'static str,
    /// Name and method of each point, oldest first.
    points: Vec<(String, &'static str)>,
}

/// The name of a disk's replica.
pub fn replica_name(source: &str) -> String {
    format!("{source}-r")
}

/// The name of the disk that holds the points.
fn target_name(source: &str) -> String {
    format!("{}.{source}", replica_name(source))
}

impl World {
    #[track_caller]
    pub fn expected_replica(&mut self) -> &mut ExpectedReplica {
        self.replica.as_mut().expect("the model has a replica")
    }

    /// Creates a raw source disk, which has no replica yet.
    #[track_caller]
    pub fn create_source(&mut self, source: &str) {
        self.written(source, "raw");
        self.replica =
            Some(ExpectedReplica { source: source.to_owned(), exists: false, keep: "14,14d", points: Vec::new() });
    }

    /// Creates a source disk, and a replica without points.
    #[track_caller]
    pub fn create_replica(&mut self, source: &str) {
        self.create_source(source);
        self.sdm.done(&[
            "replica",
            "create",
            &replica_name(source),
            "--disks",
            source,
            "--to",
            self.domain(1),
            "--keep-replaced",
            "0",
        ]);
        self.expected_replica().exists = true;
    }

    /// Creates a source disk, and a replica with one point.
    #[track_caller]
    pub fn create_synced_replica(&mut self, source: &str) {
        self.create_replica(source);
        self.sdm.done(&["replica", "sync", &replica_name(source)]);
        self.has_point(source, "full");
    }

    /// Adds a point with the source's content to the model, and its anchor. Only its name comes from the cluster.
    #[track_caller]
    pub fn has_point(&mut self, source: &str, method: &'static str) {
        let shown = self.sdm.done(&["replica", "show", &replica_name(source)]);
        let number = self.expected_replica().points.len();
        let point = text_of(&shown["points"][number], "name");
        self.expected_replica().points.push((point.to_owned(), method));

        let target = target_name(source);
        if number == 0 {
            self.has_copy(source, &target);
            self.expected(&target).domain = 1;
            self.expected(&target).has_manifest = self.kind(1) == Kind::File;
        }
        self.expected(&target).content = self.model[source].content.clone();
        self.has_snapshot(&target, point);
        // The first anchor stays too, because it is the lowest snapshot of a stopped disk.
        self.has_snapshot(source, &format!("{}.{point}", replica_name(source)));
    }

    /// Updates only the model: adds the disk that is restored from the newest point.
    pub fn has_restored_disk(&mut self, source: &str) {
        let restored = format!("{source}-restored");
        self.has_copy(&target_name(source), &restored);
        self.expected(&restored).domain = 0;
        self.expected(&restored).format = "raw";
    }

    /// Waits for the cleanup that follows a promotion, and removes the replica and its anchors from the model.
    #[track_caller]
    pub fn replica_is_promoted(&mut self, source: &str) {
        until("the replica is gone", || {
            let replicas = names(&list(&self.sdm, "replica"));
            if replicas.is_empty() { Ok(()) } else { Err(format!("{replicas:?}")) }
        });
        self.replica_is_gone(source);
    }

    /// Updates only the model: removes the replica, its disk and its anchors.
    pub fn replica_is_deleted(&mut self, source: &str) {
        self.model.remove(&target_name(source));
        self.replica_is_gone(source);
    }

    fn replica_is_gone(&mut self, source: &str) {
        self.expected_replica().exists = false;
        let source = self.expected(source);
        source.snapshots.clear();
        source.layers = 1;
        source.format = "raw";
    }

    /// Deletes the replica, if there is one.
    #[track_caller]
    pub(super) fn remove_replica(&mut self) {
        if let Some(replica) = &self.replica
            && replica.exists
        {
            let source = replica.source.clone();
            self.sdm.done(&["replica", "delete", &replica_name(&source), "--yes"]);
            self.replica_is_deleted(&source);
        }
        self.replica = None;
    }

    /// Checks the replica's settings and points. Its data is checked as that of any disk.
    #[track_caller]
    pub(super) fn check_replica(&self) {
        let Some(expected) = &self.replica else { return };
        let replicas = list(&self.sdm, "replica");
        if !expected.exists {
            assert!(replicas.is_empty(), "{replicas:?}");
            return;
        }
        assert_eq!(names(&replicas), [replica_name(&expected.source)]);
        let replica = &replicas[0];
        assert_eq!(replica["domain"], self.domain(1), "{replica}");
        assert_eq!(replica["disks"][0]["source"], expected.source.as_str(), "{replica}");
        assert_eq!(replica["settings"]["keep"], expected.keep, "{replica}");
        assert_eq!(replica["state"], if expected.points.is_empty() { "empty" } else { "ok" }, "{replica}");
        assert!(replica["last_task"]["cleanup_error"].is_null(), "{replica}");
        let mut points = Vec::new();
        for point in replica["points"].as_array().expect("a replica has a list of points") {
            points.push((text_of(point, "name").to_owned(), text_of(point, "method")));
        }
        assert_eq!(points, expected.points, "{replica}");
    }
}

/// Checks that the manifest in a disk's directory names the disk's snapshots and their files.
#[track_caller]
pub fn check_manifest(image: &Path, disk: &Value) {
    let manifest = std::fs::read(image.join(MANIFEST)).expect("the disk has a manifest");
    let manifest: Value = serde_json::from_slice(&manifest).expect("a manifest is JSON");
    let points = manifest["points"].as_array().expect("a manifest has a list of points");
    let snapshots = disk["snapshots"].as_array().expect("a disk has a list of snapshots");
    assert_eq!(names(points), names(snapshots), "{manifest}");
    for (point, snapshot) in points.iter().zip(snapshots) {
        assert_eq!(point["file"], snapshot["volume_id"], "{manifest}");
    }
}
