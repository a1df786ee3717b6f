//! Builds and reads a block domain as vdsm does, with stock LVM on loop devices. It uses no code of sdm.
//!
//! No logical volume is activated. Volumes are made as files, and copied to and from the extents that `lvs` reports.

use super::ovirt_domain::OvirtDomain;
use super::ovirt_domain::id;
use super::ovirt_domain::keys_of;
use super::ovirt_domain::lines_of;
use super::ovirt_domain::name_of;
use crate::ovirt::sha1;
use rustix::fs::FallocateFlags;
use rustix::fs::SeekFrom;
use sdm_test_processes::LoopDevice;
use sdm_test_processes::Need;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;

pub const NEEDS_LVM: &[Need] =
    &[Need::Root, Need::Device("/dev/loop-control"), Need::Tool("lvm"), Need::Tool("qemu-img"), Need::Tool("qemu-io")];

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;
pub const EXTENT: u64 = 128 * MIB;

/// oVirt's own logical volumes, with their MiB.
pub const SPECIAL: [(&str, u64); 7] = [
    ("metadata", 128),
    ("ids", 8),
    ("inbox", 16),
    ("outbox", 16),
    ("leases", 2048),
    ("xleases", 1024),
    ("master", 1024),
];

/// Visits the parts of a range that are no holes, each with its offset.
fn read_data(file: &File, range: Range<u64>, mut visit: impl FnMut(u64, &[u8])) {
    let mut next = range.start;
    while let Some(start) = rustix::fs::seek(file, SeekFrom::Data(next)).ok().filter(|start| *start < range.end) {
        next = rustix::fs::seek(file, SeekFrom::Hole(start)).expect("an end").min(range.end).min(start + MIB);
        let mut bytes = vec![0; (next - start) as usize];
        file.read_exact_at(&mut bytes, start).expect("read");
        visit(start, &bytes);
    }
}

/// A loop device over a sparse file.
pub struct Lun {
    pub file: File,
    device: LoopDevice,
}

impl Lun {
    pub fn new(path: &Path, bytes: u64) -> Self {
        let file = File::options().read(true).write(true).create_new(true).open(path).expect("created");
        file.set_len(bytes).expect("it gets its size");
        Self { file, device: LoopDevice::attach(path) }
    }

    pub fn path(&self) -> &str {
        &self.device.path
    }

    pub fn grow_to(&self, bytes: u64) {
        self.file.set_len(bytes).expect("it grows");
        run("losetup", &["--set-capacity", self.path()]);
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct LogicalVolume {
    pub uuid: String,
    pub attributes: String,
    pub tags: Vec<String>,
    /// Each segment's LUN, and its bytes there.
    pub segments: Vec<(usize, Range<u64>)>,
}

impl LogicalVolume {
    pub fn tag(&self, prefix: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(prefix))
    }

    pub fn slot(&self) -> Option<u64> {
        self.tag("MD_")?.parse().ok()
    }

    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|(_, range)| range.end - range.start).sum()
    }

    /// The LUN and the offset there of one of its bytes.
    pub fn locate(&self, mut offset: u64) -> (usize, u64) {
        for (lun, range) in &self.segments {
            if range.start + offset < range.end {
                return (*lun, range.start + offset);
            }
            offset -= range.end - range.start;
        }
        panic!("{self:?} is {offset} bytes too short")
    }
}

pub type LogicalVolumes = BTreeMap<String, LogicalVolume>;

pub struct VolumeGroup {
    pub name: String,
    pub luns: Vec<Lun>,
    /// Where volumes are made before they are stored.
    pub files: OvirtDomain,
}

impl VolumeGroup {
    /// The group on these LUNs, whose files go into `directory`.
    pub fn on(directory: &Path, name: &str, luns: Vec<Lun>) -> Self {
        let mut files = OvirtDomain::at(&directory.join(name));
        std::fs::create_dir_all(files.root.join("images")).expect("created");
        files.size = 2 * EXTENT;
        Self { name: name.to_owned(), luns, files }
    }

