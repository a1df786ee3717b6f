//! Opens a regular file or a block device for an import, and keeps writers out of it.

use super::io_error;
use super::known_image::HEAD_BYTES;
use super::reader_of;
use crate::output::Printer;
use crate::transfer::image_locks::in_use;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::SourceFile;
use sdm_client::transfer::cannot_read;
use sdm_host_io::driver;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::io::Seek;
use std::os::fd::AsFd;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

/// An open file. Its locks last until all clones and readers are dropped.
#[derive(Clone)]
pub struct LocalFile {
    pub path: PathBuf,
    pub size: u64,
    /// `None` for a block device.
    pub regular: Option<Arc<SourceFile>>,
    file: Arc<File>,
}

impl LocalFile {
    /// Opens a file and takes QEMU's locks of a reader that allows no writer. With `force_share`, only warns of writers.
    pub fn open(path: &Path, force_share: bool, printer: Printer) -> Result<Self, Error> {
        let opened = match std::fs::metadata(path).map(|found| found.file_type()) {
            Ok(kind) if kind.is_block_device() => Self::device(path, force_share)?,
            Ok(kind) if kind.is_fifo() => {
                let message = format!("{} is a FIFO, not a regular file", path.display());
                let hint = "pipe the image to standard input: COMMAND | sdm disk import - --name NAME --domain DOMAIN";
                return Err(Refusal::new(Class::Invalid, Reason::NotAFile, message).hint(hint).into());
            }
            _ => Self::unlocked(path)?,
        };
        let file = opened.file.as_fd();
        let name = path.display();
        if force_share {
            if driver::has_writer(file).unwrap_or(false) {
                let holders = driver::holders_text(file);
                let what = format!("{name} is in use by {holders}: the copy may be inconsistent or lack recent writes");
                let hint = "the hash verifies only that the disk equals the bytes that were read; \
                            for a consistent copy, stop the writer and import the file again";
                printer.warn(&what, hint);
            }
        } else if let Err(error) = driver::lock_against_writers(file) {
            if driver::is_lock_conflict(&error) {
                let hint = "stop the virtual machine or program that writes the file, then import it again; \
                            --force-share imports it now, but the copy may be inconsistent";
                return Err(in_use(path, file, hint));
            }
            let what = format!("{name} cannot be locked, so it is unknown whether a QEMU is writing it: {error}");
            printer.warn(&what, "make sure that no virtual machine uses the file");
        }
        Ok(opened)
    }

    /// Opens a regular file without locking it.
    pub fn unlocked(path: &Path) -> Result<Self, Error> {
        let source = SourceFile::open(path)?;
        let file = source.as_fd().try_clone_to_owned().map_err(|error| cannot_read(path, &error))?;
        let size = source.size();
        let regular = Some(Arc::new(source));
        Ok(Self { path: path.to_owned(), size, regular, file: Arc::new(file.into()) })
    }

    fn device(path: &Path, force_share: bool) -> Result<Self, Error> {
        // O_EXCL fails if the device or one of its partitions is mounted, and prevents that while it is open.
        let exclusive = if force_share { OFlags::empty() } else { OFlags::EXCL };
        let mut file = match rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC | exclusive, Mode::empty()) {
            Ok(file) => File::from(file),
            Err(rustix::io::Errno::BUSY) => {
                let message = format!("{} is mounted or otherwise in use", path.display());
                let hint = "unmount it; --force-share imports it now, but the copy may be inconsistent";
                return Err(Refusal::new(Class::Precondition, Reason::VolumeInUse, message).hint(hint).into());
            }
            Err(error) => return Err(cannot_read(path, &error.into())),
        };
        let size = file.seek(io::SeekFrom::End(0)).map_err(|error| cannot_read(path, &error))?;
        Ok(Self { path: path.to_owned(), size, regular: None, file: Arc::new(file) })
    }

    /// Returns a reader that starts at the first byte.
    pub fn reader(&self) -> Reader {
        let own = self.clone();
        let mut position = 0;
        reader_of(move |buffer| match own.file.read_at(buffer, position)? {
            0 => own.check_unchanged().map(|()| 0).map_err(io_error),
            read => {
                position += read as u64;
                Ok(read)
            }
        })
    }

    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    /// Fails if a regular file has changed since it was opened.
    pub fn check_unchanged(&self) -> Result<(), Error> {
        self.regular.as_deref().map_or(Ok(()), SourceFile::check_unchanged)
    }

    /// Reads up to `length` bytes at `offset`.
    pub fn bytes_at(&self, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; length.min(usize::try_from(self.size.saturating_sub(offset)).unwrap_or(length))];
        self.file.read_exact_at(&mut bytes, offset).map_err(|error| cannot_read(&self.path, &error))?;
        Ok(bytes)
    }

    /// Reads the last sector, where a VHD has its footer.
    pub fn tail(&self) -> Result<Vec<u8>, Error> {
        self.bytes_at(self.size.saturating_sub(HEAD_BYTES as u64), HEAD_BYTES)
    }

    pub fn descriptor_path(&self) -> String {
        descriptor_path(&self.file)
    }
}

/// Returns a path by which a child process opens exactly this file, even if it has no name.
pub fn descriptor_path(file: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
}
