//! Unpacks the recorded member, worker and domains into a test cluster.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs::File;
use std::os::unix::fs::symlink;

pub const RELEASE_0_1: &str = "ad40abb";
pub const RELEASE_0_2: &str = "68ed16d";
pub const RELEASE_0_3: &str = "002d7f1";
pub const RELEASE_0_4: &str = "5308168";
pub const RELEASE_0_5: &str = "fe955b3";

/// The path of one of a release's fixtures.
pub fn file(release: &str, name: &str) -> String {
    format!("{}/fixtures/{release}/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// The recorded catalog stores absolute paths below this one. Each test links it to its own copy of the archive.
pub fn root(release: &str) -> String {
    format!("/tmp/sdm-{release}")
}

/// A private copy of the recorded cluster.
pub struct Fixture {
    // Declared first, so that its processes end before another test can take the link.
    pub cluster: Cluster,
    _link: RootLink,
}

/// Exclusive use of a release's `root` among all threads and processes of this machine.
struct RootLink {
    root: String,
    _lock: File,
}

impl RootLink {
    fn new(root: String, target: &std::path::Path) -> Self {
        let path = format!("{root}.lock");
        // Another user may own the file. A read-only descriptor is enough to lock it.
        let lock = File::create_new(&path).or_else(|_| File::open(&path)).expect("the lock file opens");
        lock.lock().expect("the lock is granted");
        // A killed test leaves its link behind.
        _ = std::fs::remove_file(&root);
        symlink(target, &root).unwrap_or_else(|error| panic!("cannot create the link {root}; remove it: {error}"));
        Self { root, _lock: lock }
    }
}

impl Drop for RootLink {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.root);
    }
}

impl Fixture {
    /// Unpacks the archive and starts no process.
    pub fn unpack(release: &str) -> Self {
        Self::unpack_archive(release, "state.tar.gz")
    }

    pub fn unpack_archive(release: &str, name: &str) -> Self {
        let cluster = Cluster::prepare(&Topology::standard());
        let directory = cluster.scratch().path();
        run("tar", &["-xzf", &file(release, name), "--no-same-owner", "-C", text(directory)]);
        // Some recorded commands run this path under a lock.
        let binary = std::path::absolute(program().get_program()).expect("the binary has a path");
        symlink(binary, cluster.path("sdm")).expect("the link is created");
        let link = RootLink::new(root(release), directory);
        Self { cluster, _link: link }
    }

    /// Starts the recorded member and worker.
    pub fn start(release: &str) -> Self {
        let mut fixture = Self::unpack(release);
        fixture.start_member();
        fixture.start_worker();
        fixture
    }

    /// Starts the recorded member, and waits until the cluster has the feature level of this build.
    pub fn start_member(&mut self) {
        let cluster = &mut self.cluster;
        cluster.start_node("node-a");
        cluster.await_members(1);
        until("the feature level is raised", || {
            let status = cluster.status()?;
            let raised = status["feature_level"] == status["members"][0]["feature_level_max"];
            if raised { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Starts the recorded worker, and waits until it reaches the file domains.
    pub fn start_worker(&mut self) {
        let cluster = &mut self.cluster;
        // The worker has attachments, so it may move to this machine only after the recorded one is confirmed down.
        let sdm = cluster.sdm();
        let worker = sdm.done(&["worker", "show", "host-1"]);
        let session = text_of(&worker, "session_id");
        sdm.done(&["worker", "confirm-down", "host-1", "--session", session, "--reason", "another machine"]);
        cluster.start_node("host-1");
        for domain in ["main", "spare"] {
            cluster.await_reach(domain, &["host-1"]);
        }
    }
}
