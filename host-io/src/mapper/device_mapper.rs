//! Creates, lists and removes devices with the ioctls of <linux/dm-ioctl.h>.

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

/// The major version of the kernel's interface. The minor version and the patch level are sent as 0.
const INTERFACE_VERSION: u32 = 4;

// The size of `struct dm_ioctl`, and the offsets of its fields.
const HEADER_BYTES: usize = 312;
const VERSION_AT: usize = 0;
const DATA_SIZE_AT: usize = 12;
const DATA_START_AT: usize = 16;
const TARGET_COUNT_AT: usize = 20;
const OPEN_COUNT_AT: usize = 24;
const FLAGS_AT: usize = 28;
/// The field `event_nr`, which carries the cookie for udev.
const COOKIE_AT: usize = 32;
const DEVICE_AT: usize = 40;
const NAME_AT: usize = 48;
const UUID_AT: usize = 176;

/// The size of `struct dm_target_spec`.
const TARGET_SPEC_BYTES: usize = 40;

// The offsets in `struct dm_name_list` of the distance to the next entry, and of the name.
const ENTRY_NEXT_AT: usize = 8;
const ENTRY_NAME_AT: usize = 12;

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

fn set_number_at(bytes: &mut [u8], at: usize, number: u32) {
    bytes[at..at + 4].copy_from_slice(&number.to_ne_bytes());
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
        let mut buffer = vec![0_u8; NAME_AT];
        set_number_at(&mut buffer, VERSION_AT, INTERFACE_VERSION);
        set_number_at(&mut buffer, DATA_SIZE_AT, size);
        set_number_at(&mut buffer, DATA_START_AT, HEADER_BYTES as u32);
        set_number_at(&mut buffer, TARGET_COUNT_AT, targets);
        set_number_at(&mut buffer, FLAGS_AT, flags);
        set_number_at(&mut buffer, COOKIE_AT, cookie);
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

/// One line of a device's table.
struct Target {
    bytes: u64,
    kind: &'static str,
    parameters: String,
}

/// Returns the number of targets, and the `struct dm_target_spec` of each, followed by its parameters.
fn encode(table: &Table) -> io::Result<(u32, Vec<u8>)> {
    let mut targets = Vec::new();
    for segment in &table.segments {
        let device = fs::metadata(&segment.lun)?.rdev();
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let parameters = format!("{major}:{minor} {}", segment.offset / SECTOR_BYTES);
        targets.push(Target { bytes: segment.bytes, kind: "linear", parameters });
    }
    if table.error_bytes > 0 {
        targets.push(Target { bytes: table.error_bytes, kind: "error", parameters: String::new() });
    }
    let mut data = Vec::<u8>::new();
    let mut start_sector = 0_u64;
    for target in &targets {
        let at = data.len();
        let sectors = target.bytes / SECTOR_BYTES;
        let status = 0_u32;
        // The parameters end with a zero byte, and the next target is aligned to 8 bytes.
        let distance_to_next = (TARGET_SPEC_BYTES + target.parameters.len() + 1).next_multiple_of(8);
        data.extend(start_sector.to_ne_bytes());
        data.extend(sectors.to_ne_bytes());
        data.extend(status.to_ne_bytes());
        data.extend((distance_to_next as u32).to_ne_bytes());
        data.extend(target.kind.bytes());
        data.resize(at + TARGET_SPEC_BYTES, 0);
        data.extend(target.parameters.bytes());
        data.resize(at + distance_to_next, 0);
        start_sector = start_sector.saturating_add(sectors);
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
        let status = match self.call_if_present(STATUS, name)? {
            Some(status) => status,
            None => self.call(CREATE, name, 0, 0, &[])?,
        };
        self.call(LOAD_TABLE, name, if table.writable { 0 } else { READ_ONLY }, targets, &data)?;
        // The resume also suspends, so a mapper that is killed never leaves the device suspended.
        self.call(RESUME, name, SKIP_LOCKFS, 0, &[])?;
        let device = status[DEVICE_AT..].first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes));
        make_node(name, device)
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
        let mut devices = Vec::new();
        let mut at = HEADER_BYTES;
        loop {
            let name = reply
                .get(at + ENTRY_NAME_AT..)
                .and_then(|rest| std::ffi::CStr::from_bytes_until_nul(rest).ok()?.to_str().ok());
            if let Some(name) = name.filter(|name| name.starts_with(prefix))
                && let Some(status) = self.call_if_present(STATUS, name)?
            {
                devices.push(Device { name: name.to_owned(), is_open: number_at(&status, OPEN_COUNT_AT) > 0 });
            }
            let distance_to_next = number_at(&reply, at + ENTRY_NEXT_AT) as usize;
            if distance_to_next == 0 {
                return Ok(devices);
            }
            at += distance_to_next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_gets_the_room_that_it_needs() {
        let given = |needed: usize| {
            let reply = with_room(|buffer| {
                let mut reply = buffer.to_vec();
                let flags = if buffer.len() < needed { BUFFER_FULL } else { 0 };
                reply[FLAGS_AT..][..4].copy_from_slice(&flags.to_ne_bytes());
                Ok(reply)
            });
            reply.ok().map(|reply| reply.len())
        };
        let needs = [1, LIST_BYTES_MAX, LIST_BYTES_MAX + 1];
        assert_eq!(needs.map(given), [Some(LIST_BYTES_MIN), Some(LIST_BYTES_MAX), None]);
    }
}
