//! Compares an image with the guest's batches.
//!
//! An image must equal the disk at one instant: the earlier batches are complete, one is in flight, and the later ones
//! have not begun. The newest witness in the image tells which instant that is.

use crate::batches::Batch;
use crate::batches::Kind;
use crate::batches::SECTOR_BYTES;
use crate::batches::Stamp;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const ZEROES: [u8; SECTOR_BYTES as usize] = [0; SECTOR_BYTES as usize];

/// The batches of `wanted` that are later than the image's instant, and all earlier ones that it has lost.
pub fn missing(image: &File, batches: &[Batch], wanted: &[Stamp]) -> io::Result<Vec<Stamp>> {
    let instant = find_instant(image, batches)?;
    let wanted: BTreeSet<&Stamp> = wanted.iter().collect();
    let mut missing = Vec::new();
    for (index, batch) in batches.iter().enumerate() {
        let is_too_late = index >= instant.in_flight && wanted.contains(&batch.stamp);
        if is_too_late || instant.lost.contains(&index) {
            missing.push(batch.stamp);
        }
    }
    Ok(missing)
}

/// The numbers are indexes of batches.
struct Instant {
    in_flight: usize,
    /// The earlier batches that are incomplete in the image, and later ones of which it has only a part.
    lost: BTreeSet<usize>,
}

/// Either the batch of the newest witness is in flight, or it is complete and the next one is.
fn find_instant(image: &File, batches: &[Batch]) -> io::Result<Instant> {
    let Some(newest) = newest_witness(image, batches)? else {
        return Ok(Instant { in_flight: 0, lost: BTreeSet::new() });
    };
    let unacknowledged = batches.iter().skip(newest + 1).take_while(|batch| !batch.is_acknowledged).count();
    let later = compare(image, batches, newest + 1 + unacknowledged)?;
    if later.lost.is_empty() {
        return Ok(later);
    }
    let earlier = compare(image, batches, newest)?;
    Ok(if earlier.lost.is_empty() { earlier } else { later })
}

