//! Implements `Lun` with one `O_DIRECT` descriptor of a block device or a plain file.

use super::data_runs::next_run;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::fd::AsRawFd;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::fs::FallocateFlags;
use rustix::fs::FileType;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sdm_proto::runtime::sync_check::check_file_system;

use super::DIRECT_ALIGNMENT;
use super::EntryKind;
use super::Lun;
use super::LunAccess;
use super::LunProperties;
use super::StorageError;
use super::StorageErrorKind;
use super::block_device;
use super::block_device::BlockDevice;
use super::block_device::file_wwid;
use super::check_lun_range;
use super::file;
use super::file::IO_THREADS;
use super::file::kind_of;
use super::holders_text;
use super::is_open_as_image;
use super::ownership::Denial;
use crate::programs::program;

/// The size limit of a temporary buffer.
const COPY_BYTES: usize = 1 << 20;

/// udev claims a device for a moment after a writer has closed it.
const CLAIM_TRIES: u32 = 10;
const CLAIM_INTERVAL: Duration = Duration::from_millis(50);

const ALIGNMENT: u64 = DIRECT_ALIGNMENT as u64;

#[derive(Debug)]
pub(super) struct LunHandle {
    path: String,
    file: OwnedFd,
    access: LunAccess,
    /// `None` for a plain file.
    device: Option<BlockDevice>,
    bytes: u64,
    wwid: String,
}

impl LunHandle {
    pub fn open(path: &Path, access: LunAccess) -> Result<Self, StorageError> {
        let name = path.display().to_string();
        // Opening anything else could block or have side effects.
        let found =
            call("storage.open", &name, || rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()))?;
        let stat = call("storage.stat", &name, || rustix::fs::fstat(&found))?;
        let is_device = FileType::from_raw_mode(stat.st_mode) == FileType::BlockDevice;
        if !is_device && kind_of(&stat) != EntryKind::File {
            return Err(StorageError::of_kind("open", name, StorageErrorKind::UnexpectedEntry(kind_of(&stat))));
        }
        let flags = if access == LunAccess::Read { OFlags::RDONLY } else { OFlags::RDWR };
        let file = match reopen(&found, &name, flags | OFlags::DIRECT) {
            // A file system without direct I/O, such as tmpfs, is not shared with other hosts.
            Err(error) if !is_device && has_errno(&error, &[Errno::INVAL]) => reopen(&found, &name, flags),
            opened => opened,
        };
        let file = file.map_err(|error| explain_denial(error, is_device))?;
        let bytes = call("storage.seek", &name, || rustix::fs::seek(&file, SeekFrom::End(0)))?;
        let device = is_device.then(|| BlockDevice::new(stat.st_rdev));
        let wwid = device.as_ref().map_or_else(|| file_wwid(stat.st_ino, 0), |device| device.wwid(file.as_fd()));
        Ok(Self { path: name, file, access, device, bytes: bytes - bytes % ALIGNMENT, wwid })
    }

    /// A plain file may have been truncated since it was opened, and a write would extend it again.
    fn check_write(&self, offset: u64, bytes: u64) -> Result<(), StorageError> {
        check_lun_range(self, "write", offset, bytes)?;
        if self.device.is_none() {
            let size = call("storage.stat", &self.path, || rustix::fs::fstat(&self.file))?.st_size;
            if u64::try_from(size).unwrap_or(0) < offset + bytes {
                return Err(self.shrunk("write"));
            }
        }
        Ok(())
    }

    fn fallocate(&self, mode: FallocateFlags, range: &Range<u64>) -> Result<bool, StorageError> {
        if range.is_empty() {
            return Ok(true);
        }
        let length = range.end - range.start;
        self.check_write(range.start, length)?;
        let fallocate = || rustix::fs::fallocate(&self.file, mode | FallocateFlags::KEEP_SIZE, range.start, length);
        was_supported(call("storage.fallocate", &self.path, fallocate))
    }

    fn shrunk(&self, operation: &'static str) -> StorageError {
        let source = io::Error::other("the LUN has become smaller");
        StorageError { operation, entry: self.path.clone(), kind: StorageErrorKind::Io, source }
    }

    fn read_aligned(&self, mut buffer: &mut [u8], mut offset: u64) -> Result<(), StorageError> {
        while !buffer.is_empty() {
            let read = call("storage.read", &self.path, || rustix::io::pread(&self.file, &mut *buffer, offset))?;
            if read == 0 || read % DIRECT_ALIGNMENT != 0 {
                return Err(self.shrunk("read"));
            }
            buffer = &mut buffer[read..];
            offset += read as u64;
        }
        Ok(())
    }

    fn write_aligned(&self, mut bytes: &[u8], mut offset: u64) -> Result<(), StorageError> {
        while !bytes.is_empty() {
            let written = call("storage.write", &self.path, || rustix::io::pwrite(&self.file, bytes, offset))?;
            if written == 0 {
                return Err(self.shrunk("write"));
            }
            bytes = &bytes[written..];
            offset += written as u64;
        }
        Ok(())
    }
}

