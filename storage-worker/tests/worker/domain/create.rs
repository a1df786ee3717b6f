//! Tests domain creation: allowed paths, the resulting layout, and power failures.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::fixture;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::refusal;
use crate::fixture::root;
use sdm_host_io::order::CreateDomain;
use sdm_host_io::order::DeleteDomain;
use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_storage_worker::domain::file::DomainMetadata;
use sdm_storage_worker::execute::run;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

async fn create(order: &CreateDomain) -> Outcome {
    run(Order::CreateDomain(order.clone()), OrderContext::silent()).await
}

async fn probe(domain: &DomainRoot) -> Outcome {
    run(Order::ProbeDomain(domain.clone()), OrderContext::silent()).await
}

#[tokio::test]
async fn a_new_domain_has_ovirts_layout_and_answers_a_probe() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = root(directory.path(), 1);
    assert!(matches!(done(create(&create_domain(domain.clone())).await), Done::DomainCreated(_)));
    let top = directory.path().join(domain.domain.to_string());
    for (file, bytes) in [("ids", 0), ("leases", 0), ("inbox", 16 << 20), ("outbox", 16 << 20)] {
        let found = std::fs::metadata(top.join("dom_md").join(file)).expect("the file is there");
        assert_eq!((found.len(), found.mode() & 0o777), (bytes, 0o660), "{file}");
        assert!(found.blocks() < 16, "{file} is not sparse");
    }
    assert_eq!(std::fs::metadata(top.join("images")).expect("a directory").mode() & 0o777, 0o775);
    let metadata = std::fs::read_to_string(top.join("dom_md/metadata")).expect("the metadata");
    let metadata = DomainMetadata::decode(&metadata).expect("its checksum is right");
    assert_eq!((metadata.domain, metadata.pool), (domain.domain, Some(fixture::POOL)));
    assert!(matches!(metadata.block_bytes, 512 | 4096));
    let names: Vec<_> = std::fs::read_dir(directory.path()).expect("a directory").collect();
    assert_eq!(names.len(), 1, "something is left besides the domain: {names:?}");
    match done(probe(&domain).await) {
        Done::DomainProbed(report) => assert!(report.total_bytes > report.free_bytes && report.block_bytes >= 512),
        other => panic!("no probe: {other:?}"),
    }
}

#[tokio::test]
async fn repeated_creation_is_idempotent() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let order = create_domain(root(directory.path(), 1));
    done(create(&order).await);
    done(create(&order).await);
    let other_step = CreateDomain { token: "1-8-0".to_owned(), ..order };
    assert_eq!(refusal(create(&other_step).await).code, Reason::DomainPathInUse);
}

#[tokio::test]
async fn a_path_that_cannot_hold_a_domain_is_refused() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("file");
    std::fs::write(&file, "x").expect("a file");
    for (path, code) in [
        (directory.path().join("missing"), Reason::PathMissing),
        (file, Reason::NotADirectory),
        ("/sys/kernel".into(), Reason::NotWritable),
        ("a\nb".into(), Reason::InvalidOrder),
    ] {
        let refused = refusal(create(&create_domain(root(&path, 1))).await);
        assert_eq!(refused.code, code, "{}", path.display());
    }
    let order = create_domain(crate::fixture::mounted(root(directory.path(), 1)));
    let refused = refusal(create(&order).await);
    assert_eq!(refused.code, Reason::NotAMountPoint);
    assert!(refused.hint.contains("--local"), "{}", refused.hint);
    for token in ["../x", "1/2", "1 2"] {
        let order = CreateDomain { token: token.to_owned(), ..create_domain(root(directory.path(), 1)) };
        assert_eq!(refusal(create(&order).await).code, Reason::InvalidOrder, "{token}");
    }
}

#[tokio::test]
async fn path_with_foreign_domain_is_refused_and_names_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let first = root(directory.path(), 1);
    done(create(&create_domain(first.clone())).await);
    let mut second = create_domain(root(directory.path(), 2));
    let refused = refusal(create(&second).await);
    assert_eq!(refused.code, Reason::DomainPathInUse);
    assert!(refused.message.contains(&first.domain.to_string()), "{}", refused.message);
    second.domain.pool = Uuid::from_u128(77);
    let refused = refusal(create(&second).await);
    assert_eq!(refused.code, Reason::OtherPoolsDomain);
    assert!(refused.message.contains(&fixture::POOL.to_string()), "{}", refused.message);
    std::fs::remove_file(directory.path().join(first.domain.to_string()).join("dom_md/.sdm")).expect("the mark goes");
    assert_eq!(refusal(create(&second).await).code, Reason::ForeignDomain);
}

#[tokio::test]
async fn probe_accepts_only_the_expected_domain() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = root(directory.path(), 1);
    done(create(&create_domain(domain.clone())).await);
    let other_pool = DomainRoot { pool: Uuid::from_u128(77), ..domain.clone() };
    assert_eq!(refusal(probe(&other_pool).await).code, Reason::OtherPoolsDomain);
    let other_cluster = DomainRoot { cluster: Uuid::from_u128(77), ..domain.clone() };
    assert_eq!(refusal(probe(&other_cluster).await).code, Reason::OtherClustersDomain);
    let other_epoch = DomainRoot { epoch: 2, ..domain.clone() };
    assert_eq!(refusal(probe(&other_epoch).await).code, Reason::OtherClustersDomain);
    assert_eq!(refusal(probe(&root(directory.path(), 2)).await).code, Reason::DomainMissing);
    let metadata = directory.path().join(domain.domain.to_string()).join("dom_md/metadata");
    let text = std::fs::read_to_string(&metadata).expect("the metadata");
    std::fs::write(&metadata, text.replace("ROLE=Regular", "ROLE=Master")).expect("it is spoilt");
    assert_eq!(refusal(probe(&domain).await).code, Reason::DomainCorrupt);
    std::fs::remove_file(&metadata).expect("it goes");
    std::os::unix::fs::symlink("/etc/passwd", &metadata).expect("a planted link");
    let refused = refusal(probe(&domain).await);
    assert_eq!(refused.code, Reason::UnexpectedEntry);
    assert!(refused.message.contains("dom_md/metadata"), "{}", refused.message);
}