fn newest_witness(image: &File, batches: &[Batch]) -> io::Result<Option<usize>> {
    for (index, batch) in batches.iter().enumerate().rev() {
        if has_witness(image, batch)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

fn compare(image: &File, batches: &[Batch], in_flight: usize) -> io::Result<Instant> {
    let mut lost = BTreeSet::new();
    for (index, batch) in batches.iter().enumerate().take(in_flight) {
        if batch.is_acknowledged && !has_witness(image, batch)? {
            lost.insert(index);
        }
    }
    for (offset, expected) in expected_sectors(batches, in_flight) {
        let found = read_sector(image, offset)?;
        if !expected.contents.iter().any(|content| content.matches(&found)) {
            lost.insert(expected.batch);
        }
    }
    for (index, batch) in batches.iter().enumerate().skip(in_flight + 1) {
        if has_any_write(image, batch)? {
            lost.insert(index);
        }
    }
    Ok(Instant { in_flight, lost })
}

/// What a sector may contain.
struct Expected {
    /// The last acknowledged batch that has changed it.
    batch: usize,
    /// What that batch has left there, and what each later request without an answer would.
    contents: Vec<Content>,
}

#[derive(Clone, Copy)]
enum Content {
    Written(Stamp),
    Zeroes,
    Undefined,
}

impl Content {
    fn after(kind: Kind, stamp: Stamp, is_complete: bool) -> Self {
        match kind {
            Kind::Write => Self::Written(stamp),
            Kind::Zero => Self::Zeroes,
            Kind::Unmap if is_complete => Self::Zeroes,
            // QEMU may reuse a freed cluster before it has stored the table that pointed there.
            Kind::Unmap | Kind::Trim => Self::Undefined,
        }
    }

    fn matches(self, sector: &[u8]) -> bool {
        match self {
            Self::Written(stamp) => sector == stamp.sector(),
            Self::Zeroes => sector == ZEROES,
            Self::Undefined => true,
        }
    }
}

/// The sectors that a complete batch has changed, by their offsets. The others still may have the disk's first content.
fn expected_sectors(batches: &[Batch], in_flight: usize) -> BTreeMap<u64, Expected> {
    let mut sectors = BTreeMap::new();
    for (index, batch) in batches.iter().enumerate().take(in_flight + 1) {
        let is_complete = batch.is_acknowledged && index < in_flight;
        for request in &batch.requests {
            let content = Content::after(request.kind, batch.stamp, is_complete);
            for offset in request.bytes.clone().step_by(SECTOR_BYTES as usize) {
                if is_complete {
                    sectors.insert(offset, Expected { batch: index, contents: vec![content] });
                } else if let Some(expected) = sectors.get_mut(&offset) {
                    expected.contents.push(content);
                }
            }
        }
    }
    sectors
}

fn has_witness(image: &File, batch: &Batch) -> io::Result<bool> {
    Ok(read_sector(image, batch.witness)? == batch.stamp.sector())
}

fn has_any_write(image: &File, batch: &Batch) -> io::Result<bool> {
    for request in &batch.requests {
        if request.kind == Kind::Write && read_sector(image, request.bytes.start)? == batch.stamp.sector() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The result is short if the image ends before the sector does.
fn read_sector(image: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut sector = ZEROES.to_vec();
    let length = image.read_at(&mut sector, offset)?;
    sector.truncate(length);
    Ok(sector)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::MemfdFlags;
    use rustix::fs::memfd_create;

    /// The block at sector 0x80 is written, rewritten and zeroed. The one at 0x100 is written and trimmed.
    const LOG: &str = "1 k1 w80 w100:ok\n2 k2 w80 w180:ok\n3 k3 z80 T100:ok\n4 k4 w180:\n5 k5 w8";

    /// Takes the first sector, the length and the stamp of each write. The stamp 0 writes zeroes.
    fn missing_in(log: &str, writes: &[(u64, usize, u32)], wanted: &[u32]) -> Vec<u32> {
        let image = File::from(memfd_create("image", MemfdFlags::CLOEXEC).unwrap());
        image.set_len(1 << 20).unwrap();
        for (sector, length, stamp) in writes {
            let content = if *stamp == 0 { ZEROES.to_vec() } else { Stamp(*stamp).sector() };
            image.write_all_at(&content.repeat(*length), sector * SECTOR_BYTES).unwrap();
        }
        let batches: Vec<Batch> = log.lines().filter_map(Batch::parse).collect();
        let wanted: Vec<Stamp> = wanted.iter().copied().map(Stamp).collect();
        missing(&image, &batches, &wanted).unwrap().iter().map(|stamp| stamp.0).collect()
    }

    const FIRST: &[(u64, usize, u32)] = &[(1, 1, 1), (0x80, 8, 1), (0x100, 8, 1)];
    const SECOND: &[(u64, usize, u32)] = &[(2, 1, 2), (0x80, 8, 2), (0x180, 8, 2)];
    const THIRD: &[(u64, usize, u32)] = &[(3, 1, 3), (0x80, 8, 0)];

    #[test]
    fn an_image_of_an_instant_lacks_only_the_later_batches() {
        assert_eq!(missing_in(LOG, &[], &[1, 2, 3]), [1, 2, 3]);
        assert_eq!(missing_in(LOG, FIRST, &[1, 2, 3]), [2, 3]);
        assert_eq!(missing_in(LOG, &[FIRST, SECOND].concat(), &[1, 2]), []);
        assert_eq!(missing_in(LOG, &[FIRST, SECOND, THIRD].concat(), &[1, 2, 3]), []);
    }

    #[test]
    fn any_part_of_a_batch_in_flight_may_be_there() {
        assert_eq!(missing_in(LOG, &[FIRST, &[(2, 1, 2)]].concat(), &[1, 2]), [2]);
        assert_eq!(missing_in(LOG, &[FIRST, &[(0x83, 2, 2)]].concat(), &[1, 2]), [2]);
        assert_eq!(missing_in(LOG, &[FIRST, SECOND, THIRD, &[(0x180, 3, 4)]].concat(), &[1, 2, 3]), []);
    }

    #[test]
    fn one_wrong_sector_is_a_loss() {
        let lost_by = |damage| missing_in(LOG, &[FIRST, SECOND, THIRD, &[damage]].concat(), &[1, 2, 3]);
        assert_eq!(lost_by((1, 1, 0)), [1]);
        assert_eq!(lost_by((0x187, 1, 0)), [2]);
        assert_eq!(lost_by((0x87, 1, 2)), [3]);
    }

    #[test]
    fn an_image_that_mixes_two_instants_is_wrong_whatever_is_wanted() {
        assert_eq!(missing_in(LOG, &[FIRST, &[(0x180, 8, 4)]].concat(), &[]), [4]);
        assert_eq!(missing_in(LOG, &[FIRST, THIRD].concat(), &[]), [2]);
    }

    #[test]
    fn a_witness_that_a_later_boot_has_replaced_was_lost() {
        assert_eq!(missing_in("a0001 k1:ok\nb0001 k1:ok", &[(1, 1, 0xb0001)], &[0xa0001, 0xb0001]), [0xa0001]);
    }
}
