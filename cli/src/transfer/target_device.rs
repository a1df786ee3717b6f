//! Writes an export to a block device, in place. Holes are zeroed, and the bytes after the image are left alone.

use super::direct_writer::BLOCK_BYTES;
use super::direct_writer::DirectWriter;
use super::image_locks::in_use;
use super::image_locks::require_no_lun;
use rustix::fs::FallocateFlags;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use rustix::io::Errno;
use sdm_client::Error;
use sdm_client::transfer::ImageSink;
use sdm_host_io::driver::is_open_as_image;
use sdm_host_io::driver::lock_against_writers;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::io::Seek;
use std::os::fd::AsFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::sync::OwnedMutexGuard;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A block device that this command has opened exclusively, so nothing can mount it meanwhile.
#[derive(Clone, Debug)]
pub struct TargetDevice {
    path: PathBuf,
    bytes: u64,
    /// Locked by the attempt that is writing.
    file: Arc<Mutex<Arc<File>>>,
}

impl TargetDevice {
    pub(super) fn open(path: &Path, overwrite: bool) -> Result<Self, Error> {
        if !overwrite {
            let message = format!("{} is a block device, and the export would destroy its content", path.display());
            return Err(Refusal::new(Class::Conflict, Reason::FileExists, message)
                .hint("specify another FILE, or pass --overwrite")
                .into());
        }
        let mut file = match rustix::fs::open(path, OFlags::RDWR | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::BUSY) => {
                let message = format!("{} is in use: it or a partition is mounted, or otherwise held", path.display());
                let hint = format!(
                    "unmount it, or stop the swap, RAID, LVM or program that uses it (lsblk {})",
                    path.display()
                );
                return Err(Refusal::new(Class::Precondition, Reason::VolumeInUse, message).hint(hint).into());
            }
            opened => File::from(opened.map_err(|errno| cannot_write(path, &errno.into()))?),
        };
        require_no_lun(path, file.as_fd())?;
        // QEMU does not open a device exclusively. The lock keeps it from starting during the export.
        _ = lock_against_writers(file.as_fd());
        if is_open_as_image(file.as_fd()).unwrap_or(false) {
            let hint = "stop the virtual machine or program that has the device open, or specify another FILE";
            return Err(in_use(path, file.as_fd(), hint));
        }
        let bytes = file.seek(io::SeekFrom::End(0)).map_err(|error| cannot_write(path, &error))?;
        Ok(Self { path: path.to_owned(), bytes, file: Arc::new(Mutex::new(Arc::new(file))) })
    }

    /// Starts to write an image of `size` bytes, once the previous attempt has stopped writing. Blocks.
    pub(super) fn create(&self, size: u64) -> Result<DeviceSink, Error> {
        if size > self.bytes {
            let path = self.path.display();
            let bytes = self.bytes;
            let message = format!("{path} has {bytes} bytes, but the image needs {size} bytes");
            return Err(Refusal::new(Class::Exhausted, Reason::NoSpace, message).hint("use a larger device").into());
        }
        let file = Arc::clone(&self.file).blocking_lock_owned();
        let writer = DirectWriter::new(Arc::clone(&file), size);
        Ok(DeviceSink { writer, file, path: self.path.clone(), size, position: 0 })
    }
}

pub struct DeviceSink {
    // Declared first, so that its writes end before the lock is released.
    writer: DirectWriter,
    file: OwnedMutexGuard<Arc<File>>,
    path: PathBuf,
    size: u64,
    /// Everything below is written or zeroed. The writer also zeroes the rest of the block.
    position: u64,
}

impl ImageSink for DeviceSink {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.position = offset + bytes.len() as u64;
        self.writer.write_at(offset, bytes).map_err(|error| cannot_write(&self.path, &error))
    }

    fn zero_until(&mut self, end: u64) -> Result<(), Error> {
        let start = self.position.next_multiple_of(BLOCK);
        let end = end - end % BLOCK;
        if start >= end {
            return Ok(());
        }
        self.position = end;
        let zero = |mode| rustix::fs::fallocate(&**self.file, mode | FallocateFlags::KEEP_SIZE, start, end - start);
        // Both guarantee zeros, unlike a discard. The first frees thin storage, and the second works on every device.
        let zeroed = zero(FallocateFlags::PUNCH_HOLE).or_else(|_| zero(FallocateFlags::ZERO_RANGE));
        zeroed.map_err(|errno| cannot_write(&self.path, &errno.into()))
    }

    fn sync(&mut self) -> Result<(), Error> {
        // The image may end with a part of a block that is a hole.
        let start = self.position.max(self.size - self.size % BLOCK);
        self.write_at(start, &[0; BLOCK_BYTES][..(self.size - start) as usize])?;
        self.writer.finish().map_err(|error| cannot_write(&self.path, &error))
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> Error {
    let (class, hint) = match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            (Class::Denied, "check the device's owner and mode, and that it is not read-only (lsblk)")
        }
        _ => (Class::Precondition, "check the device and the kernel's log (dmesg)"),
    };
    let message = format!("{} cannot be written: {error}", path.display());
    Refusal::new(class, Reason::FileNotWritable, message).hint(hint).into()
}
