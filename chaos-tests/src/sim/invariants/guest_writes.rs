//! The record of all that running guests wrote, and its comparison with a disk or a snapshot. Each write fills one
//! sector with its own number.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use uuid::Uuid;

pub const SECTOR: usize = 512;

#[derive(Debug)]
struct Write {
    disk: Uuid,
    at: usize,
    issued: Duration,
    /// When the guest's flush returned. A write without that may be lost.
    acknowledged: Option<Duration>,
}

#[derive(Debug, Default)]
pub struct GuestWrites {
    /// They are numbered from 1, because an unwritten sector reads as 0.
    writes: Vec<Write>,
    /// The time within which each snapshot was taken, by the names of the disk and the snapshot.
    pub snapshots: BTreeMap<(String, String), Range<Duration>>,
    /// The same for the syncs of replicas, by their ids.
    pub syncs: BTreeMap<String, Range<Duration>>,
}

pub fn sector_of(number: usize) -> Vec<u8> {
    (number as u64).to_be_bytes().repeat(SECTOR / 8)
}

impl GuestWrites {
    /// Records a write, and returns its number.
    pub fn issue(&mut self, disk: Uuid, at: usize, now: Duration) -> usize {
        self.writes.push(Write { disk, at, issued: now, acknowledged: None });
        self.writes.len()
    }

    pub fn acknowledge(&mut self, number: usize, now: Duration) {
        self.writes[number - 1].acknowledged = Some(now);
    }

    /// Checks that `image` has every write that was acknowledged before `before`, or a later one of the same sector,
    /// and nothing else. Returns when its newest write was issued.
    pub fn compare(&self, disk: Uuid, image: &[u8], before: Duration) -> Result<Duration, String> {
        let mut required = BTreeMap::new();
        for (number, write) in (1..).zip(&self.writes) {
            if write.disk == disk && write.acknowledged.is_some_and(|at| at < before) {
                required.insert(write.at, number);
            }
        }
        let mut newest = Duration::ZERO;
        for (at, sector) in (0..).step_by(SECTOR).zip(image.chunks(SECTOR)) {
            let found = sector.first_chunk().map_or(0, |number| u64::from_be_bytes(*number) as usize);
            let write = found.checked_sub(1).and_then(|index| self.writes.get(index));
            let is_own = found == 0 || write.is_some_and(|write| (write.disk, write.at) == (disk, at));
            if !is_own || sector != sector_of(found) {
                return Err(format!("no guest wrote the sector at byte {at}"));
            }
            newest = newest.max(write.map_or(Duration::ZERO, |write| write.issued));
            if required.get(&at).is_some_and(|number| *number <= found) {
                required.remove(&at);
            }
        }
        let Some(first) = required.values().min() else { return Ok(newest) };
        Err(format!("acknowledged writes are missing: {}, from {:?} on", required.len(), self.writes[first - 1]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_were_acknowledged_in_time_are_required() {
        let (mut writes, disk, s) = (GuestWrites::default(), Uuid::from_u128(1), Duration::from_secs);
        for (at, time) in [(0, 1), (SECTOR, 3)] {
            let number = writes.issue(disk, at, s(time));
            writes.acknowledge(number, s(time + 1));
        }
        writes.issue(disk, 0, s(5));
        let compare = |numbers: &[usize], before| {
            writes.compare(disk, &numbers.iter().copied().flat_map(sector_of).collect::<Vec<_>>(), s(before))
        };
        assert_eq!((compare(&[1, 2], 9), compare(&[3, 2], 9), compare(&[1, 0], 4)), (Ok(s(3)), Ok(s(5)), Ok(s(1))));
        for lacking in [&[1, 0][..], &[0, 2], &[1]] {
            assert!(compare(lacking, 9).unwrap_err().contains("are missing: 1,"), "{lacking:?}");
        }
        assert!(compare(&[2, 2], 9).unwrap_err().contains("no guest wrote"));
    }
}
