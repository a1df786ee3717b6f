//! Two replicas of a VM that is renamed, redefined and restored, while their directories vanish and return. After each
//! step, the reported states and a restore from the mirror are compared with a model.

use super::Fixture;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;

const DISK_BYTES: usize = 1 << 20;

/// A VM, now or at a point.
#[derive(Clone)]
struct Machine {
    memory_mib: usize,
    /// The name and the data of each disk.
    disks: Vec<(String, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    AddDisk,
    Replace,
    /// Renames the first disk, and gives a new disk of the VM its name.
    Rename,
    Redefine,
    Vanish,
    Edit,
}

const CHANGES: [Change; 6] =
    [Change::AddDisk, Change::Replace, Change::Rename, Change::Vanish, Change::Redefine, Change::Edit];

/// `whole` copies the VM, and is mirrored. `first` names the disk that the VM began with.
struct Site {
    fixture: Fixture,
    random: StdRng,
    vm: String,
    machine: Machine,
    /// The points of `whole`.
    points: BTreeMap<String, Machine>,
    held: String,
    mirror: PathBuf,
    /// Makes names unique.
    step: usize,
}

impl Site {
    fn start(seed: u64) -> Option<Self> {
        let fixture = ready("the model of two replicas", &[Need::Tool("rsync")]).then(Fixture::start)??;
        let mirror = fixture.cluster.scratch().dir("mirror");
        let machine = Machine { memory_mib: 16, disks: Vec::new() };
        let (random, points) = (StdRng::seed_from_u64(seed), BTreeMap::new());
        let mut site =
            Self { fixture, random, vm: "web".to_owned(), machine, points, held: String::new(), mirror, step: 0 };
        site.add_disk("data");
        site.fixture.done("replica create whole --vm web --to bulk --keep 2 --keep-replaced 0");
        site.fixture.done("replica create first --disks data --to bulk --keep 2");
        site.held = site.sync();
        site.fixture.done(&format!("replica hold whole {}", site.held));
        Some(site)
    }

    fn define(&self) {
        let disk = |(name, _): &(String, _)| format!("<disk><source sdm='{name}'/></disk>");
        let disks: String = self.machine.disks.iter().map(disk).collect();
        let xml = format!(
            "<domain type='qemu'><name>{}</name><memory unit='MiB'>{}</memory><os><type>hvm</type></os>\
             <devices>{disks}</devices></domain>",
            self.vm, self.machine.memory_mib
        );
        let file = self.fixture.cluster.path("vm.xml");
        std::fs::write(&file, xml).unwrap();
        self.fixture.done(&format!("vm define {}", text(&file)));
    }

    fn add_disk(&mut self, name: &str) {
        self.fixture.done(&format!("disk create {name} --domain fast --size {DISK_BYTES} --format qcow2"));
        self.machine.disks.push((name.to_owned(), vec![0; DISK_BYTES]));
        self.define();
    }

    fn show(&self, replica: &str) -> Value {
        self.fixture.done(&format!("replica show {replica}"))
    }

    /// Checks that a replica is `ok` exactly if its newest point has everything, and that the status agrees.
    #[track_caller]
    fn assert_states(&self, whole: &str, first: &str) {
        assert_eq!([&self.show("whole")["state"], &self.show("first")["state"]], [whole, first]);
        let warnings = self.fixture.warnings("REPLICA_INCOMPLETE");
        for (replica, state) in [("whole", whole), ("first", first)] {
            assert_eq!(warnings.contains(&format!("replica {replica} leaves")), state == "incomplete", "{warnings}");
        }
    }

    /// Runs the first command of the replica's hint that starts so.
    fn follow_hint(&self, replica: &str, start: &str) {
        let shown = self.show(replica);
        let hint = text_of(&shown["omissions"][0], "hint");
        let command = hint[hint.find(start).expect(hint)..].split(';').next().unwrap();
        self.fixture.done(&command.replace("sdm ", "").replace("--vm VM", &format!("--vm {}", self.vm)));
    }

    fn write(&mut self) {
        for (name, data) in &mut self.machine.disks {
            let at = self.random.random_range(0..DISK_BYTES - 70_000);
            let byte: u8 = self.random.random();
            data[at..at + 70_000].fill(byte);
            self.fixture.guest(name, &[&format!("write -P {byte} {at} 70000")]);
        }
    }

    /// Writes, syncs both replicas, and returns the new point of `whole`.
    fn sync(&mut self) -> String {
        self.write();
        let point = text_of(&self.fixture.done("replica sync whole")["point"], "name").to_owned();
        self.points.insert(point.clone(), self.machine.clone());
        self.fixture.done("replica sync first");
        let (_, data) = self.machine.disks.iter().find(|(name, _)| name == "data").unwrap();
        self.fixture.assert_image(&self.fixture.leaf("first.data"), "qcow2", data);
        point
    }

