//! `sdm coordinator`: runs a cluster member in the foreground until SIGINT or SIGTERM.

use super::archive_settings;
use super::backup_schedule;
use sdm_cli::commands::common::data_dir::data_dir_error_class;
use sdm_cli::commands::common::listening::Listening;
use sdm_cli::commands::server::args::CoordinatorCommand;
use sdm_cli::logging;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::service_manager::Heartbeat;
use sdm_cli::service_manager::ServiceManager;
use sdm_cli::shutdown::Shutdown;
use sdm_cli::shutdown::die_with_parent;
use sdm_cli::values::parse_address;
use sdm_cli::values::parse_member_address;
use sdm_cli::values::parse_name;
use sdm_coordinator::Core;
use sdm_coordinator::FirstStart;
use sdm_coordinator::MemberConfig;
use sdm_coordinator::MemberError;
use sdm_coordinator::Start;
use sdm_proto::refusal::Class;
use sdm_raft_store::OpenError;
use std::path::Path;

/// Validates the options.
pub(super) async fn resolve(command: &CoordinatorCommand, global: &GlobalOptions) -> Result<MemberConfig, Failure> {
    let secret = global.secret()?;
    let transport = global.transport()?;
    let authenticates = secret.is_set() || transport.tls().is_some();
    let Listening { listen, advertise } =
        Listening::resolve(&command.listen, command.advertise.as_deref(), authenticates).await?;
    let start = match &command.join {
        Some(address) => Start::Join(parse_member_address("--join", address)?),
        None if command.bootstrap => Start::Bootstrap,
        None => Start::Resume,
    };
    let http_listen =
        command.http_listen.as_deref().map(|address| parse_address("--http-listen", address)).transpose()?;
    let name = parse_name("--name", &command.name)?;
    let backups = backup_schedule::resolve(&command.backups, &command.data_dir)?;
    let mut config = MemberConfig::new(name, listen, command.data_dir.clone(), start);
    config.is_witness = command.witness;
    config.timing = command.timers.resolve()?;
    config.archive = archive_settings::resolve(&command.archive)?;
    Ok(MemberConfig { http_listen, advertise, stay_learner: command.learner, backups, secret, transport, ..config })
}

/// Refuses a data directory that holds a member of another name, as the start would.
pub(super) fn check_data_dir(config: &MemberConfig) -> Result<(), Failure> {
    match sdm_raft_store::identity::peek(&config.data_dir) {
        Some(identity) if identity.name != config.name.as_str() => {
            Err(failure_of(MemberError::AnotherName { found: identity.name, requested: config.name.to_string() }))
        }
        _ => Ok(()),
    }
}

pub async fn run(command: CoordinatorCommand, global: &GlobalOptions, shutdown: Shutdown) -> Result<ExitCode, Failure> {
    logging::begin(global.log_format);
    if let Some(parent) = command.die_with_parent {
        die_with_parent(parent)?;
    }
    let mut manager = ServiceManager::default();
    let heartbeat = manager.heartbeat();
    let member = serve(command, global, shutdown.clone().requested(), |core| watch_member(heartbeat, core));
    manager.supervise(shutdown, member).await?;
    Ok(ExitCode::Done)
}

/// Runs the member until `stop` completes. Calls `ready` once it belongs to its cluster.
pub(super) async fn serve(
    command: CoordinatorCommand,
    global: &GlobalOptions,
    stop: impl Future<Output = ()> + Send,
    ready: impl FnOnce(Core) + Send,
) -> Result<(), Failure> {
    let config = resolve(&command, global).await?;
    global.log_secret_warning();
    sdm_coordinator::run_with(config, stop, ready).await.map_err(failure_of)
}

/// Beats while the member's Raft task answers.
pub(super) fn watch_member(heartbeat: Heartbeat, core: Core) {
    tokio::spawn(async move {
        let beats = async {
            loop {
                heartbeat.beat_once().await;
                core.ping().await;
            }
        };
        // The core keeps the data directory locked, so release it when the member stops.
        core.closing().run_until_cancelled(beats).await;
    });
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
