//! Injects storage errors and crashes at chosen calls, and checks that no partial placement is left. It needs a debug
//! build.

#![cfg(debug_assertions)]

use crate::ALONE;
use crate::fixture;
use crate::fixture::create_domain;
use crate::fixture::delete_order;
use crate::fixture::done;
use crate::fixture::images;
use crate::fixture::placed;
use crate::fixture::placement_path;
use crate::fixture::root;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::CheckPlacements;
use sdm_host_io::order::DetachDomain;
use sdm_host_io::order::Done;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ProjectPlacement;
use sdm_host_io::order::ResizeVolume;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::failpoint;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::domain::file::VolumeMetadata;
use sdm_storage_worker::execute::run;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

/// Where the process under test finds its domain.
const DOMAIN: &str = "SDM_TEST_DOMAIN";

const SIGABRT: i32 = 6;

async fn new_domain(path: &Path) -> DomainRoot {
    let domain = root(path, 1);
    done(run(Order::CreateDomain(create_domain(domain.clone())), OrderContext::silent()).await);
    domain
}

fn create(domain: &DomainRoot) -> Order {
    fixture::create_disk(domain, 1, VolumeFormat::Qcow2, 1 << 20)
}

fn names(domain: &DomainRoot) -> Vec<String> {
    let entries = std::fs::read_dir(images(domain)).expect("a directory");
    entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect()
}

#[tokio::test]
async fn failed_call_fails_the_attempt_and_publishes_nothing() {
    let _alone = ALONE.lock().await;
    for (point, action) in [
        ("storage.fsync", "eio"),
        ("storage.fsync", "eio@3"),
        ("storage.write", "eio"),
        ("storage.truncate", "eio"),
        ("storage.rename", "eio"),
    ] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let domain = new_domain(directory.path()).await;
        assert!(failpoint::arm(&format!("{point}={action}")), "{point}={action}");
        let outcome = run(create(&domain), OrderContext::silent()).await;
        failpoint::disarm(point);
        assert!(matches!(outcome, Outcome::Failed(_)), "{point}={action}: {outcome:?}");
        assert!(!placement_path(&domain, 1).exists(), "{point}={action}");
        assert!(names(&domain).iter().all(|name| name.starts_with(".sdm-")), "{point}={action}");
        // A retry of the same attempt does not trust what the failed run left.
        placed(run(create(&domain), OrderContext::silent()).await);
    }
}

#[tokio::test]
async fn a_full_file_system_is_refused_and_leaves_nothing() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    assert!(failpoint::arm("storage.write=enospc"));
    let outcome = run(create(&domain), OrderContext::silent()).await;
    failpoint::disarm("storage.write");
    assert_eq!(fixture::refusal(outcome).code.as_ref(), "NO_SPACE");
    assert!(names(&domain).is_empty());
}

/// On NFS, the first lookup of an open can find a file that another host has replaced.
#[tokio::test]
async fn an_open_finds_the_file_that_replaced_the_one_it_looked_up() {
    let _alone = ALONE.lock().await;
    // The second and third calls are the opens with and without the page cache.
    for call in [2, 3] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (old, new) = (directory.path().join("old"), directory.path().join("new"));
        std::fs::write(&old, "old").and_then(|()| std::fs::write(&new, "newer")).expect("two files");
        let driver = FileStorage.open_root(directory.path()).await.expect("it opens");
        assert!(failpoint::arm(&format!("storage.open=pause@{call}")));
        let other_host = std::thread::spawn(move || {
            while !failpoint::is_paused("storage.open") {
                std::thread::yield_now();
            }
            let replaced = std::fs::rename(new, old);
            failpoint::disarm("storage.open");
            replaced
        });
        let file = driver.open(&EntryPath::parse("old").expect("a name"), OpenHow::READ_VOLUME).await;
        other_host.join().expect("no panic").expect("the file is replaced");
        assert_eq!(file.expect("it opens").stat().expect("its size").bytes, 5);
    }
}

