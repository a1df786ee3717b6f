//! Test support: replaces an entry in a simulated log and fixes its checksums. This imitates a bit flip in memory, or
//! an entry written by another build, which no checksum can detect.

use super::keys;
use super::record;
use crate::disk::SimulatedDisk;

impl SimulatedDisk {
    /// Changes the command of an entry, including its envelope. Returns false if there is no command at this index, or
    /// if it spans several records.
    pub fn forge_log_entry(&self, index: u64, change: impl FnOnce(&mut [u8])) -> bool {
        let key = keys::entry(index);
        let Some(value) = self.log_value(&key) else { return false };
        let Ok([1, 0, frame @ ..]) = record::unseal(&key, &value) else { return false };
        let Some(frame) = record::forged(index, frame, change) else { return false };
        for (key, value) in record::pieces(index, &frame) {
            self.put_log_value(&key, &value);
        }
        true
    }
}
