//! Replaces an entry in a simulated log and fixes its checksums. This imitates a bit flip in memory, or an entry
//! written by another build, which no checksum can detect. `raft-store/src/log/record.rs` describes the format.

use crate::SimulatedDisk;

/// The kind of a frame that holds a command.
const NORMAL: u8 = 1;

/// Bytes of the log ids that precede the command.
const LOG_IDS_BYTES: usize = 4 * 8;

impl SimulatedDisk {
    /// Changes the command of an entry, including its envelope. Returns false if there is no command at this index, or
    /// if it spans several records.
    pub fn forge_log_entry(&self, index: u64, change: impl FnOnce(&mut [u8])) -> bool {
        let key = [b"l".as_slice(), &index.to_be_bytes(), &[0, 0]].concat();
        let Some(mut value) = self.log_value(&key) else { return false };
        let Some((value_checksum, body)) = value.split_first_chunk_mut() else { return false };
        // The number of chunks, the frame's version and its kind.
        let [1, 0, _, NORMAL, frame @ ..] = &mut *body else { return false };
        let Some((frame_checksum, rest)) = frame.split_first_chunk_mut() else { return false };
        change(&mut rest[LOG_IDS_BYTES..]);
        *frame_checksum = checksum(&[&index.to_le_bytes(), &[NORMAL], rest]);
        *value_checksum = checksum(&[&key, body]);
        self.put_log_value(&key, &value);
        true
    }
}

fn checksum(parts: &[&[u8]]) -> [u8; 4] {
    crc32c::crc32c(&parts.concat()).to_le_bytes()
}
