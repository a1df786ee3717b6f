//! Tests that placements are created atomically, deleted only if their mark matches, and that planted links are never
//! followed.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::fixture;
use crate::fixture::copy_order;
use crate::fixture::create_disk;
use crate::fixture::create_domain;
use crate::fixture::delete_order;
use crate::fixture::done;
use crate::fixture::images;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::placement_path;
use crate::fixture::refusal;
use crate::fixture::root;
use sdm_host_io::order::CreateDisk;
use sdm_host_io::order::DeletePlacement;
use sdm_host_io::order::Done;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::Source;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::ids::ClusterId;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::STABLE_DIRECTORY;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_storage_worker::domain::file::VolumeMetadata;
use sdm_storage_worker::execute::run;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

const SIZE: u64 = 1 << 20;

async fn execute(order: Order) -> Outcome {
    run(order, OrderContext::silent()).await
}

async fn delete(order: &DeletePlacement) -> Outcome {
    execute(Order::DeletePlacement(order.clone())).await
}

async fn new_domain(path: &Path, number: u128) -> DomainRoot {
    let domain = root(path, number);
    done(execute(Order::CreateDomain(create_domain(domain.clone()))).await);
    domain
}

async fn domain_with_disk(path: &Path) -> DomainRoot {
    let domain = new_domain(path, 1).await;
    placed(execute(create_disk(&domain, 1, VolumeFormat::Raw, SIZE)).await);
    domain
}

fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).expect("a directory");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn new_disk_is_published_complete() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let order = create_disk(&domain, 1, VolumeFormat::Raw, SIZE + 1);
    let report = placed(execute(order.clone()).await);
    assert_eq!(report.volumes[0].file_bytes, SIZE + 4096);
    assert_eq!(report.volumes[0].unrounded_bytes, Some(SIZE + 1));
    let path = placement_path(&domain, 1);
    let volume = fixture::VOLUME.to_string();
    assert_eq!(names(&path), [".sdm".to_owned(), volume.clone(), format!("{volume}.meta")]);
    let file = std::fs::metadata(path.join(&volume)).expect("the volume");
    assert_eq!((file.len(), file.mode() & 0o777), (SIZE + 4096, 0o660));
    let text = std::fs::read_to_string(path.join(format!("{volume}.meta"))).expect("the metadata");
    let metadata = VolumeMetadata::decode(&text).expect("it can be read");
    assert_eq!(metadata.virtual_bytes, SIZE + 4096);
    assert_eq!(metadata.disk_name, "web-01");
    assert_eq!(metadata.image.to_string(), path.file_name().expect("a name").to_string_lossy());
    assert_eq!(names(&images(&domain)).len(), 1);
    // A repetition finds what was published, and changes nothing.
    let before = std::fs::metadata(path.join(&volume)).expect("the volume").ino();
    assert_eq!(placed(execute(order).await), report);
    assert_eq!(std::fs::metadata(path.join(&volume)).expect("the volume").ino(), before);
}

#[tokio::test]
async fn invalid_disks_are_refused_before_anything_is_created() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    for size in [0, u64::MAX, (16 << 40) + 1] {
        let refused = refusal(execute(create_disk(&domain, 1, VolumeFormat::Raw, size)).await);
        assert_eq!(refused.code, Reason::SizeInvalid, "{size}");
    }
    let mut twice = placement(&domain, 1, VolumeFormat::Raw, Some(SIZE));
    twice.volumes.push(twice.volumes[0].clone());
    let order = Order::CreateDisk(sdm_host_io::order::CreateDisk { placement: twice, seed: None });
    assert_eq!(refusal(execute(order).await).code, Reason::InvalidOrder);
    assert!(names(&images(&domain)).is_empty());
}

#[tokio::test]
async fn deletion_removes_both_names_and_is_idempotent() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    std::fs::create_dir(images(&domain).join(".sdm-1-1-0-00000000")).expect("a second directory of the token");
    let order = delete_order(&domain, 1);
    match done(delete(&order).await) {
        Done::Deleted(report) => assert_eq!(report.files, 3),
        other => panic!("no deletion: {other:?}"),
    }
    assert!(names(&images(&domain)).is_empty());
    match done(delete(&order).await) {
        Done::Deleted(report) => assert_eq!(report.files, 0),
        other => panic!("no deletion: {other:?}"),
    }
}

