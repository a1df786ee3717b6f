//! Fuzzes LVM's text of a detached block domain. A group that an attach accepts must lie within its LUN.

use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::InspectDomain;
use sdm_proto::order::InspectLuns;
use sdm_storage_worker::domain::block::Area;
use sdm_storage_worker::domain::block::checksummed;
use serde_json::json;

use super::block_domain::BlockDomain;
use super::block_domain::DISK_BYTES;
use super::block_domain::LUN;
use super::block_domain::LUN_BYTES;
use crate::fixture;
use crate::fixture::VOLUME;

const TEXT_KIND: &[u8; 8] = b"SDM_VGTX";

thread_local! {
    static SAMPLE: (BlockDomain, Area) = detached();
}

/// A domain, and the area of its text.
fn detached() -> (BlockDomain, Area) {
    let domain = BlockDomain::create();
    let catalog = json!({"contents": {
        "disks": [{"placement": domain.placement, "volumes": [VOLUME]}],
        "volumes": [{"id": VOLUME, "format": "Raw", "virtual_size": DISK_BYTES, "file_size": DISK_BYTES, "legal": true}],
    }});
    let detach = DetachDomain { domain: domain.root.clone(), catalog: catalog.to_string(), attempt: String::new() };
    fixture::done(domain.run(Order::DetachDomain(detach)));
    let lun = domain.luns.extent(0).expect("an extent").lun;
    let offset =
        checksummed::decode(b"SDM_VGAT", &Area::new(&lun, 4096, 4096).read().expect("the pointer is read")).valid();
    (domain, Area::new(&lun, offset.expect("a pointer"), 64 << 10))
}

pub fn seeds() -> Vec<Vec<u8>> {
    let text = checksummed::decode::<String>(TEXT_KIND, &detached().1.read().expect("the text is read"));
    vec![text.valid().expect("a text").into()]
}

pub fn run(input: &[u8]) -> bool {
    SAMPLE.with(|(domain, area)| {
        let Some(text) = checksummed::encode(TEXT_KIND, &String::from_utf8_lossy(input), area.bytes as usize) else {
            return false;
        };
        area.write(&text).and_then(|()| area.lun.flush()).expect("the text is written");
        let inspect = InspectDomain {
            domain: domain.root.clone(),
            after: String::new(),
            free_too: true,
            volumes: false,
            compare_catalog: true,
            requires_mount: false,
            survey: false,
            include_changed: true,
            from_pool: None,
        };
        let outcome = domain.run(Order::InspectLuns(InspectLuns { inspect, devices: vec![LUN.to_owned()] }));
        let Outcome::Done(Done::Inspected(page)) = outcome else { return false };
        let layout = page.layout.expect("a layout").layout;
        let places =
            [layout.bytes_of(layout.extents), layout.lockspace_offset, layout.leases_offset, layout.luns[0].bytes];
        assert!(places.iter().all(|place| *place <= LUN_BYTES), "{layout:?}");
        true
    })
}
