//! Disks on a block domain of two simulated LUNs, which start full of a marker byte. The fixture allocates as the
//! cluster does, but scatters the extents.
//!
//! - `changed_luns`: the removal and the acceptance of LUNs, with power cuts.
//! - `disposal`: discards and erasures, with power cuts.
//! - `extent_file`: a volume as a file.
//! - `handover`: detach, attach and its abort, with power cuts.
//! - `placements`: building, deleting and resuming, with power cuts.
//! - `records`: damaged and foreign records, scans, and recovery without a cluster.
//! - `seal`: the end of a thin volume's growth.

mod changed_luns;
mod disposal;
mod extent_file;
mod handover;
mod placements;
mod records;
mod seal;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;

use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CreateBlockDomain;
use sdm_host_io::order::Done;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ScanRecords;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::Disposal;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::GrantedExtents;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordPage;
use sdm_proto::block::Shortage;
use sdm_proto::block::WantedExtents;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::Location;
use sdm_proto::token::Token;
use sdm_storage_worker::domain::Attempt;
use sdm_storage_worker::domain::Domain;
use sdm_storage_worker::domain::DomainKind;
use sdm_storage_worker::domain::block::BlockDomains;
use sdm_storage_worker::domain::block::Luns;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

use crate::fixture;
use crate::fixture::VOLUME;
use crate::fixture::done;
use crate::fixture::noise;

const MIB: usize = 1 << 20;
const MARKER: u8 = 0xEE;
const LUNS: [(&str, u64); 2] = [("/dev/a", 128 << 20), ("/dev/b", 32 << 20)];

fn placement_id(number: u128) -> Uuid {
    Uuid::from_u128(0xF000_0000 + number)
}

fn shortage() -> Shortage {
    Shortage { message: "domain san lacks 1 MiB".to_owned(), hint: "add a LUN".to_owned() }
}

/// Data in its first and third extent, and zeros between and after.
fn sparse_image() -> Vec<u8> {
    let mut image = vec![0; 3 * MIB + 8192];
    image[..70_000].copy_from_slice(&noise(70_000, 1));
    image[2 * MIB + 5..][..9000].copy_from_slice(&noise(9000, 2));
    image
}

fn content(file: &dyn DomainFile) -> Vec<u8> {
    let mut bytes = vec![MARKER; file.stat().unwrap().bytes as usize];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
    bytes
}

/// Publishes a placement whose only volume is `file`.
async fn publish(attempt: Box<dyn Attempt + '_>, file: &dyn DomainFile) {
    let stat = file.stat().unwrap();
    let report = VolumeReport {
        volume: VOLUME,
        file_bytes: stat.bytes,
        allocated_bytes: stat.allocated_bytes,
        virtual_bytes: stat.bytes,
        unrounded_bytes: None,
        hash: None,
        digest: None,
        qcow2: None,
    };
    attempt.complete(&[report], Vec::new()).await.unwrap();
    attempt.publish().await.unwrap();
}

#[derive(Default)]
struct Tables {
    free: Vec<u32>,
    allocations: BTreeMap<Token, Allocation>,
    /// By placement number, which is also the slot of the mark.
    maps: BTreeMap<u128, Vec<Token>>,
}

impl Tables {
    fn grow(&mut self, WantedExtents { allocation, bytes }: WantedExtents) -> Result<Allocation, Option<Shortage>> {
        let allocation = self.allocations.get_mut(&allocation).unwrap();
        while u64::from(allocation.extent_count()) * (MIB as u64) < bytes {
            allocation.append(ExtentRange::one(self.free.pop().ok_or_else(|| Some(shortage()))?));
        }
        Ok(allocation.clone())
    }
}

struct Fixture {
    storage: SimulatedStorage,
    root: DomainRoot,
    tables: Arc<Mutex<Tables>>,
    disposal: Disposal,
}

impl Fixture {
    async fn new() -> Self {
        let storage = SimulatedStorage::new();
        for (path, bytes) in LUNS {
            storage.add_lun(Path::new(path), bytes, MARKER).unwrap();
        }
        let location = Location::Block { device: LUNS[0].0.to_owned() };
        let root = DomainRoot { location, ..fixture::root(Path::new("/"), 1) };
        let devices = LUNS.map(|(path, _)| path.to_owned()).into();
        let options = BlockOptions { devices, extent_bytes: MIB as u64, volumes: Some(8), io_timeout_s: 1 };
        let create = CreateBlockDomain { domain: root.clone(), description: "san".to_owned(), options };
        let created = run_on(&storage, Order::CreateBlockDomain(create), OrderContext::silent()).await;
        let Done::Layout(created) = done(created) else { panic!("no layout") };
        // Runs of two extents, from both LUNs.
        let mut free: Vec<u32> = (0..created.layout.extents).rev().collect();
        free.sort_by_key(|extent| extent / 2 * 3 % 5);
        Self {
            storage,
            root,
            tables: Arc::new(Mutex::new(Tables { free, ..Tables::default() })),
            disposal: Disposal { discards: true, erases: false },
        }
    }

