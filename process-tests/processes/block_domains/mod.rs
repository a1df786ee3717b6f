//! Tests what only block domains have. The tests of operations, kills and jobs run on both kinds of domain.
//!
//! - `life_cycle`: creation, growth and deletion, what is refused, and the demo.
//! - `space`: a full domain, volumes that grow, and space that a lost host blocks.
//! - `thin_array`: discards, erasures and a full array.
//! - `damage`: cloned and shrunken LUNs, and damaged records.
//! - `removal`: missing and removed LUNs.
//! - `acceptance`: LUNs that were copied, restored or renamed, or whose cluster is lost.
//! - `evidence`, `volume_ids`: the checksums that an acceptance keeps; one content for each volume id.
//! - `overwritten`: LUNs that have lost records, and repairs.
//! - `paths`: LUNs whose paths change.
//! - `filling`: a drain from a file domain.
//! - `recovery`: a restore from an old backup, and recovery without a cluster.
//! - `handover`: a detach and an attach without LVM.
//! - `leases`: SANLock on a LUN.

mod acceptance;
mod damage;
mod evidence;
mod filling;
mod handover;
mod leases;
mod life_cycle;
mod overwritten;
mod paths;
mod recovery;
mod removal;
mod space;
mod thin_array;
mod volume_ids;

use crate::images::differing_bytes;
use crate::images::noise;
use crate::luns;
use crate::luns::FoundDomain;
use crate::luns::Kind;
use crate::luns::MIB;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::PathBuf;

/// A cluster with the block domain `san`.
struct Fixture {
    cluster: Cluster,
    sdm: Sdm,
    lun: PathBuf,
}

impl Fixture {
    /// With one member and the worker `host-1`.
    fn start(extents: u64) -> Self {
        Self::with_topology(&Topology::standard(), extents)
    }

    fn with_topology(topology: &Topology, extents: u64) -> Self {
        let cluster = Cluster::start(topology);
        let lun = Kind::Block.make_domain(&cluster, "san", extents);
        cluster.await_reach("san", &topology.hosts.iter().map(|host| host.name).collect::<Vec<_>>());
        Self { sdm: cluster.sdm(), cluster, lun }
    }

    #[track_caller]
    fn done(&self, line: &str) -> Value {
        self.sdm.done(&split_arguments(line))
    }

    #[track_caller]
    fn refused(&self, line: &str) -> Refused {
        self.sdm.refused(&split_arguments(line))
    }

    /// Creates a file that has the disk's name, and returns the command that imports it.
    fn import_line(&self, disk: &str, mib: u64) -> String {
        let file = noise(self.cluster.scratch().path(), disk, mib);
        format!("disk import {} --name {disk} --domain san --format raw", text(&file))
    }

    #[track_caller]
    fn import(&self, disk: &str, mib: u64) {
        self.done(&self.import_line(disk, mib));
    }

    fn export_line(&self, disk: &str) -> String {
        format!("disk export {disk} {} --collapse --format raw --overwrite", text(&self.cluster.path("exported")))
    }

    /// Asserts that the disk has the content with which the disk `original` was imported.
    #[track_caller]
    fn assert_holds(&self, disk: &str, original: &str) {
        self.done(&self.export_line(disk));
        let [expected, exported] = [original, "exported"].map(|name| self.cluster.path(name));
        assert_eq!(differing_bytes(&expected, &exported), None, "{disk} differs from {original}");
    }

    /// A path in another directory, where no worker looks for a LUN.
    fn hidden_path(&self, name: &str) -> PathBuf {
        let directory = self.cluster.path("hidden");
        std::fs::create_dir_all(&directory).unwrap();
        directory.join(name)
    }

    /// Accepts the domain's LUNs as they are now.
    #[track_caller]
    fn accept(&self) -> Value {
        self.done("domain maintenance san");
        let accepted = self.done("domain accept san");
        self.done("domain activate san");
        accepted
    }

    #[track_caller]
    fn release_garbage(&self) {
        for row in list(&self.sdm, "gc").iter().filter(|row| row["state"] == "held") {
            self.done(&format!("gc unhold {} --yes", text_of(row, "id")));
        }
    }

    /// Adds a LUN with this many extents to the domain.
    #[track_caller]
    fn add_lun(&self, extents: u64) -> PathBuf {
        let lun = self.cluster.path("second-lun");
        // LVM's metadata takes 2 MiB, and the owner records take 1.
        luns::append(&lun, extents + 3);
        self.done(&format!("domain extend san --device {}", text(&lun)));
        lun
    }

    #[track_caller]
    fn free_extents(&self) -> u64 {
        self.done("domain show san")["free_bytes"].as_u64().expect("a size") / MIB
    }

    /// Deletes the empty domain, and waits until its LUNs are wiped.
    #[track_caller]
    fn delete_domain(&self) {
        self.check();
        self.done("domain maintenance san");
        self.done("domain delete san --yes");
        until("the LUNs are wiped", || match (self.sdm.run(&["gc", "run"]), list(&self.sdm, "gc")) {
            (_, garbage) if garbage.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        });
    }

    /// Collects the garbage, and compares the LUNs with the catalog.
    #[track_caller]
    fn check(&self) -> FoundDomain {
        luns::collect_and_check(&self.sdm, "san", &self.lun)
    }
}
