//! Cuts the power at each call of a detach, of an attach and of its abort. The domain never has two users, and a retry
//! finds the disk's data.

use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_proto::block::GrantedExtents;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::AdoptImages;
use sdm_proto::order::AttachLuns;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::InspectDomain;
use sdm_proto::order::InspectLuns;
use sdm_proto::ovirt::ImagePage;
use sdm_storage_worker::domain::DomainKind;
use sdm_storage_worker::domain::block::BlockDomains;
use sdm_storage_worker::domain::block::Luns;
use sdm_test_worker::SimulatedStorage;
use serde_json::json;
use uuid::Uuid;

use super::Fixture;
use super::LUNS;
use super::content;
use super::placement_id;
use super::sparse_image;
use crate::block_life::cut_at_every_call;
use crate::block_life::domain;
use crate::block_life::execute;
use crate::fixture::VOLUME;
use crate::fixture::done;

fn root() -> DomainRoot {
    domain(LUNS[0].0, 1)
}

fn catalog() -> String {
    let bytes = sparse_image().len();
    let volume = json!({ "id": VOLUME, "format": "Raw", "virtual_size": bytes, "file_size": bytes, "legal": true });
    let disk = json!({ "placement": placement_id(1), "volumes": [VOLUME] });
    json!({ "contents": { "disks": [disk], "volumes": [volume] } }).to_string()
}

fn detach() -> Order {
    Order::DetachDomain(DetachDomain { domain: root(), catalog: catalog(), attempt: String::new() })
}

fn inspect(domain: DomainRoot) -> Order {
    let inspect = InspectDomain {
        domain,
        after: String::new(),
        free_too: true,
        volumes: false,
        compare_catalog: true,
        requires_mount: false,
        survey: false,
        include_changed: true,
        from_pool: None,
    };
    Order::InspectLuns(InspectLuns { inspect, devices: LUNS.map(|(path, _)| path.to_owned()).into() })
}

/// The order for a domain that must be detached, and must agree with its catalog.
async fn attach(storage: &SimulatedStorage) -> Order {
    let Done::Inspected(page) = done(execute(storage, inspect(root())).await) else { panic!("no inspection") };
    assert_eq!((page.catalog, page.catalog_findings), (catalog(), Vec::new()));
    Order::AttachLuns(AttachLuns {
        domain: root(),
        description: "san".to_owned(),
        layout: page.layout.expect("a layout").layout,
        catalog_blake3: blake3::hash(catalog().as_bytes()).to_hex().to_string(),
        from_pool: None,
        holds_lease: true,
        transaction: Uuid::nil().to_string(),
        prepares_lockspace: None,
    })
}

fn adopt(replaced_ids: &[Uuid]) -> Order {
    Order::AdoptImages(AdoptImages {
        domain: root(),
        after: String::new(),
        replaced_ids: replaced_ids.into(),
        include_changed: true,
        transaction: Uuid::nil().to_string(),
        attempt: String::new(),
        is_retry: true,
    })
}

async fn created() -> SimulatedStorage {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, &sparse_image()).await;
    fixture.storage
}

async fn detached() -> SimulatedStorage {
    let storage = created().await;
    done(execute(&storage, detach()).await);
    storage
}

async fn attached() -> SimulatedStorage {
    let storage = detached().await;
    done(execute(&storage, attach(&storage).await).await);
    storage
}

/// Reads the disk of an attached domain, and returns the id of its volume.
async fn assert_has_disk(storage: &SimulatedStorage) -> Uuid {
    let Done::ImagesAdopted(ImagePage { maps, .. }) = done(execute(storage, adopt(&[])).await) else {
        panic!("no page")
    };
    let [found] = &maps[..] else { panic!("{maps:?}") };
    let (placement, volume) = (found.map.placement, found.map.volumes[0].allocation.volume);
    let extents = Some(Box::new(GrantedExtents { maps: vec![found.map.clone()], ..Default::default() }));
    let domain =
        BlockDomains::new(storage, &mut OrderContext::silent()).open(&DomainRoot { extents, ..root() }).await.unwrap();
    let (found, image) = (content(&*domain.open_volume(placement, volume).await.unwrap()), sparse_image());
    assert!(found.starts_with(&image) && found[image.len()..].iter().all(|byte| *byte == 0));
    volume
}

/// Returns whether the cluster can use the domain, in which case another pool must not take it.
async fn is_attached(storage: &SimulatedStorage) -> bool {
    let stranger = DomainRoot { pool: Uuid::from_u128(0x99), cluster: Uuid::from_u128(0x99), ..root() };
    let is_free = matches!(execute(storage, inspect(stranger)).await, Outcome::Done(_));
    let is_attached = Luns::open(storage, &root()).await.is_ok();
    assert!(!(is_free && is_attached));
    is_attached
}

async fn check_return(storage: &SimulatedStorage, is_done: bool) {
    assert!(!(is_attached(storage).await && is_done));
    if is_done {
        done(execute(storage, attach(storage).await).await);
        assert_eq!(assert_has_disk(storage).await, VOLUME);
    }
}

#[tokio::test]
async fn detach_survives_a_power_cut_at_every_call() {
    cut_at_every_call(created, detach(), check_return).await;
}

#[tokio::test]
async fn detach_without_space_is_refused_only_while_the_domain_is_attached() {
    for after in 0.. {
        let storage = created().await;
        storage.fail("write", after, libc::ENOSPC);
        let (first, retry) = (execute(&storage, detach()).await, execute(&storage, detach()).await);
        storage.heal();
        if matches!(first, Outcome::Done(_)) {
            return assert!(after > 0);
        }
        let is_refused = [first, retry].iter().any(|outcome| matches!(outcome, Outcome::Refused(_)));
        assert!(!is_refused || is_attached(&storage).await, "write {after}");
        done(execute(&storage, detach()).await);
        check_return(&storage, true).await;
    }
}

#[tokio::test]
async fn attach_survives_a_power_cut_at_every_call() {
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        if is_attached(storage).await {
            assert_eq!(assert_has_disk(storage).await, VOLUME);
        } else {
            assert!(!is_done);
        }
    };
    cut_at_every_call(detached, attach(&detached().await).await, check).await;
}

#[tokio::test]
async fn replacement_of_ids_and_its_reversal_survive_a_power_cut_at_every_call() {
    let replace = || adopt(&[VOLUME, placement_id(1)]);
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        assert!(!is_done || assert_has_disk(storage).await != VOLUME);
    };
    cut_at_every_call(attached, replace(), check).await;

    let replaced = async || {
        let storage = attached().await;
        done(execute(&storage, replace()).await);
        storage
    };
    cut_at_every_call(replaced, Order::RestoreGroup(root()), check_return).await;
}
