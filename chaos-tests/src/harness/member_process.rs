//! Hidden subcommands that run a member or a worker through the same calls as `sdm coordinator` and `sdm worker`. The
//! processes under test therefore come from this build, and planted bugs are compiled into this program only.

use crate::harness;
use crate::harness::program::CLOCK_VARIABLE;
use crate::harness::program::SECRET_VARIABLE;
use anyhow::Result;
use clap::Parser;
use rustix::process::Signal;
use sdm_coordinator::MemberConfig;
use sdm_coordinator::Start;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::TcpTransport;
use sdm_proto::runtime::BlockingPool;
use sdm_proto::runtime::BootClock;
use sdm_storage_worker::WorkerConfig;
use sdm_storage_worker::process::SpawnedProcesses;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;

pub const MEMBER: &str = "member";

pub const WORKER: &str = "worker";

const IO_PROCESS: &str = "io-process";

const CLOCK_READ_EVERY: Duration = Duration::from_millis(100);

/// The options of `sdm coordinator` and `sdm worker` that the scenarios need.
#[derive(Parser, Debug)]
struct Options {
    #[arg(long)]
    name: String,
    #[arg(long)]
    listen: String,
    #[arg(long)]
    data_dir: PathBuf,
    #[arg(long)]
    bootstrap: bool,
    #[arg(long)]
    join: Option<String>,
    #[arg(long, value_delimiter = ',')]
    coordinators: Vec<String>,
    #[arg(long)]
    reach: Vec<PathBuf>,
    #[arg(long, require_equals = true)]
    die_with_parent: u32,
    #[arg(long, env = SECRET_VARIABLE)]
    secret_file: PathBuf,
}

/// Runs a hidden subcommand until SIGTERM. Returns `None` if the first argument is not one.
pub fn run_hidden() -> Option<ExitCode> {
    let named = std::env::args().nth(1)?;
    if named == IO_PROCESS {
        log();
        return Some(ExitCode::from(u8::try_from(sdm_storage_worker::io_process_main()).unwrap_or(1)));
    }
    if named != MEMBER && named != WORKER {
        return None;
    }
    let options = Options::try_parse_from(std::env::args_os().skip(1)).map_err(anyhow::Error::from);
    Some(match options.and_then(|options| run(options, named == WORKER)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    })
}

fn log() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,openraft=error".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
}

/// A process prints this, followed by its new Unix time, when its wall clock jumps.
pub const CLOCK_JUMPED: &str = "the wall clock jumped to ";

/// Polls a file for this process's wall clock offset.
fn follow_clock(file: PathBuf) -> Result<()> {
    let follow = move || {
        let mut ahead_ms = 0;
        loop {
            let output = std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
            if output != ahead_ms {
                ahead_ms = output;
                harness::set_wall_clock_ahead(ahead_ms);
                let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                eprintln!("{CLOCK_JUMPED}{}", since_1970.as_secs());
            }
            std::thread::sleep(CLOCK_READ_EVERY);
        }
    };
    std::thread::Builder::new().name("wall-clock".to_owned()).spawn(follow)?;
    Ok(())
}

fn run(options: Options, worker: bool) -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let parent = rustix::process::getppid().and_then(|parent| u32::try_from(parent.as_raw_nonzero().get()).ok());
    anyhow::ensure!(parent == Some(options.die_with_parent), "the parent process has exited");
    log();
    if let Some(file) = std::env::var_os(CLOCK_VARIABLE) {
        follow_clock(file.into())?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let shutdown = async move {
            terminate.recv().await;
        };
        if worker {
            Ok(sdm_storage_worker::run(worker_config(options)?, shutdown).await?)
        } else {
            let ran = sdm_coordinator::run(member_config(options)?, shutdown).await;
            ran.map_err(|error| anyhow::anyhow!("{}", error.refusal()))
        }
    });
    runtime.shutdown_background();
    ended
}

fn member_config(options: Options) -> Result<MemberConfig> {
    let start = match options.join {
        Some(address) => Start::Join(address),
        None if options.bootstrap => Start::Bootstrap,
        None => Start::Resume,
    };
    let mut config = MemberConfig::new(options.name.parse()?, options.listen, options.data_dir, start);
    config.secret = ClusterSecret::from_file(&options.secret_file)?;
    Ok(config)
}

fn worker_config(options: Options) -> Result<WorkerConfig> {
    Ok(WorkerConfig {
        name: options.name,
        listen: options.listen,
        http_listen: None,
        advertise: None,
        data_dir: options.data_dir,
        coordinators: options.coordinators,
        readmit: None,
        reach: options.reach,
        max_jobs: sdm_proto::limits::JOB_SLOTS_DEFAULT,
        secret: ClusterSecret::from_file(&options.secret_file)?,
        transport: Arc::new(TcpTransport),
        clock: Arc::new(BootClock),
        processes: Arc::new(SpawnedProcesses::default()),
        pool: BlockingPool::default(),
    })
}
