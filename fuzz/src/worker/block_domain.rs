//! A block domain with one disk on a simulated LUN.

use std::path::Path;

use sdm_host_io::order::CreateBlockDomain;
use sdm_host_io::order::CreateDisk;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::GrantedExtents;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::Location;
use sdm_proto::token::Token;
use sdm_storage_worker::domain::block::Luns;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

use super::block_on;
use crate::fixture;

pub const LUN: &str = "/dev/a";
pub const LUN_BYTES: u64 = 128 << 20;
pub const DISK_BYTES: u64 = 2 << 20;

/// The disk has the first slots, and the extents 0 and 2.
pub struct BlockDomain {
    pub storage: SimulatedStorage,
    pub root: DomainRoot,
    pub luns: Luns,
    pub placement: Uuid,
}

impl BlockDomain {
    pub fn create() -> Self {
        let storage = SimulatedStorage::new();
        storage.add_lun(Path::new(LUN), LUN_BYTES, 0).expect("a LUN");
        let root =
            DomainRoot { location: Location::Block { device: LUN.to_owned() }, ..fixture::root(Path::new("/"), 1) };
        let options =
            BlockOptions { devices: vec![LUN.to_owned()], extent_bytes: 1 << 20, volumes: Some(4), io_timeout_s: 1 };
        let create = CreateBlockDomain { domain: root.clone(), description: "san".to_owned(), options };
        let mut disk = fixture::placement(&root, 1, VolumeFormat::Raw, Some(DISK_BYTES));
        let id = Token { epoch: 1, index: 1, ordinal: 1 };
        let placement = disk.placement;
        let allocation =
            Allocation { id, volume: fixture::VOLUME, slot: 0, runs: vec![ExtentRange::one(0), ExtentRange::one(2)] };
        let map = PlacementMap { placement, slot: Some(0), volumes: vec![MappedVolume { allocation, users: 1 }] };
        disk.domain.extents = Some(Box::new(GrantedExtents { maps: vec![map], ..Default::default() }));
        for order in [Order::CreateBlockDomain(create), Order::CreateDisk(CreateDisk { placement: disk, seed: None })] {
            fixture::done(block_on(run_on(&storage, order, OrderContext::silent())));
        }
        Self { luns: block_on(Luns::open(&storage, &root)).expect("the domain"), storage, root, placement }
    }

    pub fn run(&self, order: Order) -> Outcome {
        block_on(run_on(&self.storage, order, OrderContext::silent()))
    }
}
