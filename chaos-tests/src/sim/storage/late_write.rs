//! Bytes that reach the storage late. The kernel of a host takes a write at once and sends it when the storage answers,
//! whether or not the process that wrote still lives.

use crate::sim::invariants::fencing::Change;
use crate::sim::invariants::fencing::Journal;
use crate::sim::invariants::fencing::OrderLabel;
use sdm_storage_worker::driver::DomainFile;
use sdm_storage_worker::driver::SimulatedFile;
use sdm_storage_worker::driver::StorageError;
use std::sync::Arc;
use std::sync::Weak;

/// A write that a host's kernel took, and the storage has not.
#[derive(Debug)]
pub struct LateWrite {
    file: SimulatedFile,
    /// The full path of that file when it was opened.
    pub at: String,
    bytes: Vec<u8>,
    offset: u64,
    label: OrderLabel,
    /// Gone once the order is over that wrote this.
    order: Weak<OrderLabel>,
}

impl LateWrite {
    /// Of these bytes into this file, for an order.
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

    /// Has it take effect. Whether it did for an order that was over.
    ///
    /// # Errors
    /// The storage does not take it: whoever syncs the file next is told.
    pub fn arrive(self, journal: &Journal) -> Result<bool, StorageError> {
        self.file.write_at(&self.bytes, self.offset)?;
        journal.note(&self.label, Change::Write(self.at));
        Ok(self.order.strong_count() == 0)
    }
}