#[tokio::test]
async fn a_check_calls_a_file_unreadable_whichever_read_fails() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    let Order::CreateDisk(made) = create(&domain) else { unreachable!() };
    placed(run(create(&domain), OrderContext::silent()).await);
    let made = made.placement;
    let expected = ExpectedPlacement {
        placement: made.placement,
        token: made.token,
        volumes: made.volumes,
        disk_name: made.disk_name,
    };
    let order = CheckPlacements { domain, placements: vec![expected], hashes: true, writers: false, ownership: true };
    let mut unreadable = 0;
    for call in 1.. {
        assert!(failpoint::arm(&format!("storage.read=eio@{call}")));
        let outcome = run(Order::CheckPlacements(order.clone()), OrderContext::silent()).await;
        failpoint::disarm("storage.read");
        match outcome {
            Outcome::Done(Done::Checked(report)) if report.findings.is_empty() => break,
            Outcome::Done(Done::Checked(report)) => {
                assert!(report.findings.iter().all(|found| found.reason == FindingReason::Unreadable), "{report:?}");
                unreadable += 1;
            }
            outcome => assert!(matches!(outcome, Outcome::Failed(_)) && unreadable == 0 && call < 100, "{outcome:?}"),
        }
    }
    assert!(unreadable >= 3, "the mark, the volume and its .meta file are read");
}

/// Runs in the child until its failpoint kills it.
#[tokio::test]
async fn child_creates_a_disk_until_its_failpoint() {
    let Some(path) = std::env::var_os(DOMAIN) else { return };
    let outcome = run(create(&root(Path::new(&path), 1)), OrderContext::silent()).await;
    panic!("the failpoint did not end it: {outcome:?}");
}

#[tokio::test]
async fn crash_leaves_a_dot_directory_that_deletion_removes() {
    let _alone = ALONE.lock().await;
    // The directory's own sync is the last call before the rename.
    for plan in ["storage.rename=abort", "storage.fsync=abort", "storage.write=abort", "storage.chmod=abort"] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let domain = new_domain(directory.path()).await;
        let child = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", "failpoints::child_creates_a_disk_until_its_failpoint", "--nocapture"])
            .env("SDM_FAILPOINTS", plan)
            .env(DOMAIN, directory.path())
            .output()
            .expect("it starts");
        assert_eq!(child.status.signal(), Some(SIGABRT), "{plan}: {child:?}");
        assert_eq!(names(&domain), [".sdm-1-1-0-00000000"], "{plan}");
        done(run(Order::DeletePlacement(delete_order(&domain, 1)), OrderContext::silent()).await);
        assert!(names(&domain).is_empty(), "{plan}");
    }
}

#[tokio::test]
async fn crash_after_rename_leaves_a_complete_placement() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    // The sync of the directory above is the one call after the rename: count the calls of a whole run.
    let mut ended_after_rename = false;
    for call in 1..100 {
        let child = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", "failpoints::child_creates_a_disk_until_its_failpoint", "--nocapture"])
            .env("SDM_FAILPOINTS", format!("storage.fsync=abort@{call}"))
            .env(DOMAIN, directory.path())
            .output()
            .expect("it starts");
        if child.status.signal() != Some(SIGABRT) {
            break;
        }
        ended_after_rename = placement_path(&domain, 1).exists();
        if ended_after_rename {
            break;
        }
    }
    assert!(ended_after_rename, "no sync follows the rename");
    // The same attempt finds its work done.
    assert_eq!(placed(run(create(&domain), OrderContext::silent()).await).volumes.len(), 1);
    assert_eq!(names(&domain).len(), 1);
}

/// Runs an order on its own thread, where a failpoint can pause it.
fn on_a_thread(order: Order) -> std::thread::JoinHandle<Outcome> {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(run(order, OrderContext::silent()))
    })
}

fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while !holds() {
        assert!(std::time::Instant::now() < deadline, "it never came to pass that {what}");
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn paused_resize_does_not_truncate_newer_data() {
    let _alone = ALONE.lock().await;
    const MIB: u64 = 1 << 20;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    placed(run(fixture::create_disk(&domain, 1, VolumeFormat::Raw, MIB), OrderContext::silent()).await);
    let resize = ResizeVolume {
        domain: domain.clone(),
        placement: uuid::Uuid::from_u128(0xF000_0001),
        token: "1-1-0".to_owned(),
        disk: uuid::Uuid::nil(),
        leaf: CatalogVolume { volume: fixture::VOLUME, format: VolumeFormat::Raw, ..Default::default() },
        virtual_bytes: 20 * MIB,
        attempt: "1-2-0".to_owned(),
    };
    assert!(failpoint::arm("storage.fallocate=pause"));
    let late = on_a_thread(Order::ResizeVolume(resize));
    until("it looked at the file and is about to grow it", || failpoint::is_paused("storage.fallocate"));
    // Another host, which does not see this host's locks, grows the file, and a guest writes to its end.
    let path = placement_path(&domain, 1).join(fixture::VOLUME.to_string());
    let file = std::fs::File::options().write(true).open(&path).expect("the file");
    file.set_len(40 * MIB).expect("grown");
    std::os::unix::fs::FileExt::write_all_at(&file, b"the end", 40 * MIB - 7).expect("written");
    failpoint::disarm("storage.fallocate");
    assert!(matches!(late.join().expect("it ends"), Outcome::Done(_)));
    let bytes = std::fs::read(&path).expect("read");
    assert_eq!((bytes.len() as u64, &bytes[bytes.len() - 7..]), (40 * MIB, &b"the end"[..]));
}

#[tokio::test]
async fn late_qcow2_resize_keeps_the_larger_image() {
    let _alone = ALONE.lock().await;
    const GIB: u64 = 1 << 30;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    // Two identical disks: growing one shows what another host would write to the other.
    for number in [1, 2] {
        placed(run(fixture::create_disk(&domain, number, VolumeFormat::Qcow2, GIB), OrderContext::silent()).await);
    }
    let resize = |number: u128, gib: u64| {
        Order::ResizeVolume(ResizeVolume {
            domain: domain.clone(),
            placement: uuid::Uuid::from_u128(0xF000_0000 + number),
            token: format!("1-{number}-0"),
            disk: uuid::Uuid::nil(),
            leaf: CatalogVolume { volume: fixture::VOLUME, format: VolumeFormat::Qcow2, ..Default::default() },
            virtual_bytes: gib * GIB,
            attempt: format!("1-{gib}-0"),
        })
    };
    let file = |number| placement_path(&domain, number).join(fixture::VOLUME.to_string());
    // Pause after the new tables are written and before the header is. The first sync only covers the old contents.
    assert!(failpoint::arm("storage.fsync=pause@3"));
    let late = on_a_thread(resize(1, 20));
    until("it is in the middle of its growth", || failpoint::is_paused("storage.fsync"));
    done(run(resize(2, 40), OrderContext::silent()).await);
    let larger = std::fs::read(file(2)).expect("read");
    std::fs::write(file(1), &larger).expect("written");
    failpoint::disarm("storage.fsync");
    let refusal = fixture::refusal(late.join().expect("it ends"));
    assert_eq!(refusal.code.as_ref(), "VOLUME_IN_USE", "{refusal}");
    assert!(std::fs::read(file(1)).expect("read") == larger, "the larger size and its tables stay");
}

/// An attempt that was presumed dead resumes before it sizes its file, or at its rename. By then the next attempt has
/// finished and a guest has written.
#[tokio::test]
async fn late_attempt_does_not_affect_its_successor() {
    let _alone = ALONE.lock().await;
    const MIB: u64 = 1 << 20;
    for point in ["storage.truncate", "storage.rename"] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let domain = new_domain(directory.path()).await;
        assert!(failpoint::arm(&format!("{point}=pause")));
        let late = on_a_thread(fixture::create_disk(&domain, 1, VolumeFormat::Raw, MIB));
        until("it stands still", || failpoint::is_paused(point));
        placed(run(fixture::create_disk(&domain, 2, VolumeFormat::Raw, MIB), OrderContext::silent()).await);
        let file = placement_path(&domain, 2).join(fixture::VOLUME.to_string());
        let written = fixture::noise(1 << 20, 7);
        std::fs::write(&file, &written).expect("a guest writes");
        failpoint::disarm(point);
        // The late attempt publishes its own placement, and deleting that affects nothing else.
        placed(late.join().expect("it ends"));
        assert_eq!(names(&domain).len(), 2, "{point}");
        done(run(Order::DeletePlacement(delete_order(&domain, 1)), OrderContext::silent()).await);
        assert_eq!(names(&domain), [uuid::Uuid::from_u128(0xF000_0002).to_string()], "{point}");
        assert!(std::fs::read(&file).expect("read") == written, "{point}: other bytes");
    }
}

#[tokio::test]
async fn domain_is_not_created_under_a_vanished_mount() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("mount");
    std::fs::create_dir(&path).expect("a directory");
    let mount = Command::new("mount").args(["-t", "tmpfs", "none"]).arg(&path).output();
    if !mount.is_ok_and(|output| output.status.success()) {
        fixture::skip::notice("mounting a tmpfs needs root");
        return;
    }
    let domain = root(&path, 1);
    assert!(failpoint::arm("storage.mkdir=pause"));
    let late = on_a_thread(Order::CreateDomain(create_domain(domain.clone())));
    until("it has looked at the mount", || failpoint::is_paused("storage.mkdir"));
    let unmounted = Command::new("umount").arg("-l").arg(&path).status().expect("umount");
    failpoint::disarm("storage.mkdir");
    // The attempt writes to the directory that it opened, even if the path now leads elsewhere.
    drop(late.join().expect("it ends"));
    assert!(unmounted.success());
    assert_eq!(std::fs::read_dir(&path).expect("the underlying directory").count(), 0);
    let refusal = fixture::refusal(run(create(&domain), OrderContext::silent()).await);
    assert_eq!(refusal.code.as_ref(), "DOMAIN_MISSING", "{refusal}");
    assert_eq!(std::fs::read_dir(&path).expect("the underlying directory").count(), 0);
}