/// A LUN has a fixed size, so only the array behind it can lack space.
fn call<T>(
    site: &'static str,
    name: &str,
    system_call: impl FnMut() -> rustix::io::Result<T>,
) -> Result<T, StorageError> {
    file::call(site, name, system_call).map_err(|mut error| {
        if error.is(StorageErrorKind::NoSpace) {
            error.kind = StorageErrorKind::ArrayFull;
        }
        error
    })
}

/// False if the device or the file system does not have the call, or not for this range.
fn was_supported(result: Result<(), StorageError>) -> Result<bool, StorageError> {
    match result {
        Err(error) if has_errno(&error, &[Errno::OPNOTSUPP, Errno::NOSYS, Errno::INVAL]) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Opens the same file again, whatever its path leads to by now.
fn reopen(file: &OwnedFd, name: &str, flags: OFlags) -> Result<OwnedFd, StorageError> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    call("storage.open", name, || rustix::fs::open(&path, flags | OFlags::CLOEXEC, Mode::empty()))
}

fn has_errno(error: &StorageError, codes: &[Errno]) -> bool {
    error.source.raw_os_error().is_some_and(|code| codes.contains(&Errno::from_raw_os_error(code)))
}

fn explain_denial(error: StorageError, is_device: bool) -> StorageError {
    if !error.is(StorageErrorKind::AccessDenied) {
        return error;
    }
    let hint = if is_device {
        "give the worker's user and its service access to the device: sdm host prepare --lun DEVICE"
    } else {
        "give the worker's user read and write access to the file"
    };
    let message = format!("the worker's user (uid {}) may not open it", rustix::process::geteuid().as_raw());
    StorageError::denied("open", error.entry, Denial { message, hint: hint.to_owned() })
}

/// Returns `bytes` aligned zeros, which `memory` holds.
fn aligned_zeros(memory: &mut Vec<u8>, bytes: usize) -> &mut [u8] {
    *memory = vec![0; bytes + DIRECT_ALIGNMENT];
    let skew = memory.as_ptr().addr().wrapping_neg() % DIRECT_ALIGNMENT;
    &mut memory[skew..skew + bytes]
}

fn is_aligned(buffer: &[u8]) -> bool {
    buffer.as_ptr().addr().is_multiple_of(DIRECT_ALIGNMENT)
}

impl Lun for LunHandle {
    fn path(&self) -> &str {
        &self.path
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn wwid(&self) -> &str {
        &self.wwid
    }

    fn io_threads(&self) -> usize {
        IO_THREADS
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        check_lun_range(self, "read", offset, buffer.len() as u64)?;
        if is_aligned(buffer) {
            return self.read_aligned(buffer, offset);
        }
        let mut memory = Vec::new();
        let copy = aligned_zeros(&mut memory, buffer.len().min(COPY_BYTES));
        for (part, at) in buffer.chunks_mut(COPY_BYTES).zip((offset..).step_by(COPY_BYTES)) {
            self.read_aligned(&mut copy[..part.len()], at)?;
            part.copy_from_slice(&copy[..part.len()]);
        }
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        self.check_write(offset, bytes.len() as u64)?;
        if is_aligned(bytes) {
            return self.write_aligned(bytes, offset);
        }
        let mut memory = Vec::new();
        let copy = aligned_zeros(&mut memory, bytes.len().min(COPY_BYTES));
        for (part, at) in bytes.chunks(COPY_BYTES).zip((offset..).step_by(COPY_BYTES)) {
            copy[..part.len()].copy_from_slice(part);
            self.write_aligned(&copy[..part.len()], at)?;
        }
        Ok(())
    }

    fn zero(&self, range: Range<u64>) -> Result<(), StorageError> {
        // On a device, the first mode is BLKZEROOUT. Some file systems have only the second.
        for mode in [FallocateFlags::ZERO_RANGE, FallocateFlags::PUNCH_HOLE] {
            if self.fallocate(mode, &range)? {
                return Ok(());
            }
        }
        let mut memory = Vec::new();
        let zeros = aligned_zeros(&mut memory, COPY_BYTES);
        for at in range.clone().step_by(COPY_BYTES) {
            let part_bytes = (range.end - at).min(COPY_BYTES as u64) as usize;
            self.write_aligned(&zeros[..part_bytes], at)?;
        }
        Ok(())
    }

    /// On a device, Linux sends a command that writes zeros and may unmap them. It never sends a plain discard.
    fn zero_thinly(&self, range: Range<u64>) -> Result<(), StorageError> {
        match self.fallocate(FallocateFlags::PUNCH_HOLE, &range) {
            Ok(true) => Ok(()),
            Ok(false) => self.zero(range),
            // The target has rejected the command, although it announces it.
            Err(error) if has_errno(&error, &[Errno::REMOTEIO]) => self.zero(range),
            Err(error) => Err(error),
        }
    }

    fn discard(&self, range: Range<u64>) -> Result<bool, StorageError> {
        if self.device.is_none() {
            return self.fallocate(FallocateFlags::PUNCH_HOLE, &range);
        }
        let length = range.end - range.start;
        self.check_write(range.start, length)?;
        let discard = || block_device::discard(self.file.as_fd(), range.start, length);
        was_supported(call("storage.discard", &self.path, discard))
    }

    fn flush(&self) -> Result<(), StorageError> {
        call("storage.fsync", &self.path, || rustix::fs::fdatasync(&self.file))?;
        if self.device.is_none() && self.access == LunAccess::Write {
            check_file_system(&self.file).map_err(|error| StorageError::new("fsync", &self.path, error))?;
        }
        Ok(())
    }

    fn properties(&self) -> Result<LunProperties, StorageError> {
        if let Some(device) = &self.device {
            let sector_bytes = call("storage.stat", &self.path, || rustix::fs::ioctl_blksszget(&self.file))?;
            return Ok(LunProperties {
                is_device: true,
                is_read_only: device.is_read_only(),
                can_discard: device.can_discard(),
                sector_bytes,
            });
        }
        let mut memory = Vec::new();
        let sector = aligned_zeros(&mut memory, 512);
        let sector_bytes = match call("storage.read", &self.path, || rustix::io::pread(&self.file, &mut *sector, 512)) {
            Err(error) if has_errno(&error, &[Errno::INVAL]) => 4096,
            read => read.map(|_| 512)?,
        };
        Ok(LunProperties { is_device: false, is_read_only: false, can_discard: true, sector_bytes })
    }

    fn claim(&self) -> Result<Box<dyn Send + Sync>, StorageError> {
        let in_use = |user: &str| StorageError::in_use(&self.path, user);
        // A file system without locks has no lock holders.
        if is_open_as_image(self.file.as_fd()).unwrap_or(false) {
            return Err(in_use(&holders_text(self.file.as_fd())));
        }
        let Some(device) = &self.device else { return Ok(Box::new(())) };
        if let Some(user) = device.user() {
            return Err(in_use(&user));
        }
        for _ in 0..CLAIM_TRIES {
            match reopen(&self.file, &self.path, OFlags::RDONLY | OFlags::EXCL) {
                Err(error) if has_errno(&error, &[Errno::BUSY]) => std::thread::sleep(CLAIM_INTERVAL),
                opened => return Ok(Box::new(opened?)),
            }
        }
        Err(in_use("a mount, a swap area or a process that has opened it exclusively"))
    }

    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError> {
        if self.device.is_some() || offset >= self.bytes {
            return Ok(None);
        }
        let seek = |to| call("storage.seek", &self.path, || rustix::fs::seek(&self.file, to));
        let Some(run) = next_run(offset, seek, || Ok(self.bytes))? else { return Ok(None) };
        let end = run.end.next_multiple_of(ALIGNMENT).min(self.bytes);
        Ok(Some(run.start - run.start % ALIGNMENT..end).filter(|range| !range.is_empty()))
    }

    fn signature(&self) -> Option<String> {
        let arguments = ["--probe", "--match-tag", "TYPE", "--match-tag", "PTTYPE", "--output", "value", &self.path];
        let output = program::command(&program::find("blkid")?).args(arguments).output().ok()?;
        Some(String::from_utf8(output.stdout).ok()?.lines().next()?.to_owned())
    }
}