    /// An empty domain in no pool, on LUNs of these sizes. oVirt's own volumes take the first 36 extents.
    pub fn create(directory: &Path, number: u32, description: &str, sizes: &[u64]) -> Self {
        let luns =
            sizes.iter().enumerate().map(|(index, bytes)| Lun::new(&directory.join(format!("lun{index}")), *bytes));
        let group = Self::on(directory, &id(number), luns.collect());
        let (name, first, all) = (&group.name, group.luns[0].path(), group.paths().join(" "));
        group.lvm(&format!("pvcreate --metadatasize 128m --metadatacopies 2 --metadataignore y {all}"));
        group.lvm(&format!("pvchange --metadataignore n {first}"));
        group.lvm(&format!("vgcreate --setautoactivation n -s 128m --addtag RHAT_storage_domain {name} {all}"));
        for (volume, mib) in SPECIAL {
            group.lvm(&format!("lvcreate -an -Zn -L {mib}m -n {volume} {name} {first}"));
        }
        let mut keys = vec![format!("SDUUID={name}"), format!("DESCRIPTION={description}")];
        keys.push(format!("VGUUID={}", group.report("vgs", "vg_uuid")[0][0]));
        let mut offset = 0;
        for (index, row) in group.report("pvs", "pv_uuid,pv_pe_count").iter().enumerate() {
            let (uuid, count) = (&row[0], &row[1]);
            keys.push(format!("PV{index}=pv:3600a098{index},uuid:{uuid},pestart:0,pecount:{count},mapoffset:{offset}"));
            offset += count.parse::<u64>().expect("a number");
        }
        let fixed = "ALIGNMENT=1048576 BLOCK_SIZE=512 CLASS=Data IOOPTIMEOUTSEC=10 LEASERETRIES=3 LEASETIMESEC=60 \
                     LOCKPOLICY= LOCKRENEWALINTERVALSEC=5 POOL_UUID= ROLE=Regular TYPE=FCP VERSION=5";
        let lines = keys.iter().map(String::as_str).chain(fixed.split(' '));
        group.set(&lines.filter_map(|line| line.split_once('=')).collect::<Vec<_>>());
        group
    }

    pub fn paths(&self) -> Vec<&str> {
        self.luns.iter().map(Lun::path).collect()
    }

    pub fn attach_line(&self, options: &str) -> String {
        format!("domain attach --device {} {options}", self.paths().join(" --device "))
    }

    #[track_caller]
    pub fn lvm(&self, line: &str) -> String {
        self.try_lvm(line).unwrap_or_else(|errors| panic!("lvm {line}: {errors}"))
    }