/// A projection of the first placement by this attempt.
fn projection(domain: &DomainRoot, attempt: &str, name: &str) -> Order {
    let Order::CreateDisk(order) = create(domain) else { unreachable!() };
    Order::ProjectPlacement(ProjectPlacement {
        records: Default::default(),
        domain: domain.clone(),
        placement: order.placement.placement,
        token: order.placement.token,
        disk: uuid::Uuid::nil(),
        disk_name: name.to_owned(),
        disk_description: String::new(),
        volumes: order.placement.volumes,
        attempt: attempt.to_owned(),
    })
}

fn written_name(domain: &DomainRoot) -> String {
    let path = placement_path(domain, 1).join(format!("{}.meta", fixture::VOLUME));
    VolumeMetadata::decode(&std::fs::read_to_string(path).expect("a .meta")).expect("it reads").disk_name
}

#[tokio::test]
async fn late_projection_renames_only_its_own_file_and_is_repaired_by_the_next() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    placed(run(create(&domain), OrderContext::silent()).await);
    // The attempt is abandoned before it writes. It writes under its own staging name, and its rename comes last.
    assert!(failpoint::arm("storage.write=pause"));
    let late = on_a_thread(projection(&domain, "1-5-0", "older"));
    until("it is about to write", || failpoint::is_paused("storage.write"));
    done(run(projection(&domain, "1-6-0", "newer"), OrderContext::silent()).await);
    assert_eq!(written_name(&domain), "newer");
    failpoint::disarm("storage.write");
    // Its staging file was removed, so it either finds nothing to rename or restores its own complete text.
    let outcome = late.join().expect("it ends");
    assert!(matches!(outcome, Outcome::Failed(_)), "{outcome:?}");
    assert_eq!(written_name(&domain), "newer");
    // The attempt is abandoned at its rename. Nothing can stop that rename, so the next projection must correct it.
    assert!(failpoint::arm("storage.rename=pause"));
    let late = on_a_thread(projection(&domain, "1-7-0", "older"));
    until("it is about to rename", || failpoint::is_paused("storage.rename"));
    failpoint::disarm("storage.rename");
    done(late.join().expect("it ends"));
    assert_eq!(written_name(&domain), "older");
    done(run(projection(&domain, "1-8-0", "newer"), OrderContext::silent()).await);
    assert_eq!(written_name(&domain), "newer");
    let left: Vec<_> = std::fs::read_dir(placement_path(&domain, 1))
        .expect("a directory")
        .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
        .filter(|name| name.contains(".new"))
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn late_projection_does_not_write_to_a_released_domain() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path()).await;
    placed(run(create(&domain), OrderContext::silent()).await);
    let before = written_name(&domain);
    // The first file's sync is the last call before the attempt checks the domain's owner again.
    assert!(failpoint::arm("storage.fsync=pause"));
    let late = on_a_thread(projection(&domain, "1-5-0", "older"));
    until("it has written its file aside", || failpoint::is_paused("storage.fsync"));
    let detach = DetachDomain { domain: domain.clone(), catalog: String::new(), attempt: "1-6-0".to_owned() };
    done(run(Order::DetachDomain(detach), OrderContext::silent()).await);
    failpoint::disarm("storage.fsync");
    assert_eq!(fixture::refusal(late.join().expect("it ends")).code.as_ref(), "DOMAIN_RELEASED");
    assert_eq!(written_name(&domain), before);
}

#[tokio::test]
async fn incomplete_withdrawal_is_a_failure_not_a_refusal() {
    let _alone = ALONE.lock().await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut order = create_domain(root(directory.path(), 2));
    order.token = "1-8-0".to_owned();
    assert!(failpoint::arm("storage.mkdir=pause"));
    let late = on_a_thread(Order::CreateDomain(order));
    until("it has found the path empty", || failpoint::is_paused("storage.mkdir"));
    new_domain(directory.path()).await;
    assert!(failpoint::arm("storage.unlink=eio"));
    failpoint::disarm("storage.mkdir");
    let outcome = late.join().expect("it ends");
    failpoint::disarm("storage.unlink");
    assert!(matches!(outcome, Outcome::Failed(_)), "{outcome:?}");
}
