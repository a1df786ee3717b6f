//! Reads a LUN's keys and its reservation with SCSI's PERSISTENT RESERVE IN. Kernels before 6.19 have no ioctl for that.

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

const SG_IO: u32 = 0x2285;
const FROM_DEVICE: i32 = -3;
const TIMEOUT_MS: u32 = 10_000;

const PERSISTENT_RESERVE_IN: u8 = 0x5E;
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;

/// The longest reply that the command can ask for. It has 8,190 keys.
const REPLY_BYTES: u16 = 65_528;

/// The first command after another host's change fails with a unit attention.
pub(super) const TRIES: usize = 4;

/// `sg_io_hdr` of <scsi/sg.h>.
#[repr(C)]
struct Header {
    interface_id: i32,
    direction: i32,
    command_bytes: u8,
    sense_bytes_max: u8,
    vector_count: u16,
    data_bytes: u32,
    data: *mut c_void,
    command: *const u8,
    sense: *mut u8,
    timeout_ms: u32,
    flags: u32,
    pack_id: i32,
    user_pointer: *mut c_void,
    status: u8,
    masked_status: u8,
    message_status: u8,
    sense_bytes: u8,
    host_status: u16,
    driver_status: u16,
    residual_bytes: i32,
    duration_ms: u32,
    info: u32,
}

/// One key for each registered path of each host.
pub(super) fn read_keys(path: &File) -> io::Result<Vec<u64>> {
    let list = read(path, READ_KEYS)?;
    Ok(list.as_chunks().0.iter().map(|key| u64::from_be_bytes(*key)).collect())
}

/// The type of the LUN's reservation in SCSI's numbering, if it has one.
pub(super) fn read_reservation(path: &File) -> io::Result<Option<u8>> {
    Ok(read(path, READ_RESERVATION)?.get(13).map(|scope_and_type| scope_and_type & 0x0F))
}

/// Returns what follows the reply's generation and length.
fn read(path: &File, action: u8) -> io::Result<Vec<u8>> {
    let [length_high, length_low] = REPLY_BYTES.to_be_bytes();
    let command = [PERSISTENT_RESERVE_IN, action, 0, 0, 0, 0, 0, length_high, length_low, 0];
    let mut reply = vec![0_u8; REPLY_BYTES.into()];
    let mut storage_status = 0;
    let mut adapter_status = 0;
    for _ in 0..TRIES {
        let mut header = Header {
            interface_id: b'S'.into(),
            direction: FROM_DEVICE,
            command_bytes: command.len() as u8,
            sense_bytes_max: 0,
            vector_count: 0,
            data_bytes: REPLY_BYTES.into(),
            data: reply.as_mut_ptr().cast(),
            command: command.as_ptr(),
            sense: null_mut(),
            timeout_ms: TIMEOUT_MS,
            flags: 0,
            pack_id: 0,
            user_pointer: null_mut(),
            status: 0,
            masked_status: 0,
            message_status: 0,
            sense_bytes: 0,
            host_status: 0,
            driver_status: 0,
            residual_bytes: 0,
            duration_ms: 0,
            info: 0,
        };
        // SAFETY: the descriptor is open, and the header's pointers lead to live buffers of the stated lengths.
        if unsafe { libc::ioctl(path.as_raw_fd(), SG_IO as _, &raw mut header) } != 0 {
            return Err(io::Error::last_os_error());
        }
        storage_status = header.status;
        adapter_status = header.host_status;
        if storage_status == 0 && adapter_status == 0 {
            let length = u32::from_be_bytes([reply[4], reply[5], reply[6], reply[7]]);
            return Ok(reply[8..].iter().take(length as usize).copied().collect());
        }
    }
    Err(io::Error::other(format!(
        "the storage answered with the status {storage_status:#x}, and the adapter with {adapter_status:#x}"
    )))
}