#[tokio::test]
async fn creation_succeeds_after_any_failure_and_power_cut() {
    const EIO: i32 = 5;
    let path = Path::new("/mnt/a");
    let mut interrupted = 0;
    for operation in ["open", "mkdir", "write", "fsync", "rename", "truncate", "list", "stat"] {
        for calls in 0.. {
            let storage = SimulatedStorage::new();
            storage.mount(path).expect("a mount point");
            storage.fail(operation, calls, EIO);
            let order = create_domain(crate::fixture::mounted(root(path, 1)));
            let first = run_on(&storage, Order::CreateDomain(order.clone()), OrderContext::silent()).await;
            storage.crash();
            storage.heal();
            if let Outcome::Done(_) = first {
                // An acknowledged creation must survive the power failure.
                let probe = run_on(&storage, Order::ProbeDomain(order.domain.clone()), OrderContext::silent()).await;
                assert!(matches!(probe, Outcome::Done(_)), "{operation} {calls}: {probe:?}");
                break;
            }
            interrupted += 1;
            let second = run_on(&storage, Order::CreateDomain(order.clone()), OrderContext::silent()).await;
            assert!(matches!(second, Outcome::Done(_)), "{operation} {calls}: {second:?}");
            let probe = run_on(&storage, Order::ProbeDomain(order.domain.clone()), OrderContext::silent()).await;
            assert!(matches!(probe, Outcome::Done(_)), "{operation} {calls}: {probe:?}");
        }
    }
    assert!(interrupted > 30, "only {interrupted} interruptions were tried");
}

#[tokio::test]
async fn leftovers_of_failed_creation_do_not_block_the_next() {
    const EIO: i32 = 5;
    let path = Path::new("/mnt/a");
    let mut interrupted = 0;
    for operation in ["open", "write", "fsync"] {
        for calls in 0.. {
            let storage = SimulatedStorage::new();
            storage.mount(path).expect("a mount point");
            storage.fail(operation, calls, EIO);
            run_on(&storage, Order::CreateDomain(create_domain(root(path, 1))), OrderContext::silent()).await;
            storage.heal();
            if let Outcome::Done(_) = run_on(&storage, Order::ProbeDomain(root(path, 1)), OrderContext::silent()).await
            {
                break;
            }
            interrupted += 1;
            let next = CreateDomain { token: "1-8-0".to_owned(), ..create_domain(root(path, 2)) };
            let next = run_on(&storage, Order::CreateDomain(next), OrderContext::silent()).await;
            assert!(matches!(next, Outcome::Done(_)), "{operation} {calls}: {next:?}");
        }
    }
    assert!(interrupted > 10, "only {interrupted} interruptions were tried");
}

#[tokio::test]
async fn losing_creation_is_removed_only_by_its_token() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = root(directory.path(), 1);
    done(create(&create_domain(domain.clone())).await);
    let delete = |token: &str| {
        let order = DeleteDomain {
            domain: domain.clone(),
            temporary_name: ".sdm-1-7-0".to_owned(),
            token: token.to_owned(),
            deletion_name: ".sdm-1-9-0".to_owned(),
        };
        run(Order::DeleteDomain(order), OrderContext::silent())
    };
    assert_eq!(refusal(delete("1-8-0").await).code, Reason::EvidenceMismatch);
    let placement = directory.path().join(domain.domain.to_string()).join("images/somebodys-work");
    std::fs::create_dir(&placement).expect("a placement");
    let refused = refusal(delete("1-7-0").await);
    assert_eq!(refused.code, Reason::UnexpectedEntry);
    assert!(refused.message.contains("somebodys-work"), "{}", refused.message);
    assert!(matches!(probe(&domain).await, Outcome::Done(_)), "a refused deletion touched the domain");
    std::fs::remove_dir(placement).expect("it goes");
    std::fs::create_dir_all(directory.path().join(".sdm-1-7-0/dom_md")).expect("half a domain of the same token");
    done(delete("1-7-0").await);
    assert_eq!(std::fs::read_dir(directory.path()).expect("a directory").count(), 0);
    done(delete("1-7-0").await);
}

/// A domain on unmounted storage still exists, even though the mount point is empty.
#[tokio::test]
async fn losing_creation_is_not_reported_deleted_while_unmounted() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let order = DeleteDomain {
        domain: crate::fixture::mounted(root(directory.path(), 1)),
        temporary_name: ".sdm-1-7-0".to_owned(),
        token: "1-7-0".to_owned(),
        deletion_name: ".sdm-1-9-0".to_owned(),
    };
    let refused = refusal(run(Order::DeleteDomain(order), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::NotAMountPoint, "{refused}");
}
