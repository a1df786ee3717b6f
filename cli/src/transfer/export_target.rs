//! Chooses between a file, a block device and standard output for an export, and compresses on the way.

use super::PartFiles;
use super::compressor::Compression;
use super::compressor::Compressor;
use super::target_device::DeviceSink;
use super::target_device::TargetDevice;
use super::target_file::PartFile;
use super::target_file::TargetPath;
use super::target_stdout::StdoutSink;
use super::target_stdout::TargetStdout;
use sdm_client::Error;
use sdm_client::transfer::ImageSink;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;

static ZEROS: [u8; 256 << 10] = [0; 256 << 10];

/// The validated destination of an export.
#[derive(Clone, Debug)]
pub enum ExportTarget {
    File(TargetPath),
    Device(TargetDevice),
    Stdout(TargetStdout),
}

pub fn is_stdout(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Follows links, such as those of LVM and /dev/disk.
pub fn is_block_device(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

impl ExportTarget {
    /// Checks what can be checked before a worker waits for this client.
    pub fn open(
        path: &Path,
        overwrite: bool,
        compression: Option<Compression>,
        request_id: &str,
        parts: &Arc<PartFiles>,
    ) -> Result<Self, Error> {
        if is_stdout(path) {
            TargetStdout::open().map(Self::Stdout)
        } else if !is_block_device(path) {
            TargetPath::new(path, overwrite, request_id, parts).map(Self::File)
        } else if compression.is_none() {
            TargetDevice::open(path, overwrite).map(Self::Device)
        } else {
            let message = format!("{} is a block device, which cannot take a compressed image", path.display());
            Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("omit --compress").into())
        }
    }

    /// Creates the sink of one attempt, for an image of `size` bytes. Blocks.
    pub fn create(&self, size: u64, compression: Option<Compression>) -> Result<ExportSink, Error> {
        let compressor = compression.map(Compressor::new).transpose().map_err(cannot_compress)?;
        let output = match self {
            Self::File(path) => Output::File(path.create(if compressor.is_some() { 0 } else { size })?),
            Self::Device(device) => Output::Device(device.create(size)?),
            Self::Stdout(stdout) => Output::Stdout(stdout.take()?),
        };
        Ok(ExportSink { output, compressor, position: 0, written: 0 })
    }
}

enum Output {
    File(PartFile),
    Device(DeviceSink),
    Stdout(StdoutSink),
}

pub struct ExportSink {
    output: Output,
    compressor: Option<Compressor>,
    /// The end of the last data in the image.
    position: u64,
    /// The end of the last data in the output.
    written: u64,
}

impl ExportSink {
    /// The length of a compressed output.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Gives a file its name. Blocks.
    pub fn publish(self) -> Result<(), Error> {
        match self.output {
            Output::File(part) => part.publish(),
            Output::Device(_) | Output::Stdout(_) => Ok(()),
        }
    }

    fn put(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.written = offset + bytes.len() as u64;
        match &mut self.output {
            Output::File(part) => part.write_at(offset, bytes),
            Output::Device(device) => device.write_at(offset, bytes),
            Output::Stdout(stdout) => stdout.write(bytes),
        }
    }
}

impl ImageSink for ExportSink {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.position = offset + bytes.len() as u64;
        let Some(compressor) = &mut self.compressor else { return self.put(offset, bytes) };
        let compressed = compressor.compress(bytes).map_err(cannot_compress)?;
        self.put(self.written, &compressed)
    }

    fn zero_until(&mut self, end: u64) -> Result<(), Error> {
        match &mut self.output {
            Output::Device(device) => return device.zero_until(end),
            Output::File(_) if self.compressor.is_none() => return Ok(()),
            Output::File(_) | Output::Stdout(_) => {}
        }
        while self.position < end {
            let length = (end - self.position).min(ZEROS.len() as u64);
            self.write_at(self.position, &ZEROS[..length as usize])?;
        }
        Ok(())
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        match &self.output {
            Output::File(part) if self.compressor.is_none() => part.file(),
            Output::File(_) | Output::Device(_) | Output::Stdout(_) => None,
        }
    }

    fn sync(&mut self) -> Result<(), Error> {
        if let Some(compressor) = self.compressor.take() {
            self.put(self.written, &compressor.finish().map_err(cannot_compress)?)?;
        }
        match &mut self.output {
            Output::File(part) => part.sync(),
            Output::Device(device) => device.sync(),
            Output::Stdout(stdout) => stdout.sync(),
        }
    }
}

fn cannot_compress(error: io::Error) -> Error {
    Error::local(Class::Internal, Reason::TransferFailed, format!("the image cannot be compressed: {error}"))
}