#[tokio::test]
async fn late_publish_races_with_deletion_in_either_order() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    // The worker hung before its rename; the deletion runs; then the worker wakes.
    let (dot, published) = (images(&domain).join(".sdm-1-1-0-00000000"), placement_path(&domain, 1));
    std::fs::rename(&published, &dot).expect("as if not yet published");
    done(delete(&delete_order(&domain, 1)).await);
    assert!(std::fs::rename(&dot, &published).is_err(), "the late publish found its directory");
    assert!(names(&images(&domain)).is_empty());
}

#[tokio::test]
async fn a_token_that_was_issued_again_neither_takes_nor_deletes_a_placement() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    let before = names(&placement_path(&domain, 1));
    let mut again = placement(&domain, 1, VolumeFormat::Raw, Some(SIZE));
    let own = std::mem::replace(&mut again.transaction, "another".to_owned());
    let creation = Order::CreateDisk(CreateDisk { placement: again, seed: None });
    assert_eq!(refusal(execute(creation).await).code, Reason::OldCopy);
    let deletion =
        |transaction: &str| DeletePlacement { transaction: Some(transaction.to_owned()), ..delete_order(&domain, 1) };
    assert_eq!(refusal(delete(&deletion("another")).await).code, Reason::OldCopy);
    assert_eq!(names(&placement_path(&domain, 1)), before);
    done(delete(&deletion(&own)).await);
    assert!(names(&images(&domain)).is_empty());
}

#[tokio::test]
async fn deletion_skips_placement_of_another_token() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    let before = names(&placement_path(&domain, 1));
    let order = DeletePlacement { token: "1-2-0".to_owned(), ..delete_order(&domain, 1) };
    let refused = refusal(delete(&order).await);
    assert_eq!(refused.code, Reason::EvidenceMismatch);
    assert!(refused.message.contains("1-1-0"), "{}", refused.message);
    std::fs::remove_file(placement_path(&domain, 1).join(".sdm")).expect("the mark goes");
    assert_eq!(refusal(delete(&delete_order(&domain, 1)).await).code, Reason::EvidenceMismatch);
    assert_eq!(names(&placement_path(&domain, 1)), before[1..]);
}

#[tokio::test]
async fn deletion_touches_nothing_if_an_entry_is_unknown() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    let path = placement_path(&domain, 1);
    let victim = directory.path().join("victim");
    std::fs::create_dir(&victim).expect("a directory");
    std::fs::write(victim.join("file"), "keep me").expect("a file");
    type Plant<'p> = (&'p str, &'p dyn Fn(&Path));
    let plant: [Plant<'_>; 4] = [
        ("notes.txt", &|path| std::fs::write(path, "x").expect("a file")),
        ("directory", &|path| std::fs::create_dir(path).expect("a directory")),
        ("00000000-0000-0000-0000-000000000001", &|path| {
            std::os::unix::fs::symlink(&victim, path).expect("a link");
        }),
        ("00000000-0000-0000-0000-000000000002.meta", &|path| {
            fixture::tool("mkfifo", &[fixture::text(path)]);
        }),
    ];
    for (name, plant) in plant {
        plant(&path.join(name));
        let before = names(&path);
        let refused = refusal(delete(&delete_order(&domain, 1)).await);
        assert_eq!(refused.code, Reason::UnexpectedEntry, "{name}");
        assert!(refused.message.contains(name), "{}", refused.message);
        assert_eq!(names(&path), before, "{name}");
        let planted = path.join(name);
        std::fs::remove_dir(&planted).or_else(|_| std::fs::remove_file(&planted)).expect("it goes");
    }
    assert!(victim.join("file").exists());
    done(delete(&delete_order(&domain, 1)).await);
}

