//! Runs the product's members and workers on simulated hosts, which can be crashed and restarted.
//!
//! - `copies`: the hosts' data directories at one instant
//! - `network`, `firewall`: simulated transport and clocks
//! - `roster`: which machines should run a member

pub(crate) mod copies;
pub(crate) mod firewall;
pub(crate) mod network;
pub(crate) mod roster;

use super::hosts::network::JumpingClock;
use super::hosts::network::SimClock;
use super::hosts::network::SimTransport;
use super::plan::MEMBER_PORT;
use super::plan::Planted;
use super::plan::WORKER_PORT;
use super::shared::Phase;
use super::shared::Shared;
use super::storage::killed_copy;
use crate::history::Guarantee;
use sdm_coordinator::Core;
use sdm_coordinator::MemberConfig;
use sdm_coordinator::MemberError;
use sdm_coordinator::Start;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::BlockingPool;
use sdm_raft_store::MemberDisk;
use sdm_storage_worker::WorkerConfig;
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;

/// The result of a turmoil host.
pub type Ended = turmoil::Result;

/// Runs a member on this machine whenever the roster says that it should have one.
pub async fn member(name: String, shared: Arc<Shared>) -> Ended {
    if *shared.phase.borrow() == Phase::Lost {
        return run_restored(&name, &shared).await;
    }
    loop {
        shared.member_is_to_run(&name).await;
        let outcome = run_member(&name, &shared).await?;
        if *shared.phase.borrow() >= Phase::Over {
            return Ok(());
        }
        let why = outcome.as_ref().err().map(|error| error.to_string()).unwrap_or_default();
        let was_removed = matches!(&outcome, Err(MemberError::Refused(refusal)) if REMOVED.iter().any(|reason| refusal.reason == *reason));
        let (leaves, has_failing_disk) = {
            let roster = shared.roster();
            let has_failing_disk = roster.failing_disk.contains(&name) || roster.without_files.contains(&name);
            (roster.leaving.contains(&name), has_failing_disk)
        };
        shared.history.event("info", &name, "ended", "", json!(why));
        if was_removed && leaves {
            shared.coverage().count("removed-member-ended");
            shared.roster().running.remove(&name);
            continue;
        }
        let is_disk_error = matches!(outcome, Err(ref error) if is_disk_error(error));
        let repaired = shared.roster().repaired.remove(&name);
        if is_disk_error && repaired.is_some_and(|until| shared.now() < until) {
            continue;
        }
        if has_failing_disk && is_disk_error {
            shared.coverage().count("member-stopped-by-its-disk");
            shared.roster().stopped.insert(name.clone());
            // The nemesis restarts the machine when it repairs the disk.
            std::future::pending::<()>().await;
        }
        shared.violated(Guarantee::Serves, format!("member {name} exited unexpectedly: {why}"));
        std::future::pending::<()>().await;
    }
}

/// The refusals that a removed member gets. The second occurs if it was removed before its start was recorded.
const REMOVED: [Reason; 2] = [Reason::RemovedMember, Reason::MemberNotFound];

fn is_disk_error(error: &MemberError) -> bool {
    matches!(
        error,
        MemberError::Disk(_) | MemberError::SetupFile { .. } | MemberError::Identity(_) | MemberError::Open(_)
    )
}

/// Runs the first member of the restored cluster.
async fn run_restored(name: &str, shared: &Shared) -> Ended {
    let disk = shared.restoration.restored_disk(name).await?;
    let config = config_of(name, shared, Start::Resume, disk)?;
    shared.applied.forget();
    let process = shared.applied.process(name);
    let outcome = sdm_coordinator::run_with(config, std::future::pending(), |core| process.serves(core)).await;
    if *shared.phase.borrow() < Phase::Over {
        shared.violated(Guarantee::Serves, format!("restored member {name} exited unexpectedly: {outcome:?}"));
    }
    Ok(())
}

/// Runs one member process until it exits.
async fn run_member(name: &str, shared: &Shared) -> Result<Result<(), MemberError>, Box<dyn std::error::Error>> {
    let Some(disk) = shared.disks.get(name) else { return Ok(Ok(())) };
    let founder = shared.plan.member_names().first().cloned().unwrap_or_default();
    let via = shared.roster().running.get(name).cloned().flatten();
    let start = match via {
        Some(via) => Start::Join(format!("{via}:{MEMBER_PORT}")),
        None if name == founder => Start::Bootstrap,
        None => Start::Join(format!("{founder}:{MEMBER_PORT}")),
    };
    disk.slow_syncs(shared.plan.sync_time);
    let mut config = config_of(name, shared, start, disk.start())?;
    if shared.roster().older.remove(name) {
        config.feature_level_max -= shared.plan.levels_behind;
        shared.roster().outdated.insert(name.to_owned());
    } else {
        shared.roster().outdated.remove(name);
    }
    shared.roster().repaired.remove(name);
    shared.history.event("info", name, "start", "", json!(null));
    let process = shared.applied.process(name);
    let ready = |core: Core| {
        if shared.works() {
            shared.restoration.back_up(&core.view(), name);
        }
        process.serves(core);
    };
    Ok(sdm_coordinator::run_with(config, std::future::pending(), ready).await)
}

fn config_of(name: &str, shared: &Shared, start: Start, disk: MemberDisk) -> anyhow::Result<MemberConfig> {
    // Without a secret, a member only listens on a loopback address.
    let listen = format!("127.0.0.1:{MEMBER_PORT}");
    let mut config = MemberConfig::new(name.parse()?, listen, PathBuf::from("simulated"), start);
    config.advertise = Some(format!("{name}:{MEMBER_PORT}"));
    config.transport = SimTransport::of(name, &shared.cuts);
    config.clock = match shared.plan.planted {
        Some(Planted::JumpingClock) => Arc::new(JumpingClock),
        _ => Arc::new(SimClock { fast_ppm: shared.plan.clock_fast_ppm(name) }),
    };
    config.timing = shared.plan.timing;
    config.log_cut = shared.plan.log_cut;
    config.disk = Some(disk);
    Ok(config)
}

/// Runs a worker until it is killed.
pub async fn worker(name: String, shared: Arc<Shared>) -> Ended {
    let Some(dir) = shared.dirs.get(&name) else { return Ok(()) };
    let config = WorkerConfig {
        name: name.clone(),
        listen: format!("{name}:{WORKER_PORT}"),
        http_listen: None,
        advertise: None,
        data_dir: PathBuf::new(),
        coordinators: shared.plan.addresses(),
        readmit: shared.restoration.cluster(),
        reach: shared.plan.reach(&name),
        max_jobs: shared.plan.max_jobs(),
        secret: ClusterSecret::default(),
        transport: SimTransport::of(&name, &shared.cuts),
        clock: Arc::new(SimClock { fast_ppm: shared.plan.clock_fast_ppm(&name) }),
        processes: killed_copy::processes(&name, &shared),
        pool: BlockingPool::InPlace,
    };
    shared.history.event("info", &name, "start", "", json!(null));
    shared.roster().worker_started = shared.now();
    let opened = dir.open()?;
    let outcome = sdm_storage_worker::run_in_data_dir(config, opened, std::future::pending()).await;
    let why = outcome.err().map(|error| error.to_string()).unwrap_or_default();
    if *shared.phase.borrow() < Phase::Over {
        shared.violated(Guarantee::Serves, format!("worker {name} exited unexpectedly: {why}"));
    }
    Ok(())
}
