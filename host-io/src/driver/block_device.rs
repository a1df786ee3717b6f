//! What only a block device has: its WWID and its users in sysfs, and the discard call.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;

use sdm_proto::human::hex;

/// A longer WWID is replaced by its hash, so that it fits a LUN's label.
const WWID_BYTES_MAX: usize = 200;

const LOOP_GET_STATUS64: u32 = 0x4C05;
const BLKDISCARD: rustix::ioctl::Opcode = rustix::ioctl::opcode::none(0x12, 119);

/// The device's directory in sysfs.
#[derive(Debug)]
pub(super) struct BlockDevice(PathBuf);

/// A copy of a file has another inode. The file system's device number differs between hosts, so it is left out.
pub(super) fn file_wwid(inode: u64, offset: u64) -> String {
    if offset == 0 { format!("file-{inode}") } else { format!("file-{inode}+{offset}") }
}

/// The WWID with which a domain records the block device at this path. It opens nothing, so a loop device has none.
pub fn device_wwid(path: &Path) -> Option<String> {
    let device = fs::metadata(path).ok().filter(|found| found.file_type().is_block_device())?;
    BlockDevice::new(device.rdev()).identifier().map(shortened)
}

fn shortened(wwid: String) -> String {
    if wwid.len() > WWID_BYTES_MAX { hex(blake3::hash(wwid.as_bytes()).as_bytes()) } else { wwid }
}

