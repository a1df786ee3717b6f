//! Answers the mapper's requests. It touches only sdm's devices, and maps only LUNs that the caller owns.

use super::Device;
use super::KeyAction;
use super::Request;
use super::Table;
use super::protocol::LunRequest;
use crate::programs::LvmCaller;
use rustix::event::PollFd;
use rustix::event::PollFlags;
use rustix::event::Timespec;
use rustix::net::RecvAncillaryBuffer;
use rustix::net::RecvAncillaryMessage;
use rustix::net::RecvFlags;
use sdm_proto::block::LunFault;
use sdm_proto::block::LunFaultKind;
use sdm_proto::order::ExpectedKeys;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::io::IoSliceMut;
use std::io::Read;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::mpsc;
use std::time::Duration;

/// Enough for the longest text of a volume group.
const REQUEST_BYTES_MAX: u64 = 256 << 20;
const TRANSFER_WAIT: Duration = Duration::from_secs(5);

/// A check of keys is part of a domain's probe, which may take 6 s.
const CHECK_WAIT: Duration = Duration::from_secs(2);

/// The kernel's limit for a name is 127 bytes, and that for the UUID, which repeats the name, is little more.
const NAME_BYTES_MAX: usize = 120;

/// Creates and removes the devices.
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

#[derive(Deserialize)]
#[serde(untagged)]
enum AnyRequest {
    Devices(Request),
    Luns(LunRequest),
}

/// A device's last table, behind the lock that orders the requests for its name.
type Slot = Arc<Mutex<Option<Table>>>;

pub struct Service {
    backend: Box<dyn Backend>,
    /// The last table of each device. Each has its own lock, because a load hangs with its LUN.
    tables: Mutex<BTreeMap<String, Slot>>,
    /// The keys whose check is running.
    checked_keys: Arc<Mutex<BTreeSet<u64>>>,
}

impl Service {
    #[must_use]
    pub fn new(backend: Box<dyn Backend>) -> Self {
        Self { backend, tables: Mutex::default(), checked_keys: Arc::default() }
    }

    /// Serves each connection on a thread of its own, until accepting fails.
    pub fn serve(self: Arc<Self>, listener: UnixListener) -> io::Result<()> {
        loop {
            let service = Arc::clone(&self);
            let (stream, _) = listener.accept()?;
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
        let (bytes, descriptor) = receive(&stream)?;
        let answer = || -> io::Result<Value> {
            Ok(match serde_json::from_slice(&bytes)? {
                AnyRequest::Devices(mut request) => {
                    let _luns = pin_luns_of(&mut request, user)?;
                    serde_json::to_value(self.answer(&request)?)?
                }
                AnyRequest::Luns(LunRequest::CheckKeys { mut luns, expected }) => {
                    let pinned = pin_luns(luns.iter_mut().collect(), user)?;
                    serde_json::to_value(self.check_keys(luns, pinned, expected)?)?
                }
                AnyRequest::Luns(LunRequest::RunLvm(mut call)) => {
                    let _luns = pin_luns(call.devices.iter_mut().collect(), user)?;
                    let lock = descriptor.ok_or_else(|| io::Error::other("the request lacks the caller's lock"))?;
                    let lock = || lock.try_clone().map(Stdio::from);
                    serde_json::to_value(call.run(&LvmCaller { lock: &lock, has_ended: &|| is_closed(&stream) }))?
                }
            })
        };
        let reply = answer().map_err(|error| error.to_string());
        stream.write_all(&serde_json::to_vec(&reply)?)
    }

    /// Returns the first LUN with each kind of fault. A path that has just failed holds a command until its transport gives
    /// up, so a thread of its own sends the commands, and no second check with the same key starts meanwhile.
    fn check_keys(&self, luns: Vec<String>, pinned: Vec<File>, expected: ExpectedKeys) -> io::Result<Vec<LunFault>> {
        let hung = || io::Error::other("a path does not answer");
        let running = Arc::clone(&self.checked_keys);
        let key = expected.own;
        let is_only_check = running.lock().unwrap_or_else(PoisonError::into_inner).insert(key);
        if !is_only_check {
            return Err(hung());
        }
        let (sender, result) = mpsc::channel();
        std::thread::spawn(move || {
            let faults = find_key_faults(&luns, &expected);
            drop(pinned);
            running.lock().unwrap_or_else(PoisonError::into_inner).remove(&key);
            _ = sender.send(faults);
        });
        result.recv_timeout(CHECK_WAIT).map_err(|_| hung())
    }

    pub fn answer(&self, request: &Request) -> io::Result<Vec<Device>> {
        let (Request::Load { name, .. }
        | Request::Remove { name }
        | Request::List { prefix: name }
        | Request::ChangeKeys { prefix: name, .. }) = request;
        require_own_name(name)?;
        match request {
            Request::List { prefix } => return self.backend.list(prefix),
            Request::ChangeKeys { prefix, luns, key, action } => {
                let slot = self.slot(prefix);
                let _turn = slot.lock().unwrap_or_else(PoisonError::into_inner);
                for lun in luns {
                    self.backend.change_keys(lun, *key, action)?;
                }
            }
            Request::Remove { name } => {
                self.backend.remove(name)?;
                self.tables().remove(name);
            }
            Request::Load { name, table } => self.load(name, table)?,
        }
        Ok(Vec::new())
    }

    fn load(&self, name: &str, table: &Table) -> io::Result<()> {
        let slot = self.slot(name);
        let mut last = slot.lock().unwrap_or_else(PoisonError::into_inner);
        // QEMU would read zeros where it has written, so a late load must not undo an extension.
        let is_shorter = last.as_ref().is_some_and(|last| is_shortened(last, table));
        let is_late = is_shorter && self.backend.list(name)?.iter().any(|device| device.name == name && device.is_open);
        if !is_late {
            self.backend.load(name, table)?;
            *last = Some(table.clone());
        }
        Ok(())
    }

    fn tables(&self) -> MutexGuard<'_, BTreeMap<String, Slot>> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn slot(&self, name: &str) -> Slot {
        Arc::clone(self.tables().entry(name.to_owned()).or_default())
    }
}

