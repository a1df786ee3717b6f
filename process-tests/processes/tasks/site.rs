//! A cluster with the VM `web`, whose tasks can be held between their steps by the gates of failpoints.

use crate::luns;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::PathBuf;

pub const WORKER: &str = "host-1";

const WEB: &str = "<domain type='kvm'><name>web</name><memory unit='MiB'>32</memory><os><type>hvm</type></os><devices>
  <disk><source sdm='root'/><target dev='vda'/></disk><disk><source sdm='data'/><target dev='vdb'/></disk></devices></domain>";

pub struct Site {
    pub cluster: Cluster,
    /// Commands run here.
    pub directory: PathBuf,
    gates: PathBuf,
}

impl Site {
    /// The VM has the disks `root` and `data` in the domain `fast`. Each disk is filled with its name.
    pub fn start(topology: &Topology) -> Self {
        let mut cluster = Cluster::prepare(topology);
        let gates = cluster.scratch().dir("gates");
        let members = cluster.member_names();
        for name in &members {
            cluster.set_launcher(name, vec!["env".to_owned(), format!("SDM_FAILPOINT_GATES={}", text(&gates))]);
            cluster.start_node(name);
        }
        cluster.start_node(WORKER);
        cluster.await_members(members.len());
        cluster.await_worker(WORKER);
        cluster.make_domain("fast");
        cluster.make_domain("slow");
        let site = Self { directory: cluster.scratch().dir("files"), cluster, gates };
        for disk in ["root", "data"] {
            std::fs::write(site.directory.join(disk), disk.repeat(1 << 18)).unwrap();
            site.done(&format!("disk import {disk} --name {disk} --domain fast --format raw"));
        }
        std::fs::write(site.directory.join("web.xml"), WEB).unwrap();
        site.done("vm define web.xml");
        site
    }

    /// Creates the block domain `san`, whose LUNs have these numbers of extents. Returns the path of the second.
    pub fn create_san(&self, first: u64, second: u64) -> String {
        let paths = ["first", "second"].map(|lun| self.cluster.path(lun));
        luns::make_first_lun(&paths[0], first);
        luns::append(&paths[1], second);
        luns::create_domain(&self.cluster.sdm(), "san", &paths[0], &["--device", text(&paths[1])]);
        self.cluster.await_reach("san", &[WORKER]);
        text(&paths[1]).to_owned()
    }

    pub fn spawn(&self, line: &str) -> Started {
        self.cluster
            .sdm()
            .start_with(&["-o", "json"], &split_arguments(line), |command| _ = command.current_dir(&self.directory))
    }

    pub fn run(&self, line: &str) -> Finished {
        self.spawn(line).finish()
    }

    #[track_caller]
    pub fn done(&self, line: &str) -> Value {
        self.run(line).result()
    }

    /// Makes the leader stop before its next action for a task that has committed this many steps.
    pub fn close_gate(&self, steps: usize) {
        std::fs::write(self.gates.join(format!("task.after-step-{steps}")), "").unwrap();
    }

    fn reached(&self, steps: usize) -> PathBuf {
        self.gates.join(format!("task.after-step-{steps}.reached"))
    }

    #[track_caller]
    pub fn await_gate(&self, steps: usize) {
        until(&format!("the task has committed {steps} steps"), || {
            if self.reached(steps).exists() { Ok(()) } else { Err("it has not".to_owned()) }
        });
    }

    pub fn open_gate(&self, steps: usize) {
        std::fs::remove_file(self.reached(steps)).unwrap();
    }

    /// Returns the transaction when it has ended.
    #[track_caller]
    pub fn await_end(&self, id: &str) -> Value {
        until("the task has ended", || {
            let txn = self.done(&format!("txn show {id}"));
            if ["committed", "aborted"].contains(&text_of(&txn, "phase")) { Ok(txn) } else { Err(txn.to_string()) }
        })
    }

    /// Each VM with its disks, and each disk as NAME@DOMAIN, with a + for the snapshot `one`. It leaves out the disks of
    /// replicas, and the ids in the names of replaced disks.
    pub fn inventory(&self) -> String {
        let mut parts = Vec::new();
        for vm in items(&self.done("vm list")) {
            let disks: Vec<&str> = vm["disks"].as_array().unwrap().iter().map(|disk| text_of(disk, "disk")).collect();
            parts.push(format!("{}({})", text_of(&vm, "name"), disks.join(",")));
        }
        for disk in items(&self.done("disk list")).iter().filter(|disk| !text_of(disk, "name").contains('.')) {
            let name = text_of(disk, "name");
            let name = if name.contains("-replaced-") { &name[..name.len() - 9] } else { name };
            let has_snapshot = disk["snapshots"].as_array().unwrap().iter().any(|snapshot| snapshot["name"] == "one");
            parts.push(format!("{name}@{}{}", text_of(disk, "domain"), if has_snapshot { "+" } else { "" }));
        }
        parts.sort();
        parts.join(" ")
    }

    /// Checks that the first two disks of each VM have the original data, and that nothing is left over.
    #[track_caller]
    pub fn verify(&self) {
        for vm in items(&self.done("vm list")) {
            for (disk, original) in vm["disks"].as_array().unwrap().iter().zip(["root", "data"]) {
                self.done(&format!("disk export {} exported --format raw --overwrite", text_of(disk, "disk")));
                let [exported, original] =
                    ["exported", original].map(|file| std::fs::read(self.directory.join(file)).unwrap());
                assert!(exported == original, "{disk}");
            }
        }
        // If the kills have interrupted a deletion three times, the command fails until the collector's pause has ended.
        until("the garbage is collected", || {
            let collected = self.cluster.sdm().run(&["gc", "run"]);
            if collected.code == 0 { Ok(()) } else { Err(collected.stderr) }
        });
        nothing_is_open(&self.cluster.sdm());
        for domain in names(&items(&self.done("domain list"))) {
            self.done(&format!("domain check {domain}"));
        }
    }
}
