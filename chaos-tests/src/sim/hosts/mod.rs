//! The hosts of a simulation: members and workers as the product runs them, on simulated disks, folders and links. Each
//! of them may be crashed and started again.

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
use crate::history::Promise;
use sdm_coordinator::MemberConfig;
use sdm_coordinator::MemberError;
use sdm_coordinator::Start;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::runtime::BlockingPool;
use sdm_raft_store::MemberDisk;
use sdm_storage_worker::WorkerConfig;
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that a host's software may answer to turmoil.
pub type Ended = turmoil::Result;

/// A machine for a member: its process, from its start until it is killed, for as long as it is to run one.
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
        let was_removed =
            matches!(&outcome, Err(MemberError::Refused(refusal)) if REMOVED.contains(&refusal.reason.as_str()));
        let (leaves, is_sick) = {
            let roster = shared.roster();
            let is_sick = roster.sick.contains(&name) || roster.without_files.contains(&name);
            (roster.leaving.contains(&name), is_sick)
        };
        shared.history.event("info", &name, "ended", "", json!(why));
        if was_removed && leaves {
            shared.coverage().count("removed-member-ended");
            shared.roster().running.remove(&name);
            continue;
        }
        let is_of_the_disk = matches!(outcome, Err(ref error) if is_of_the_disk(error));
        let mended = shared.roster().mended.remove(&name);
        if is_of_the_disk && mended.is_some_and(|until| shared.now() < until) {
            continue;
        }
        if is_sick && is_of_the_disk {
            shared.coverage().count("member-stopped-by-its-disk");
            shared.roster().stopped.insert(name.clone());
            // Whoever mends the disk starts the machine again.
            std::future::pending::<()>().await;
        }
        shared.violated(Promise::Serves, format!("member {name} ended by itself: {why}"));
        std::future::pending::<()>().await;
    }
}

/// What members say to one that was removed, and what the cluster answers to one that was removed while its start was
/// on its way to be recorded.
const REMOVED: [&str; 2] = ["REMOVED_MEMBER", "MEMBER_NOT_FOUND"];

/// Whether the disk is why it ended.
fn is_of_the_disk(error: &MemberError) -> bool {
    matches!(
        error,
        MemberError::Disk(_) | MemberError::Pending { .. } | MemberError::Identity(_) | MemberError::Open(_)
    )
}

/// The first member of the cluster that is made of a backup.
async fn run_restored(name: &str, shared: &Shared) -> Ended {
    let disk = shared.restoration.restored_disk(name).await?;
    let outcome = sdm_coordinator::run(config_of(name, shared, Start::Resume, disk)?, std::future::pending()).await;
    if *shared.phase.borrow() < Phase::Over {
        shared.violated(Promise::Serves, format!("the restored member {name} ended by itself: {outcome:?}"));
    }
    Ok(())
}

/// One process of a member, until it ends by itself.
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
    shared.roster().mended.remove(name);
    shared.history.event("info", name, "start", "", json!(null));
    let process = shared.applied.process(name);
    let ready = |core| {
        if shared.works() {
            shared.restoration.back_up(&core, name);
        }
        process.serves(core);
    };
    Ok(sdm_coordinator::run_with(config, std::future::pending(), ready).await)
}

fn config_of(name: &str, shared: &Shared, start: Start, disk: MemberDisk) -> anyhow::Result<MemberConfig> {
    // Loopback in name: without a secret a member listens nowhere else.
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

/// A worker's process, from its start until it is killed.
pub async fn worker(name: String, shared: Arc<Shared>) -> Ended {
    let Some(folder) = shared.folders.get(&name) else { return Ok(()) };
    let config = WorkerConfig {
        name: name.clone(),
        listen: format!("{name}:{WORKER_PORT}"),
        advertise: None,
        data_dir: PathBuf::new(),
        coordinators: shared.plan.addresses(),
        readmit: shared.restoration.cluster(),
        reach: shared.plan.reach(&name),
        secret: ClusterSecret::default(),
        transport: SimTransport::of(&name, &shared.cuts),
        clock: Arc::new(SimClock { fast_ppm: shared.plan.clock_fast_ppm(&name) }),
        processes: killed_copy::processes(&name, &shared),
        pool: BlockingPool::InPlace,
    };
    shared.history.event("info", &name, "start", "", json!(null));
    let opened = folder.open()?;
    let outcome = sdm_storage_worker::run_in_folder(config, opened, std::future::pending()).await;
    let why = outcome.err().map(|error| error.to_string()).unwrap_or_default();
    if *shared.phase.borrow() < Phase::Over {
        shared.violated(Promise::Serves, format!("worker {name} ended by itself: {why}"));
    }
    Ok(())
}
