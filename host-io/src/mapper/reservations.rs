//! Changes and checks SCSI or NVMe reservations of the type "write exclusive, all registrants" with the ioctls of <linux/pr.h>.
//! They are sent to single paths of a LUN.

use super::KeyAction;
use super::nvme;
use super::paths::open_paths;
use super::scsi;
use super::scsi::TRIES;
use sdm_proto::block::LunFaultKind;
use sdm_proto::order::ExpectedKeys;
use sdm_proto::text::shell_word;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const REGISTER: u32 = 200;
const RESERVE: u32 = 201;
const PREEMPT_ABORT: u32 = 204;
const CLEAR: u32 = 205;

const WRITE_EXCLUSIVE_ALL_REGISTRANTS: u32 = 5;
/// The protocols have numbers of their own for that type.
const SCSI_WRITE_EXCLUSIVE_ALL_REGISTRANTS: u8 = 7;
const NVME_WRITE_EXCLUSIVE_ALL_REGISTRANTS: u8 = 5;
const IGNORE_OLD_KEY: u32 = 1;

// The low byte of a result is SCSI's status. Since Linux 6.2, NVMe's status is translated to it.
const CHECK_CONDITION: i32 = 0x02;
const CONFLICT: i32 = 0x18;

/// What older kernels return for a conflict on NVMe, in the low 11 bits.
const NVME_CONFLICT: i32 = 0x83;

/// The storage has answered with an error that the kernel does not tell apart. Some kernels return it for a conflict on NVMe.
const OTHER_ANSWER: i32 = 0x2;

/// The text of the error that says that this host is not registered.
pub const KEY_LOST: &str = "the storage does not know this host's key, or another program has reserved the LUN";
pub const KEY_TAKEN: &str = "the namespace has another key for this host's identifier";

/// Each structure has one or two keys and two numbers. Returns false for a reservation conflict.
fn send(lun: &File, command: u32, keys: &[u64], numbers: [u32; 2]) -> io::Result<bool> {
    let mut bytes = Vec::<u8>::new();
    for key in keys {
        bytes.extend(key.to_ne_bytes());
    }
    for number in numbers {
        bytes.extend(number.to_ne_bytes());
    }
    let request = if keys.len() == 1 {
        libc::_IOW::<[u8; 16]>(b'p'.into(), command)
    } else {
        libc::_IOW::<[u8; 24]>(b'p'.into(), command)
    };
    let mut result = 0;
    for _ in 0..TRIES {
        // SAFETY: the descriptor is open, and the kernel only reads as many bytes as the request states.
        result = unsafe { libc::ioctl(lun.as_raw_fd(), request, bytes.as_ptr()) };
        match result {
            0 => return Ok(true),
            ..0 => return Err(io::Error::last_os_error()),
            _ if result & 0xFF == CONFLICT || result & 0x7FF == NVME_CONFLICT => return Ok(false),
            _ if result & 0xFF == CHECK_CONDITION => {}
            _ => break,
        }
    }
    Err(status_error(result))
}

fn status_error(status: i32) -> io::Error {
    let kind = if status == OTHER_ANSWER { io::ErrorKind::InvalidInput } else { io::ErrorKind::Other };
    io::Error::new(kind, format!("the storage answered with the status {status:#x}"))
}

/// Whether the storage has ended the command. After a timeout or the failure of a path, it may still be running.
fn has_ended(result: &io::Result<bool>) -> bool {
    result.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::InvalidInput)
}

/// The reservation and the keys of a LUN.
struct Reading {
    /// Whether the reservation has sdm's type. `None` if there is none.
    has_own_type: Option<bool>,
    keys: Vec<u64>,
}

impl Reading {
    fn of(path: &File) -> io::Result<Self> {
        if let Some(namespace) = nvme::namespace_of(path) {
            let nvme::Report { reservation, keys } = nvme::read_report(path, namespace)?;
            return Ok(Self {
                has_own_type: reservation.map(|kind| kind == NVME_WRITE_EXCLUSIVE_ALL_REGISTRANTS),
                keys,
            });
        }
        let has_own_type = scsi::read_reservation(path)?.map(|kind| kind == SCSI_WRITE_EXCLUSIVE_ALL_REGISTRANTS);
        Ok(Self { has_own_type, keys: scsi::read_keys(path)? })
    }

    fn fault(&self, own: u64) -> Option<LunFaultKind> {
        match self.has_own_type {
            None => Some(LunFaultKind::NotReserved),
            Some(true) if self.keys.contains(&own) => None,
            Some(true) => Some(LunFaultKind::KeyRemoved),
            Some(false) => Some(LunFaultKind::ForeignReservation),
        }
    }
}

fn is_nvme(path: &File) -> bool {
    nvme::namespace_of(path).is_some()
}

/// On SCSI it replaces the path's key. On NVMe, another key may be that of a clone of this host, whose revocation would
/// then seem to succeed although the clone can write. So only an operator replaces it.
fn register(path: &File, lun: &str, key: u64) -> io::Result<bool> {
    let is_registered = match send(path, REGISTER, &[0, key], [IGNORE_OLD_KEY, 0]) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => {
            return Err(io::Error::other(format!("{lun} does not support reservations: {error}")));
        }
        sent => sent?,
    };
    if !is_registered && is_nvme(path) {
        return Err(io::Error::other(format!(
            "{KEY_TAKEN}; make sure that no other host has the same /etc/nvme/hostid, and then run on this host, before \
             `sdm domain fencing enable`: nvme resv-register {} --rrega 2 --iekey --nrkey {key:#x}",
            shell_word(lun)
        )));
    }
    Ok(is_registered)
}

