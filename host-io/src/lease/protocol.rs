//! The messages of sanlock's socket protocol: C structures in the host's byte order, and lists of `key=value` text.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use uuid::Uuid;

const MAGIC: u32 = 0x0428_2010;
/// The upper half is the major version.
const PROTOCOL: u32 = 1;

pub(super) const HEADER_BYTES: usize = 32;
const NAME_BYTES: usize = 48;
const PATH_BYTES: usize = 1024;
const LOCKSPACE_BYTES: usize = 1104;
const RESOURCE_BYTES: usize = 128;
const DISK_BYTES: usize = PATH_BYTES + 16;
const HOST_BYTES: usize = 32;
const STATE_BYTES: usize = 80;
pub(super) const OPTIONS_BYTES: usize = 56;

/// The types of state records.
pub(super) const DAEMON_STATE: u32 = 1;
pub(super) const LOCKSPACE_STATE: u32 = 3;
pub(super) const RESOURCE_STATE: u32 = 4;

/// The flag of a host whose record the daemon has not seen change.
const HOST_UNKNOWN: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    Register = 1,
    AddLockspace = 2,
    RemoveLockspace = 3,
    Status = 5,
    Acquire = 7,
    Release = 8,
    HostStatus = 15,
    GetHosts = 23,
    ReadOwners = 24,
    Version = 28,
}

/// The flags of commands.
pub(super) mod flag {
    pub const REMOVE_IN_BACKGROUND: u32 = 1;
    pub const REMOVE_IF_UNUSED: u32 = 2;
    pub const ACQUIRE_WITHOUT_WAITING: u32 = 8;
    pub const RELEASE_ALL: u32 = 1;
}

/// sanlock's own error numbers. It also returns `errno` values.
pub(super) mod code {
    pub const IO_TIMEOUT: i32 = 202;
    pub const WATCHDOG: i32 = 203;
    /// The record has a wrong magic number, version, sector size, name or checksum.
    pub const INVALID_RECORD: std::ops::RangeInclusive<i32> = 223..=230;
    pub const HOST_ID_TOO_HIGH: i32 = 231;
    pub const OWNER_ALIVE: i32 = 243;
    /// Another host won the ballot.
    pub const OWNED: i32 = 244;
    pub const OWNED_BY_OTHER: i32 = 245;
    pub const OWNER_SILENT: i32 = 247;
    pub const HOST_ID_BUSY: i32 = 262;
}

pub(super) fn request(command: Command, flags: u32, data: [u32; 2], body: &[u8]) -> Vec<u8> {
    let header = [MAGIC, PROTOCOL, command as u32, flags, (HEADER_BYTES + body.len()) as u32, 0, data[0], data[1]];
    header.iter().flat_map(|word| word.to_ne_bytes()).chain(body.iter().copied()).collect()
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(|rest| rest.first_chunk().copied()).unwrap_or([0; N])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(field(bytes, at))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

/// The header of a reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reply {
    /// 0 for success, else a positive error number.
    pub error: i32,
    /// Not set for lists of state records, which end with the connection.
    pub body_bytes: usize,
    pub is_compatible: bool,
}

impl Reply {
    pub(super) fn decode(header: &[u8; HEADER_BYTES]) -> io::Result<Self> {
        if u32_at(header, 0) != MAGIC {
            return Err(invalid("the reply is not a sanlock message"));
        }
        Ok(Self {
            error: i32::from_ne_bytes(field(header, 24)).min(0).saturating_neg(),
            body_bytes: (u32_at(header, 16) as usize).saturating_sub(HEADER_BYTES),
            is_compatible: u32_at(header, 4) >> 16 == PROTOCOL >> 16,
        })
    }
}

fn padded(bytes: &[u8], length: usize) -> Vec<u8> {
    bytes.iter().copied().chain(std::iter::repeat(0)).take(length).collect()
}