    fn change(&mut self, change: Change) {
        let step = self.step;
        match change {
            Change::AddDisk => {
                self.add_disk(&format!("added-{step}"));
                self.assert_states("incomplete", "ok");
            }
            Change::Replace => {
                let synced = self.machine.clone();
                self.write();
                let mirror =
                    if self.random.random() { format!(" --dir {}", text(&self.mirror)) } else { String::new() };
                self.fixture.done(&format!("replica restore whole --replace --yes{mirror}"));
                self.machine = synced;
                self.assert_states("ok", "ok");
            }
            Change::Rename => {
                let renamed = format!("renamed-{step}");
                self.fixture.done(&format!("disk rename data {renamed}"));
                self.machine.disks.iter_mut().find(|(name, _)| name == "data").unwrap().0 = renamed;
                self.assert_states("ok", "ok");
                self.add_disk("data");
                self.fixture.done("replica sync first");
                self.assert_states("incomplete", "incomplete");
                self.follow_hint("first", "sdm replica set");
                self.assert_states("incomplete", "incomplete");
            }
            Change::Redefine => {
                self.fixture.done(&format!("vm undefine {} --yes", self.vm));
                self.vm = format!("shop-{step}");
                self.define();
                self.assert_states("incomplete", "ok");
                assert_eq!(self.fixture.done("vm list --no-backup")["items"].as_array().unwrap().len(), 0);
                self.follow_hint("whole", "sdm replica set");
                self.assert_states("incomplete", "ok");
            }
            Change::Vanish => {
                let (directory, away) =
                    (self.fixture.leaf("whole.data").parent().unwrap().to_owned(), self.fixture.cluster.path("away"));
                let before = names(self.show("whole")["points"].as_array().unwrap());
                std::fs::rename(&directory, &away).unwrap();
                self.sync();
                self.fixture.done("gc run");
                self.assert_states("damaged", "ok");
                assert!(names(self.show("whole")["points"].as_array().unwrap()).starts_with(&before));
                assert_eq!(self.fixture.sdm.run(&["replica", "mirror", "whole", "--to", text(&self.mirror)]).code, 10);
                std::fs::rename(&away, &directory).unwrap();
            }
            Change::Edit => {
                self.machine.memory_mib += 16;
                self.define();
                self.assert_states("ok", "ok");
            }
        }
    }

    /// Restores a point from the mirror, and compares the VM and its disks with the model.
    fn assert_mirror_restores(&mut self, point: &str) {
        self.step += 1;
        let model = &self.points[point];
        let line = format!(
            "replica restore whole --dir {} --point {point} --to fast --suffix -{}",
            text(&self.mirror),
            self.step
        );
        let restored = self.fixture.done(&line);
        let vm = self.fixture.done(&format!("vm show {}", text_of(&restored, "vm")));
        assert_eq!(
            (&vm["memory_bytes"], vm["disks"].as_array().unwrap().len()),
            (&(model.memory_mib << 20).into(), model.disks.len())
        );
        for (disk, (_, data)) in vm["disks"].as_array().unwrap().iter().zip(&model.disks) {
            self.fixture.assert_image(&self.fixture.leaf(text_of(disk, "disk")), "qcow2", data);
        }
        self.fixture.done(&format!("vm delete {} --yes", text_of(&vm, "name")));
    }

    fn round(&mut self) {
        let newest = self.sync();
        self.assert_states("ok", "ok");
        self.fixture.done("gc run");
        self.fixture.done(&format!("replica mirror whole --to {}", text(&self.mirror)));
        self.assert_mirror_restores(&newest);
        self.assert_mirror_restores(&self.held.clone());
    }
}

/// `SDM_HISTORIES=N` adds random changes, up to N times as many.
#[test]
fn two_replicas_and_a_mirror_follow_a_changing_vm() {
    let Some(mut site) = Site::start(5) else { return };
    let times: usize = std::env::var("SDM_HISTORIES").map_or(1, |times| times.parse().unwrap_or(5));
    for number in 0..CHANGES.len() * times {
        let change =
            CHANGES.get(number).copied().unwrap_or_else(|| CHANGES[site.random.random_range(0..CHANGES.len())]);
        eprintln!("step {number}: {change:?}");
        site.change(change);
        site.round();
    }

    let found = sdm_test_processes::run("find", &[text(&site.mirror), "-name", "*.vm.json"]);
    for file in found.lines() {
        std::fs::write(file, std::fs::read_to_string(file).unwrap().replace(">16<", ">96<")).unwrap();
    }
    assert_eq!(site.fixture.sdm.run(&["replica", "verify", "whole", "--dir", text(&site.mirror)]).code, 8);
}
