//! A writing guest with sdm disks.

use crate::Sdm;
use sdm_demo_support::batches::ACKNOWLEDGED;
use sdm_demo_support::batches::Batch;
use sdm_demo_support::guest;
use sdm_demo_support::guest::Guest;
use sdm_demo_support::guest::Stamp;
use sdm_test_processes::Scratch;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering;

/// A guest, running or not.
#[derive(Debug, Clone)]
pub struct Vm {
    pub guest: Guest,
    /// The disks that it writes to: vda, vdb and so on.
    pub disks: Vec<String>,
    /// The disks for which `xml` turns discards on, also on a QEMU with their fault.
    pub sparse_disks: Vec<String>,
    directory: PathBuf,
}

impl Vm {
    pub(super) fn create(scratch: &Scratch, name: &str, disks: &[&str]) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let directory = scratch.dir(&format!("vm-{}", NUMBER.fetch_add(1, Ordering::Relaxed)));
        let guest = Guest::create(name, &directory).expect("the guest's files are created");
        Self {
            guest,
            disks: disks.iter().map(|disk| (*disk).to_owned()).collect(),
            sparse_disks: Vec::new(),
            directory,
        }
    }

    /// Keeps the guest within this many bytes at the start of its disks, so that a test can use the rest.
    pub fn confined_to(self, bytes: u64) -> Self {
        self.guest.confine(bytes).expect("the boot disk is written");
        self
    }

    pub fn name(&self) -> &str {
        &self.guest.name
    }

    /// Writes a file into the VM's directory, and returns its path.
    pub fn write_file(&self, name: &str, content: &str) -> String {
        let path = self.directory.join(name);
        std::fs::write(&path, content).expect("the file is written");
        text(&path).to_owned()
    }

    /// The XML for `sdm vm start`.
    pub fn xml(&self) -> String {
        let mut xml = self.guest.xml(&self.disks.iter().map(String::as_str).collect::<Vec<_>>());
        for disk in &self.sparse_disks {
            let source = format!("<source sdm='{disk}'/>");
            xml = xml.replace(&source, &format!("<driver discard='unmap'/>{source}"));
        }
        xml
    }

    /// The path of a file that contains `xml`.
    pub fn xml_file(&self) -> String {
        self.write_file("sdm.xml", &self.xml())
    }

    /// The XML for `virsh create` or `virsh define`, with the chains that `sdm disk xml` prints now.
    #[track_caller]
    pub fn virsh_xml(&self, sdm: &Sdm) -> String {
        let element = |(index, disk): (usize, &String)| {
            let printed = sdm.run_for_people(&["disk", "xml", disk, "--device", &guest::device(index)]);
            assert_eq!(printed.code, 0, "{printed:?}");
            guest::data_disk(index, &printed.stdout)
        };
        self.guest.xml_with(&self.disks.iter().enumerate().map(element).collect::<String>())
    }

    /// The path of a file that contains `virsh_xml`.
    #[track_caller]
    pub fn virsh_xml_file(&self, sdm: &Sdm) -> String {
        self.write_file("virsh.xml", &self.virsh_xml(sdm))
    }

    pub fn output(&self) -> String {
        self.guest.output().expect("the serial log is readable")
    }

    /// The acknowledged writes of all boots, oldest first. Each is a batch of requests to every disk.
    pub fn acknowledged(&self) -> Vec<Stamp> {
        self.guest.acknowledged().expect("the serial log is readable")
    }

    /// Those of `writes` that a raw image lacks, and any others that keep it from being the disk of one instant.
    pub fn missing_writes(&self, image: &Path, writes: &[Stamp]) -> Vec<Stamp> {
        self.guest.missing_writes(image, writes).expect("the image and the serial log are readable")
    }

    /// The numbers of the clusters that the guest may have changed.
    pub(super) fn touched_clusters(&self) -> BTreeSet<u64> {
        let batches = self.guest.batches().expect("the serial log is readable");
        batches.iter().flat_map(Batch::clusters).collect()
    }

    /// Waits for this many more acknowledged writes. The guest makes 25 a second.
    #[track_caller]
    pub fn await_writes(&self, count: usize) {
        let goal = self.acknowledged().len() + count;
        until(&format!("{} has acknowledged {goal} writes", self.name()), || match self.acknowledged().len() {
            written if written >= goal => Ok(()),
            written => Err(format!("{written} writes; the last line is {:?}", self.output().lines().last())),
        });
    }

    /// Forgets all but the first `count` acknowledged writes, after a revert has discarded them. The guest must be off.
    pub fn forget_writes_after(&self, count: usize) {
        let output = self.output();
        let end = output.split_inclusive(ACKNOWLEDGED).take(count).map(str::len).sum();
        let (kept, forgotten) = output.split_at(end);
        // The disk may have kept some of the others, so they stay in the log without their acknowledgements.
        self.write_file("serial.log", &format!("{kept}{}", forgotten.replace(ACKNOWLEDGED, ":")));
    }
}
