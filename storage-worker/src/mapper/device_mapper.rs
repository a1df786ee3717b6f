//! The ioctls of <linux/dm-ioctl.h>.

use super::Backend;
use super::Device;
use super::FORMER_NODES;
use super::NODES;
use super::Table;
use rustix::fs::FileType;
use rustix::fs::Mode;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const CONTROL: &str = "/dev/mapper/control";
const SECTOR_BYTES: u64 = 512;

const LIST_DEVICES: u32 = 2;
const CREATE: u32 = 3;
const REMOVE: u32 = 4;
const RESUME: u32 = 6;
const STATUS: u32 = 7;
const LOAD_TABLE: u32 = 9;

const READ_ONLY: u32 = 1;
const BUFFER_FULL: u32 = 1 << 8;
const SKIP_LOCKFS: u32 = 1 << 10;

/// Tells udev's rules to leave the device alone. They would otherwise activate a guest's own volume groups.
const NO_UDEV_RULES: u32 = 0x4F << 16;

// The size of `struct dm_ioctl`, and the offsets of its fields.
const HEADER_BYTES: usize = 312;
const OPEN_COUNT_AT: usize = 24;
const FLAGS_AT: usize = 28;
const DEVICE_AT: usize = 40;
const NAME_AT: usize = 48;
const UUID_AT: usize = 176;

/// The kernel copies and clears the whole buffer of a list, so it starts small. The largest holds about 20,000 names.
const LIST_BYTES_MIN: usize = 16 << 10;
const LIST_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub struct DeviceMapper {
    control: fs::File,
}

fn number_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

impl DeviceMapper {
    pub fn open() -> io::Result<Self> {
        let control = fs::File::options().read(true).write(true).open(CONTROL);
        let control =
            control.map_err(|error| io::Error::new(error.kind(), format!("cannot open {CONTROL}: {error}")))?;
        let create =
            || fs::create_dir_all(NODES).and_then(|()| fs::set_permissions(NODES, fs::Permissions::from_mode(0o755)));
        create().map_err(|error| io::Error::new(error.kind(), format!("cannot create {NODES}: {error}")))?;
        for entry in fs::read_dir(FORMER_NODES).into_iter().flatten() {
            let entry = entry?;
            make_node(&entry.file_name().to_string_lossy(), entry.metadata()?.rdev())?;
        }
        remove_former_directory();
        Ok(Self { control })
    }

