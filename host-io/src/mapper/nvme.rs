//! Reads a namespace's keys and its reservation with NVMe's Reservation Report.

use std::fs;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// `NVME_IOCTL_IO_CMD` of <linux/nvme_ioctl.h>.
const IO_COMMAND: u32 = 0xC048_4E43;
const TIMEOUT_MS: u32 = 10_000;

const RESERVATION_REPORT: u8 = 0x0E;

/// The status with which a controller refuses the other length of host identifiers.
const INCONSISTENT_FORMAT: i32 = 0x18;

/// It has room for 1,023 registrations.
const REPLY_BYTES: u32 = 64 << 10;

/// `nvme_passthru_cmd` of <linux/nvme_ioctl.h>.
#[repr(C)]
#[derive(Default)]
struct Command {
    opcode: u8,
    flags: u8,
    reserved: u16,
    namespace: u32,
    words_2_and_3: [u32; 2],
    metadata: u64,
    data: u64,
    metadata_bytes: u32,
    data_bytes: u32,
    words_10_to_15: [u32; 6],
    timeout_ms: u32,
    result: u32,
}

/// The layout of a report. Its header is as long as an entry.
#[derive(Clone, Copy)]
struct Layout {
    is_extended: bool,
    entry_bytes: usize,
    key_offset: usize,
}

/// For host identifiers of 128 bits, which all fabrics use, and for those of 64 bits.
const EXTENDED: Layout = Layout { is_extended: true, entry_bytes: 64, key_offset: 8 };
const SHORT: Layout = Layout { is_extended: false, entry_bytes: 24, key_offset: 16 };

#[derive(Debug, PartialEq)]
pub(super) struct Report {
    /// The type of the reservation in NVMe's numbering, if there is one.
    pub reservation: Option<u8>,
    pub keys: Vec<u64>,
}

/// `None` if the device is no NVMe namespace.
pub(super) fn namespace_of(path: &File) -> Option<u32> {
    let number = path.metadata().ok()?.rdev();
    let file = format!("/sys/dev/block/{}:{}/nsid", rustix::fs::major(number), rustix::fs::minor(number));
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

pub(super) fn read_report(path: &File, namespace: u32) -> io::Result<Report> {
    let mut reply = vec![0_u8; REPLY_BYTES as usize];
    let mut status = 0;
    for layout in [EXTENDED, SHORT] {
        let mut command = Command {
            opcode: RESERVATION_REPORT,
            namespace,
            data: reply.as_mut_ptr() as u64,
            data_bytes: REPLY_BYTES,
            words_10_to_15: [REPLY_BYTES / 4 - 1, layout.is_extended.into(), 0, 0, 0, 0],
            timeout_ms: TIMEOUT_MS,
            ..Command::default()
        };
        // SAFETY: the descriptor is open, and the command's address leads to a live buffer of the stated length.
        status = unsafe { libc::ioctl(path.as_raw_fd(), IO_COMMAND as _, &raw mut command) };
        match status {
            0 => return Ok(parse(&reply, layout)),
            ..0 => return Err(io::Error::last_os_error()),
            _ if status & 0x7FF == INCONSISTENT_FORMAT => {}
            _ => break,
        }
    }
    Err(io::Error::other(format!("the storage answered with the status {status:#x}")))
}

fn parse(reply: &[u8], layout: Layout) -> Report {
    let count = u16::from_le_bytes([reply[5], reply[6]]);
    let entries = reply.chunks_exact(layout.entry_bytes).skip(1).take(count.into());
    let keys = entries.filter_map(|entry| entry[layout.key_offset..].first_chunk()).map(|key| u64::from_le_bytes(*key));
    Report { reservation: Some(reply[4]).filter(|kind| *kind != 0), keys: keys.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_layouts_of_a_report_give_its_keys() {
        assert_eq!(size_of::<Command>() as u32, IO_COMMAND >> 16 & 0x3FFF);
        for (layout, first_key, second_key) in [(EXTENDED, 72, 136), (SHORT, 40, 64)] {
            let mut reply = vec![0; 512];
            assert_eq!(parse(&reply, layout), Report { reservation: None, keys: Vec::new() });
            reply[4..6].copy_from_slice(&[5, 2]);
            reply[first_key] = 7;
            reply[second_key + 1] = 1;
            assert_eq!(parse(&reply, layout), Report { reservation: Some(5), keys: vec![7, 256] });
        }
    }
}
