//! A block device whose reads take as long as those of a network's storage. It needs root.
//!
//! It is a loop device over a FUSE file, which a thread of the test serves. Leave its I/O to child processes where you
//! can: a test that is killed while it waits for that thread never exits.

use crate::LoopDevice;
use crate::loop_mapper::file_attributes;
use crate::loop_mapper::refresh_size;
use crate::loop_mapper::run;
use crate::loop_mapper::text;
use fuser::Errno;
use fuser::FileHandle;
use fuser::FopenFlags;
use fuser::INodeNo;
use fuser::LockOwner;
use fuser::OpenFlags;
use fuser::Request;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Serves an image, one request at a time. The thread ends when the device is detached.
pub fn slow_device(image: &Path, read_delay: Duration) -> io::Result<LoopDevice> {
    let file = File::options().read(true).write(true).open(image)?;
    let bytes = file.metadata()?.len();
    let mount_point = image.with_extension("slow");
    File::create_new(&mount_point)?;
    let session = fuser::Session::new(SlowFile { file, bytes, read_delay }, &mount_point, &fuser::Config::default())?;
    std::thread::spawn(move || session.run());
    refresh_size(&rustix::fs::open(&mount_point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    let device = LoopDevice::attach(&mount_point);
    // Otherwise older kernels read each page of a request on its own.
    run("losetup", &["--direct-io=on", &device.path]);
    run("umount", &["--lazy", text(&mount_point)]);
    Ok(device)
}

/// A file system whose root is the file.
struct SlowFile {
    file: File,
    bytes: u64,
    read_delay: Duration,
}

impl fuser::Filesystem for SlowFile {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: fuser::ReplyAttr) {
        reply.attr(&Duration::ZERO, &file_attributes(ino, self.bytes));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: fuser::ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: fuser::ReplyData,
    ) {
        std::thread::sleep(self.read_delay);
        let mut data = vec![0; size as usize];
        match self.file.read_exact_at(&mut data, offset) {
            Ok(()) => reply.data(&data),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: fuser::WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: fuser::ReplyWrite,
    ) {
        match self.file.write_all_at(data, offset) {
            Ok(()) => reply.written(data.len() as u32),
            Err(_) => reply.error(Errno::EIO),
        }
    }
}
