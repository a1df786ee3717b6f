//! Kills a process at each failpoint, on real files. Published data must be complete, and a retry must reach the same
//! result as an undisturbed run. It needs a debug build.

#![cfg(debug_assertions)]

use crate::ALONE;
use crate::fixture;
use crate::fixture::VOLUME;
use crate::fixture::done;
use crate::fixture::placement_path;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::ResizeVolume;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::data_dir::DataDir;
use sdm_storage_worker::data_dir::DiskDataDir;
use sdm_storage_worker::data_dir::Membership;
use sdm_storage_worker::execute::run;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use uuid::Uuid;

/// Set in the child that dies, to its working directory.
const CHILD: &str = "SDM_TEST_CHILD_DIRECTORY";
const SIGABRT: i32 = 6;
const BYTES: u64 = 128 << 10;

/// The process dies at each call of these.
const CHANGING: [&str; 11] =
    ["chmod", "clone", "fallocate", "fsync", "link", "mkdir", "rename", "rmdir", "truncate", "unlink", "write"];
/// The process dies at calls 1, 2, 4 and so on of these. They are frequent, and leave the same state as a crash at the
/// next `CHANGING` call.
const LOOKING: [&str; 8] = ["list", "lock", "open", "read", "readdir", "seek", "stat", "statvfs"];

/// Runs a test in a child and returns its output if the plan killed it; `None` if it finished.
fn last_words(test: &str, directory: &Path, plan: &str) -> Option<String> {
    let child = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", test, "--nocapture"])
        .env("SDM_FAILPOINTS", plan)
        .env(CHILD, directory)
        .output()
        .expect("it starts");
    if child.status.success() {
        return None;
    }
    assert_eq!(child.status.signal(), Some(SIGABRT), "{plan}: {child:?}");
    Some(String::from_utf8_lossy(&child.stdout).into_owned())
}

async fn carry_out(orders: impl IntoIterator<Item = Order>) {
    for order in orders {
        done(run(order, OrderContext::silent()).await);
    }
}

/// A domain with a raw disk in placement 1, which a guest has filled.
async fn stage() -> (tempfile::TempDir, DomainRoot) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = fixture::root(directory.path(), 1);
    let disk = fixture::create_disk(&domain, 1, VolumeFormat::Raw, BYTES);
    carry_out([Order::CreateDomain(fixture::create_domain(domain.clone())), disk]).await;
    let noise = fixture::noise(usize::try_from(BYTES).expect("small"), 7);
    std::fs::write(placement_path(&domain, 1).join(VOLUME.to_string()), noise).expect("a guest writes");
    (directory, domain)
}

/// Orders that grow the disk, copy it to placement 2, flatten it to 3, link it to 4, and delete it.
fn life(domain: &DomainRoot) -> [Order; 6] {
    let format = VolumeFormat::Raw;
    let at = LocalPlacement { domain: domain.clone(), placement: Uuid::from_u128(0xF000_0001), token: "1-1-0".into() };
    let build = |to, layer| {
        let volumes = vec![CatalogVolume { volume: VOLUME, format, ..Default::default() }];
        Order::BuildChain(BuildChain {
            placement: fixture::placement(domain, to, format, Some(2 * BYTES)),
            source: Some(SourceChain { at: at.clone(), volumes, foreign: Vec::new() }),
            layers: vec![layer],
            rebase: None,
            repair: None,
            under_guest: false,
            skips_empty_leaf: false,
            resume: None,
        })
    };
    [
        Order::ProbeDomain(domain.clone()),
        Order::ResizeVolume(ResizeVolume {
            domain: domain.clone(),
            placement: at.placement,
            token: at.token.clone(),
            disk: Uuid::nil(),
            leaf: CatalogVolume { volume: VOLUME, format, ..Default::default() },
            virtual_bytes: 2 * BYTES,
            attempt: "1-9-0".to_owned(),
        }),
        Order::BuildPlacement(fixture::copy_order(domain, 1, domain, 2)),
        build(3, LayerSource::Flatten { volumes: vec![VOLUME] }),
        build(4, LayerSource::Link),
        Order::DeletePlacement(fixture::delete_order(domain, 1)),
    ]
}