#[tokio::test]
async fn file_open_elsewhere_defers_deletion() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    let left = placement_path(&domain, 1).join(".nfs000000000000abcd");
    std::fs::write(&left, "x").expect("a file");
    match delete(&delete_order(&domain, 1)).await {
        Outcome::Failed(failure) => assert!(failure.message.contains(".nfs"), "{failure}"),
        other => panic!("{other:?}"),
    }
    std::fs::remove_file(left).expect("closed at last");
    done(delete(&delete_order(&domain, 1)).await);
}

#[tokio::test]
async fn a_hard_linked_volume_keeps_its_bytes_under_its_other_name() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    let other = directory.path().join("other");
    std::fs::hard_link(placement_path(&domain, 1).join(fixture::VOLUME.to_string()), &other).expect("a link");
    done(delete(&delete_order(&domain, 1)).await);
    assert_eq!(std::fs::metadata(other).expect("the other name").len(), SIZE);
}

#[tokio::test]
async fn planted_link_fifo_or_device_is_reported_and_never_opened() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = domain_with_disk(directory.path()).await;
    let volume = placement_path(&domain, 1).join(fixture::VOLUME.to_string());
    let copy = copy_order(&domain, 1, &domain, 2);
    let plant: [(&str, &dyn Fn() -> bool); 3] = [
        ("a symbolic link", &|| std::os::unix::fs::symlink("/etc/passwd", &volume).is_ok()),
        ("a FIFO", &|| std::process::Command::new("mkfifo").arg(&volume).status().is_ok_and(|status| status.success())),
        ("a device", &|| {
            let mknod = std::process::Command::new("mknod").arg(&volume).args(["c", "1", "5"]).status();
            mknod.is_ok_and(|status| status.success())
        }),
    ];
    for (kind, plant) in plant {
        std::fs::remove_file(&volume).expect("what was there goes");
        if !plant() {
            crate::fixture::skip::notice(&format!("{kind} needs root"));
            std::fs::write(&volume, "").expect("something to remove");
            continue;
        }
        let refused = refusal(execute(Order::BuildPlacement(copy.clone())).await);
        assert_eq!(refused.code, Reason::UnexpectedEntry, "{kind}");
        assert!(refused.message.contains(kind) && refused.message.contains(fixture::text(&volume)), "{refused}");
    }
    assert_eq!(names(&images(&domain)).len(), 1, "the refused copy left something");
    // A directory in the path is a symbolic link.
    let real = directory.path().join("elsewhere");
    std::fs::rename(images(&domain), &real).expect("it moves");
    std::os::unix::fs::symlink(&real, images(&domain)).expect("a planted link");
    for order in [Order::BuildPlacement(copy.clone()), create_disk(&domain, 3, VolumeFormat::Raw, SIZE)] {
        assert_eq!(refusal(execute(order).await).code, Reason::UnexpectedEntry);
    }
    let deletion = refusal(delete(&delete_order(&domain, 1)).await);
    assert_eq!(deletion.code, Reason::UnexpectedEntry);
}

#[tokio::test]
async fn attempt_succeeds_after_any_failure_and_power_cut() {
    const EIO: i32 = 5;
    let path = Path::new("/mnt/a");
    let domain = root(path, 1);
    let mut interrupted = 0;
    for operation in ["open", "mkdir", "write", "fsync", "rename", "truncate", "stat"] {
        for calls in 0.. {
            let storage = SimulatedStorage::new();
            storage.mount(path).expect("a mount point");
            let silent = OrderContext::silent;
            done(run_on(&storage, Order::CreateDomain(create_domain(domain.clone())), silent()).await);
            storage.fail(operation, calls, EIO);
            let order = create_disk(&domain, 1, VolumeFormat::Qcow2, SIZE);
            let first = run_on(&storage, order.clone(), silent()).await;
            storage.crash();
            storage.heal();
            interrupted += 1;
            let second = placed(run_on(&storage, order.clone(), silent()).await);
            if let Outcome::Done(Done::Placed(first)) = &first {
                assert_eq!(*first, second, "{operation} {calls}: what was acknowledged did not outlive the cut");
            }
            // The placement can be deleted completely.
            let deletion = Order::DeletePlacement(delete_order(&domain, 1));
            done(run_on(&storage, deletion, silent()).await);
            let again = placed(run_on(&storage, order, silent()).await);
            assert_eq!(again, second, "{operation} {calls}");
            if matches!(first, Outcome::Done(_)) {
                break;
            }
        }
    }
    assert!(interrupted > 30, "only {interrupted} interruptions were tried");
}

