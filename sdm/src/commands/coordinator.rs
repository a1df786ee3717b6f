//! `sdm coordinator`: runs a cluster member in the foreground until SIGINT or SIGTERM.

use super::backup::BackupOptions;
use super::common::archive_options::ArchiveOptions;
use super::common::data_dir::data_dir_error_class;
use super::common::listening::Listening;
use super::common::timers::TimerOptions;
use crate::logging;
use crate::options::GlobalOptions;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::service_manager::ServiceManager;
use crate::shutdown::Shutdown;
use crate::shutdown::die_with_parent;
use crate::values::parse_address;
use crate::values::parse_member_address;
use crate::values::parse_name;
use clap::Args;
use sdm_coordinator::Core;
use sdm_coordinator::FirstStart;
use sdm_coordinator::MemberConfig;
use sdm_coordinator::MemberError;
use sdm_coordinator::Start;
use sdm_proto::refusal::Class;
use sdm_raft_store::OpenError;
use std::path::Path;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct CoordinatorCommand {
    /// Name of this member
    #[arg(long)]
    name: String,
    /// HOST:PORT to listen on for clients, workers and other members
    #[arg(long, value_name = "ADDR")]
    listen: String,
    /// HOST:PORT for the status page, metrics and health probes; requires TLS unless it is a loopback address [default: off]
    #[arg(long, value_name = "ADDR")]
    http_listen: Option<String>,
    /// Data directory for the Raft log and snapshots; created if missing
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Create a new cluster; ignored if the data directory already holds a member
    #[arg(long, conflicts_with = "join")]
    bootstrap: bool,
    /// Join the cluster through the member at this address; an existing member uses it as an extra contact
    #[arg(long, value_name = "ADDR")]
    join: Option<String>,
    /// Stay a learner, which replicates the state and serves requests but does not vote
    #[arg(long)]
    learner: bool,
    /// HOST:PORT at which other hosts reach this member [default: the --listen address]
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    #[command(flatten)]
    timers: TimerOptions,
    #[command(flatten)]
    backups: BackupOptions,
    #[command(flatten)]
    archive: ArchiveOptions,
    /// Exit when the parent thread exits, or at once if the parent process is not PID
    #[arg(long, hide = true, value_name = "PID", num_args = 0..=1, require_equals = true)]
    die_with_parent: Option<Option<u32>>,
}

impl CoordinatorCommand {
    /// Validates the options.
    pub(super) async fn resolve(&self, global: &GlobalOptions) -> Result<MemberConfig, Failure> {
        let (secret, transport) = (global.secret()?, global.transport()?);
        let authenticates = secret.is_set() || transport.tls().is_some();
        let Listening { listen, advertise } =
            Listening::resolve(&self.listen, self.advertise.as_deref(), authenticates).await?;
        let start = match &self.join {
            Some(address) => Start::Join(parse_member_address("--join", address)?),
            None if self.bootstrap => Start::Bootstrap,
            None => Start::Resume,
        };
        let http_listen =
            self.http_listen.as_deref().map(|address| parse_address("--http-listen", address)).transpose()?;
        let name = parse_name("--name", &self.name)?;
        let backups = self.backups.schedule(&self.data_dir)?;
        let mut config = MemberConfig::new(name, listen, self.data_dir.clone(), start);
        config.timing = self.timers.resolve()?;
        config.archive = self.archive.resolve()?;
        Ok(MemberConfig { http_listen, advertise, stay_learner: self.learner, backups, secret, transport, ..config })
    }

    pub async fn run(self, global: &GlobalOptions, shutdown: Shutdown) -> Result<ExitCode, Failure> {
        logging::begin(global.log_format);
        if let Some(parent) = self.die_with_parent {
            die_with_parent(parent)?;
        }
        let mut manager = ServiceManager::default();
        let heartbeat = manager.heartbeat();
        let member = self.serve(global, shutdown.clone().requested(), |core| heartbeat.watch_member(core));
        manager.supervise(shutdown, member).await?;
        Ok(ExitCode::Done)
    }

    /// Runs the member until `stop` completes. Calls `ready` once it belongs to its cluster.
    pub(super) async fn serve(
        self,
        global: &GlobalOptions,
        stop: impl Future<Output = ()> + Send,
        ready: impl FnOnce(Core) + Send,
    ) -> Result<(), Failure> {
        let config = self.resolve(global).await?;
        global.log_secret_warning();
        sdm_coordinator::run_with(config, stop, ready).await.map_err(failure_of)
    }
}

/// Marks a new data directory, so that its first start bootstraps or joins without a flag.
pub(super) async fn prepare_first_start(data_dir: &Path, first_start: FirstStart) -> Result<(), Failure> {
    first_start.prepare(data_dir).await.map_err(failure_of)
}

fn failure_of(error: MemberError) -> Failure {
    let mut refusal = error.refusal();
    if refusal.class == Class::Internal {
        refusal.class = match &error {
            MemberError::Open(OpenError::Writer(_)) => Class::Internal,
            MemberError::Directory(_)
            | MemberError::SetupFile { .. }
            | MemberError::Identity(_)
            | MemberError::Open(_) => data_dir_error_class(&error),
            _ => Class::Internal,
        };
    }
    refusal.into()
}
