//! Answers the mapper's requests. It touches only sdm's devices, and maps only LUNs that the caller owns.

use super::Device;
use super::KeyAction;
use super::Request;
use super::Table;
use super::protocol::Reply;
use std::collections::BTreeMap;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

/// Enough for a table with the most runs.
const REQUEST_BYTES_MAX: u64 = 4 << 20;
const TRANSFER_WAIT: Duration = Duration::from_secs(5);

/// The kernel's limit for a name is 127 bytes, and that for the UUID, which repeats the name, is little more.
const NAME_BYTES_MAX: usize = 120;

/// What makes the devices.
pub trait Backend: Send + Sync {
    /// Creates the device and its node in [`super::NODES`], or replaces its table.
    fn load(&self, name: &str, table: &Table) -> io::Result<()>;
    /// Fails with `ResourceBusy` while the device is open.
    fn remove(&self, name: &str) -> io::Result<()>;
    fn list(&self, prefix: &str) -> io::Result<Vec<Device>>;

    fn change_keys(&self, lun: &str, key: u64, action: &KeyAction) -> io::Result<()> {
        super::reservations::change_keys(lun, key, action)
    }
}

pub struct Service {
    backend: Box<dyn Backend>,
    /// The last table of each device. Each has its own lock, because a load hangs with its LUN.
    tables: Mutex<BTreeMap<String, Arc<Mutex<Option<Table>>>>>,
}

impl Service {
    #[must_use]
    pub fn new(backend: Box<dyn Backend>) -> Self {
        Self { backend, tables: Mutex::default() }
    }

    /// Serves each connection on a thread of its own, until accepting fails.
    pub fn serve(self: Arc<Self>, listener: UnixListener) -> io::Result<()> {
        loop {
            let (service, (stream, _)) = (Arc::clone(&self), listener.accept()?);
            std::thread::Builder::new().spawn(move || {
                if let Err(error) = service.converse(stream) {
                    tracing::warn!(%error, "cannot answer a worker");
                }
            })?;
        }
    }

    fn converse(&self, mut stream: UnixStream) -> io::Result<()> {
        let user = rustix::net::sockopt::socket_peercred(&stream)?.uid.as_raw();
        stream.set_read_timeout(Some(TRANSFER_WAIT))?;
        let mut bytes = Vec::new();
        (&mut stream).take(REQUEST_BYTES_MAX).read_to_end(&mut bytes)?;
        let answer = || {
            let mut request = serde_json::from_slice(&bytes)?;
            let _luns = pin_luns(&mut request, user)?;
            self.answer(&request)
        };
        let reply: Reply = answer().map_err(|error| error.to_string());
        stream.write_all(&serde_json::to_vec(&reply)?)
    }

    pub fn answer(&self, request: &Request) -> io::Result<Vec<Device>> {
        let (Request::Load { name, .. }
        | Request::Remove { name }
        | Request::List { prefix: name }
        | Request::ChangeKeys { prefix: name, .. }) = request;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
        if !name.starts_with("sdm-") || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_plain) {
            return Err(io::Error::other(format!("{name:?} is not the name of a device of sdm")));
        }
        let tables = || self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        match request {
            Request::List { prefix } => return self.backend.list(prefix),
            Request::ChangeKeys { prefix, luns, key, action } => {
                let slot = Arc::clone(tables().entry(prefix.clone()).or_default());
                let _turn = slot.lock().unwrap_or_else(PoisonError::into_inner);
                luns.iter().try_for_each(|lun| self.backend.change_keys(lun, *key, action))?;
            }
            Request::Remove { name } => {
                self.backend.remove(name)?;
                tables().remove(name);
            }
            Request::Load { name, table } => {
                let slot = Arc::clone(tables().entry(name.clone()).or_default());
                let mut last = slot.lock().unwrap_or_else(PoisonError::into_inner);
                // QEMU would read zeros where it has written, so a late load must not undo an extension.
                let is_late = last.as_ref().is_some_and(|last| is_shortened(last, table))
                    && self.backend.list(name)?.iter().any(|device| device.name == *name && device.is_open);
                if !is_late {
                    self.backend.load(name, table)?;
                    *last = Some(table.clone());
                }
            }
        }
        Ok(Vec::new())
    }
}

fn is_shortened(old: &Table, new: &Table) -> bool {
    let bytes = |table: &Table| table.segments.iter().map(|segment| segment.bytes).fold(0, u64::saturating_add);
    old.writable && new.writable && bytes(new) < bytes(old)
}

/// Replaces each LUN's path by that of an open descriptor, so that the device which is mapped is the one that was
/// checked. Otherwise the worker could read and write any device of the host.
fn pin_luns(request: &mut Request, user: u32) -> io::Result<Vec<std::fs::File>> {
    let luns: Vec<&mut String> = match request {
        Request::Load { table, .. } => table.segments.iter_mut().map(|segment| &mut segment.lun).collect(),
        Request::ChangeKeys { luns, .. } => luns.iter_mut().collect(),
        Request::Remove { .. } | Request::List { .. } => return Ok(Vec::new()),
    };
    if luns.is_empty() {
        return Err(io::Error::other("a table needs a segment on a LUN"));
    }
    let mut files = BTreeMap::new();
    for lun in luns {
        if !files.contains_key(lun) {
            let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
            let file = std::fs::File::from(rustix::fs::open(&*lun, flags, rustix::fs::Mode::empty())?);
            let found = file.metadata()?;
            if !found.file_type().is_block_device() {
                return Err(io::Error::other(format!("the LUN {lun} is no block device, so no guest can use it")));
            }
            if ![0, found.uid()].contains(&user) {
                return Err(io::Error::other(format!("the LUN {lun} does not belong to the worker's user {user}")));
            }
            files.insert(lun.clone(), file);
        }
        *lun = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&files[lun]));
    }
    Ok(files.into_values().collect())
}