/// Applies `of` to each entry of a directory.
fn entries<T>(directory: &Path, of: impl Fn(&Path) -> T) -> BTreeMap<OsString, T> {
    let entries = std::fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry"));
    entries.map(|entry| (entry.file_name(), of(&entry.path()))).collect()
}

/// The hash of each file in each directory of a domain's images.
fn contents(domain: &DomainRoot) -> BTreeMap<OsString, BTreeMap<OsString, blake3::Hash>> {
    entries(&fixture::images(domain), |directory| entries(directory, hash))
}

/// Ignores the allocated sizes in a mark, which vary between runs.
fn hash(file: &Path) -> blake3::Hash {
    let bytes = std::fs::read(file).expect("a file");
    let Ok(mut mark) = serde_json::from_slice::<serde_json::Value>(&bytes) else { return blake3::hash(&bytes) };
    for volume in mark["volumes"].as_array_mut().expect("a mark has volumes") {
        volume["allocated_bytes"].take();
    }
    blake3::hash(mark.to_string().as_bytes())
}

#[tokio::test]
async fn child_carries_out_orders_until_its_failpoint() {
    let Some(path) = std::env::var_os(CHILD) else { return };
    for order in life(&fixture::root(Path::new(&path), 1)) {
        carry_out([order]).await;
        println!("carried out");
    }
}

#[tokio::test]
async fn orders_have_the_same_result_after_a_crash_at_any_call() {
    let _alone = ALONE.lock().await;
    let (_dir, undisturbed) = stage().await;
    carry_out(life(&undisturbed)).await;
    let whole = contents(&undisturbed);
    assert_eq!(whole.len(), 3);
    for point in CHANGING.into_iter().chain(LOOKING) {
        let next = |call: &u32| Some(if CHANGING.contains(&point) { call + 1 } else { call * 2 });
        for call in std::iter::successors(Some(1), next) {
            let plan = format!("storage.{point}=abort@{call}");
            let (directory, domain) = stage().await;
            let Some(output) =
                last_words("crashes::child_carries_out_orders_until_its_failpoint", directory.path(), &plan)
            else {
                assert!(call > 1, "no order comes to {plan}");
                break;
            };
            println!("died at {plan}");
            for (name, files) in contents(&domain) {
                assert!(whole.get(&name).is_none_or(|whole| *whole == files), "{plan}: {name:?} is published half");
            }
            carry_out(life(&domain).into_iter().skip(output.matches("carried out").count())).await;
            assert_eq!(contents(&domain), whole, "{plan}");
        }
    }
}

fn membership() -> Membership {
    Membership { cluster_id: "c1".into(), epoch: 3, last_session: 7 }
}

#[test]
fn child_joins_until_its_failpoint() {
    let Some(path) = std::env::var_os(CHILD) else { return };
    let directory = DiskDataDir::open(Path::new(&path)).expect("it opens");
    println!("I am {}", directory.identity().worker);
    directory.join(&membership()).expect("it joins");
}

#[test]
fn worker_identity_survives_a_crash_at_any_write() {
    let _alone = ALONE.blocking_lock();
    for point in ["write", "rename"] {
        for (call, has_printed) in [(1, false), (2, true)] {
            let plan = format!("worker.directory.{point}=abort@{call}");
            let directory = tempfile::tempdir().expect("a temporary directory");
            let output =
                last_words("crashes::child_joins_until_its_failpoint", directory.path(), &plan).expect("it dies");
            let again = DiskDataDir::open(directory.path()).expect("it opens again");
            assert_eq!(output.contains(&format!("I am {}", again.identity().worker)), has_printed, "{plan}");
            assert_eq!(again.membership(), None, "{plan}");
            again.join(&membership()).expect("it joins now");
        }
    }
}
