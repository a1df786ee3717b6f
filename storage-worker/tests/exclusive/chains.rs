//! Chains of volumes for the tests of changes in place: their orders, and their files on a simulated storage.

use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::root;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::MergeInPlace;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeSpec;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::domain::Domain;
use sdm_storage_worker::domain::file::FileDomain;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

/// A layer of a test's chain: its number and its format, base first.
pub type Layer = (u128, VolumeFormat);

pub const QCOW2: VolumeFormat = VolumeFormat::Qcow2;

pub const SIZE: u64 = 4 << 20;

pub const CHAINS: [&[Layer]; 4] = [
    &[(1, QCOW2), (2, QCOW2), (3, QCOW2)],
    &[(1, VolumeFormat::Raw), (2, QCOW2), (3, QCOW2)],
    &[(2, VolumeFormat::Raw), (3, QCOW2)],
    &[(2, QCOW2), (3, QCOW2)],
];

pub fn volume(number: u128) -> Uuid {
    Uuid::from_u128(0x7000 + number)
}

fn specs(domain: &DomainRoot, layers: &[Layer], bytes: u64) -> Vec<VolumeSpec> {
    let one = placement(domain, 1, VolumeFormat::Raw, Some(bytes)).volumes[0].clone();
    let mut parent = None;
    let mut specs = Vec::new();
    for (at, (number, format)) in layers.iter().enumerate() {
        let sequence = u32::try_from(at + 1).expect("few");
        specs.push(VolumeSpec { volume: volume(*number), format: *format, parent, sequence, ..one.clone() });
        parent = Some(volume(*number));
    }
    specs
}

fn sources(layers: &[Layer]) -> Vec<CatalogVolume> {
    let of =
        |(number, format): &Layer| CatalogVolume { volume: volume(*number), format: *format, ..Default::default() };
    layers.iter().map(of).collect()
}

fn source_chain(domain: &DomainRoot, from: u128, layers: &[Layer]) -> SourceChain {
    let at = LocalPlacement {
        domain: domain.clone(),
        placement: Uuid::from_u128(0xF000_0000 + from),
        token: format!("1-{from}-0"),
    };
    SourceChain { at, volumes: sources(layers), foreign: Vec::new() }
}

/// Placement 1, all layers empty.
pub fn fresh(domain: &DomainRoot, layers: &[Layer], bytes: u64) -> Order {
    let mut new = placement(domain, 1, VolumeFormat::Raw, None);
    new.volumes = specs(domain, layers, bytes);
    Order::BuildChain(BuildChain {
        placement: new,
        source: None,
        layers: layers.iter().map(|_| LayerSource::Fresh).collect(),
        rebase: None,
        repair: None,
        under_guest: false,
        skips_empty_leaf: false,
        resume: None,
    })
}

pub fn merge(domain: &DomainRoot, layers: &[Layer]) -> MergeInPlace {
    MergeInPlace {
        frees_merged: false,
        offers_freeing: false,
        domain: domain.clone(),
        placement: Uuid::from_u128(0xF000_0001),
        token: "1-1-0".to_owned(),
        disk: Uuid::nil(),
        volumes: sources(layers),
        settle_only: false,
        attempt: "1-9-0".to_owned(),
    }
}

/// Placement 2: links to all layers except the second to last.
pub fn left_out(domain: &DomainRoot, layers: &[Layer], bytes: u64) -> Order {
    let mut left = layers.to_vec();
    left.remove(layers.len() - 2);
    let mut new = placement(domain, 2, VolumeFormat::Raw, None);
    new.volumes = specs(domain, &left, bytes);
    Order::BuildChain(BuildChain {
        placement: new,
        source: Some(source_chain(domain, 1, layers)),
        layers: left.iter().map(|_| LayerSource::Link).collect(),
        rebase: layers.last().map(|(number, _)| volume(*number)),
        repair: None,
        under_guest: false,
        skips_empty_leaf: false,
        resume: None,
    })
}

pub fn image(directory: &Path, number: u128) -> PathBuf {
    directory.join(volume(number).to_string())
}

pub async fn new_domain<S: Storage>(storage: &S, path: &Path) -> DomainRoot {
    let domain = root(path, 1);
    done(run_on(storage, Order::CreateDomain(create_domain(domain.clone())), OrderContext::silent()).await);
    domain
}

pub async fn execute(order: Order) -> Outcome {
    run_on(&FileStorage, order, OrderContext::silent()).await
}

/// A simulated storage with a chain that QEMU made.
pub async fn stage(files: &[(u128, Vec<u8>)], layers: &[Layer]) -> (SimulatedStorage, DomainRoot) {
    let storage = SimulatedStorage::new();
    storage.mount(Path::new("/srv")).expect("a mount");
    let domain = new_domain(&storage, Path::new("/srv")).await;
    placed(run_on(&storage, fresh(&domain, layers, SIZE), OrderContext::silent()).await);
    let opened = FileDomain::open(&storage, &domain).await.expect("it opens");
    for (number, bytes) in files {
        let file = opened.change_volume(Uuid::from_u128(0xF000_0001), volume(*number)).await.expect("a volume");
        let present = usize::try_from(file.stat().expect("a size").bytes).expect("small");
        let mut bytes = bytes.clone();
        bytes.resize(bytes.len().max(present), 0);
        file.extend_to(bytes.len() as u64).expect("longer");
        file.write_at(&bytes, 0).expect("written");
        file.sync().expect("synced");
    }
    (storage, domain)
}

pub async fn file_of(storage: &SimulatedStorage, domain: &DomainRoot, from: u128, number: u128) -> Vec<u8> {
    let driver = FileDomain::open(storage, domain).await.expect("the domain").driver().clone();
    let path = format!("images/{}/{}", Uuid::from_u128(0xF000_0000 + from), volume(number));
    let file = driver.open(&EntryPath::parse(&path).expect("a path"), OpenHow::READ).await.expect("a file");
    let mut bytes = vec![0; usize::try_from(file.stat().expect("a size").bytes).expect("small")];
    let length = bytes.len();
    assert_eq!(file.read_at(&mut bytes, 0).expect("read"), length);
    bytes
}

/// What a guest sees through a chain of a placement: flattened into a raw volume of another one.
pub async fn flattened(
    storage: &SimulatedStorage,
    domain: &DomainRoot,
    from: u128,
    layers: &[Layer],
    to: u128,
) -> Vec<u8> {
    let mut new = placement(domain, to, VolumeFormat::Raw, Some(SIZE));
    new.volumes[0].volume = volume(99);
    let order = Order::BuildChain(BuildChain {
        placement: new,
        source: Some(source_chain(domain, from, layers)),
        layers: vec![LayerSource::Flatten { volumes: layers.iter().map(|(number, _)| volume(*number)).collect() }],
        rebase: None,
        repair: None,
        under_guest: false,
        skips_empty_leaf: false,
        resume: None,
    });
    placed(run_on(storage, order, OrderContext::silent()).await);
    file_of(storage, domain, to, 99).await
}
