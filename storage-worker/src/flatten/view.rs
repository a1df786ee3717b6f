//! Classifies arbitrary ranges of a chain's guest addresses.

use std::ops::Range;

use super::Chain;
use super::ClusterKind;
use super::FlattenError;
use super::layer::Content;

impl Chain {
    /// The length of the range from `offset` that no flattened layer holds, up to `limit`.
    pub(crate) fn unheld(&mut self, offset: u64, limit: u64) -> Result<u64, FlattenError> {
        let (content, length) = self.content_at(offset, limit)?;
        Ok(if content == Content::Unallocated { length } else { 0 })
    }

    /// The length of the range from `offset` that the tables of the entire chain show as zeros, up to `limit`.
    pub(crate) fn zeros_at(&mut self, offset: u64, limit: u64) -> Result<u64, FlattenError> {
        let (content, length) = self.view_at(offset, limit)?;
        Ok(if matches!(content, Content::Unallocated | Content::Zero) { length } else { 0 })
    }

    /// The first part of `range` in which the flattened layers hold one kind of content.
    pub(crate) fn first_run(&mut self, range: Range<u64>) -> Result<(ClusterKind, Range<u64>), FlattenError> {
        let (content, length) = self.content_at(range.start, range.end - range.start)?;
        let kind = match content {
            Content::Unallocated => ClusterKind::Unallocated,
            Content::Zero => ClusterKind::Zero,
            Content::Data { .. } | Content::Compressed { .. } => ClusterKind::Data,
        };
        Ok((kind, range.start..range.start + length.max(1)))
    }

    /// The length of the run from `offset`, up to `limit`, and where a flattened layer's file has it as plain data.
    pub(crate) fn stored_run(&mut self, offset: u64, limit: u64) -> Result<(Option<u64>, u64), FlattenError> {
        let (content, length) = self.content_at(offset, limit)?;
        let stored = match content {
            Content::Data { offset, .. } => Some(offset),
            Content::Unallocated | Content::Zero | Content::Compressed { .. } => None,
        };
        Ok((stored, length.max(1)))
    }

    /// Classifies a range that is written as one. If layers with smaller clusters hold only part of it, the entire
    /// range is written, filled from the lower layers.
    pub(crate) fn cluster(&mut self, range: Range<u64>) -> Result<ClusterKind, FlattenError> {
        let mut at = range.start;
        let mut has_zero = false;
        let mut has_nothing = false;
        while at < range.end {
            let (content, length) = self.content_at(at, range.end - at)?;
            match content {
                Content::Unallocated => has_nothing = true,
                Content::Zero => has_zero = true,
                Content::Data { .. } | Content::Compressed { .. } => return Ok(ClusterKind::Data),
            }
            at += length.max(1);
        }
        Ok(match (has_zero, has_nothing) {
            // Without lower layers, unallocated ranges read as zeros.
            (true, _) if !self.has_backing() => ClusterKind::Unallocated,
            (true, true) => ClusterKind::Data,
            (true, false) => ClusterKind::Zero,
            (false, _) => ClusterKind::Unallocated,
        })
    }
}
