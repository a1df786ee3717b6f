//! `sdm disk nbd`: serves a snapshot on a unix socket, through an export that reads ranges.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use listenfd::ListenFd;
use percent_encoding::AsciiSet;
use percent_encoding::NON_ALPHANUMERIC;
use percent_encoding::utf8_percent_encode;
use sdm_client::services;
use sdm_client::transfer::read_ranges;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;
use tokio::net::UnixListener;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;

use crate::commands::common::JobMutation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::begin;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::transfer::NbdDisk;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;

#[derive(Args, Debug)]
#[command(
    after_help = "The disk cannot get a snapshot, grow or move while this runs, but with --snapshot its replicas are \
    still synced. End it with Ctrl-C or SIGTERM. Without \
    --socket it needs socket activation, as libnbd's programs give it.\n\n\
    Example: sdm disk nbd web-01 --snapshot tue --socket web.sock"
)]
pub struct ServeDisk {
    /// Disk name or id
    disk: String,
    /// Serve this snapshot (name or id) instead of the current content
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Also offer the blocks that have changed since this earlier snapshot, as the map qemu:dirty-bitmap:SNAPSHOT
    #[arg(long, value_name = "SNAPSHOT")]
    since: Option<String>,
    /// The unix socket to create; only its owner can connect
    #[arg(long, value_name = "FILE")]
    socket: Option<PathBuf>,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Serialize)]
struct Serving {
    transaction_id: String,
    socket: String,
    uri: String,
    size: u64,
}

impl Report for Serving {
    fn text(&self) -> String {
        format!("serving {} read-only at {}; Ctrl-C ends it\n", bytes_text(self.size), self.uri)
    }
}

/// Removes the socket when the command ends.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.0);
    }
}

/// Completes when the terminal is closed, unless `nohup` has made the process ignore that.
fn hangup() -> impl Future<Output = ()> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    // SIGHUP is the first signal.
    let is_ignored = ignored.is_some_and(|mask| mask & 1 != 0);
    let signals = if is_ignored { None } else { signal(SignalKind::hangup()).ok() };
    async move {
        match signals {
            Some(mut signals) => _ = signals.recv().await,
            None => std::future::pending().await,
        }
    }
}

/// Removes the socket that a killed server has left. A socket on which a process listens stays.
fn remove_dead_socket(path: &Path) {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket());
    if !is_socket {
        return;
    }
    // A connection would count as a client of a live server. A datagram gets another error from a socket that is in use.
    let connected = std::os::unix::net::UnixDatagram::unbound().and_then(|probe| probe.connect(path));
    if connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
        _ = std::fs::remove_file(path);
    }
}

impl ServeDisk {
    fn listen(&self) -> Result<(UnixListener, Option<SocketFile>), Refusal> {
        let unusable = |error: io::Error| {
            let name = self.socket.as_ref().map_or("that was passed".into(), |path| path.to_string_lossy());
            let hint = "give a short path that does not exist, in a directory that you can write";
            Refusal::new(
                Class::Precondition,
                Reason::SocketUnusable,
                format!("the socket {name} cannot be used: {error}"),
            )
            .hint(hint)
        };
        let (listener, file) = match &self.socket {
            Some(path) => {
                remove_dead_socket(path);
                // Whoever connects reads the disk with this command's rights.
                let mask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
                let bound = std::os::unix::net::UnixListener::bind(path);
                rustix::process::umask(mask);
                (bound.map_err(unusable)?, Some(SocketFile(path.clone())))
            }
            None => {
                let missing = || {
                    Refusal::new(Class::Invalid, Reason::Usage, "no socket was named or passed")
                        .hint("pass --socket FILE")
                };
                let passed = ListenFd::from_env().take_unix_listener(0).map_err(unusable)?;
                (passed.ok_or_else(missing)?, None)
            }
        };
        listener.set_nonblocking(true).map_err(unusable)?;
        let listener = UnixListener::from_std(listener).map_err(unusable)?;
        Ok((listener, file))
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.mutation.header()?;
        let request = v1::ExportDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            snapshot: parse_optional_reference("--snapshot", self.snapshot.as_deref())?,
            since: parse_optional_reference("--since", self.since.as_deref())?,
            ranges: true,
            ..Default::default()
        };
        let hangup = hangup();
        let (listener, file) = self.listen()?;
        let starting = async {
            require_level(context, "NBD exports", LEVEL_9).await?;
            let ask = context.cluster.call(async |link| services::disks(link).export_disk(request.clone()).await);
            let begun = Begun::Transfer { id: header.request_id.clone(), is_id_given: self.mutation.is_repetition() };
            begin(context, &header, begun, ask).await
        };
        let started = tokio::select! {
            started = starting => started?,
            failure = context.cancelled() => return Err(failure),
        };
        let Some(txn) = started else { return Ok(ExitCode::Done) };
        let (reader, export) = read_ranges(&context.cluster, txn);
        let serving = async move {
            let maps = tokio::select! {
                maps = reader.maps() => maps,
                failure = context.cancelled() => return Err(failure),
            };
            let Some(maps) = maps else { return Ok(()) };
            // With socket activation, standard output belongs to the client.
            if let Some(SocketFile(path)) = &file {
                let socket = std::path::absolute(path).unwrap_or_default().display().to_string();
                let uri = format!("nbd+unix:///?socket={}", utf8_percent_encode(&socket, URI_RESERVED));
                context.printer.print(&Serving { transaction_id: header.request_id, socket, uri, size: maps.size })?;
            }
            let reader = async move |offset, length| reader.read(offset, length).await;
            let disk = NbdDisk { reader, maps, bitmap: self.since, shares_connections: file.is_some() };
            tokio::select! {
                () = disk.serve(&listener, context.printer) => Ok(()),
                () = context.shutdown.clone().requested() => Ok(()),
                () = hangup => Ok(()),
                _ = context.expired() => Ok(()),
            }
        };
        let mut export = std::pin::pin!(export);
        let served: Result<(), Failure> = tokio::select! {
            ended = &mut export => return Ok(ended.map(|_| ExitCode::Done)?),
            served = serving => served,
        };
        served?;
        // The reader is dropped, so the export commits.
        match tokio::time::timeout(COMMIT_TIMEOUT, export).await {
            Ok(ended) => Ok(ended.map(|_| ExitCode::Done)?),
            Err(_) => Err(context.in_flight.interrupted()),
        }
    }
}

/// After this time the export is aborted instead, which also releases its locks.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const URI_RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');
