//! Stands in for a host's `sdm mapper`, so that real guests need no device-mapper. It needs root.
//!
//! Each device is a loop device over a FUSE file that follows the table. Only child processes use such a file, because a
//! killed test that waited for its own FUSE thread would never exit.

use fuser::Errno;
use fuser::FileAttr;
use fuser::FileHandle;
use fuser::FopenFlags;
use fuser::INodeNo;
use fuser::LockOwner;
use fuser::OpenFlags;
use fuser::Request;
use rustix::fs::FileType;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use sdm_host_io::mapper::Backend;
use sdm_host_io::mapper::Device;
use sdm_host_io::mapper::NODES;
use sdm_host_io::mapper::SOCKET;
use sdm_host_io::mapper::Service;
use sdm_host_io::mapper::Table;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::time::Duration;
use std::time::UNIX_EPOCH;

/// The service and the devices of one boot of a host.
pub struct LoopMapper {
    backend: LoopBackend,
    socket: PathBuf,
    listener: Mutex<Option<UnixListener>>,
}

impl LoopMapper {
    /// `root` is the host's root directory.
    pub fn create(root: &Path, scratch: &Path) -> Self {
        let [socket, nodes] = [SOCKET, NODES].map(|path| root.join(path.trim_start_matches('/')));
        for directory in [socket.parent().expect("it has a directory"), &nodes] {
            std::fs::create_dir_all(directory).expect("the directory is created");
        }
        let backend = LoopBackend { devices: Arc::default(), nodes, scratch: scratch.to_owned() };
        let mapper = Self { backend, socket, listener: Mutex::default() };
        mapper.start();
        mapper
    }

    pub fn start(&self) {
        let listener = UnixListener::bind(&self.socket).expect("the mapper listens");
        *self.listener.lock().expect("no thread panicked") = Some(listener.try_clone().expect("it is duplicated"));
        let service = Arc::new(Service::new(Box::new(self.backend.clone())));
        std::thread::spawn(move || service.serve(listener));
    }

    /// The devices keep working.
    pub fn stop(&self) {
        if let Some(listener) = self.listener.lock().expect("no thread panicked").take() {
            _ = std::fs::remove_file(&self.socket);
            _ = rustix::net::shutdown(&listener, rustix::net::Shutdown::Both);
        }
    }

    /// The tables of all devices, by name.
    pub fn tables(&self) -> BTreeMap<String, Table> {
        self.backend.devices().iter().map(|(name, device)| (name.clone(), device.table())).collect()
    }
}

impl Drop for LoopMapper {
    fn drop(&mut self) {
        self.stop();
        self.backend.devices().clear();
    }
}

#[derive(Clone)]
struct LoopBackend {
    devices: Arc<Mutex<BTreeMap<String, MappedDevice>>>,
    nodes: PathBuf,
    scratch: PathBuf,
}

impl LoopBackend {
    fn devices(&self) -> MutexGuard<'_, BTreeMap<String, MappedDevice>> {
        self.devices.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Backend for LoopBackend {
    fn load(&self, name: &str, table: &Table) -> io::Result<()> {
        let mut devices = self.devices();
        if let Some(mapped) = devices.get(name) {
            return mapped.reload(table);
        }
        let mapped = MappedDevice::create(&self.scratch, table)?;
        mapped.device.make_node(&self.nodes.join(name))?;
        devices.insert(name.to_owned(), mapped);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut devices = self.devices();
        let Some(mapped) = devices.get(name) else { return Ok(()) };
        if open_devices().contains(&mapped.device.number) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        std::fs::remove_file(self.nodes.join(name))?;
        devices.remove(name);
        Ok(())
    }

    fn list(&self, prefix: &str) -> io::Result<Vec<Device>> {
        let (devices, open) = (self.devices(), open_devices());
        let listed = devices.iter().filter(|(name, _)| name.starts_with(prefix));
        Ok(listed
            .map(|(name, mapped)| Device { name: name.clone(), is_open: open.contains(&mapped.device.number) })
            .collect())
    }
}

/// The numbers of the devices that a process has opened through the node of any host.
fn open_devices() -> BTreeSet<u64> {
    let entries = |directory: PathBuf| directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let descriptors = entries("/proc".into()).flat_map(|process| entries(process.join("fd")));
    let nodes = descriptors.filter(|descriptor| descriptor.read_link().is_ok_and(|path| path.starts_with(NODES)));
    nodes.filter_map(|descriptor| Some(descriptor.metadata().ok()?.rdev())).collect()
}

/// The kernel detaches it when its last user closes it, so it does not outlive a killed test.
pub struct LoopDevice {
    pub path: String,
    number: u64,
    _open: File,
}

impl LoopDevice {
    pub fn attach(file: &Path) -> Self {
        let path = run("losetup", &["--find", "--show", text(file)]).trim().to_owned();
        let open = File::open(&path);
        run("losetup", &["--detach", &path]);
        let open = open.expect("the loop device opens");
        Self { path, number: open.metadata().expect("it has a number").rdev(), _open: open }
    }

