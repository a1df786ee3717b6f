//! Reads and writes a file's bytes in whole blocks of its extents.

use super::Access;
use super::BLOCK;
use super::ExtentFile;
use super::State;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::disks::BLOCK_BYTES;
use crate::domain::block::disks::VolumeError;
use crate::domain::block::disks::formats::owner_record::runs_at;
use sdm_host_io::copy::is_zero;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::volume::VOLUME_BYTES_MAX;
use std::ops::Range;
use std::sync::Arc;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// Places on the LUNs, each with its offset in the file.
type Parts = Vec<(u64, Area)>;

impl ExtentFile {
    /// Prepares a change that ends at `end`, and extends the file to there. The caller holds `io`.
    pub(super) fn begin_change(&self, end: u64) -> Result<MutexGuard<'_, State>, DomainError> {
        let mut state = self.state()?;
        if state.access == Access::Read {
            return Err(VolumeError::BadOrder(format!("`{}` is open only for reading", self.entry)).into());
        }
        if end > VOLUME_BYTES_MAX {
            return Err(StorageError::of_kind("write", &self.entry, StorageErrorKind::TooLarge).into());
        }
        self.claim(&mut state, self.luns.layout().extents_for(end))?;
        let length = state.next_record.bytes;
        let used = (state.next_record.bytes % BLOCK) as usize;
        if end > length && used > 0 {
            // A power failure can have kept a write to the rest of the last block, and lost the length.
            let mut block = vec![0; BLOCK_BYTES];
            let start = length - used as u64;
            let parts = self.locate_data(&state, start..start + BLOCK)?;
            read_parts(&parts, &mut block, start)?;
            if !is_zero(&block[used..]) {
                block[used..].fill(0);
                write_parts(&parts, &block, start)?;
            }
        }
        if !state.is_changed {
            state.is_changed = true;
            state.next_record.changes = state.next_record.changes.wrapping_add(1);
        }
        state.next_record.bytes = length.max(end);
        state.needs_flush = true;
        Ok(state)
    }

    pub(super) fn locate(&self, state: &State, range: Range<u64>) -> Result<Parts, VolumeError> {
        let layout = self.luns.layout();
        let mut parts = Parts::new();
        let mut at = range.start;
        let positions = (range.start / layout.extent_bytes) as u32..layout.extents_for(range.end);
        let extents = runs_at(&state.allocation, positions).into_iter().flat_map(|run| run.extents());
        for extent in extents.map_while(|extent| self.luns.extent(extent)) {
            let within = at % layout.extent_bytes;
            let area = Area::new(&extent.lun, extent.offset + within, (extent.bytes - within).min(range.end - at));
            let start = at;
            at += area.bytes;
            match parts.last_mut() {
                Some((_, last)) if Arc::ptr_eq(&last.lun, &area.lun) && last.offset + last.bytes == area.offset => {
                    last.bytes += area.bytes;
                }
                _ => parts.push((start, area)),
            }
        }
        if at < range.end {
            return Err(VolumeError::BadOrder(format!("byte {at} of `{}` is in no extent", self.entry)));
        }
        Ok(parts)
    }

    /// Locates the initialized blocks of a range.
    fn locate_data(&self, state: &State, mut range: Range<u64>) -> Result<Parts, VolumeError> {
        let mut parts = Parts::new();
        while let Some(data) = state.initialized.first_in(range.clone()) {
            range.start = data.end;
            parts.extend(self.locate(state, data)?);
        }
        Ok(parts)
    }

    fn read_blocks(&self, buffer: &mut [u8], offset: u64) -> Result<(), DomainError> {
        self.count_io(&mut *self.state()?, buffer.len() as u64)?;
        let parts = self.locate_data(&*self.state()?, offset..offset + buffer.len() as u64)?;
        Ok(read_parts(&parts, buffer, offset)?)
    }

    fn write_blocks(&self, bytes: &[u8], offset: u64) -> Result<(), DomainError> {
        let range = offset..offset + bytes.len() as u64;
        self.count_io(&mut *self.state()?, bytes.len() as u64)?;
        let parts = self.locate(&*self.state()?, range.clone())?;
        write_parts(&parts, bytes, offset)?;
        self.state()?.initialized.insert(range);
        Ok(())
    }

    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DomainError> {
        let _io = self.io.read().unwrap_or_else(PoisonError::into_inner);
        let length = self.state()?.next_record.bytes.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..length];
        let skipped = (offset % BLOCK) as usize;
        let is_aligned = skipped == 0 && length.is_multiple_of(BLOCK_BYTES);
        if length == 0 || is_aligned {
            self.read_blocks(buffer, offset)?;
        } else {
            let mut blocks = vec![0; (skipped + length).next_multiple_of(BLOCK_BYTES)];
            self.read_blocks(&mut blocks, offset - skipped as u64)?;
            buffer.copy_from_slice(&blocks[skipped..skipped + length]);
        }
        Ok(length)
    }

    pub(super) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), DomainError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = offset.saturating_add(bytes.len() as u64);
        let skipped = (offset % BLOCK) as usize;
        let is_aligned = skipped == 0 && end.is_multiple_of(BLOCK);
        if is_aligned {
            let _io = self.io.read().unwrap_or_else(PoisonError::into_inner);
            drop(self.begin_change(end)?);
            return self.write_blocks(bytes, offset);
        }
        let _io = self.io.write().unwrap_or_else(PoisonError::into_inner);
        drop(self.begin_change(end)?);
        let mut blocks = vec![0; (skipped + bytes.len()).next_multiple_of(BLOCK_BYTES)];
        let start = offset - skipped as u64;
        let last = blocks.len() - BLOCK_BYTES;
        self.read_blocks(&mut blocks[..BLOCK_BYTES], start)?;
        if last > 0 {
            self.read_blocks(&mut blocks[last..], start + last as u64)?;
        }
        blocks[skipped..skipped + bytes.len()].copy_from_slice(bytes);
        self.write_blocks(&blocks, start)
    }
}

/// Fills the ranges between the parts with zeros.
pub(super) fn read_parts(parts: &Parts, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
    let mut filled = 0;
    for (at, area) in parts {
        let start = (at - offset) as usize;
        buffer[filled..start].fill(0);
        filled = start + area.bytes as usize;
        area.lun.read_at(&mut buffer[start..filled], area.offset)?;
    }
    buffer[filled..].fill(0);
    Ok(())
}

pub(super) fn write_parts(parts: &Parts, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
    for (at, area) in parts {
        let start = (at - offset) as usize;
        area.lun.write_at(&bytes[start..][..area.bytes as usize], area.offset)?;
    }
    Ok(())
}