/// Returns whether the path is registered with the key. It then also reserves the LUN, unless that is done.
fn reserve(path: &File, key: u64) -> io::Result<bool> {
    let reserved = send(path, RESERVE, &[key], [WRITE_EXCLUSIVE_ALL_REGISTRANTS, 0]);
    // Linux's NVMe target answers all holders but the first with a conflict. On NVMe, all paths of a host have its key.
    let needs_report = !matches!(reserved, Ok(true)) && is_nvme(path);
    if needs_report && Reading::of(path).is_ok_and(|reading| reading.fault(key).is_none()) {
        return Ok(true);
    }
    reserved
}

pub(super) fn change_keys(lun: &str, key: u64, action: &KeyAction) -> io::Result<()> {
    let paths = open_paths(lun)?;
    match action {
        KeyAction::Register => {
            // The operator needs the device's name, and `lun` names a descriptor of this process.
            let device = std::fs::canonicalize(lun).unwrap_or_else(|_| lun.into());
            // Every path is tried, but one is enough to work. A later check finds the others when they are back.
            let mut results = Vec::new();
            for path in &paths {
                results.push(register(path, &device.to_string_lossy(), key));
            }
            first_success(results)
        }
        KeyAction::Clear => first_success(paths.iter().map(|path| send(path, CLEAR, &[key], [0, 0]))),
        KeyAction::Reserve { revoked } => first_success(paths.iter().map(|path| revoke(path, key, revoked))),
    }
}

/// Reserves the LUN, and removes these keys. Returns false if the path is not registered.
fn revoke(path: &File, key: u64, revoked: &[u64]) -> io::Result<bool> {
    if !reserve(path, key)? {
        return Ok(false);
    }
    // The key 0 would remove all other hosts.
    for other in revoked.iter().filter(|other| **other != 0) {
        let preempted = send(path, PREEMPT_ABORT, &[key, *other], [WRITE_EXCLUSIVE_ALL_REGISTRANTS, 0]);
        // Some kernels report a conflict on NVMe as an error, so the report decides. But a target removes the key first,
        // and ends the command only after that host's writes.
        if is_nvme(path) && has_ended(&preempted) && !Reading::of(path)?.keys.contains(other) {
            continue;
        }
        // A conflict means that the key is gone already, provided that this path is still registered.
        if !preempted? && !reserve(path, key)? {
            return Ok(false);
        }
        if is_nvme(path) {
            return Err(io::Error::other("the storage has kept the key that was to be revoked"));
        }
    }
    Ok(true)
}

/// Stops at the first path on which a command has succeeded. The key counts as lost only if each path had a conflict.
fn first_success(results: impl IntoIterator<Item = io::Result<bool>>) -> io::Result<()> {
    let mut failure = io::Error::other(KEY_LOST);
    for result in results {
        match result {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Compares a LUN's reservation and keys with what the cluster expects. It changes nothing.
pub(super) fn check_keys(lun: &str, expected: &ExpectedKeys) -> io::Result<Option<LunFaultKind>> {
    let paths = open_paths(lun)?;
    let reading = paths.iter().find_map(|path| Reading::of(path).ok());
    let reading = reading.ok_or_else(|| io::Error::other("no path lets the reservation be read"))?;
    if let Some(fault) = reading.fault(expected.own) {
        return Ok(Some(fault));
    }
    if paths.iter().any(|path| lacks_key(path, expected.own)) {
        return Ok(Some(LunFaultKind::PathNotRegistered));
    }
    Ok(reading.keys.iter().any(|key| !expected.all.contains(key)).then_some(LunFaultKind::UnknownKey))
}

/// The list of keys does not say which paths have one, so this tries to reserve. False for a path that fails.
fn lacks_key(path: &File, key: u64) -> bool {
    match reserve(path, key) {
        Ok(is_registered) => !is_registered,
        // Linux's target answers an unregistered path with an error instead of a conflict.
        Err(_) => Reading::of(path).is_ok() && !matches!(reserve(path, key), Ok(true)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preemption_has_not_ended_after_a_timeout_or_the_failure_of_its_path() {
        let errno = |code| Err(io::Error::from_raw_os_error(code));
        for ended in [Ok(true), Ok(false), Err(status_error(OTHER_ANSWER)), errno(libc::EINVAL)] {
            assert!(has_ended(&ended), "{ended:?}");
        }
        for open in [Err(status_error(0x1_0000)), Err(status_error(0x371)), errno(libc::EINTR), errno(libc::EAGAIN)] {
            assert!(!has_ended(&open), "{open:?}");
        }
    }

    #[test]
    fn a_dead_path_neither_fails_a_command_nor_proves_a_lost_key() {
        let dead = || Err(io::Error::other("dead"));
        assert!(first_success([dead(), Ok(false), Ok(true)]).is_ok());
        assert_eq!(first_success([dead(), Ok(false)]).unwrap_err().to_string(), "dead");
        assert_eq!(first_success([Ok(false), Ok(false)]).unwrap_err().to_string(), KEY_LOST);
    }
}
