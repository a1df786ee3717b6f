//! A block device that QEMU has open. Its I/O goes through the mapper's current table to the LUNs, and never waits.

use super::Libvirtd;
use crate::sim::clients::image::ImageFile;
use crate::sim::clients::image::Layer;
use crate::sim::clients::overlay::GuestError;
use crate::sim::invariants::fencing::OrderLabel;
use crate::sim::shared::Shared;
use futures_util::FutureExt;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::mapper::Table;
use sdm_proto::guests::device_name;
use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

const BLOCK: u64 = DIRECT_ALIGNMENT as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceError {
    /// A write beyond the end.
    NoSpace,
    ErrorSegment,
}

pub struct Device {
    pub name: String,
    table: watch::Receiver<Table>,
    shared: Arc<Shared>,
    label: Arc<OrderLabel>,
    /// The end of the highest write, even if that failed.
    pub highest_write: Cell<u64>,
    pub threshold: Cell<Option<u64>>,
    /// A threshold that a write has passed, until its event is sent.
    pub passed: Cell<Option<u64>>,
    /// Why a call returned `GuestError::NoRoom`.
    pub error: Cell<Option<DeviceError>>,
}

/// The aligned range of a LUN that contains some of a call's bytes.
struct Chunk {
    lun: Arc<dyn Lun>,
    offset: u64,
    blocks: Vec<u8>,
    in_blocks: Range<usize>,
    in_call: Range<usize>,
}

impl Device {
    pub fn open(host: &Libvirtd, volume: StableVolume) -> Result<Self, String> {
        let (name, table) = host.open_device(volume, "")?;
        let view = host.shared.applied.newest().ok_or("there is no state")?;
        let mut ids = view.state.allocations.values().map(|row| row.allocation.id);
        let allocation = ids.find(|id| device_name(volume.domain, *id) == name).ok_or("its allocation is gone")?;
        Ok(Self {
            name,
            table,
            shared: host.shared.clone(),
            label: Arc::new(OrderLabel::of_guest(&host.name, allocation)),
            highest_write: Cell::default(),
            threshold: Cell::default(),
            passed: Cell::default(),
            error: Cell::default(),
        })
    }

    pub fn bytes(&self) -> u64 {
        let table = self.table.borrow();
        table.segments.iter().map(|segment| segment.bytes).sum::<u64>() + table.error_bytes
    }

    pub fn require_writable(&self) -> Result<(), String> {
        if self.table.borrow().writable { Ok(()) } else { Err(format!("device {} is read-only", self.name)) }
    }

    /// Whether both devices are read-only and have the same bytes. A sealed volume's device can outlast its spare extents.
    pub fn is_read_only_copy_of(&self, other: &Self) -> Result<bool, GuestError> {
        if self.table.borrow().writable || other.table.borrow().writable {
            return Ok(false);
        }
        let mut own = vec![0; self.bytes() as usize];
        let mut others = own.clone();
        self.read(&mut own, 0)?;
        other.read(&mut others, 0)?;
        Ok(own == others)
    }

    fn fail(&self, error: DeviceError) -> GuestError {
        self.error.set(Some(error));
        GuestError::NoRoom
    }

    fn lun(&self, path: &str) -> Result<Arc<dyn Lun>, GuestError> {
        let opened = self.shared.storage.files.open_lun(Path::new(path), LunAccess::Read).now_or_never();
        Ok(opened.ok_or_else(|| "the simulated storage blocked".to_owned())??)
    }

    /// Reads the blocks of this range that lie before the device's end.
    fn chunks(&self, at: u64, length: usize) -> Result<Vec<Chunk>, GuestError> {
        let (table, end) = (self.table.borrow(), at + length as u64);
        let (mut chunks, mut start) = (Vec::new(), 0);
        for segment in &table.segments {
            let (from, to) = (at.max(start), end.min(start + segment.bytes));
            if from < to {
                let (lun, length) = (self.lun(&segment.lun)?, (to - from) as usize);
                let on_lun = segment.offset + from - start;
                let (offset, skipped) = (on_lun - on_lun % BLOCK, (on_lun % BLOCK) as usize);
                let mut blocks = vec![0; (skipped + length).next_multiple_of(DIRECT_ALIGNMENT)];
                lun.read_at(&mut blocks, offset)?;
                let in_call = (from - at) as usize..(to - at) as usize;
                chunks.push(Chunk { lun, offset, blocks, in_blocks: skipped..skipped + length, in_call });
            }
            start += segment.bytes;
        }
        if at.max(start) < end.min(start + table.error_bytes) {
            return Err(self.fail(DeviceError::ErrorSegment));
        }
        Ok(chunks)
    }

    pub fn flush(&self) -> Result<(), GuestError> {
        let mut segments = self.table.borrow().segments.clone();
        segments.dedup_by(|next, last| next.lun == last.lun);
        segments.iter().try_for_each(|segment| Ok(self.lun(&segment.lun)?.flush()?))
    }
}

impl ImageFile for Device {
    /// Like QEMU, it reads zeros beyond the end.
    fn read(&self, to: &mut [u8], offset: u64) -> Result<(), GuestError> {
        to.fill(0);
        for chunk in self.chunks(offset, to.len())? {
            to[chunk.in_call].copy_from_slice(&chunk.blocks[chunk.in_blocks]);
        }
        Ok(())
    }

    fn write(&self, bytes: &[u8], offset: u64) -> Result<(), GuestError> {
        self.require_writable()?;
        let end = offset + bytes.len() as u64;
        self.highest_write.set(self.highest_write.get().max(end));
        if self.threshold.get().is_some_and(|threshold| end > threshold) {
            self.passed.set(self.threshold.take());
        }
        if end > self.bytes() {
            return Err(self.fail(DeviceError::NoSpace));
        }
        for Chunk { lun, offset, mut blocks, in_blocks, in_call } in self.chunks(offset, bytes.len())? {
            blocks[in_blocks].copy_from_slice(&bytes[in_call]);
            self.shared.storage.lun_writes.write_now(lun, blocks, offset, &self.label)?;
        }
        self.shared.hypervisors.written_tables().insert(self.name.clone(), self.table.borrow().clone());
        Ok(())
    }

    fn end(&self) -> Result<u64, GuestError> {
        Layer::parse(self)?.counted_end()
    }
}
