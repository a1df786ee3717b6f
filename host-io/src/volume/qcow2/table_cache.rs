//! Keeps parts of an image's L2 tables in memory, and reads ahead while the lookups ascend.

use std::collections::VecDeque;

use super::Qcow2Error;
use super::image::Image;
use super::image::TABLE_READS_MAX;

/// Reading ahead looks no further for tables than one block of the L1 table reaches.
const LOOK_AHEAD_MAX: u64 = 8192;

/// Holds windows: whole tables, or equal parts of large ones. They are numbered in the order of guest addresses.
#[derive(Debug)]
pub(super) struct TableCache {
    window_bytes: usize,
    /// The number after that of the image's last window.
    end: u64,
    capacity: usize,
    /// Oldest first.
    windows: VecDeque<(u64, Vec<u8>)>,
    /// The position in `windows` of the last hit.
    last_hit: usize,
    /// The window that was missing last, and how many were read then.
    last_miss: Option<(u64, usize)>,
}

impl TableCache {
    /// A cache of 4 MiB.
    pub fn new(window_bytes: usize, end: u64) -> Self {
        let mut cache = Self { window_bytes, end, capacity: 1, windows: VecDeque::new(), last_hit: 0, last_miss: None };
        cache.limit_to(4 << 20);
        cache
    }

    pub fn limit_to(&mut self, bytes: usize) {
        // A lookup searches the windows one by one.
        self.capacity = (bytes / self.window_bytes).clamp(1, 256);
    }

    pub fn forget(&mut self, number: u64) {
        self.windows.retain(|(cached, _)| *cached != number);
    }

    /// The window at the file offset `offset`. `locate` returns the offset of another window, if its table exists.
    pub fn window<I: Image + ?Sized>(
        &mut self,
        image: &I,
        number: u64,
        offset: u64,
        locate: impl FnMut(u64) -> Result<Option<u64>, Qcow2Error>,
    ) -> Result<&[u8], Qcow2Error> {
        if self.windows.get(self.last_hit).is_none_or(|(cached, _)| *cached != number) {
            self.last_hit = match self.position(number) {
                Some(position) => position,
                None => self.load(image, number, offset, locate)?,
            };
        }
        Ok(&self.windows[self.last_hit].1)
    }

    fn position(&self, number: u64) -> Option<usize> {
        self.windows.iter().rposition(|(cached, _)| *cached == number)
    }

    /// Reads the window and some that follow it, and returns its position.
    fn load<I: Image + ?Sized>(
        &mut self,
        image: &I,
        number: u64,
        offset: u64,
        mut locate: impl FnMut(u64) -> Result<Option<u64>, Qcow2Error>,
    ) -> Result<usize, Qcow2Error> {
        let count = match self.last_miss {
            // Half of the cache stays for the lookups that lag behind.
            Some((last, count)) if number > last => (2 * count).min(TABLE_READS_MAX).min(self.capacity.div_ceil(2)),
            Some(_) | None => 1,
        };
        self.last_miss = Some((number, count));
        let mut numbers = vec![number];
        let mut offsets = vec![offset];
        for next in number + 1..self.end.min(number + LOOK_AHEAD_MAX) {
            if numbers.len() == count {
                break;
            }
            if let Some(offset) = locate(next)?
                && self.position(next).is_none()
            {
                numbers.push(next);
                offsets.push(offset);
            }
        }
        let excess = (self.windows.len() + numbers.len()).saturating_sub(self.capacity);
        self.windows.drain(..excess);
        let position = self.windows.len();
        image.read_tables(&offsets, self.window_bytes, &mut |index, bytes| {
            self.windows.push_back((numbers[index], bytes));
            Ok(())
        })?;
        Ok(position)
    }
}
