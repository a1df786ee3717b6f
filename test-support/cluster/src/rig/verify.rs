//! Checks that every acknowledged write is in the chain that the catalog names, and that the domains are in order.

use super::DOMAIN_1;
use super::DOMAIN_2;
use super::OLD_BYTE;
use super::Rig;
use super::Vm;
use crate::items;
use crate::list;
use crate::nothing_is_open;
use crate::ovirt;
use crate::text_of;
use sdm_demo_support::guest::Stamp;
use sdm_test_processes::Stopped;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;

impl Rig {
    /// The last step of a test; pass every VM that runs. Waits for the open transactions, kills the guests with SIGKILL
    /// so that QEMU cannot flush anything, and checks their writes and both domains.
    #[track_caller]
    pub fn verify(&self, vms: &[&Vm]) {
        self.await_transactions();
        for vm in vms {
            for host in self.hosts.iter().filter(|host| host.qemu_pid(vm).is_some()) {
                host.kill_qemu(vm);
            }
        }
        for vm in vms {
            self.await_run_ended(vm);
        }
        for vm in vms {
            self.verify_writes(vm);
        }
        self.verify_domains();
    }

    /// Checks the writes only. The guest may be running, but no operation may be changing its disks. A
    /// disk in a block domain is exported, so its guest must be off.
    #[track_caller]
    pub fn verify_writes(&self, vm: &Vm) {
        // Only then are the disks those of one instant.
        let _stopped = Stopped::new(self.hosts.iter().filter_map(|host| host.qemu_pid(vm)).collect());
        let writes = vm.acknowledged();
        assert!(!writes.is_empty(), "{} has not written anything", vm.name());
        assert!(!vm.output().lines().any(|line| line == "E"), "{} saw an I/O error", vm.name());
        for disk in &vm.disks {
            let shown = self.cluster.sdm().done(&["disk", "show", disk]);
            let leaf = shown["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a disk has a leaf");
            let missing = if self.is_block(text_of(&shown, "domain")) {
                vm.missing_writes(&self.export(disk), &writes)
            } else {
                self.missing_in(vm, leaf, &writes)
            };
            assert!(
                missing.is_empty(),
                "{disk} lacks {} of {} writes: {missing:x?}\n{shown}",
                missing.len(),
                writes.len()
            );
        }
    }

    /// Exports a disk as a raw image, and checks that it has none of the LUN's old bytes.
    #[track_caller]
    pub fn export(&self, disk: &str) -> PathBuf {
        let image = self.cluster.path(&format!("{disk}.export"));
        let options = ["--format", "raw", "--overwrite", "--wait-lock", "30s"];
        self.cluster.sdm().done(&[&["disk", "export", disk, text(&image)], &options[..]].concat());
        let content = std::fs::read(&image).expect("the export is readable");
        assert_eq!(content.chunks(512).position(|sector| sector == [OLD_BYTE; 512]), None, "an old sector in {disk}");
        image
    }

    /// The writes that a snapshot lacks, as [`Vm::missing_writes`] finds them.
    #[track_caller]
    pub fn missing_in_snapshot(&self, vm: &Vm, disk: &str, snapshot: &str, writes: &[Stamp]) -> Vec<Stamp> {
        let shown = self.cluster.sdm().done(&["disk", "show", disk]);
        let found = shown["snapshots"].as_array().into_iter().flatten().find(|layer| layer["name"] == snapshot);
        self.missing_in(vm, found.unwrap_or_else(|| panic!("there is no snapshot {snapshot}: {shown}")), writes)
    }

    /// Syncs the replica `r`, checks that its new point equals the anchors of these disks, and returns the point.
    #[track_caller]
    pub fn sync_and_compare(&self, disks: &[&str]) -> Value {
        let point = self.sdm.done(&["replica", "sync", "r"])["point"].take();
        self.compare_with_anchors(disks, text_of(&point, "name"));
        point
    }

    /// Checks that a point of the replica `r` has the data of the snapshots from which it was made.
    #[track_caller]
    pub fn compare_with_anchors(&self, disks: &[&str], point: &str) {
        let export = |disk: &str, snapshot: &str| {
            let image = self.cluster.path(&format!("{disk}.point"));
            let options = ["--snapshot", snapshot, "--format", "raw", "--overwrite", "--wait-lock", "30s"];
            let line = [&["disk", "export", disk, text(&image)], &options[..]].concat();
            // JSON output would make the command hash the holes as well.
            let exported = self.cluster.sdm().run_for_people(&line);
            assert_eq!(exported.code, 0, "{exported:?}");
            image
        };
        for disk in disks {
            let (anchor, copy) = (export(disk, &format!("r.{point}")), export(&format!("r.{disk}"), point));
            run("qemu-img", &["compare", "-f", "raw", "-F", "raw", text(&anchor), text(&copy)]);
        }
    }

