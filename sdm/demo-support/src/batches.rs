//! The batches of requests that the guest in guest.S reports on its serial port.

use std::ops::Range;

pub const SECTOR_BYTES: u64 = 512;
pub const CLUSTER_BYTES: u64 = 64 << 10;
const BLOCK_BYTES: u64 = 4096;

pub const REQUESTS_PER_BATCH: u64 = 4;

/// Ends the line of a batch that all data disks have acknowledged.
pub const ACKNOWLEDGED: &str = ":ok";

/// Names a batch. The low half is its number, and the high half identifies the boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(pub u32);

impl Stamp {
    /// The content of a sector that this batch has written.
    pub fn sector(self) -> Vec<u8> {
        let unit = [*b"sdm!", self.0.to_le_bytes()].concat();
        unit.repeat(SECTOR_BYTES as usize / unit.len())
    }
}

/// Requests that were in flight together, on all data disks.
#[derive(Debug, Clone)]
pub struct Batch {
    pub stamp: Stamp,
    /// The offset of a sector that only this batch writes.
    pub witness: u64,
    /// The other requests. Later batches may undo them.
    pub requests: Vec<Request>,
    /// If not, each sector may or may not have changed.
    pub is_acknowledged: bool,
}

#[derive(Debug, Clone)]
pub struct Request {
    pub kind: Kind,
    pub bytes: Range<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Write,
    Zero,
    /// A zero write that may free the cluster.
    Unmap,
    Trim,
}

impl Batch {
    /// Returns `None` for other lines, and for a batch that was not sent because its line is incomplete.
    pub fn parse(line: &str) -> Option<Self> {
        let (announcement, _) = line.split_once(':')?;
        let mut words = announcement.split(' ');
        let stamp = Stamp(number(words.next()?)?);
        let witness = offset(words.next()?.strip_prefix('k')?)?;
        let requests = words.map(Request::parse).collect::<Option<_>>()?;
        Some(Self { stamp, witness, requests, is_acknowledged: line.ends_with(ACKNOWLEDGED) })
    }

    /// The numbers of the clusters that it touches.
    pub fn clusters(&self) -> impl Iterator<Item = u64> {
        let offsets = self.requests.iter().map(|request| request.bytes.start).chain([self.witness]);
        offsets.map(|offset| offset / CLUSTER_BYTES)
    }
}

impl Request {
    fn parse(word: &str) -> Option<Self> {
        let (letter, sector) = word.split_at_checked(1)?;
        let (kind, length) = match letter {
            "w" => (Kind::Write, BLOCK_BYTES),
            "z" => (Kind::Zero, BLOCK_BYTES),
            "Z" => (Kind::Zero, CLUSTER_BYTES),
            "U" => (Kind::Unmap, CLUSTER_BYTES),
            "T" => (Kind::Trim, CLUSTER_BYTES),
            _ => return None,
        };
        let start = offset(sector)?;
        Some(Self { kind, bytes: start..start + length })
    }
}

fn number(digits: &str) -> Option<u32> {
    u32::from_str_radix(digits, 16).ok()
}

fn offset(sector: &str) -> Option<u64> {
    Some(u64::from(number(sector)?) * SECTOR_BYTES)
}
