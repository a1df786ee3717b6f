//! The mapper's socket. A caller sends one request as JSON and closes its side; the mapper replies and closes.

use serde::Deserialize;
use serde::Serialize;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::unix::net::UnixStream;

pub const SOCKET: &str = "/run/sdm-mapper/mapper.sock";

/// The directory of the device nodes.
pub const NODES: &str = "/dev/sdm";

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

pub(super) type Reply = Result<Vec<Device>, String>;

/// Blocks until the mapper replies. A load waits for as long as the LUN hangs.
pub fn ask(request: &Request) -> io::Result<Vec<Device>> {
    let exchange = || -> io::Result<Reply> {
        let mut stream = UnixStream::connect(SOCKET)?;
        stream.write_all(&serde_json::to_vec(request)?)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply)?;
        Ok(serde_json::from_slice(&reply)?)
    };
    let reply = exchange();
    // A host on which the mapper has never run must be able to let go of a disk.
    if reply.is_err() && matches!(request, Request::List { .. }) && matches!(std::fs::exists(NODES), Ok(false)) {
        return Ok(Vec::new());
    }
    let reply = reply.map_err(|error| io::Error::other(format!("the mapper does not answer at {SOCKET}: {error}")))?;
    reply.map_err(io::Error::other)
}
