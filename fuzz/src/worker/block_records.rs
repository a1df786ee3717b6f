//! Fuzzes the records of a block domain. The first byte selects a record, and the rest becomes its body, with a valid
//! checksum. A scan must still succeed, and must give no extent to two volumes.

use std::collections::BTreeMap;

use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::ScanRecords;
use sdm_proto::block::ExtentRange;
use sdm_storage_worker::domain::block::Area;
use sdm_storage_worker::domain::block::OfflineDomain;

use super::block_domain::BlockDomain;
use super::block_domain::LUN;
use super::block_on;
use crate::fixture;

// The fields of a checksummed record.
const LENGTH_OFFSET: usize = 12;
const BODY_OFFSET: usize = 20;

thread_local! {
    static DOMAIN: BlockDomain = BlockDomain::create();
}

/// The area and offset of an owner record, the volume record, its runs, the disk's properties and its mark.
fn records(BlockDomain { luns, .. }: &BlockDomain) -> [(Area, usize); 5] {
    let owner = luns.records(ExtentRange::one(0)).pop().map(|(_, area)| area);
    [(owner, 0), (luns.metadata(0), 4096), (luns.metadata(0), 4608), (luns.mark(0), 0), (luns.mark(0), 512)]
        .map(|(area, offset)| (area.expect("the record's area"), offset))
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |(number, (area, offset)): (u8, (Area, usize))| {
        let record = &area.read().expect("the area is read")[offset..];
        let length = u32::from_le_bytes(*record[LENGTH_OFFSET..].first_chunk().expect("a length"));
        [&[number], &record[BODY_OFFSET..][..length as usize]].concat()
    };
    (0..).zip(DOMAIN.with(records)).map(seed).collect()
}

pub fn run(input: &[u8]) -> bool {
    let Some((number, body)) = input.split_first() else { return false };
    let Some((area, offset)) = DOMAIN.with(records).into_iter().nth(usize::from(*number)) else { return false };
    let original = area.read().expect("the area is read");
    let head = [&original[offset..][..LENGTH_OFFSET], &(body.len() as u32).to_le_bytes()].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), body);
    let record = [&head[..], &checksum.to_le_bytes(), body].concat();
    let Some(rest) = original.get(offset + record.len()..) else { return false };
    area.write(&[&original[..offset], &record, rest].concat()).expect("the record is written");
    let is_intact = DOMAIN.with(scan);
    area.write(&original).and_then(|()| area.lun.flush()).expect("the record is restored");
    is_intact
}

fn scan(domain: &BlockDomain) -> bool {
    let scanned =
        domain.run(Order::ScanRecords(ScanRecords { domain: domain.root.clone(), after: None, is_strict: false }));
    let Done::Scanned(page) = fixture::done(scanned) else { panic!("not a scan") };
    let mut owners = BTreeMap::new();
    for allocation in page.placements.iter().flat_map(|found| &found.map.volumes).map(|volume| &volume.allocation) {
        for extent in allocation.extents() {
            assert!(extent < domain.luns.layout().extents, "{page:?}");
            assert_eq!(*owners.entry(extent).or_insert(allocation.id), allocation.id, "{page:?}");
        }
    }
    assert!(owners.contains_key(&2), "an extent with an intact record is lost: {page:?}");
    let disks = block_on(OfflineDomain::open(&domain.storage, &[LUN.into()], false)).expect("the domain").disks();
    assert!(disks.iter().all(|disk| !disk.directory_name().contains('/')), "{disks:?}");
    disks.iter().any(|disk| disk.placement == domain.placement && disk.problems.is_empty())
}