    pub fn make_node(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::mknodat(rustix::fs::CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, self.number)?)
    }
}

/// A loop device over a FUSE file. A table that is not writable fails writes, but the device does not announce that.
struct MappedDevice {
    device: LoopDevice,
    map: Arc<Mutex<Map>>,
    file: OwnedFd,
}

impl MappedDevice {
    /// Briefly mounts the file in `directory`. Its thread ends when the loop device is detached.
    fn create(directory: &Path, table: &Table) -> io::Result<Self> {
        let map = Arc::new(Mutex::new(Map::open(table)?));
        let mount_point = tempfile::NamedTempFile::new_in(directory)?.into_temp_path();
        let session = fuser::Session::new(MappedFile(Arc::clone(&map)), &mount_point, &fuser::Config::default())?;
        std::thread::spawn(move || session.run());
        let file = rustix::fs::open(&*mount_point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        refresh_size(&file);
        let device = LoopDevice::attach(&mount_point);
        run("umount", &["--lazy", text(&mount_point)]);
        Ok(Self { device, map, file })
    }

    fn reload(&self, table: &Table) -> io::Result<()> {
        *self.map.lock().expect("no thread panicked") = Map::open(table)?;
        refresh_size(&self.file);
        run("losetup", &["--set-capacity", &self.device.path]);
        Ok(())
    }

    fn table(&self) -> Table {
        self.map.lock().expect("no thread panicked").table.clone()
    }
}

/// Older kernels give a loop device the size that the file had at its last `stat`.
pub(crate) fn refresh_size(file: &OwnedFd) {
    run("stat", &["--dereference", &format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())]);
}

struct Map {
    table: Table,
    /// The file behind each segment's LUN. The LUN's own page cache would miss the direct I/O of workers.
    files: Vec<File>,
}

impl Map {
    fn open(table: &Table) -> io::Result<Self> {
        let open = |lun: &str| {
            let number = std::fs::metadata(lun)?.rdev();
            let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
            let backing = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/loop/backing_file"))?;
            File::options().read(true).write(true).open(backing.trim_end())
        };
        let files = table.segments.iter().map(|segment| open(&segment.lun)).collect::<io::Result<_>>()?;
        Ok(Self { table: table.clone(), files })
    }

    /// Calls `action` for each segment's part of a request, with its offset in the LUN and its range in the request.
    fn transfer(
        &self,
        offset: u64,
        length: usize,
        mut action: impl FnMut(&File, u64, Range<usize>) -> io::Result<()>,
    ) -> Result<(), Errno> {
        let (end, mut start) = (offset + length as u64, 0);
        for (segment, file) in self.table.segments.iter().zip(&self.files) {
            let (from, to) = (offset.max(start), end.min(start + segment.bytes));
            if from < to {
                let range = (from - offset) as usize..(to - offset) as usize;
                action(file, segment.offset + from - start, range).map_err(|_| Errno::EIO)?;
            }
            start += segment.bytes;
        }
        if end <= start { Ok(()) } else { Err(Errno::EIO) }
    }
}

/// A file system whose root is the file.
struct MappedFile(Arc<Mutex<Map>>);

impl fuser::Filesystem for MappedFile {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: fuser::ReplyAttr) {
        let table = &self.0.lock().expect("no thread panicked").table;
        let bytes = table.segments.iter().map(|segment| segment.bytes).sum::<u64>() + table.error_bytes;
        reply.attr(&Duration::ZERO, &file_attributes(ino, bytes));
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
        let (map, mut data) = (self.0.lock().expect("no thread panicked"), vec![0; size as usize]);
        match map.transfer(offset, data.len(), |file, at, range| file.read_exact_at(&mut data[range], at)) {
            Ok(()) => reply.data(&data),
            Err(error) => reply.error(error),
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
        let map = self.0.lock().expect("no thread panicked");
        if !map.table.writable {
            return reply.error(Errno::EPERM);
        }
        match map.transfer(offset, data.len(), |file, at, range| file.write_all_at(&data[range], at)) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }
}

pub(crate) fn file_attributes(ino: INodeNo, bytes: u64) -> FileAttr {
    FileAttr {
        ino,
        size: bytes,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: fuser::FileType::RegularFile,
        perm: 0o600,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        flags: 0,
        blksize: 512,
    }
}

#[track_caller]
pub(crate) fn run(tool: &str, arguments: &[&str]) -> String {
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let output = std::process::Command::new(tool).args(arguments).env("PATH", path).output().expect("the tool starts");
    assert!(output.status.success(), "{tool} {arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}
