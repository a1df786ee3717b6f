//! Simulates a power failure at every call, keeping a random part of the unsynced data. The result must be the old
//! state or the new one, and the same order must complete from it.

use std::path::Path;

use crate::fixture::VOLUME;
use crate::fixture::create_disk;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::root;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ResizeVolume;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::check_layer;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::domain::Domain;
use sdm_storage_worker::domain::file::FileDomain;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

const MIB: u64 = 1 << 20;
const LEAF: Uuid = Uuid::from_u128(0x5002);

async fn execute(storage: &SimulatedStorage, order: Order) -> Outcome {
    run_on(storage, order, OrderContext::silent()).await
}

/// A storage with a domain and a qcow2 disk of two layers in placement 1.
async fn stage() -> (SimulatedStorage, DomainRoot) {
    let storage = SimulatedStorage::new();
    let domain = root(Path::new("/srv"), 1);
    storage.mount(domain.path()).expect("a mount");
    done(execute(&storage, Order::CreateDomain(create_domain(domain.clone()))).await);
    placed(execute(&storage, build(&domain, 1, [LayerSource::Fresh, LayerSource::Fresh], None)).await);
    let opened = FileDomain::open(&storage, &domain).await.expect("it opens");
    for volume in [VOLUME, LEAF] {
        let file = opened.change_volume(Uuid::from_u128(0xF000_0001), volume).await.expect("a volume");
        let layer = write_clusters(&*file, u8::try_from(volume.as_u128() & 0xF).unwrap_or(1));
        layer.expect("written");
    }
    (storage, domain)
}

/// Adds two data clusters to an empty image as QEMU would, by appending an L2 table and the clusters.
fn write_clusters(file: &dyn DomainFile, value: u8) -> Result<(), sdm_host_io::driver::StorageError> {
    let cluster = 65536;
    let end = file.stat()?.bytes;
    let (l2, first, second) = (end, end + cluster, end + 2 * cluster);
    file.extend_to(end + 3 * cluster)?;
    let copied = 1_u64 << 63;
    let at = u64::from(value) * cluster;
    file.write_at(&(first | copied).to_be_bytes(), l2 + u64::from(value) * 8)?;
    file.write_at(&(second | copied).to_be_bytes(), l2 + (u64::from(value) + 1) * 8)?;
    file.write_at(&vec![value; 65536], first)?;
    file.write_at(&vec![value + 1; 65536], second)?;
    for number in end / cluster..end / cluster + 3 {
        file.write_at(&1_u16.to_be_bytes(), 2 * cluster + number * 2)?;
    }
    file.write_at(&(l2 | copied).to_be_bytes(), 3 * cluster)?;
    let _ = at;
    file.sync()
}

fn build(domain: &DomainRoot, to: u128, from: [LayerSource; 2], source: Option<u128>) -> Order {
    let mut order = placement(domain, to, VolumeFormat::Qcow2, Some(2 * MIB));
    order.volumes[0].role = VolumeRole::Internal;
    let mut leaf = order.volumes[0].clone();
    (leaf.volume, leaf.parent, leaf.sequence, leaf.role) = (LEAF, Some(VOLUME), 2, VolumeRole::Leaf);
    order.volumes.push(leaf);
    Order::BuildChain(BuildChain {
        placement: order,
        source: source.map(|from| source_chain(domain, from)),
        layers: from.to_vec(),
        rebase: None,
        repair: None,
        under_guest: false,
        skips_empty_leaf: false,
        resume: None,
    })
}

fn source_chain(domain: &DomainRoot, from: u128) -> SourceChain {
    let volume = |volume| CatalogVolume { volume, format: VolumeFormat::Qcow2, ..Default::default() };
    SourceChain {
        foreign: Vec::new(),
        at: LocalPlacement {
            domain: domain.clone(),
            placement: Uuid::from_u128(0xF000_0000 + from),
            token: format!("1-{from}-0"),
        },
        volumes: vec![volume(VOLUME), volume(LEAF)],
    }
}

