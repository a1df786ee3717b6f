//! Prepares each change of a domain's LUNs, and checks its result. A file's WWID is its inode, so a copy has a new one.

use super::WORKER;
use crate::images::noise;
use crate::luns;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Removal,
    NewWwids,
    Restore,
    Clone,
    Takeover,
}

/// The domain `san`, with the disk `db` on two LUNs and the clone `web` of its snapshot.
pub struct ChangedDomain {
    /// Removes or accepts the LUNs.
    pub command: String,
    change: Change,
    luns: [PathBuf; 2],
    copies: [PathBuf; 2],
    /// The LUN that a removal takes. It lies between the other two.
    empty_lun: PathBuf,
    /// The content of both disks.
    image: PathBuf,
}

#[track_caller]
fn done(cluster: &Cluster, line: &str) -> Value {
    cluster.sdm().done(&split_arguments(line))
}

fn device_options([first, second]: &[PathBuf; 2]) -> String {
    format!("--device {} --device {}", text(first), text(second))
}

impl ChangedDomain {
    pub fn prepare(cluster: &Cluster, change: Change) -> Self {
        let mut domain = Self {
            command: String::new(),
            change,
            luns: ["first", "second"].map(|name| cluster.path(name)),
            copies: ["first-copy", "second-copy"].map(|name| cluster.path(name)),
            empty_lun: cluster.path("empty"),
            image: noise(cluster.scratch().path(), "image", 2),
        };
        domain.command = match change {
            Change::Removal => {
                domain.create(cluster);
                format!("domain reduce san --device {}", text(&domain.empty_lun))
            }
            Change::NewWwids => {
                domain.create_with_copies(cluster);
                done(cluster, "domain maintenance san");
                for lun in &domain.luns {
                    std::fs::remove_file(lun).expect("the LUN is removed");
                }
                format!("domain accept san {}", device_options(&domain.copies))
            }
            Change::Restore => {
                domain.create_with_copies(cluster);
                domain.change_and_restore(cluster);
                "domain accept san".to_owned()
            }
            Change::Clone => {
                domain.create_with_copies(cluster);
                format!("domain accept copy --clone {}", device_options(&domain.copies))
            }
            Change::Takeover => {
                let lost = Cluster::start(&Topology::standard());
                domain.create(&lost);
                let status = lost.status().expect("a status");
                format!(
                    "domain accept san --from-pool {} {}",
                    text_of(&status, "pool_id"),
                    device_options(&domain.luns)
                )
            }
        };
        domain
    }

    fn create(&self, cluster: &Cluster) {
        let [first, second] = &self.luns;
        luns::make_first_lun(first, 1);
        luns::append(second, 12);
        if self.change == Change::Removal {
            let empty = text(&self.empty_lun);
            luns::append(&self.empty_lun, 5);
            luns::create_domain(&cluster.sdm(), "san", first, &["--device", empty, "--device", text(second)]);
            done(cluster, &format!("domain drain san --device {empty} --mark-only"));
        } else {
            luns::create_domain(&cluster.sdm(), "san", first, &["--device", text(second)]);
        }
        cluster.await_reach("san", &[WORKER]);
        done(cluster, &format!("disk import {} --name db --domain san --format raw", text(&self.image)));
        done(cluster, "snapshot create db one");
        done(cluster, "disk clone db web --snapshot one");
        if self.change == Change::Removal {
            done(cluster, &format!("domain drain san --device {} --cancel", text(&self.empty_lun)));
        }
        luns::collect_and_check(&cluster.sdm(), "san", first);
    }

    fn create_with_copies(&self, cluster: &Cluster) {
        self.create(cluster);
        for (lun, copy) in self.luns.iter().zip(&self.copies) {
            run("cp", &["--sparse=always", text(lun), text(copy)]);
        }
    }

    /// The restore undoes a deletion, a creation and a snapshot.
    fn change_and_restore(&self, cluster: &Cluster) {
        done(cluster, "disk delete web");
        done(cluster, "gc run");
        done(cluster, "disk create late --domain san --size 2MiB --format raw");
        done(cluster, "snapshot create db two");
        luns::collect_and_check(&cluster.sdm(), "san", &self.luns[0]);
        for (lun, copy) in self.luns.iter().zip(&self.copies) {
            run("dd", &[&format!("if={}", text(copy)), &format!("of={}", text(lun)), "bs=1M", "conv=notrunc"]);
        }
        done(cluster, "settings set lun_check_interval 1s");
        until("the restore is noticed", || {
            let warnings = done(cluster, "domain show san")["block"]["warnings"].to_string();
            if warnings.contains("LUN_RESTORED") { Ok(()) } else { Err(warnings) }
        });
    }

    pub fn check(&self, cluster: &Cluster) {
        cluster.await_reach("san", &[WORKER]);
        let mut luns = &self.luns;
        match self.change {
            Change::Removal => {
                let bytes = std::fs::read(&self.empty_lun).expect("the LUN is readable");
                assert!(bytes[..4096] == [0; 4096], "the removed LUN still has a label");
            }
            Change::NewWwids => {
                done(cluster, "domain activate san");
                luns = &self.copies;
            }
            Change::Restore => {
                assert_eq!(done(cluster, "disk show late")["volumes"][0]["legal"], false);
                done(cluster, "disk delete late");
                for row in items(&done(cluster, "gc list")).iter().filter(|row| row["state"] == "held") {
                    done(cluster, &format!("gc unhold {} --yes", text_of(row, "id")));
                }
            }
            Change::Clone => {
                cluster.await_reach("copy", &[WORKER]);
                let cloned = self.check_domain(cluster, "copy", &self.copies);
                assert!(cloned.len() == 2 && cloned[0].starts_with("db") && cloned[1].starts_with("web"), "{cloned:?}");
            }
            Change::Takeover => {}
        }
        assert_eq!(self.check_domain(cluster, "san", luns), ["db", "web"]);
        assert_eq!(names(&items(&done(cluster, "snapshot list db"))), ["one"]);
    }

    /// Compares the catalog with the LUNs, and each disk on them with the image. Returns the names of the disks.
    fn check_domain(&self, cluster: &Cluster, name: &str, luns: &[PathBuf; 2]) -> Vec<String> {
        // A new disk would overwrite any extent that is wrongly free.
        let shown = done(cluster, &format!("domain show {name}"));
        done(cluster, &format!("disk create filler --domain {name} --size {} --format raw", shown["free_bytes"]));
        done(cluster, "disk delete filler");

        let listed = shown["block"]["luns"].as_array().expect("a block domain has LUNs");
        assert_eq!(listed.iter().map(|lun| Path::new(text_of(lun, "path"))).collect::<Vec<_>>(), luns);
        let found = luns::collect_and_check(&cluster.sdm(), name, &luns[0]);
        let disks = items(&done(cluster, &format!("disk list --domain {name}")));
        let directory = cluster.scratch().dir(&format!("volumes-of-{name}"));
        for disk in &disks {
            let extracted = luns::extract_disk(&found, disk, &directory);
            let volumes = extracted["volumes"].as_array().expect("a disk has volumes");
            assert!(volumes.len() == 2 && volumes.iter().all(|volume| volume["legal"] == true), "{disk}");
            run("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", text_of(&volumes[1], "path"), text(&self.image)]);
        }
        done(cluster, &format!("domain check {name} --hash"));
        names(&disks)
    }
}