impl BlockDevice {
    pub fn new(number: u64) -> Self {
        Self(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)).into())
    }

    /// Empty if the device has none. `file` is the open device.
    pub fn wwid(&self, file: BorrowedFd<'_>) -> String {
        let whole = if self.is_loop() { loop_wwid(file) } else { None };
        let wwid = whole.map(|whole| self.with_partition(whole)).or_else(|| self.identifier()).unwrap_or_default();
        shortened(wwid)
    }

    pub fn is_loop(&self) -> bool {
        self.0.join("loop").exists() || self.0.join("../loop").exists()
    }

    fn is_multipath(&self) -> bool {
        self.attribute("dm/uuid").is_some_and(|uuid| uuid.starts_with("mpath-"))
    }

    /// Also true for a partition of such a path.
    pub fn is_path_of_multipath(&self) -> bool {
        let holders = if self.attribute("partition").is_some() { "../holders" } else { "holders" };
        self.related(holders).iter().any(Self::is_multipath)
    }

    fn with_partition(&self, whole: String) -> String {
        match self.attribute("partition") {
            Some(number) => format!("{whole}-part{number}"),
            None => whole,
        }
    }

    fn identifier(&self) -> Option<String> {
        if self.attribute("partition").is_some() {
            return Some(self.with_partition(Self(self.0.join("..")).identifier()?));
        }
        if let Some(uuid) = self.attribute("dm/uuid") {
            // Hosts may configure multipath to name its maps differently, so a path's own WWID comes first.
            let below = || self.related("slaves").iter().find_map(Self::identifier);
            return match uuid.split_once('-') {
                Some(("mpath", wwid)) => below().or_else(|| Some(wwid.to_owned())),
                Some((partition, _)) if partition.starts_with("part") => Some(format!("{}-{partition}", below()?)),
                _ => Some(uuid),
            };
        }
        let other = || ["wwid", "md/uuid", "serial"].into_iter().find_map(|name| self.attribute(name));
        let found = self.attribute("device/wwid").map(|wwid| scsi_wwid(&wwid)).or_else(other)?;
        Some(found.split_whitespace().collect::<Vec<_>>().join("_"))
    }

    pub fn is_read_only(&self) -> bool {
        self.attribute("ro").is_some_and(|flag| flag == "1")
    }

    pub fn can_discard(&self) -> bool {
        // A partition has no queue of its own.
        let limit = self.attribute("queue/discard_max_bytes").or_else(|| self.attribute("../queue/discard_max_bytes"));
        limit.is_some_and(|bytes| bytes != "0")
    }

    /// The device that is built on this one, or one of its partitions.
    pub fn user(&self) -> Option<String> {
        if let Some(holder) = self.related("holders").first() {
            let name = holder.attribute("dm/name").map_or_else(|| holder.name(), |name| format!("mapper/{name}"));
            return Some(if holder.is_multipath() {
                format!("the multipath device /dev/{name}, of which it is one path")
            } else {
                format!("the device /dev/{name}")
            });
        }
        let partition = self.related(".").into_iter().find(|entry| entry.attribute("partition").is_some())?;
        Some(format!("its partition /dev/{}", partition.name()))
    }

    fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn attribute(&self, name: &str) -> Option<String> {
        let bytes = fs::read(self.0.join(name)).ok()?;
        Some(String::from_utf8_lossy(&bytes).trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// The entries of a subdirectory, sorted by name.
    fn related(&self, directory: &str) -> Vec<Self> {
        let entries = fs::read_dir(self.0.join(directory)).into_iter().flatten().flatten();
        let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
        paths.sort();
        paths.into_iter().map(Self).collect()
    }
}

pub(super) fn discard(device: BorrowedFd<'_>, offset: u64, bytes: u64) -> rustix::io::Result<()> {
    // SAFETY: BLKDISCARD reads two `u64`, the offset and the length, and writes no memory.
    unsafe { rustix::ioctl::ioctl(device, rustix::ioctl::Setter::<BLKDISCARD, [u64; 2]>::new([offset, bytes])) }
}

/// Converts the kernel's form to that of udev and multipath, which begins with the number of the designator's type.
fn scsi_wwid(wwid: &str) -> String {
    match wwid.split_once('.') {
        Some(("t10", rest)) => format!("1{rest}"),
        Some(("eui", rest)) => format!("2{rest}"),
        Some(("naa", rest)) => format!("3{rest}"),
        _ => wwid.to_owned(),
    }
}

/// The WWID of the file behind a loop device.
fn loop_wwid(device: BorrowedFd<'_>) -> Option<String> {
    // `struct loop_info64` of <linux/loop.h>. It begins with the file's device, inode, device number and offset.
    let mut status = [0_u64; 29];
    // SAFETY: the descriptor is open as long as it is borrowed, and the call writes one `loop_info64`, which has the size
    // and the alignment of `status`.
    let answer = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_GET_STATUS64 as _, status.as_mut_ptr()) };
    let [_, inode, _, offset, ..] = status;
    (answer == 0).then(|| file_wwid(inode, offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lun_has_one_wwid_through_multipath_and_through_a_path() {
        let sysfs = tempfile::tempdir().expect("a temporary directory");
        let map = BlockDevice(sysfs.path().join("dm-3"));
        let path = BlockDevice(sysfs.path().join("sdb"));
        for (name, text) in [
            ("dm-3/dm/uuid", "mpath-36001405abc\n"),
            ("dm-3/dm/name", "san1\n"),
            ("sdb/device/wwid", "naa.6001405abc\n"),
            ("sdb/sdb1/partition", "1\n"),
        ] {
            let file = sysfs.path().join(name);
            fs::create_dir_all(file.parent().expect("a parent")).expect("created");
            fs::write(file, text).expect("written");
        }
        assert_eq!(map.identifier().as_deref(), Some("36001405abc"), "a map without paths");
        assert_eq!(path.user().as_deref(), Some("its partition /dev/sdb1"));
        assert_eq!(BlockDevice(path.0.join("sdb1")).identifier().as_deref(), Some("36001405abc-part1"));

        for (from, directory, to) in [(&map, "slaves", &path), (&path, "holders", &map)] {
            fs::create_dir(from.0.join(directory)).expect("created");
            std::os::unix::fs::symlink(&to.0, from.0.join(directory).join(to.name())).expect("linked");
        }
        fs::write(map.0.join("dm/uuid"), "mpath-another-name").expect("written");
        assert_eq!(map.identifier().as_deref(), Some("36001405abc"));
        assert_eq!(path.identifier(), map.identifier());
        assert!(path.user().is_some_and(|user| user.contains("multipath device /dev/mapper/san1")));
    }
}
