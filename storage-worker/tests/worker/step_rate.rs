//! Measures the steps per second of one domain's process. Set `SDM_STEP_RATE_DIRECTORY` to a directory on the storage to
//! measure, and run `cargo test --release --workspace --test worker step_rate -- --ignored --nocapture`.

use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;

use crate::fixture::create_disk;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::root;
use crate::process_spawned::processes;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::data_dir::ChildrenLock;
use sdm_storage_worker::execute::run;
use sdm_storage_worker::process::IoProcess;
use sdm_storage_worker::process::IoProcesses;
use sdm_storage_worker::process::OrderEnd;

const AT_ONCE: u128 = 64;
const SECONDS: u64 = 4;

async fn steps(process: IoProcess, domain: DomainRoot, from: u128, until: Instant) -> u64 {
    let mut made = 0;
    let mut number = from;
    while Instant::now() < until {
        let mut running = process.submit(create_disk(&domain, number, VolumeFormat::Raw, 1 << 30)).await;
        match running.ended().await {
            OrderEnd::Outcome(Outcome::Done(_)) => made += 1,
            other => panic!("no disk: {other:?}"),
        }
        number += AT_ONCE;
    }
    made
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn empty_disks_per_second() {
    let base = std::env::var_os("SDM_STEP_RATE_DIRECTORY").map_or_else(std::env::temp_dir, PathBuf::from);
    let directory = tempfile::tempdir_in(base).expect("a directory");
    let domain = root(directory.path(), 1);
    done(run(Order::CreateDomain(create_domain(domain.clone())), OrderContext::silent()).await);
    // The child dies with the spawner's thread, so keep this alive.
    let processes = processes();
    let child = processes.start(ChildrenLock::default()).await.expect("a process");
    let process = IoProcess::new(child);
    let begin = Instant::now();
    let until = begin + Duration::from_secs(SECONDS);
    let tasks: Vec<_> = (1..=AT_ONCE).map(|n| tokio::spawn(steps(process.clone(), domain.clone(), n, until))).collect();
    let mut made = 0;
    for task in tasks {
        made += task.await.expect("steps");
    }
    let seconds = begin.elapsed().as_secs_f64();
    println!("{made} disks in {seconds:.2} s: {:.0} steps/s with {AT_ONCE} at once", made as f64 / seconds);
}
