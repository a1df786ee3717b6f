//! The mapper's socket. A caller sends one request as JSON and closes its side; the mapper replies and closes.

use crate::programs::LvmCall;
use crate::programs::LvmError;
use rustix::net::SendAncillaryBuffer;
use rustix::net::SendAncillaryMessage;
use rustix::net::SendFlags;
use sdm_proto::block::LunFault;
use sdm_proto::order::ExpectedKeys;
use serde::Deserialize;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::io::IoSlice;
use std::io::Read;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

pub const SOCKET: &str = "/run/sdm-mapper/mapper.sock";

/// The directory of the device nodes. No driver names a device like that.
pub const NODES: &str = "/dev/sdm-volumes";

/// The directory of release 0.3, which is also the kernel's name for the 13th SCSI disk. A VM that runs through the upgrade
/// has that path in its namespace and its AppArmor profile, so its nodes stay there until its devices are removed.
pub const FORMER_NODES: &str = "/dev/sdm";

/// Where this host's mapper creates nodes. It is of release 0.3 until it is restarted after an upgrade.
pub fn nodes_directory() -> &'static str {
    if !Path::new(NODES).is_dir() && Path::new(FORMER_NODES).is_dir() { FORMER_NODES } else { NODES }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Creates the device, or replaces its table after the I/O in flight.
    Load {
        name: String,
        table: Table,
    },
    /// Fails while the device is open.
    Remove {
        name: String,
    },
    List {
        prefix: String,
    },
    /// Changes the SCSI reservations of a domain's LUNs, one after the other. Requests with the same prefix take turns.
    ChangeKeys {
        prefix: String,
        luns: Vec<String>,
        key: u64,
        action: KeyAction,
    },
}

/// Requests that act only on LUNs, so that each has a reply of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LunRequest {
    /// The caller sends its standard output along, which `lvm` holds as a lock.
    RunLvm(LvmCall),
    /// Fails instead of waiting for a LUN that hangs.
    CheckKeys { luns: Vec<String>, expected: ExpectedKeys },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyAction {
    Register,
    /// Reserves the LUN, and then removes these keys and aborts their commands.
    Reserve {
        revoked: Vec<u64>,
    },
    Clear,
}

/// All sizes are multiples of 512.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub segments: Vec<Segment>,
    /// The length of a last segment in which all I/O fails.
    pub error_bytes: u64,
    pub writable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    pub lun: String,
    pub offset: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub name: String,
    pub is_open: bool,
}

/// Blocks until the mapper replies. A load waits for as long as the LUN hangs.
pub fn ask(request: &Request) -> io::Result<Vec<Device>> {
    let reply = exchange(request, &[]);
    // A host on which the mapper has never run must be able to release a disk.
    let is_failed_list = reply.is_err() && matches!(request, Request::List { .. });
    if is_failed_list && matches!(std::fs::exists(nodes_directory()), Ok(false)) {
        return Ok(Vec::new());
    }
    reply?.map_err(io::Error::other)
}

/// It asks for a list, which does not hang with a LUN.
pub fn is_running() -> bool {
    exchange::<Vec<Device>>(&Request::List { prefix: "sdm-none".to_owned() }, &[]).is_ok()
}

/// Compares the reservations of a domain's LUNs with what the cluster expects.
pub fn check_keys(luns: Vec<String>, expected: ExpectedKeys) -> io::Result<Vec<LunFault>> {
    exchange(&LunRequest::CheckKeys { luns, expected }, &[])?.map_err(io::Error::other)
}

/// Has the mapper run `lvm`, which it kills if this process ends first.
pub fn run_lvm(call: LvmCall) -> io::Result<Result<(), LvmError>> {
    exchange(&LunRequest::RunLvm(call), &[io::stdout().as_fd()])?.map_err(io::Error::other)
}

/// The outer error means that the mapper did not reply.
fn exchange<T: DeserializeOwned>(
    request: &impl Serialize,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<Result<T, String>> {
    let converse = || -> io::Result<Result<T, String>> {
        let mut stream = UnixStream::connect(SOCKET)?;
        let bytes = serde_json::to_vec(request)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(descriptors));
        }
        let sent = rustix::net::sendmsg(&stream, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)?;
        stream.write_all(&bytes[sent..])?;
        stream.shutdown(std::net::Shutdown::Write)?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply)?;
        Ok(serde_json::from_slice(&reply)?)
    };
    converse().map_err(|error| io::Error::other(format!("the mapper does not answer at {SOCKET}: {error}")))
}