    /// Reads a layer and its backing chain with qemu-img, which skips the holes.
    #[track_caller]
    fn missing_in(&self, vm: &Vm, layer: &Value, writes: &[Stamp]) -> Vec<Stamp> {
        let copy = tempfile::NamedTempFile::new_in(self.cluster.scratch().path()).expect("a temporary file");
        let (format, path) = (text_of(layer, "format"), text_of(layer, "path"));
        run("qemu-img", &["convert", "--force-share", "-f", format, "-O", "raw", path, text(copy.path())]);
        vm.missing_writes(copy.path(), writes)
    }

    /// Waits until no transaction is open.
    #[track_caller]
    pub fn await_transactions(&self) {
        until("all transactions have ended", || {
            let open = items(&self.cluster.sdm().done(&["txn", "list", "--open"]));
            if open.is_empty() { Ok(()) } else { Err(Value::from(open).to_string()) }
        });
    }

    /// Collects all garbage except the trash and what is held, and returns those rows.
    #[track_caller]
    pub fn collect_garbage(&self) -> Vec<Value> {
        let sdm = self.cluster.sdm();
        until("no garbage is left", || {
            let collected = sdm.run(&["gc", "run", "--timeout", "20s"]);
            let rows = list(&sdm, "gc");
            let is_done = rows.iter().all(|row| row["state"] == "trash" || row["state"] == "held");
            if is_done { Ok(rows) } else { Err(format!("{} {}", Value::from(rows), collected.stderr)) }
        })
    }

    /// Checks that the domains contain exactly the catalog's disks and the trash. No guest may run.
    #[track_caller]
    pub fn verify_domains(&self) {
        let sdm = self.cluster.sdm();
        // A held chain may be incomplete, so it would not pass as an image.
        for row in self.collect_garbage().iter().filter(|row| row["state"] == "held") {
            sdm.done(&["gc", "unhold", text_of(row, "id"), "--yes"]);
        }
        let trash = self.collect_garbage();
        let names = trash.iter().flat_map(|row| row["names"].as_array().into_iter().flatten());
        let trash: BTreeSet<&str> = names.filter_map(Value::as_str).collect();
        for domain in [DOMAIN_1, DOMAIN_2] {
            let disks = until("every projection is confirmed", || {
                let disks = items(&sdm.done(&["disk", "list", "--domain", domain]));
                let pending = disks.iter().find(|disk| disk["projection_pending"] == true).map(Value::to_string);
                pending.map_or(Ok(disks), Err)
            });
            if self.is_block(domain) {
                sdm.done(&["domain", "check", domain]);
                continue;
            }
            for disk in &disks {
                free_leaked_clusters(disk);
            }
            let directory = self.domain_dir(domain);
            let mut images = ovirt::read_images(&directory);
            images.retain(|image| !trash.contains(image.name.as_str()));
            ovirt::nothing_is_left_over(&directory);
            let placements: BTreeSet<&str> = disks.iter().map(|disk| text_of(disk, "placement_id")).collect();
            let found: BTreeSet<&str> = images.iter().map(|image| image.name.as_str()).collect();
            assert_eq!(found, placements, "directories in {domain}, and placements in the catalog");
            for disk in &disks {
                let image = images.iter().find(|image| image.name == text_of(disk, "placement_id"));
                ovirt::check_image(text_of(disk, "name"), disk, image.expect("it was just compared"));
            }
        }
        nothing_is_open(&sdm);
    }
}

/// A QEMU that is killed while it allocates a cluster leaks it, which is harmless. Any other damage is left as it is.
fn free_leaked_clusters(disk: &Value) {
    const ONLY_LEAKS: i32 = 3;
    for volume in disk["volumes"].as_array().into_iter().flatten().filter(|volume| volume["format"] == "qcow2") {
        let path = text_of(volume, "path");
        if try_run("qemu-img", &["check", "-q", "-f", "qcow2", path]).status.code() == Some(ONLY_LEAKS) {
            run("qemu-img", &["check", "-q", "-r", "leaks", "-f", "qcow2", path]);
        }
    }
}