fn merge(domain: &DomainRoot, to: u128) -> Order {
    let mut order = placement(domain, to, VolumeFormat::Qcow2, Some(2 * MIB));
    order.volumes[0].volume = LEAF;
    Order::BuildChain(BuildChain {
        placement: order,
        source: Some(source_chain(domain, 1)),
        layers: vec![LayerSource::Flatten { volumes: vec![VOLUME, LEAF] }],
        rebase: None,
        repair: None,
        under_guest: false,
        skips_empty_leaf: false,
        resume: None,
    })
}

fn snapshot(domain: &DomainRoot, to: u128) -> Order {
    let new = Uuid::from_u128(0x5003);
    let Order::BuildChain(mut order) = build(domain, to, [LayerSource::Link, LayerSource::Link], Some(1)) else {
        unreachable!()
    };
    let mut leaf = order.placement.volumes[1].clone();
    (leaf.volume, leaf.parent, leaf.sequence) = (new, Some(LEAF), 3);
    order.placement.volumes.push(leaf);
    order.layers.push(LayerSource::Fresh);
    Order::BuildChain(order)
}

/// What a published placement holds: each file's name and bytes, without the mark. `None`: it is not published.
async fn content(storage: &SimulatedStorage, domain: &DomainRoot, number: u128) -> Option<Vec<(String, Vec<u8>)>> {
    let driver = FileDomain::open(storage, domain).await.expect("the domain").driver().clone();
    let directory = EntryPath::parse(&format!("images/{}", Uuid::from_u128(0xF000_0000 + number))).expect("a path");
    driver.stat(&directory).await.expect("a look")?;
    let mut files = Vec::new();
    for entry in driver.list(&directory).await.expect("a list") {
        let file = driver.open(&directory.join(&entry.name).expect("a name"), OpenHow::READ).await.expect("a file");
        let mut bytes = vec![0; usize::try_from(file.stat().expect("a size").bytes).expect("small")];
        let length = bytes.len();
        assert_eq!(file.read_at(&mut bytes, 0).expect("read"), length);
        files.push((entry.name, bytes));
    }
    Some(files)
}

#[tokio::test]
async fn power_cut_during_build_leaves_it_unpublished_or_complete() {
    for make in [snapshot, merge, |domain: &DomainRoot, to| create_disk(domain, to, VolumeFormat::Qcow2, MIB)] {
        let (storage, domain) = stage().await;
        let source = content(&storage, &domain, 1).await.expect("the source");
        let before = storage.calls();
        placed(execute(&storage, make(&domain, 2)).await);
        let calls = storage.calls() - before;
        let whole = content(&storage, &domain, 2).await.expect("published");
        assert!(calls > 20, "{calls}");
        let mut published = 0;
        for call in 1..=calls + 1 {
            for torn in [None, Some(call * 7919)] {
                let (storage, domain) = stage().await;
                storage.cut_power_at(call, torn);
                let outcome = execute(&storage, make(&domain, 2)).await;
                assert_eq!(storage.boots() == 0, call > calls, "call {call} of {calls}: {outcome:?}");
                storage.crash();
                if let Some(found) = content(&storage, &domain, 2).await {
                    assert_eq!(found, whole, "half a placement after the cut at call {call}");
                    published += 1;
                } else {
                    assert!(!matches!(outcome, Outcome::Done(_)), "call {call}: done, and gone after the cut");
                }
                assert_eq!(content(&storage, &domain, 1).await.as_ref(), Some(&source), "the source after call {call}");
                // The same attempt, begun again.
                placed(execute(&storage, make(&domain, 2)).await);
                assert_eq!(content(&storage, &domain, 2).await.expect("published"), whole, "call {call}");
            }
        }
        assert!(published >= 2, "no cut came after the rename was durable");
    }
}

fn resize(domain: &DomainRoot, bytes: u64) -> Order {
    Order::ResizeVolume(ResizeVolume {
        domain: domain.clone(),
        placement: Uuid::from_u128(0xF000_0001),
        token: "1-1-0".to_owned(),
        disk: Uuid::nil(),
        leaf: CatalogVolume { volume: LEAF, format: VolumeFormat::Qcow2, parent: Some(VOLUME), ..Default::default() },
        virtual_bytes: bytes,
        attempt: "1-9-0".to_owned(),
    })
}

