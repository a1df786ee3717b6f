//! Simulates a guest: attaches a disk and writes to its leaf volume with `qemu-io`.

use super::World;
use super::world::DISK_BYTES;
use crate::luns::Kind;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

impl World {
    /// Runs steps in which a guest uses a new or an existing disk of the first domain. If that is a block domain, the disk
    /// is in a file domain meanwhile, so it must share no volume.
    #[track_caller]
    pub fn with_guest(&mut self, disk: &str, steps: impl FnOnce(&mut Self)) {
        if self.is_in_guest_domain || self.kind(0) == Kind::File {
            return steps(self);
        }
        if self.model.contains_key(disk) {
            self.sdm.done(&["disk", "move", disk, "--to", &self.guest_domain]);
        }
        self.is_in_guest_domain = true;
        steps(self);
        self.is_in_guest_domain = false;
        self.sdm.done(&["disk", "move", disk, "--to", self.domain(0)]);
    }

    /// The name of the domain in which a disk of this domain is created now.
    pub(super) fn current_domain(&self, number: usize) -> String {
        if self.is_in_guest_domain { &self.guest_domain } else { self.domain(number) }.to_owned()
    }

    /// Writes `kib` KiB of `byte` at an offset, on the storage and in the model.
    #[track_caller]
    pub fn guest_writes(&mut self, disk: &str, at_kib: u64, kib: u64, byte: u8) {
        self.guest_writes_all(disk, &[(at_kib, kib, byte)]);
    }

    /// Like `guest_writes`, for several writes during one attachment.
    #[track_caller]
    pub fn guest_writes_all(&mut self, disk: &str, writes: &[(u64, u64, u8)]) {
        let content = self.own_content(disk);
        let file = File::options().write(true).open(content).expect("the model's file is there");
        let mut commands = Vec::new();
        for &(at_kib, kib, byte) in writes {
            let bytes = vec![byte; usize::try_from(kib << 10).expect("some KiB")];
            file.write_all_at(&bytes, at_kib << 10).expect("it is written");
            commands.push(format!("write -P {byte} {at_kib}k {kib}k"));
        }
        self.with_guest(disk, |world| {
            let attached = world.sdm.done(&["disk", "attach", disk, "--host", world.host]);
            let mut arguments = vec!["-f", world.model[disk].format];
            for command in &commands {
                arguments.extend(["-c", command]);
            }
            arguments.extend(["-c", "flush", text_of(&attached["attachment"], "path")]);
            run("qemu-io", &arguments);
            world.sdm.done(&["disk", "detach", disk]);
        });
    }

    /// Creates the file to import as this disk.
    pub fn make_file(&self, disk: &str) {
        let file = File::create_new(self.file_of(disk)).expect("the file is new");
        file.set_len(DISK_BYTES).and_then(|()| file.write_all_at(&[0x66; 70_000], 5000)).expect("it is written");
    }

    /// Asserts that the exported file has the disk's content.
    #[track_caller]
    pub fn check_export(&self, disk: &str) {
        let read = |path: &Path| std::fs::read(path).expect("the file is there");
        assert!(read(&self.file_of(disk)) == read(&self.model[disk].content), "what was exported of {disk}");
    }

    /// Asserts that the exported file is an overlay that turns the disk's first snapshot into its second.
    #[track_caller]
    pub fn check_increment(&mut self, disk: &str) {
        // A repeated export looks for its data in the file, so only a copy may be rebased.
        let file = self.copy_of(&self.file_of(disk));
        let snapshots = &self.model[disk].snapshots;
        let info: Value =
            serde_json::from_str(&run("qemu-img", &["info", "--output=json", text(&file)])).expect("JSON");
        assert_eq!(info["backing-filename"], format!("{}.qcow2", snapshots[0].name), "{info}");
        run("qemu-img", &["rebase", "-u", "-b", text(&snapshots[0].content), "-F", "raw", text(&file)]);
        run("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", text(&file), text(&snapshots[1].content)]);
    }

    /// The volume id of a disk's leaf.
    #[track_caller]
    pub fn leaf_of(&self, disk: &str) -> String {
        let shown = self.sdm.done(&["disk", "show", disk]);
        let leaf = shown["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a chain is never empty");
        text_of(leaf, "id").to_owned()
    }
}
