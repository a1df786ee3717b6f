//! Models the stored definition of one stopped VM.

use super::World;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use std::path::PathBuf;

pub struct ExpectedVm {
    pub name: String,
    pub is_defined: bool,
    /// The disks of its definition, in order.
    pub disks: Vec<String>,
}

/// The name of the VM whose first disk this is.
pub fn vm_name(disk: &str) -> String {
    format!("{disk}-vm")
}

/// The name of that VM's second disk.
pub fn data_disk(disk: &str) -> String {
    format!("{disk}-data")
}

impl World {
    #[track_caller]
    pub fn expected_vm(&mut self) -> &mut ExpectedVm {
        self.vm.as_mut().expect("the model has a VM")
    }

    /// The file with the definition of the VM whose first disk this is.
    pub fn definition_file(&self, disk: &str) -> PathBuf {
        self.file_of(disk).with_extension("xml")
    }

    /// Writes the definition of a VM with these disks, but does not define it.
    pub fn write_definition(&mut self, disks: &[&str]) {
        let name = vm_name(disks[0]);
        let mut xml = format!("<domain><name>{name}</name><devices>");
        for (disk, letter) in disks.iter().zip('a'..) {
            xml += &format!("<disk><source sdm='{disk}'/><target dev='vd{letter}' bus='virtio'/></disk>");
        }
        xml += "</devices></domain>";
        std::fs::write(self.definition_file(disks[0]), xml).expect("the definition is written");
        let disks = disks.iter().map(|disk| (*disk).to_owned()).collect();
        self.vm = Some(ExpectedVm { name, is_defined: false, disks });
    }

    /// Defines a VM with these disks.
    #[track_caller]
    pub fn define_vm(&mut self, disks: &[&str]) {
        self.write_definition(disks);
        self.sdm.done(&["vm", "define", text(&self.definition_file(disks[0]))]);
        self.expected_vm().is_defined = true;
    }

    /// Updates only the model: adds a snapshot to each disk of the VM.
    pub fn vm_has_snapshot(&mut self, name: &str) {
        for disk in self.expected_vm().disks.clone() {
            self.has_snapshot(&disk, name);
        }
    }

    /// Undefines the VM, if there is one.
    #[track_caller]
    pub(super) fn remove_vm(&mut self) {
        if let Some(vm) = self.vm.take()
            && vm.is_defined
        {
            self.sdm.done(&["vm", "undefine", &vm.name, "--yes"]);
        }
    }

    #[track_caller]
    pub(super) fn check_vm(&self) {
        let Some(expected) = &self.vm else { return };
        let vms = list(&self.sdm, "vm");
        if !expected.is_defined {
            assert!(vms.is_empty(), "{vms:?}");
            return;
        }
        assert_eq!(names(&vms), [expected.name.as_str()]);
        let vm = &vms[0];
        assert_eq!(vm["state"], "stopped", "{vm}");
        let disks = vm["disks"].as_array().expect("a VM has a list of disks");
        let disks: Vec<&str> = disks.iter().map(|disk| text_of(disk, "disk")).collect();
        assert_eq!(disks, expected.disks, "{vm}");
    }
}
