//! Models a block domain that is the target of a domain operation. Its LUNs are plain files.

use super::World;
use crate::images::noise;
use crate::luns;
use crate::luns::FoundDomain;
use crate::luns::MIB;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::PathBuf;

/// The extents of each LUN.
const EXTENTS: u64 = 4;

/// The MiB of a further LUN that LVM's metadata and the owner records take.
const FURTHER_OVERHEAD_MIB: u64 = 3;

pub struct BlockSpare {
    pub name: String,
    pub luns: [PathBuf; 2],
    /// How many of the LUNs belong to the domain.
    pub luns_used: usize,
    is_in_catalog: bool,
    disks: Vec<String>,
}

impl World {
    #[track_caller]
    pub fn block_spare(&self) -> &BlockSpare {
        self.block_spare.as_ref().expect("the model has a spare block domain")
    }

    #[track_caller]
    pub fn block_spare_mut(&mut self) -> &mut BlockSpare {
        self.block_spare.as_mut().expect("the model has a spare block domain")
    }

    /// Creates the LUNs, but not the domain.
    pub fn create_luns(&mut self, disk: &str) {
        let name = format!("{disk}-san");
        let dir = self.dir(&name);
        let luns = [dir.join("first"), dir.join("second")];
        luns::make_first_lun(&luns[0], EXTENTS);
        luns::append(&luns[1], EXTENTS + FURTHER_OVERHEAD_MIB);
        self.block_spare = Some(BlockSpare { name, luns, luns_used: 1, is_in_catalog: false, disks: Vec::new() });
    }

    /// Creates the domain on its first LUN, with an empty disk.
    #[track_caller]
    pub fn create_block_spare(&mut self, disk: &str) {
        self.create_luns(disk);
        let spare = self.block_spare();
        luns::create_domain(&self.sdm, &spare.name, &spare.luns[0], &[]);
        self.block_spare_is_in_catalog();
        self.sdm.done(&["disk", "create", disk, "--domain", &self.block_spare().name, "--size", "8MiB"]);
        self.block_spare_mut().disks.push(disk.to_owned());
    }

    /// Creates the domain with a disk whose snapshot is on the draining second LUN, and whose leaf is on the first.
    #[track_caller]
    pub fn create_draining_spare(&mut self, disk: &str) {
        self.create_luns(disk);
        let BlockSpare { name, luns, .. } = self.block_spare();
        luns::create_domain(&self.sdm, name, &luns[0], &["--device", text(&luns[1])]);
        self.await_domain(name);
        let filler = format!("{disk}-filler");
        let image = noise(luns[0].parent().expect("a directory"), "image", 2);
        self.sdm.done(&["disk", "create", &filler, "--domain", name, "--size", "4MiB", "--format", "raw"]);
        self.sdm.done(&["disk", "import", text(&image), "--name", disk, "--domain", name, "--format", "raw"]);
        self.sdm.done(&["disk", "delete", &filler]);
        self.sdm.done(&["gc", "run", "--domain", name]);
        self.sdm.done(&["domain", "drain", name, "--device", text(&luns[1]), "--mark-only"]);
        self.sdm.done(&["snapshot", "create", disk, "one"]);
        // A killed attempt blocks its extents until they are collected.
        luns::append(&luns[0], EXTENTS + 1);
        self.sdm.done(&["domain", "extend", name]);
        let spare = self.block_spare_mut();
        spare.is_in_catalog = true;
        spare.luns_used = 2;
        spare.disks.push(disk.to_owned());
    }

    /// Checks that the disk has left the second LUN with its data.
    #[track_caller]
    pub fn check_drained_spare(&self, disk: &str) {
        let BlockSpare { name, luns, .. } = self.block_spare();
        let found = luns::collect_and_check(&self.sdm, name, &luns[0]);
        assert_eq!(self.sdm.done(&["domain", "show", name])["block"]["luns"][1]["used_bytes"], 0);
        let chain = found.chain(text_of(&self.sdm.done(&["disk", "show", disk]), "placement_id"));
        let image = std::fs::read(luns[0].with_file_name("image")).expect("the image is readable");
        assert!(chain[0].read() == image, "the snapshot of {disk} has changed");
    }

    #[track_caller]
    pub fn detach_block_spare(&mut self) {
        self.sdm.done(&["domain", "maintenance", &self.block_spare().name]);
        self.sdm.done(&["domain", "detach", &self.block_spare().name, "--yes"]);
        self.block_spare_mut().is_in_catalog = false;
    }

    /// Adds the created or attached domain to the model, and waits until the worker reaches it.
    #[track_caller]
    pub fn block_spare_is_in_catalog(&mut self) {
        self.block_spare_mut().is_in_catalog = true;
        self.await_domain(&self.block_spare().name);
    }

    /// Waits until the worker reaches a domain.
    #[track_caller]
    pub(super) fn await_domain(&self, name: &str) {
        until(&format!("{name} is reached"), || {
            let shown = self.sdm.done(&["domain", "show", name]);
            let reached = shown["workers"].as_array().is_some_and(|workers| workers.iter().any(|at| at == self.host));
            if reached { Ok(()) } else { Err(shown.to_string()) }
        });
    }

    /// Compares the model with the cluster's lists of domains and disks, and those with the LUNs.
    #[track_caller]
    pub(super) fn check_block_spare(&self, domains: &[Value], disks: &[Value]) {
        let Some(spare) = &self.block_spare else { return };
        let domain = domains.iter().find(|domain| domain["name"] == spare.name.as_str());
        assert_eq!(domain.is_some(), spare.is_in_catalog, "{} is in the catalog", spare.name);
        let Some(domain) = domain else { return };

        let listed = domain["block"]["luns"].as_array().expect("a block domain has LUNs");
        let paths: Vec<&str> = listed.iter().map(|lun| text_of(lun, "path")).collect();
        let expected: Vec<&str> = spare.luns[..spare.luns_used].iter().map(|lun| text(lun)).collect();
        assert_eq!(paths, expected, "{domain}");
        // An attach derives a new layout, and can gain an extent. The exact number is compared with the LUNs below.
        assert!(domain["total_bytes"].as_u64() >= Some(spare.luns_used as u64 * EXTENTS * MIB), "{domain}");

        let inside: Vec<Value> = disks.iter().filter(|disk| disk["domain"] == spare.name.as_str()).cloned().collect();
        assert_eq!(names(&inside), spare.disks, "the disks of {}", spare.name);
        luns::check_domain(&FoundDomain::read(&spare.luns[0]), domain, &Vec::from_iter(&inside), &[]);
    }
}
