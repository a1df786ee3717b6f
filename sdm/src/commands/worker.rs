//! `sdm worker`: runs a storage worker in the foreground until SIGINT or SIGTERM.

use futures_util::future::BoxFuture;
use sdm_cli::commands::common::data_dir::data_dir_error_class;
use sdm_cli::commands::common::listening::Listening;
use sdm_cli::commands::worker::WorkerCommand;
use sdm_cli::logging;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::causes_text;
use sdm_cli::service_manager::ServiceManager;
use sdm_cli::shutdown::Shutdown;
use sdm_cli::shutdown::die_with_parent;
use sdm_cli::values::parse_absolute_path;
use sdm_cli::values::parse_address;
use sdm_cli::values::parse_addresses;
use sdm_cli::values::parse_cluster_id;
use sdm_cli::values::parse_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::BlockingPool;
use sdm_proto::runtime::BootClock;
use sdm_storage_worker::WorkerConfig;
use sdm_storage_worker::WorkerError;
use sdm_storage_worker::process::SpawnedProcesses;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Validates the options.
pub(super) async fn resolve(command: &WorkerCommand, global: &GlobalOptions) -> Result<WorkerConfig, Failure> {
    let (Some(name), Some(listen), Some(data_dir)) = (&command.name, &command.listen, &command.data_dir) else {
        return Err(Failure::new(Class::Invalid, Reason::Usage, "--name, --listen and --data-dir are required"));
    };
    let secret = global.secret()?;
    let transport = global.transport()?;
    let authenticates = secret.is_set() || transport.tls().is_some();
    let Listening { listen, advertise } =
        Listening::resolve(listen, command.advertise.as_deref(), authenticates).await?;
    let prefix = |prefix: &String| parse_absolute_path("--reach", prefix).map(PathBuf::from);
    let reach: Result<Vec<_>, _> = command.reach.iter().map(prefix).collect();
    Ok(WorkerConfig {
        name: parse_name("--name", name)?.into(),
        listen,
        http_listen: command
            .http_listen
            .as_deref()
            .map(|address| parse_address("--http-listen", address))
            .transpose()?,
        advertise,
        data_dir: data_dir.clone(),
        coordinators: parse_addresses("--coordinators", &command.coordinators)?,
        readmit: command.readmit.as_deref().map(|text| parse_cluster_id("--readmit", text)).transpose()?,
        reach: reach?,
        max_jobs: command.max_jobs,
        secret,
        transport,
        clock: Arc::new(BootClock),
        processes: Arc::new(processes(command)?),
        pool: BlockingPool::default(),
    })
}

fn processes(command: &WorkerCommand) -> Result<SpawnedProcesses, Failure> {
    let usage = |message: String| Failure::new(Class::Invalid, Reason::Usage, message);
    // I/O processes run in another directory.
    let socket = command.libvirt_socket.as_ref().map(std::path::absolute).transpose();
    match socket.map_err(|error| usage(format!("--libvirt-socket is not a valid path: {error}")))? {
        socket if command.vms => Ok(SpawnedProcesses::default().with_libvirt(socket, command.qemu_backports.clone())),
        Some(_) => Err(usage("--libvirt-socket has no effect without --vms".to_owned())),
        None => Ok(SpawnedProcesses::default()),
    }
}

pub(super) async fn run(
    command: WorkerCommand,
    global: &GlobalOptions,
    shutdown: Shutdown,
) -> Result<ExitCode, Failure> {
    logging::begin(global.log_format);
    if let Some(parent) = command.die_with_parent {
        die_with_parent(parent)?;
    }
    let mut manager = ServiceManager::default();
    let worker = serve(
        command,
        global,
        Box::pin(shutdown.clone().requested()),
        Box::pin(manager.heartbeat().beat()),
        CancellationToken::new(),
    );
    manager.supervise(shutdown, worker).await?;
    Ok(ExitCode::Done)
}

/// Runs the worker on threads of its own, so that its transfers never delay the member's Raft messages.
pub(super) async fn serve_on_own_threads(
    command: WorkerCommand,
    global: GlobalOptions,
    stop: CancellationToken,
    heartbeat: BoxFuture<'static, !>,
    admitted: CancellationToken,
) -> Result<(), Failure> {
    let failed = |error| Failure::new(Class::Internal, Reason::NoRuntime, format!("the worker cannot start: {error}"));
    let (sender, ended) = oneshot::channel();
    let work = move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(failed)?;
        let ended = runtime.block_on(serve(command, &global, Box::pin(stop.cancelled()), heartbeat, admitted));
        // A call to a hung file system must not delay the exit.
        runtime.shutdown_background();
        ended
    };
    std::thread::Builder::new().name("worker".to_owned()).spawn(move || _ = sender.send(work())).map_err(failed)?;
    ended.await.unwrap_or_else(|_| Err(Failure::new(Class::Internal, Reason::ServerFailed, "the worker panicked")))
}

/// Runs the worker until `stop` completes. Polls `heartbeat` once it has started.
async fn serve(
    command: WorkerCommand,
    global: &GlobalOptions,
    stop: BoxFuture<'_, ()>,
    heartbeat: BoxFuture<'static, !>,
    admitted: CancellationToken,
) -> Result<(), Failure> {
    let config = resolve(&command, global).await?;
    global.log_secret_warning();
    sdm_storage_worker::run_with(config, stop, heartbeat, admitted).await.map_err(failure_of)
}

fn failure_of(error: WorkerError) -> Failure {
    let message = causes_text(&error);
    match error {
        WorkerError::Refused(refusal) => refusal.into(),
        WorkerError::Config(_) => Failure::new(Class::Invalid, Reason::BadConfiguration, message),
        WorkerError::DataDir(error) => Failure::new(data_dir_error_class(&error), Reason::FolderUnusable, message),
        WorkerError::Listen { .. } => Refusal::new(Class::Precondition, Reason::CannotListen, message)
            .hint("check that no other process uses the port and that the address belongs to this host")
            .into(),
        WorkerError::Server(_) => Failure::new(Class::Internal, Reason::ServerFailed, message),
    }
}