    /// Runs a command that sees only these LUNs, and none of the host's configuration.
    pub fn try_lvm(&self, line: &str) -> Result<String, String> {
        let configuration = "global{activation=0 use_aio=0} backup{backup=0 archive=0} \
                             devices{obtain_device_list_from_udev=0 hints=\"none\"}";
        let devices = self.paths().join(",");
        let mut arguments =
            vec!["LVM_SYSTEM_DIR=", "LVM_SUPPRESS_FD_WARNINGS=1", "PATH=/usr/sbin:/sbin:/usr/bin", "lvm"];
        arguments.extend(line.split_whitespace().chain([
            "--devices",
            &devices,
            "--config",
            configuration,
            "--nolocking",
        ]));
        let output = try_run("env", &arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_consistent = !["nconsistent", "ignoring metadata", "outdated"].iter().any(|word| errors.contains(word));
        if output.status.success() && is_consistent {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(errors.into_owned())
        }
    }

    #[track_caller]
    pub fn report(&self, command: &str, fields: &str) -> Vec<Vec<String>> {
        let listed = self.lvm(&format!("{command} --noheadings --units b --nosuffix --separator | -o {fields}"));
        listed.lines().map(|line| line.trim().split('|').map(str::to_owned).collect()).collect()
    }

    fn metadata_tags(&self) -> Vec<String> {
        self.report("vgs", "vg_tags")[0][0]
            .split(',')
            .filter(|tag| tag.starts_with("MDT_"))
            .map(str::to_owned)
            .collect()
    }

    /// The domain's metadata, whose checksum must be right.
    #[track_caller]
    pub fn keys(&self) -> BTreeMap<String, String> {
        let decode = |(index, part): (usize, &str)| match index % 2 {
            0 => part.to_owned(),
            _ => char::from(part.parse::<u8>().expect("an ASCII code")).to_string(),
        };
        let mut keys = BTreeMap::new();
        for tag in self.metadata_tags() {
            let line: String = tag["MDT_".len()..].split('&').enumerate().map(decode).collect();
            let (key, value) = line.split_once('=').expect("KEY=VALUE");
            assert_eq!(keys.insert(key.to_owned(), value.to_owned()), None, "{key} has two tags");
        }
        let checksum = keys.remove("_SHA_CKSUM");
        assert!(keys.is_empty() || checksum == Some(sha1(&lines_of(&keys).concat())), "the checksum of {keys:?}");
        keys
    }

    /// Changes keys of the domain's metadata, and its checksum.
    pub fn set(&self, changes: &[(&str, &str)]) {
        let mut keys = self.keys();
        keys.extend(changes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        keys.insert("_SHA_CKSUM".to_owned(), sha1(&lines_of(&keys).concat()));
        let encode = |line: &String| format!("MDT_{}", line.replace(',', "&44&").replace(' ', "&32&"));
        let [old, new]: [BTreeSet<String>; 2] =
            [self.metadata_tags().into_iter().collect(), lines_of(&keys).iter().map(encode).collect()];
        let removed = old.difference(&new).map(|tag| format!("--deltag {tag} "));
        let options: String = removed.chain(new.difference(&old).map(|tag| format!("--addtag {tag} "))).collect();
        self.lvm(&format!("vgchange {options} {}", self.name));
    }

    #[track_caller]
    pub fn volumes(&self) -> LogicalVolumes {
        let (starts, mut volumes) = (self.report("pvs", "pv_name,pe_start,vg_extent_size"), LogicalVolumes::new());
        let number = |text: &str| text.parse::<u64>().expect("a number");
        for row in self.report("lvs --segments", "lv_name,lv_uuid,lv_attr,lv_tags,devices,seg_size") {
            let (device, first) = row[4].trim_end_matches(')').split_once('(').expect("a linear segment");
            let physical = starts.iter().find(|row| row[0] == device).expect("a physical volume");
            let start = number(&physical[1]) + number(first) * number(&physical[2]);
            let lun = self.paths().iter().position(|path| *path == device).expect("a LUN");
            let volume = volumes.entry(row[0].clone()).or_default();
            (volume.uuid, volume.attributes) = (row[1].clone(), row[2].clone());
            volume.tags = row[3].split_terminator(',').map(str::to_owned).collect();
            volume.segments.push((lun, start..start + number(&row[5])));
        }
        volumes
    }

    /// The bytes must be in one extent.
    pub fn read(&self, volume: &LogicalVolume, offset: u64, bytes: usize) -> Vec<u8> {
        let ((lun, offset), mut found) = (volume.locate(offset), vec![0; bytes]);
        self.luns[lun].file.read_exact_at(&mut found, offset).expect("read");
        found
    }

    pub fn write(&self, volume: &LogicalVolume, offset: u64, bytes: &[u8]) {
        let (lun, offset) = volume.locate(offset);
        self.luns[lun].file.write_all_at(bytes, offset).expect("written");
    }

    /// Leaves data of an earlier owner at both ends of each of these extents, and in its second MiB.
    pub fn soil(&self, lun: usize, extents: Range<u64>) {
        let first = EXTENT + MIB;
        for offset in extents.flat_map(|extent| [0, MIB, EXTENT - 4096].map(|at| first + extent * EXTENT + at)) {
            self.luns[lun].file.write_all_at(&[0xa5; 4096], offset).expect("written");
        }
    }

    /// The tags of the volume in this file.
    pub fn tags_of(file: &Path, slot: u64) -> [String; 3] {
        let keys = keys_of(&file.with_extension("meta"));
        [format!("IU_{}", keys["IMAGE"]), format!("PU_{}", keys["PUUID"]), format!("MD_{slot}")]
    }

    /// Creates the logical volume of a file, in the first free slot. `extents` has the LUN and the number of each extent,
    /// or is empty to let LVM choose.
    pub fn add(&self, file: &Path, extents: &[(usize, u32)]) {
        let used: Vec<u64> = self.report("lvs", "lv_tags").iter().filter_map(|row| slot_in(&row[0])).collect();
        let tags = Self::tags_of(file, (1..).find(|slot| !used.contains(slot)).expect("a slot")).join(" --addtag ");
        let mut places = extents.iter().map(|(lun, extent)| format!("{}:{extent}", self.luns[*lun].path()));
        let count = if extents.is_empty() { file.metadata().expect("a file").len().div_ceil(EXTENT) } else { 1 };
        let (group, name, first) = (&self.name, name_of(file), places.next().unwrap_or_default());
        self.lvm(&format!("lvcreate -an -Zn -l {count} --addtag {tags} -n {name} {group} {first}"));
        for place in places {
            drop(self.lvm(&format!("lvextend -l +1 {group}/{name} {place}")));
        }
    }

    /// Copies these files into their logical volumes, and their `.meta` files into their slots.
    pub fn store(&self, files: &[&Path]) {
        let volumes = self.volumes();
        for path in files {
            let (volume, file) = (&volumes[name_of(path)], File::open(path).expect("a volume"));
            let (length, mut start) = (file.metadata().expect("a size").len(), 0);
            assert!(length <= volume.bytes(), "{} does not fit {volume:?}", path.display());
            for (lun, range) in &volume.segments {
                let (lun, bytes) = (&self.luns[*lun].file, (range.end - range.start).min(length - start));
                if bytes > 0 {
                    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    rustix::fs::fallocate(lun, punch, range.start, bytes).expect("zeroed");
                }
                let write = |at: u64, data: &[u8]| lun.write_all_at(data, range.start + at - start).expect("written");
                read_data(&file, start..start + bytes, write);
                start += bytes;
            }
            let mut meta = std::fs::read(path.with_extension("meta")).expect("a .meta file");
            meta.resize(512, 0);
            self.write(&volumes["metadata"], slot_offset(volume), &meta);
        }
    }

    /// Adds and stores files, in extents that LVM chooses.
    pub fn add_all(&self, files: &[&Path]) {
        for file in files {
            self.add(file, &[]);
        }
        self.store(files);
    }

    pub fn copy_to_file(&self, volume: &LogicalVolume, path: &Path) {
        let (file, mut start) = (File::create(path).expect("created"), 0);
        file.set_len(volume.bytes()).expect("it gets its size");
        for (lun, range) in &volume.segments {
            let write = |at: u64, data: &[u8]| file.write_all_at(data, start + at - range.start).expect("written");
            read_data(&self.luns[*lun].file, range.clone(), write);
            start += range.end - range.start;
        }
    }

    /// Copies every volume of a disk and its slot to files, and returns their paths by id. Each image's directory is a
    /// link to one that has all volumes.
    pub fn extract(&self) -> BTreeMap<String, PathBuf> {
        let directory = tempfile::tempdir_in(&self.files.root).expect("created").keep();
        let (all, volumes, mut files) = (directory.join("all"), self.volumes(), BTreeMap::new());
        std::fs::create_dir(&all).expect("created");
        for (name, volume) in volumes.iter().filter(|(_, volume)| volume.slot().is_some()) {
            let image = directory.join(volume.tag("IU_").expect("an image"));
            assert!(image.exists() || std::os::unix::fs::symlink(&all, &image).is_ok());
            let (file, mut meta) = (image.join(name), self.read(&volumes["metadata"], slot_offset(volume), 512));
            self.copy_to_file(volume, &file);
            meta.retain(|byte| *byte != 0);
            std::fs::write(file.with_extension("meta"), meta).expect("written");
            files.insert(name.clone(), file);
        }
        files
    }

    /// A hash of all bytes of all LUNs.
    pub fn hash(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for lun in &self.luns {
            read_data(&lun.file, 0..u64::MAX, |start, data| {
                for (offset, block) in (start..).step_by(4096).zip(data.chunks(4096)) {
                    if block != [0; 4096] {
                        hasher.update(&offset.to_le_bytes()).update(block);
                    }
                }
            });
        }
        hasher.finalize()
    }

    /// Adds disks with chains of `layers` volumes in one change, each volume in one extent of the first LUN.
    pub fn fill(&mut self, disks: u32, layers: u32) {
        self.files.size = EXTENT;
        self.files.fill(disks, layers);
        let found = run("find", &[text(&self.files.root.join("images")), "-type", "f", "!", "-name", "*.meta"]);
        let files: Vec<&Path> = found.lines().map(Path::new).collect();
        let describe = |(slot, file): (u64, &&Path)| {
            format!(
                "{} {{ id = \"{slot:032}\" status = [\"READ\", \"WRITE\", \"VISIBLE\"] tags = {:?} segment_count = 1 \
                 segment1 {{ start_extent = 0 extent_count = 1 type = \"striped\" stripe_count = 1 \
                 stripes = [\"pv0\", {}] }} }}\n",
                name_of(file),
                Self::tags_of(file, slot),
                35 + slot,
            )
        };
        let added: String = (1..).zip(&files).map(describe).collect();
        let backup = self.files.root.join("backup");
        self.lvm(&format!("vgcfgbackup -f {} {}", text(&backup), self.name));
        let saved = std::fs::read_to_string(&backup).expect("the backup");
        std::fs::write(&backup, saved.replace("logical_volumes {", &format!("logical_volumes {{\n{added}")))
            .expect("written");
        self.lvm(&format!("vgcfgrestore -f {} {}", text(&backup), self.name));
        self.store(&files);
    }
}

fn slot_in(tags: &str) -> Option<u64> {
    tags.split(',').find_map(|tag| tag.strip_prefix("MD_")?.parse().ok())
}

fn slot_offset(volume: &LogicalVolume) -> u64 {
    MIB + volume.slot().expect("a slot") * 8192
}
