//! Writes an export to standard output, which cannot be rewound.

use rustix::io::Errno;
use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::io::IsTerminal;
use std::io::Write;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

/// The largest pipe that Linux grants by default. With the usual 64 KiB, both ends wake up 16 times as often.
const PIPE_BYTES: usize = 1 << 20;

/// Standard output, until the first attempt takes it.
#[derive(Clone, Debug)]
pub struct TargetStdout(Arc<Mutex<Option<File>>>);

impl TargetStdout {
    pub(super) fn open() -> Result<Self, Error> {
        if io::stdout().is_terminal() {
            let message = "standard output is a terminal, and an image is binary data";
            return Err(Refusal::new(Class::Invalid, Reason::OutputIsTerminal, message)
                .hint("redirect the output to a pipe or a file, or specify a FILE")
                .into());
        }
        // A descriptor of its own avoids the line buffer of `io::stdout`.
        let file = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(cannot_write)?);
        _ = rustix::pipe::fcntl_setpipe_size(&file, PIPE_BYTES);
        Ok(Self(Arc::new(Mutex::new(Some(file)))))
    }

    pub(super) fn take(&self) -> Result<StdoutSink, Error> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take().map(StdoutSink).ok_or_else(|| {
            let message = "the stream from the worker broke, and standard output cannot be rewound to start again";
            Refusal::new(Class::Aborted, Reason::ExportInterrupted, message).hint("discard the output").into()
        })
    }
}

pub struct StdoutSink(File);

impl StdoutSink {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.write_all(bytes).map_err(cannot_write)
    }

    /// Makes the output durable if it is a file or a device.
    pub(super) fn sync(&self) -> Result<(), Error> {
        match rustix::fs::fsync(&self.0) {
            Ok(()) | Err(Errno::INVAL | Errno::ROFS | Errno::NOTSUP) => Ok(()),
            Err(errno) => Err(cannot_write(errno.into())),
        }
    }
}

fn cannot_write(error: io::Error) -> Error {
    let message = format!("standard output cannot be written: {error}");
    let refusal = match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
            Refusal::new(Class::Aborted, Reason::PipeClosed, "standard output was closed before the end of the image")
                .hint("check why the program that reads it has exited")
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            Refusal::new(Class::Exhausted, Reason::NoSpace, message).hint("free space there, or redirect it elsewhere")
        }
        _ => Refusal::new(Class::Precondition, Reason::FileNotWritable, message).hint("check where it is redirected"),
    };
    refusal.into()
}