#[tokio::test]
async fn interrupted_deletion_is_finished_by_a_retry() {
    const EIO: i32 = 5;
    let path = Path::new("/mnt/a");
    let domain = root(path, 1);
    for operation in ["open", "unlink", "fsync", "rename", "rmdir", "list", "stat"] {
        for calls in 0.. {
            let storage = SimulatedStorage::new();
            storage.mount(path).expect("a mount point");
            done(run_on(&storage, Order::CreateDomain(create_domain(domain.clone())), OrderContext::silent()).await);
            placed(run_on(&storage, create_disk(&domain, 1, VolumeFormat::Raw, SIZE), OrderContext::silent()).await);
            storage.fail(operation, calls, EIO);
            let order = Order::DeletePlacement(delete_order(&domain, 1));
            let first = run_on(&storage, order.clone(), OrderContext::silent()).await;
            storage.crash();
            storage.heal();
            done(run_on(&storage, order, OrderContext::silent()).await);
            let copy = Order::BuildPlacement(copy_order(&domain, 1, &domain, 2));
            let gone = refusal(run_on(&storage, copy, OrderContext::silent()).await);
            assert_eq!(gone.code, Reason::PlacementMissing, "{operation} {calls}");
            if matches!(first, Outcome::Done(_)) {
                break;
            }
        }
    }
}

#[tokio::test]
async fn reader_without_token_accepts_a_self_consistent_placement() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let token: Token = "1-5-0".parse().expect("a token");
    let mut order = placement(&domain, 5, VolumeFormat::Raw, Some(SIZE));
    order.placement = token.placement(ClusterId::from_uuid(fixture::CLUSTER)).uuid();
    let derived = order.placement;
    placed(execute(Order::CreateDisk(CreateDisk { placement: order, seed: None })).await);
    // This one was given a name of its own.
    placed(execute(create_disk(&domain, 1, VolumeFormat::Raw, SIZE)).await);
    let copy = |from, to| {
        let mut copy = copy_order(&domain, 1, &domain, to);
        copy.source = Source::Local(LocalPlacement { domain: domain.clone(), placement: from, token: String::new() });
        execute(Order::BuildPlacement(copy))
    };
    placed(copy(derived, 2).await);
    let other = Uuid::from_u128(0xF000_0001);
    assert_eq!(refusal(copy(other, 3).await).code, Reason::EvidenceMismatch);
}

#[tokio::test]
async fn concurrent_deletions_remove_the_stable_names_that_they_share() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let (replica, all) = (Uuid::from_u128(7), images(&domain).with_file_name(STABLE_DIRECTORY));
    let stable = all.join(format!("web-{replica}/root"));
    let manifest = serde_json::json!({
        "version": 1, "replica": "web", "replica_id": replica, "disks": ["root"], "disk": "root", "format": "raw",
        "points": [{"name": "point", "created_unix_ms": 1, "file": fixture::VOLUME, "vm_file": "shared.vm.json"}],
        "files": [],
    });
    for numbers in (1..=10).map(|round| [2 * round, 2 * round + 1]) {
        std::fs::create_dir_all(&stable).expect("it is created");
        std::fs::write(stable.join("shared.vm.json"), "{}").expect("it is written");
        for number in numbers {
            placed(execute(create_disk(&domain, number, VolumeFormat::Raw, SIZE)).await);
            let own = placement_path(&domain, number);
            let name = format!("point.{}.{MANIFEST_FILE}", own.file_name().expect("a name").display());
            for path in [own.join(MANIFEST_FILE), stable.join(name)] {
                std::fs::write(path, manifest.to_string()).expect("it is written");
            }
        }
        let [first, second] = numbers.map(|number| delete_order(&domain, number));
        let (first, second) = tokio::join!(delete(&first), delete(&second));
        done(first);
        done(second);
        assert!(names(&all).is_empty(), "{:?}", names(&stable));
    }
}
