//! A FUSE file system that passes each call on to another directory, after a delay. It has files and directories only.

use super::meter::Meter;
use fuser::Errno;
use fuser::FallocateFlags;
use fuser::FileAttr;
use fuser::FileHandle;
use fuser::FopenFlags;
use fuser::Generation;
use fuser::INodeNo;
use fuser::InitFlags;
use fuser::KernelConfig;
use fuser::LockOwner;
use fuser::Mode;
use fuser::OpenFlags;
use fuser::Owner;
use fuser::ReplyAttr;
use fuser::ReplyCreate;
use fuser::ReplyData;
use fuser::ReplyDirectory;
use fuser::ReplyEmpty;
use fuser::ReplyEntry;
use fuser::ReplyLseek;
use fuser::ReplyOpen;
use fuser::ReplyStatfs;
use fuser::ReplyWrite;
use fuser::Request;
use fuser::SecurityContext;
use fuser::SetAttr;
use fuser::Whence;
use rustix::fs::AtFlags;
use rustix::fs::SeekFrom;
use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::fs::Permissions;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::DirEntryExt;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

const OPENED: FopenFlags =
    FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES).union(FopenFlags::FOPEN_NOFLUSH);

thread_local! {
    /// Fresh memory for each read would cost more than the read.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Passthrough {
    /// Each entry that the kernel knows, by its inode in the source, with the number of its lookups.
    nodes: Mutex<HashMap<INodeNo, (Arc<File>, u64)>>,
    meter: Arc<Meter>,
    /// How long the kernel keeps names and attributes.
    cached: Duration,
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn answer(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

impl Passthrough {
    pub fn new(source: &Path, meter: Arc<Meter>, cached: Duration) -> io::Result<Self> {
        let nodes = HashMap::from([(INodeNo::ROOT, (Arc::new(File::open(source)?), 1))]);
        Ok(Self { nodes: Mutex::new(nodes), meter, cached })
    }

    fn file(&self, ino: INodeNo) -> Arc<File> {
        Arc::clone(&self.nodes.lock().expect("the nodes")[&ino].0)
    }

    fn path(&self, parent: INodeNo, name: &OsStr) -> PathBuf {
        path_of(&self.file(parent)).join(name)
    }

    fn look_up(&self, path: &Path) -> io::Result<FileAttr> {
        let file = File::options().read(true).write(!path.is_dir()).open(path)?;
        let attributes = FileAttr::try_from(&file.metadata()?)?;
        let mut nodes = self.nodes.lock().expect("the nodes");
        nodes.entry(attributes.ino).or_insert((Arc::new(file), 0)).1 += 1;
        Ok(attributes)
    }

    /// A server does not apply its own umask.
    fn look_up_new(&self, path: &Path, mode: u32) -> io::Result<FileAttr> {
        std::fs::set_permissions(path, Permissions::from_mode(mode))?;
        self.look_up(path)
    }

    fn answer_entry(&self, reply: ReplyEntry, result: io::Result<FileAttr>) {
        match result {
            Ok(attributes) => reply.entry(&self.cached, &attributes, Generation(0)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn answer_attributes(&self, reply: ReplyAttr, ino: INodeNo) {
        match self.file(ino).metadata().and_then(|metadata| FileAttr::try_from(&metadata)) {
            Ok(attributes) => reply.attr(&self.cached, &FileAttr { ino, ..attributes }),
            Err(error) => reply.error(error.into()),
        }
    }
}

impl fuser::Filesystem for Passthrough {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let added = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS | InitFlags::FUSE_ASYNC_DIO);
        added.map_err(|missing| io::Error::other(format!("the kernel lacks {missing:?}")))?;
        config.set_max_background(super::THREADS as u16).expect("a valid limit");
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.meter.delay_metadata("lookup", name);
        self.answer_entry(reply, self.look_up(&self.path(parent, name)));
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        let mut nodes = self.nodes.lock().expect("the nodes");
        let Some((_, left)) = nodes.get_mut(&ino) else { return };
        *left = left.saturating_sub(lookups);
        if *left == 0 {
            let node = nodes.remove(&ino);
            // Closing a large, deleted file takes long.
            drop(nodes);
            drop(node);
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        self.meter.delay_metadata("getattr", "".as_ref());
        self.answer_attributes(reply, ino);
    }

    fn setattr(&self, _: &Request, ino: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let SetAttr { mode, uid, gid, size, .. } = changes;
        self.meter.delay_metadata("setattr", "".as_ref());
        let file = self.file(ino);
        let change = || {
            if let Some(mode) = mode {
                file.set_permissions(Permissions::from_mode(mode.bits().into()))?;
            }
            if let Some(size) = size {
                file.set_len(size)?;
            }
            std::os::unix::fs::fchown(&*file, uid, gid)
        };
        match change() {
            Ok(()) => self.answer_attributes(reply, ino),
            Err(error) => reply.error(error.into()),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mode = mode.bits().into();
        self.meter.delay_metadata("mkdir", name);
        let path = self.path(parent, name);
        let created = std::fs::DirBuilder::new().mode(mode).create(&path);
        self.answer_entry(reply, created.and_then(|()| self.look_up_new(&path, mode)));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.meter.delay_metadata("unlink", name);
        answer(reply, std::fs::remove_file(self.path(parent, name)));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.meter.delay_metadata("rmdir", name);
        answer(reply, std::fs::remove_dir(self.path(parent, name)));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: fuser::RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        self.meter.delay_metadata("rename", name);
        let flags = rustix::fs::RenameFlags::from_bits_retain(flags.bits());
        let renamed = rustix::fs::renameat_with(self.file(parent), name, self.file(new_parent), new_name, flags);
        answer(reply, renamed.map_err(Into::into));
    }

    fn link(&self, _: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.meter.delay_metadata("link", name);
        let linked = rustix::fs::linkat(self.file(ino), "", self.file(parent), name, AtFlags::EMPTY_PATH);
        self.answer_entry(reply, linked.map_err(Into::into).and_then(|()| self.look_up(&self.path(parent, name))));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        self.meter.delay_metadata("open", "".as_ref());
        reply.opened(FileHandle(0), OPENED);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = mode.bits().into();
        self.meter.delay_metadata("create", name);
        let path = self.path(parent, name);
        let created = File::options().write(true).create_new(true).mode(mode).open(&path);
        match created.and_then(|_| self.look_up_new(&path, mode)) {
            Ok(attributes) => reply.created(&self.cached, &attributes, Generation(0), FileHandle(0), OPENED),
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.meter.delay_data(size.into());
        let size = size as usize;
        BUFFER.with_borrow_mut(|buffer| {
            if buffer.len() < size {
                *buffer = vec![0; size.next_power_of_two()];
            }
            match self.file(ino).read_at(&mut buffer[..size], offset) {
                Ok(read) => reply.data(&buffer[..read]),
                Err(error) => reply.error(error.into()),
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: fuser::WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.meter.delay_data(0);
        match self.file(ino).write_all_at(data, offset) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    /// A sync only takes its time, because no test cuts this store's power.
    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.meter.delay_metadata("fsync", "".as_ref());
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.meter.delay_metadata("fsyncdir", "".as_ref());
        reply.ok();
    }

    /// The position after an entry is its inode, so that a listing continues rightly after a deletion.
    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, position: u64, mut reply: ReplyDirectory) {
        self.meter.delay_metadata("readdir", "".as_ref());
        let mut entries: Vec<_> = match std::fs::read_dir(path_of(&self.file(ino))) {
            Ok(entries) => entries.flatten().filter(|entry| entry.ino() > position).collect(),
            Err(error) => return reply.error(error.into()),
        };
        entries.sort_by_key(DirEntryExt::ino);
        for entry in entries {
            let Some(kind) = entry.file_type().ok().and_then(fuser::FileType::from_std) else { continue };
            if reply.add(INodeNo(entry.ino()), entry.ino(), kind, entry.file_name()) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        self.meter.delay_metadata("statfs", "".as_ref());
        let Ok(found) = rustix::fs::fstatvfs(self.file(INodeNo::ROOT)) else { return reply.error(Errno::EIO) };
        let block = found.f_frsize as u32;
        reply.statfs(found.f_blocks, found.f_bfree, found.f_bavail, found.f_files, found.f_ffree, block, 255, block);
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mode = rustix::fs::FallocateFlags::from_bits_retain(mode.bits().cast_unsigned());
        // NFS 4.2 cannot do this either.
        if mode == rustix::fs::FallocateFlags::KEEP_SIZE {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.meter.delay_metadata("fallocate", "".as_ref());
        answer(reply, rustix::fs::fallocate(self.file(ino), mode, offset, length).map_err(Into::into));
    }

    fn lseek(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        self.meter.delay_metadata("lseek", "".as_ref());
        let to = match whence {
            Whence::Data => SeekFrom::Data(offset),
            Whence::Hole => SeekFrom::Hole(offset),
        };
        match rustix::fs::seek(self.file(ino), to) {
            Ok(found) => reply.offset(found),
            Err(error) => reply.error(io::Error::from(error).into()),
        }
    }
}