/// `None` if the path is too long.
fn disk(path: &Path, offset: u64) -> Option<Vec<u8>> {
    let path = Some(path.as_os_str().as_bytes()).filter(|path| path.len() < PATH_BYTES)?;
    Some([padded(path, PATH_BYTES), padded(&offset.to_ne_bytes(), 16)].concat())
}

/// A lockspace, for the commands that need only its name.
pub(super) fn lockspace_name(domain: Uuid) -> Vec<u8> {
    padded(domain.to_string().as_bytes(), LOCKSPACE_BYTES)
}

pub(super) fn lockspace(domain: Uuid, host_id: u32, file: &Path, offset: u64) -> Option<Vec<u8>> {
    let name = padded(domain.to_string().as_bytes(), NAME_BYTES);
    Some([name, padded(&u64::from(host_id).to_ne_bytes(), 16), disk(file, offset)?].concat())
}

/// An exclusive lease on one file or LUN. As for a lockspace, the daemon reads the sector size from the record.
pub(super) fn resource(domain: Uuid, name: &str, file: &Path, offset: u64) -> Option<Vec<u8>> {
    let lockspace = padded(domain.to_string().as_bytes(), NAME_BYTES);
    let name = padded(name.as_bytes(), RESOURCE_BYTES - NAME_BYTES - 4);
    Some([lockspace, name, 1_u32.to_ne_bytes().to_vec(), disk(file, offset)?].concat())
}

fn host_id(host: &[u8]) -> u32 {
    u32::try_from(u64::from_ne_bytes(field(host, 0))).unwrap_or(0)
}

/// The first owner in the reply to `ReadOwners`.
pub(super) fn owner(body: &[u8]) -> Option<u32> {
    body.get(RESOURCE_BYTES..RESOURCE_BYTES + HOST_BYTES).map(host_id)
}

/// The hosts in the reply to `GetHosts` that the daemon has not seen renewing.
pub(super) fn unknown_hosts(body: &[u8]) -> Vec<u32> {
    body.chunks(HOST_BYTES).filter(|host| u32_at(host, 28) & 0xf == HOST_UNKNOWN).map(host_id).collect()
}

/// One record of the reply to `Status` or `HostStatus`.
#[derive(Debug, Clone)]
pub(super) struct State {
    pub kind: u32,
    pub name: String,
    /// Of a host, or of this host in a lockspace.
    pub host_id: u32,
    values: String,
}

impl State {
    pub(super) fn decode_all(mut body: &[u8]) -> io::Result<Vec<Self>> {
        let mut states = Vec::new();
        while !body.is_empty() {
            let mut take = |bytes: usize| body.split_off(..bytes).ok_or_else(|| invalid("the reply is incomplete"));
            let head = take(STATE_BYTES)?;
            let values = text(take(u32_at(head, 72) as usize)?);
            let kind = u32_at(head, 0);
            let name = text(&field::<NAME_BYTES>(head, 24));
            let mut id = u32_at(head, 8);
            if kind == LOCKSPACE_STATE {
                take(LOCKSPACE_BYTES)?;
                id = host_id(&field::<8>(head, 16));
            } else if kind == RESOURCE_STATE {
                let disks = u32_at(take(RESOURCE_BYTES)?, RESOURCE_BYTES - 4);
                take(disks as usize * DISK_BYTES)?;
            }
            states.push(Self { kind, name, host_id: id, values });
        }
        Ok(states)
    }

    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.values.split(' ').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
    }

    /// The limit keeps multiples of the timeout from overflowing.
    pub(super) fn io_timeout_s(&self) -> io::Result<u64> {
        u32::try_from(self.number("io_timeout")?)
            .map(u64::from)
            .map_err(|_| invalid("the reply has an impossible I/O timeout"))
    }

    /// A missing number is an error, because a default could make a live host look dead.
    pub(super) fn number(&self, key: &str) -> io::Result<u64> {
        let number = self.value(key).and_then(|value| value.parse().ok());
        number.ok_or_else(|| invalid(&format!("the reply has no number for {key}")))
    }
}
