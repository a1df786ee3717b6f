//! Cuts the power at every call of a detach that prepares a domain for oVirt, and of the attach that follows it.

use std::path::Path;

use crate::fixture::CLUSTER;
use crate::fixture::VOLUME;
use crate::fixture::create_disk;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::placement;
use crate::fixture::root;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::AttachDomain;
use sdm_host_io::order::DetachDomain;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::domain::Domain;
use sdm_storage_worker::domain::file::FileDomain;
use sdm_storage_worker::domain::file::ensure_domain_leases;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use serde_json::json;
use uuid::Uuid;

async fn execute(storage: &SimulatedStorage, order: Order) -> Outcome {
    run_on(storage, order, OrderContext::silent()).await
}

fn domain() -> DomainRoot {
    root(Path::new("/srv"), 1)
}

fn image() -> Uuid {
    placement(&domain(), 1, VolumeFormat::Raw, None).placement
}

fn catalog() -> String {
    let disk = json!({"id": VOLUME, "placement": image(), "volumes": [VOLUME]});
    let placement = json!({"id": image(), "token": {"epoch": 1, "index": 1, "ordinal": 0}, "txn": VOLUME});
    json!({"version": 2, "cluster": CLUSTER, "contents": {"disks": [disk], "placements": [placement]}}).to_string()
}

fn detach(attempt: u64) -> Order {
    Order::DetachDomain(DetachDomain { domain: domain(), catalog: catalog(), attempt: format!("1-{attempt}-0") })
}

fn attach(attempt: u64) -> Order {
    Order::AttachDomain(AttachDomain {
        domain: domain(),
        token: format!("1-{attempt}-0"),
        description: "again".to_owned(),
        foreign: false,
        holds_lease: false,
        from_pool: None,
        catalog_blake3: blake3::hash(catalog().as_bytes()).to_hex().to_string(),
        ovirt_checksum: true,
    })
}

/// A domain with leases, and with a disk from before it had them.
async fn stage(is_detached: bool) -> SimulatedStorage {
    let storage = SimulatedStorage::new();
    storage.mount(domain().path()).expect("a mount");
    done(execute(&storage, Order::CreateDomain(create_domain(domain()))).await);
    done(execute(&storage, create_disk(&domain(), 1, VolumeFormat::Raw, 4096)).await);
    let opened = FileDomain::open(&storage, &domain()).await.expect("it opens");
    ensure_domain_leases(&opened, 10, "1-5-0").await.expect("they are initialized");
    if is_detached {
        done(execute(&storage, detach(7)).await);
    }
    storage
}

async fn names(storage: &SimulatedStorage) -> Vec<String> {
    let driver = storage.open_root(domain().path()).await.expect("the path");
    let directory = EntryPath::parse(&format!("{}/images/{}", domain().domain, image())).expect("a path");
    driver.list(&directory).await.expect("a list").into_iter().map(|entry| entry.name).collect()
}

async fn has_mark(storage: &SimulatedStorage) -> bool {
    let Ok(opened) = FileDomain::open(storage, &domain()).await else { return false };
    opened.require_placement(image(), "1-1-0").await.is_ok()
}

#[tokio::test]
async fn detach_and_attach_can_finish_after_a_power_cut_at_any_call() {
    let of_ovirt = ["", ".lease", ".meta"].map(|suffix| format!("{VOLUME}{suffix}"));
    for is_attach in [false, true] {
        let order = if is_attach { attach } else { detach };
        for call in 1.. {
            let storage = stage(is_attach).await;
            storage.cut_power_at(call, (call % 2 == 0).then_some(call * 7919));
            let outcome = execute(&storage, order(8)).await;
            let was_cut = storage.boots() > 0;
            storage.crash();
            if !is_attach && FileDomain::open(&storage, &domain()).await.is_ok() {
                assert!(has_mark(&storage).await, "cut at call {call}: the detach could still be aborted");
            }
            if !matches!(outcome, Outcome::Done(_)) {
                done(execute(&storage, order(9)).await);
                storage.crash();
            }
            assert_eq!(has_mark(&storage).await, is_attach, "cut at call {call}");
            assert_eq!(names(&storage).await[usize::from(is_attach)..], of_ovirt, "cut at call {call}");
            if !was_cut {
                assert!(call > 20, "{call}");
                break;
            }
        }
    }
}

/// The cluster forgets the domain if the release of an aborted attach fails, so it cannot repeat that detach.
#[tokio::test]
async fn same_cluster_can_attach_after_a_detach_that_never_finished() {
    for call in 1.. {
        let storage = stage(false).await;
        storage.cut_power_at(call, None);
        if matches!(execute(&storage, detach(8)).await, Outcome::Done(_)) {
            assert!(call > 20, "{call}");
            break;
        }
        assert!(storage.boots() > 0, "the detach failed before call {call}");
        storage.crash();
        if FileDomain::open(&storage, &domain()).await.is_err() {
            done(execute(&storage, attach(9)).await);
        }
        assert!(has_mark(&storage).await, "cut at call {call}");
    }
}

#[tokio::test]
async fn initialized_lease_files_are_never_written_again() {
    let storage = stage(false).await;
    let opened = FileDomain::open(&storage, &domain()).await.expect("it opens");
    let ids = EntryPath::parse("dom_md/ids").expect("a path");
    opened.driver().open(&ids, OpenHow::CHANGE_VOLUME).await.expect("it opens").write_at(b"host", 0).expect("written");
    ensure_domain_leases(&opened, 3, "1-6-0").await.expect("a repetition succeeds");
    let mut start = [0; 4];
    opened.driver().open(&ids, OpenHow::READ).await.expect("it opens").read_at(&mut start, 0).expect("read");
    assert_eq!(&start, b"host");
}