    /// Returns the buffer as the kernel has filled it. The service has checked the name's length.
    fn call(&self, command: u32, name: &str, flags: u32, targets: u32, data: &[u8]) -> io::Result<Vec<u8>> {
        let size = u32::try_from(HEADER_BYTES + data.len()).map_err(io::Error::other)?;
        let cookie = if [RESUME, REMOVE].contains(&command) { NO_UDEV_RULES } else { 0 };
        let fields = [4, 0, 0, size, HEADER_BYTES as u32, targets, 0, flags, cookie];
        let mut buffer: Vec<u8> = fields.into_iter().flat_map(u32::to_ne_bytes).collect();
        buffer.resize(NAME_AT, 0);
        buffer.extend(name.bytes());
        buffer.resize(UUID_AT, 0);
        if command == CREATE {
            buffer.extend(format!("SDM-{name}").bytes());
        }
        buffer.resize(HEADER_BYTES, 0);
        buffer.extend(data);
        let request = libc::_IOWR::<[u8; HEADER_BYTES]>(0xFD, command);
        // SAFETY: the descriptor is open, and the kernel accesses at most `size` bytes, which is the buffer's length.
        match unsafe { libc::ioctl(self.control.as_raw_fd(), request, buffer.as_mut_ptr()) } {
            0 => Ok(buffer),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// `None` if the device does not exist.
    fn call_if_present(&self, command: u32, name: &str) -> io::Result<Option<Vec<u8>>> {
        match self.call(command, name, 0, 0, &[]) {
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            result => result.map(Some),
        }
    }
}

fn make_node(name: &str, device: u64) -> io::Result<()> {
    let node = Path::new(NODES).join(name);
    if !fs::symlink_metadata(&node).is_ok_and(|found| found.rdev() == device) {
        _ = fs::remove_file(&node);
        rustix::fs::mknodat(rustix::fs::CWD, &node, FileType::BlockDevice, Mode::empty(), device)?;
    }
    fs::set_permissions(node, fs::Permissions::from_mode(0o660))
}

/// This fails unless the path is an empty directory.
fn remove_former_directory() {
    _ = fs::remove_dir(FORMER_NODES);
}

/// The `struct dm_target_spec` of each segment, with its parameters.
fn encode(table: &Table) -> io::Result<(u32, Vec<u8>)> {
    let mut targets = Vec::new();
    for segment in &table.segments {
        let device = fs::metadata(&segment.lun)?.rdev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        targets.push((segment.bytes, "linear", format!("{major}:{minor} {}", segment.offset / SECTOR_BYTES)));
    }
    targets.extend((table.error_bytes > 0).then(|| (table.error_bytes, "error", String::new())));
    let (mut data, mut start) = (Vec::new(), 0_u64);
    for (bytes, kind, parameters) in &targets {
        let (at, length) = (data.len(), (40 + parameters.len() + 1).next_multiple_of(8));
        data.extend([start, bytes / SECTOR_BYTES].into_iter().flat_map(u64::to_ne_bytes));
        data.extend([0, length as u32].into_iter().flat_map(u32::to_ne_bytes).chain(kind.bytes()));
        data.resize(at + 40, 0);
        data.extend(parameters.bytes());
        data.resize(at + length, 0);
        start = start.saturating_add(bytes / SECTOR_BYTES);
    }
    Ok((targets.len() as u32, data))
}

/// Repeats a call with larger buffers until its reply fits.
fn with_room(call: impl Fn(&[u8]) -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
    let mut bytes = LIST_BYTES_MIN;
    while bytes <= LIST_BYTES_MAX {
        let reply = call(&vec![0; bytes])?;
        if number_at(&reply, FLAGS_AT) & BUFFER_FULL == 0 {
            return Ok(reply);
        }
        bytes *= 4;
    }
    Err(io::Error::other("the host has too many devices"))
}

impl Backend for DeviceMapper {
    fn load(&self, name: &str, table: &Table) -> io::Result<()> {
        let (targets, data) = encode(table)?;
        let status = self.call_if_present(STATUS, name)?.map_or_else(|| self.call(CREATE, name, 0, 0, &[]), Ok)?;
        self.call(LOAD_TABLE, name, if table.writable { 0 } else { READ_ONLY }, targets, &data)?;
        // The resume also suspends, so a mapper that is killed never leaves the device suspended.
        self.call(RESUME, name, SKIP_LOCKFS, 0, &[])?;
        make_node(name, status[DEVICE_AT..].first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.call_if_present(REMOVE, name)?;
        for directory in [NODES, FORMER_NODES] {
            _ = fs::remove_file(Path::new(directory).join(name));
        }
        remove_former_directory();
        Ok(())
    }

    fn list(&self, prefix: &str) -> io::Result<Vec<Device>> {
        let reply = with_room(|buffer| self.call(LIST_DEVICES, "", 0, 0, buffer))?;
        // Each `struct dm_name_list` has a device number, the distance to the next one, and a name.
        let next = |at: &usize| Some(number_at(&reply, at + 8) as usize).filter(|step| *step > 0).map(|step| at + step);
        let mut devices = Vec::new();
        for at in std::iter::successors(Some(HEADER_BYTES), next) {
            let name =
                reply.get(at + 12..).and_then(|rest| std::ffi::CStr::from_bytes_until_nul(rest).ok()?.to_str().ok());
            if let Some(name) = name.filter(|name| name.starts_with(prefix))
                && let Some(status) = self.call_if_present(STATUS, name)?
            {
                devices.push(Device { name: name.to_owned(), is_open: number_at(&status, OPEN_COUNT_AT) > 0 });
            }
        }
        Ok(devices)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_gets_the_room_that_it_needs() {
        let given = |needed: usize| {
            let reply = with_room(|buffer| {
                let (mut reply, flags) = (buffer.to_vec(), if buffer.len() < needed { BUFFER_FULL } else { 0 });
                reply[FLAGS_AT..][..4].copy_from_slice(&flags.to_ne_bytes());
                Ok(reply)
            });
            reply.ok().map(|reply| reply.len())
        };
        let needs = [1, LIST_BYTES_MAX, LIST_BYTES_MAX + 1];
        assert_eq!(needs.map(given), [Some(LIST_BYTES_MIN), Some(LIST_BYTES_MAX), None]);
    }
}
