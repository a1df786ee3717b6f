//! Writes that reach the storage late. The kernel accepts a write at once and sends it when the server responds, even
//! if the writing process has died.

use crate::sim::invariants::fencing::Change;
use crate::sim::invariants::fencing::Journal;
use crate::sim::invariants::fencing::OrderLabel;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;
use sdm_test_worker::SimulatedFile;
use std::sync::Arc;
use std::sync::Weak;

/// A write that is cached on a host and has not reached the storage.
#[derive(Debug)]
pub struct LateWrite {
    file: SimulatedFile,
    /// The full path of the file when it was opened.
    pub at: String,
    bytes: Vec<u8>,
    offset: u64,
    label: OrderLabel,
    /// Dangles once the order that made the write has ended.
    order: Weak<OrderLabel>,
}

impl LateWrite {
    pub fn new(file: &SimulatedFile, at: &str, bytes: &[u8], offset: u64, order: &Arc<OrderLabel>) -> Self {
        Self {
            file: file.clone(),
            at: at.to_owned(),
            bytes: bytes.to_vec(),
            offset,
            label: OrderLabel::clone(order),
            order: Arc::downgrade(order),
        }
    }

    /// Executes the write, and returns whether its order had already ended. An error belongs to the file's next sync.
    pub fn arrive(self, journal: &Journal) -> Result<bool, StorageError> {
        self.file.write_at(&self.bytes, self.offset)?;
        journal.note(&self.label, Change::Write(self.at));
        Ok(self.order.strong_count() == 0)
    }
}
