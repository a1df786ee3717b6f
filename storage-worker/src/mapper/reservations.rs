//! The ioctls of <linux/pr.h>, for the type "write exclusive, all registrants". Under multipath they act on all paths.

use super::KeyAction;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const REGISTER: u32 = 200;
const RESERVE: u32 = 201;
const PREEMPT_ABORT: u32 = 204;
const CLEAR: u32 = 205;

const WRITE_EXCLUSIVE_ALL_REGISTRANTS: u32 = 5;
const IGNORE_OLD_KEY: u32 = 1;

// The low byte of a result is SCSI's status.
const CHECK_CONDITION: i32 = 0x02;
const CONFLICT: i32 = 0x18;

/// The first command after another host's change fails with a unit attention.
const TRIES: usize = 4;

/// The text of the error that says that this host is not registered.
pub const KEY_LOST: &str = "the storage does not know this host's key, or another program has reserved the LUN";

/// Each structure has one or two keys and two numbers. Returns false for a reservation conflict.
fn send(lun: &File, command: u32, keys: &[u64], numbers: [u32; 2]) -> io::Result<bool> {
    let bytes = keys.iter().flat_map(|key| key.to_ne_bytes()).chain(numbers.into_iter().flat_map(u32::to_ne_bytes));
    let bytes: Vec<u8> = bytes.collect();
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
            _ if result & 0xFF == CONFLICT => return Ok(false),
            _ if result & 0xFF == CHECK_CONDITION => {}
            _ => break,
        }
    }
    Err(io::Error::other(format!("the storage answered with the status {result:#x}")))
}

pub(super) fn change_keys(path: &str, key: u64, action: &KeyAction) -> io::Result<()> {
    let lun = File::open(path)?;
    let require = |command, keys: &[u64], numbers| match send(&lun, command, keys, numbers)? {
        true => Ok(()),
        false => Err(io::Error::other(KEY_LOST)),
    };

    let reserve = || require(RESERVE, &[key], [WRITE_EXCLUSIVE_ALL_REGISTRANTS, 0]);
    match action {
        KeyAction::Register => require(REGISTER, &[0, key], [IGNORE_OLD_KEY, 0]),
        KeyAction::Clear => require(CLEAR, &[key], [0, 0]),
        KeyAction::Reserve { revoked } => {
            reserve()?;
            // The key 0 would remove all other hosts.
            for other in revoked.iter().filter(|other| **other != 0) {
                // A conflict means that the key is gone already, provided that this host is still registered.
                if !send(&lun, PREEMPT_ABORT, &[key, *other], [WRITE_EXCLUSIVE_ALL_REGISTRANTS, 0])? {
                    reserve()?;
                }
            }
            Ok(())
        }
    }
}