    fn allocate(&self, volume: Uuid, extents: usize) -> Token {
        let mut tables = self.tables.lock().unwrap();
        let slot = tables.allocations.len() as u32;
        let id = Token { epoch: 1, index: slot.into(), ordinal: 7 };
        tables.allocations.insert(id, Allocation { id, volume, slot, runs: Vec::new() });
        tables.grow(WantedExtents { allocation: id, bytes: (extents * MIB) as u64 }).unwrap();
        id
    }

    fn allocation(&self, id: Token) -> Allocation {
        self.tables.lock().unwrap().allocations[&id].clone()
    }

    fn set_map(&self, number: u128, allocations: &[Token]) {
        self.tables.lock().unwrap().maps.insert(number, allocations.to_vec());
    }

    /// Gives a placement one new allocation of `VOLUME`.
    fn grant(&self, number: u128, extents: usize) -> Token {
        let id = self.allocate(VOLUME, extents);
        self.set_map(number, &[id]);
        id
    }

    fn map(&self, number: u128) -> PlacementMap {
        let tables = self.tables.lock().unwrap();
        let mapped = |id: &Token| MappedVolume {
            allocation: tables.allocations[id].clone(),
            users: tables.maps.values().filter(|map| map.contains(id)).count() as u32,
        };
        let volumes = tables.maps[&number].iter().map(mapped).collect();
        PlacementMap { placement: placement_id(number), slot: Some(number as u32), volumes }
    }

    /// The domain, with the maps of these placements.
    fn root(&self, numbers: &[u128]) -> DomainRoot {
        let maps = numbers.iter().map(|number| self.map(*number)).collect();
        DomainRoot {
            extents: Some(Box::new(GrantedExtents { maps, shortage: None, disposal: self.disposal, successor: None })),
            ..self.root.clone()
        }
    }

    fn raw_placement(&self, number: u128) -> NewPlacement {
        fixture::placement(&self.root(&[number]), number, VolumeFormat::Raw, None)
    }

    fn context(&self) -> OrderContext {
        let tables = self.tables.clone();
        OrderContext { extents: Arc::new(move |wanted| tables.lock().unwrap().grow(wanted)), ..OrderContext::silent() }
    }

    async fn run(&self, order: Order) -> Outcome {
        run_on(&self.storage, order, self.context()).await
    }

    /// Opens the domain as a new order on this placement does.
    async fn open(&self, number: u128) -> Box<dyn Domain> {
        BlockDomains::new(&self.storage, &mut self.context()).open(&self.root(&[number])).await.unwrap()
    }

    async fn luns(&self) -> Luns {
        Luns::open(&self.storage, &self.root).await.unwrap()
    }

    async fn add_raw_disk(&self, number: u128, image: &[u8]) -> Token {
        let id = self.grant(number, 1);
        let (domain, order) = (self.open(number).await, self.raw_placement(number));
        let attempt = domain.begin(&order).await.unwrap();
        let file = attempt.create_volume(VOLUME).await.unwrap();
        file.write_at(image, 0).unwrap();
        publish(attempt, &*file).await;
        id
    }

    async fn read(&self, number: u128) -> Vec<u8> {
        content(&*self.open(number).await.open_volume(placement_id(number), VOLUME).await.unwrap())
    }

    /// The first bytes of an allocation's extents, as QEMU would see them.
    async fn read_extents(&self, id: Token, bytes: usize) -> Vec<u8> {
        let (luns, mut found) = (self.luns().await, Vec::new());
        for extent in self.allocation(id).extents().take(bytes.div_ceil(MIB)) {
            found.extend_from_slice(&luns.extent(extent).unwrap().read().unwrap());
        }
        found.truncate(bytes);
        found
    }

    async fn scan(&self, after: Option<Uuid>) -> RecordPage {
        match done(
            self.run(Order::ScanRecords(ScanRecords { domain: self.root.clone(), after, is_strict: false })).await,
        ) {
            Done::Scanned(page) => page,
            other => panic!("no scan: {other:?}"),
        }
    }

    async fn is_published(&self, number: u128) -> bool {
        let found = self.scan(None).await.placements;
        found.iter().any(|found| found.map.placement == placement_id(number) && found.is_published)
    }

    async fn delete(&self, number: u128) -> Outcome {
        self.run(Order::DeletePlacement(fixture::delete_order(&self.root(&[number]), number))).await
    }
}
