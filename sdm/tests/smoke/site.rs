//! A cluster with the domains `fast` and `slow`, and a directory in which its commands run.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Topology;
use sdm_test_cluster::split_arguments;
use serde_json::Value;
use std::path::PathBuf;

/// The file from which tests import their disks.
pub const IMAGE: &str = "image.raw";

pub struct Site {
    pub cluster: Cluster,
    pub directory: PathBuf,
    /// The content of [`IMAGE`].
    pub image: Vec<u8>,
}

impl Site {
    pub fn start(topology: &Topology) -> Self {
        let cluster = Cluster::start(topology);
        cluster.make_domain("fast");
        cluster.make_domain("slow");
        let directory = cluster.scratch().dir("files");
        let mut image = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut image);
        std::fs::write(directory.join(IMAGE), &image).expect("the image is written");
        Self { cluster, directory, image }
    }

    pub fn run(&self, line: &str) -> Finished {
        let started = self.cluster.sdm().start_with(&["-o", "json"], &split_arguments(line), |command| {
            command.current_dir(&self.directory).env("TMPDIR", &self.directory);
        });
        started.finish()
    }

    #[track_caller]
    pub fn done(&self, line: &str) -> Value {
        self.run(line).result()
    }

    #[track_caller]
    pub fn import(&self, disk: &str) {
        self.done(&format!("disk import {IMAGE} --name {disk} --domain fast --format raw"));
    }

    /// The data that a guest would read.
    #[track_caller]
    pub fn content_of(&self, disk: &str) -> Vec<u8> {
        self.done(&format!("disk export {disk} export.raw --collapse --format raw --overwrite"));
        std::fs::read(self.directory.join("export.raw")).expect("the export exists")
    }

    #[track_caller]
    pub fn assert_holds_image(&self, disk: &str) {
        assert!(self.content_of(disk) == self.image, "{disk} differs from the image");
    }
}