fn require_own_name(name: &str) -> io::Result<()> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    let is_own = name.starts_with("sdm-") && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_plain);
    if !is_own {
        return Err(io::Error::other(format!("{name:?} is not the name of a device of sdm")));
    }
    Ok(())
}

fn find_key_faults(luns: &[String], expected: &ExpectedKeys) -> Vec<LunFault> {
    let mut faults = Vec::<LunFault>::new();
    for (lun, path) in (0..=u8::MAX).zip(luns) {
        let fault = super::reservations::check_keys(path, expected).unwrap_or(Some(LunFaultKind::KeysUnreadable));
        if let Some(kind) = fault
            && faults.iter().all(|known| known.kind != kind)
        {
            faults.push(LunFault { kind, lun });
        }
    }
    faults
}

/// Reads a request, and the descriptor that came with its first byte.
fn receive(stream: &UnixStream) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut bytes = vec![0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    stream.take(REQUEST_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok((bytes, descriptor))
}

/// Whether the caller has closed both directions, as it does when it dies.
fn is_closed(stream: &UnixStream) -> bool {
    let mut polled = [PollFd::new(stream, PollFlags::empty())];
    rustix::event::poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(PollFlags::HUP)
}

fn is_shortened(old: &Table, new: &Table) -> bool {
    let bytes = |table: &Table| table.segments.iter().map(|segment| segment.bytes).fold(0, u64::saturating_add);
    old.writable && new.writable && bytes(new) < bytes(old)
}

fn pin_luns_of(request: &mut Request, user: u32) -> io::Result<Vec<File>> {
    match request {
        Request::Load { table, .. } => {
            pin_luns(table.segments.iter_mut().map(|segment| &mut segment.lun).collect(), user)
        }
        Request::ChangeKeys { luns, .. } => pin_luns(luns.iter_mut().collect(), user),
        Request::Remove { .. } | Request::List { .. } => Ok(Vec::new()),
    }
}

/// Replaces each LUN's path by that of an open descriptor, so that the device which is used is the one that was
/// checked. Otherwise the worker could read and write any device of the host.
fn pin_luns(luns: Vec<&mut String>, user: u32) -> io::Result<Vec<File>> {
    if luns.is_empty() {
        return Err(io::Error::other("the request names no LUN"));
    }
    let mut files = BTreeMap::new();
    for lun in luns {
        if !files.contains_key(lun) {
            let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
            let file = File::from(rustix::fs::open(&*lun, flags, rustix::fs::Mode::empty())?);
            let found = file.metadata()?;
            if !found.file_type().is_block_device() {
                return Err(io::Error::other(format!("the LUN {lun} is no block device, so no guest can use it")));
            }
            let is_root_or_owner = user == 0 || user == found.uid();
            if !is_root_or_owner {
                return Err(io::Error::other(format!("the LUN {lun} does not belong to the worker's user {user}")));
            }
            files.insert(lun.clone(), file);
        }
        *lun = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&files[lun]));
    }
    Ok(files.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_that_cannot_be_read_is_a_fault() {
        let expected = ExpectedKeys { own: 1, all: [1].into() };
        let faults = find_key_faults(&["/dev/null".to_owned()], &expected);
        assert_eq!(faults, [LunFault { kind: LunFaultKind::KeysUnreadable, lun: 0 }]);
    }
}