#[tokio::test]
async fn power_cut_during_resize_leaves_valid_image_of_old_or_new_size() {
    // A header alone; a longer L1 table.
    for bytes in [3 * MIB, 5 << 40] {
        let (storage, domain) = stage().await;
        let before = storage.calls();
        assert!(matches!(execute(&storage, resize(&domain, bytes)).await, Outcome::Done(_)));
        let calls = storage.calls() - before;
        let (mut old, mut new) = (0, 0);
        for call in 1..=calls {
            for torn in [None, Some(call), Some(call * 7919), Some(call * 104_729)] {
                let (storage, domain) = stage().await;
                storage.cut_power_at(call, torn);
                let outcome = execute(&storage, resize(&domain, bytes)).await;
                assert!(!matches!(outcome, Outcome::Done(_)), "call {call}");
                let seen = size_of(&storage, &domain).await;
                match seen {
                    seen if seen == 2 * MIB => old += 1,
                    seen if seen == bytes => new += 1,
                    other => panic!("{other} bytes after the cut at call {call}"),
                }
                assert!(matches!(execute(&storage, resize(&domain, bytes)).await, Outcome::Done(_)), "call {call}");
                assert_eq!(size_of(&storage, &domain).await, bytes);
            }
        }
        assert!(old > 0 && new > 0, "{old} old, {new} new");
    }
}

#[tokio::test]
async fn failed_sync_is_not_trusted_by_the_next_attempt() {
    for bytes in [3 * MIB, 5 << 40] {
        let mut failed = 0;
        for number in 1.. {
            let (storage, domain) = stage().await;
            storage.lose_at_sync(number);
            let outcome = execute(&storage, resize(&domain, bytes)).await;
            if !storage.has_lost() {
                assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
                break;
            }
            // A refusal would let other attempts continue with whatever is on the storage now.
            assert!(matches!(outcome, Outcome::Failed(_)), "sync {number}: {outcome:?}");
            failed += 1;
            assert!(matches!(execute(&storage, resize(&domain, bytes)).await, Outcome::Done(_)), "sync {number}");
            storage.crash();
            assert_eq!(size_of(&storage, &domain).await, bytes, "what sync {number} lost was taken for done");
        }
        assert!(failed > 4, "{failed}");
    }
}

#[tokio::test]
async fn resize_succeeds_without_space_for_metadata() {
    let (storage, domain) = stage().await;
    // The only name that a resize changes is that of the new `.meta`.
    storage.fail("rename", 0, 28);
    let outcome = execute(&storage, resize(&domain, 3 * MIB)).await;
    storage.heal();
    assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    assert_eq!(size_of(&storage, &domain).await, 3 * MIB);
}

#[tokio::test]
async fn earlier_attempt_is_synced_before_an_in_use_refusal() {
    let (storage, domain) = stage().await;
    // As if its process had died before it synced.
    let opened = FileDomain::open(&storage, &domain).await.expect("it opens");
    let file = opened.change_volume(Uuid::from_u128(0xF000_0001), LEAF).await.expect("a volume");
    file.write_at(&(3 * MIB).to_be_bytes(), 24).expect("written");
    storage.use_image(Path::new(file.entry())).expect("it is there");
    let Outcome::Refused(refusal) = execute(&storage, resize(&domain, 4 * MIB)).await else { panic!("it is used") };
    assert_eq!(refusal.code.as_ref(), "VOLUME_IN_USE");
    storage.crash();
    assert_eq!(size_of(&storage, &domain).await, 3 * MIB, "it may come to the storage after others were let in");
}

/// The leaf's virtual size. Also asserts that its tables are valid and its data is present.
async fn size_of(storage: &SimulatedStorage, domain: &DomainRoot) -> u64 {
    let files = content(storage, domain, 1).await.expect("the placement");
    let (_, bytes) = files.iter().find(|(name, _)| *name == LEAF.to_string()).expect("the leaf");
    let name = VOLUME.to_string();
    let (header, _) = check_layer(bytes.as_slice(), Backing::Named(&name), &CancelFlag::new()).expect("a sound image");
    assert!(bytes.windows(65536).step_by(65536).any(|cluster| cluster.iter().all(|byte| *byte == 2)), "its data");
    header.virtual_bytes
}
