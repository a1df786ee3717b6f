//! `sdm bench fill`: creates the data directory of a single-member cluster with a synthetic catalog, to measure the
//! cost of its size. It works offline.

use super::backup_file::random_uuid;
use sdm_cli::commands::common::data_dir::data_dir_error_class;
use sdm_cli::commands::store::FillBench;
use sdm_cli::context::Begun;
use sdm_cli::context::Context;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Report;
use sdm_cli::values::parse_address;
use sdm_cli::values::parse_name;
use sdm_proto::ids::Id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_raft_store::Identity;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::SeedError;
use sdm_raft_store::disk::OpenDataDirError;
use sdm_raft_store::seed_data_dir;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::fill::Fill;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::cluster::settings::Settings;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;
use uuid::Uuid;

/// The node id and epoch of a cluster's first member.
const FIRST: u64 = 1;

/// The default chain length, typical for daily snapshots.
const VOLUMES_EACH: u64 = 10;

/// How long to wait for the data directory to close.
const CLOSE_TIME: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct Filled {
    data_dir: PathBuf,
    name: String,
    listen: String,
    cluster_id: String,
    volumes: u64,
    disks: u64,
    domains: u64,
    waiting: u64,
    snapshot_bytes: u64,
    seconds: f64,
}

impl Report for Filled {
    fn text(&self) -> String {
        let Self { name, listen, volumes, disks, domains, waiting, snapshot_bytes, seconds, .. } = self;
        let dir = shell_word(&self.data_dir.to_string_lossy());
        let listen = shell_word(listen);
        format!(
            "{volumes} volumes in {disks} disks in {domains} domains, {waiting} waiting lock requests: a snapshot of \
             {snapshot_bytes} bytes, in {seconds:.1} s\nstart it: sdm coordinator --name {name} --listen {listen} \
             --data-dir {dir}\n"
        )
    }
}

pub(super) async fn run(command: FillBench, context: &Context) -> Result<ExitCode, Failure> {
    let begun = Instant::now();
    let listen = parse_address("--listen", &command.listen)?;
    let found = first_entry(&command, &listen)?;
    context.printer.warn(
        "this member is for measuring only: its catalog is synthetic and has no storage",
        "never let a worker or another member join its cluster",
    );
    context.in_flight.set(Begun::Directory(command.data_dir.display().to_string()));
    let snapshot_bytes = tokio::select! {
        seeded = seed(&command, found.clone(), &listen) => seeded?,
        cancelled = context.cancelled() => return Err(cancelled),
    };
    context.printer.print(&Filled {
        name: found.member.name.to_string(),
        listen,
        cluster_id: found.cluster_id.to_string(),
        volumes: command.volumes,
        disks: disk_count(&command),
        domains: command.domains,
        waiting: command.waiting,
        snapshot_bytes,
        seconds: begun.elapsed().as_secs_f64(),
        data_dir: command.data_dir,
    })
}

fn disk_count(command: &FillBench) -> u64 {
    command.disks.unwrap_or((command.volumes / VOLUMES_EACH).max(1))
}

fn first_entry(command: &FillBench, listen: &str) -> Result<Found, Failure> {
    Ok(Found {
        cluster_id: Id::from_uuid(random_uuid()),
        pool_id: Id::from_uuid(random_uuid()),
        epoch: FIRST,
        member: AddMember {
            name: parse_name("--name", &command.name)?,
            address: listen.to_owned(),
            incarnation: random_uuid().to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level_max: FEATURE_LEVEL_MAX,
        },
        settings: Settings::default(),
    })
}

async fn seed(command: &FillBench, found: Found, listen: &str) -> Result<u64, Failure> {
    let fill = Fill {
        volumes: command.volumes,
        disks: disk_count(command),
        domains: command.domains,
        waiting: command.waiting,
    };
    let identity = Identity {
        cluster_id: found.cluster_id,
        pool_id: found.pool_id,
        epoch: found.epoch,
        node_id: FIRST,
        name: found.member.name.to_string(),
        incarnation: Uuid::try_parse(&found.member.incarnation).unwrap_or_default(),
    };
    let disk = MemberDisk::open(&command.data_dir).await.map_err(data_dir_refusal)?;
    let closed = disk.closed();
    let made = tokio::task::spawn_blocking(move || fill.state(found)).await;
    let made = made.map_err(|panic| Failure::new(Class::Internal, Reason::FillFailed, panic.to_string()))?;
    let state = made.map_err(|error| {
        Refusal::new(Class::Invalid, Reason::BadFill, error.to_string())
            .hint("use at least as many volumes as disks and at least one domain, within the cluster's limits")
    })?;
    let seeded = seed_data_dir(&disk, &identity, listen, state).await.map_err(seed_refusal)?;
    drop(disk);
    // The member can start only after the directory lock is released.
    if tokio::time::timeout(CLOSE_TIME, closed.wait()).await.is_err() {
        tracing::warn!("the data directory is still in use; it is released when the command exits");
    }
    Ok(seeded.snapshot_bytes)
}

fn data_dir_refusal(error: OpenDataDirError) -> Refusal {
    let reason = match error {
        OpenDataDirError::InUse { .. } => Reason::FolderInUse,
        OpenDataDirError::Foreign { .. } => Reason::FolderNotEmpty,
        _ => Reason::FolderUnusable,
    };
    Refusal::new(data_dir_error_class(&error), reason, error.to_string())
}

fn seed_refusal(error: SeedError) -> Refusal {
    let reason = if matches!(error, SeedError::NotEmpty(_)) { Reason::FolderNotEmpty } else { Reason::FolderUnusable };
    Refusal::new(data_dir_error_class(&error), reason, error.to_string())
}
