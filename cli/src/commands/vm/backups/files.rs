//! Restores a file of a guest. Each disk of the point is served over NBD, so nothing is mounted on this host.

use super::guestfish;
use super::guestfish::Wanted;
use crate::commands::common::Mutation;
use crate::commands::disk::disk_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::transfer::NbdDisk;
use futures_util::future::join_all;
use sdm_client::services;
use sdm_client::transfer::read_ranges;
use sdm_mirror::blocking;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::damaged_source_note;
use sdm_proto::values::points::missing_disk_note;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

#[derive(Serialize)]
struct RestoredFile {
    replica: String,
    point: String,
    /// In the guest.
    file: String,
    /// On this host.
    path: PathBuf,
    dry_run: bool,
}

impl Report for RestoredFile {
    fn text(&self) -> String {
        let verb = if self.dry_run { "dry run: would restore" } else { "restored" };
        format!("{verb} {} from point {} as {}\n", self.file, self.point, self.path.display())
    }
}

fn unwritable(path: &Path, error: &io::Error) -> Refusal {
    Refusal::new(Class::Precondition, Reason::FileNotWritable, format!("{} cannot be written: {error}", path.display()))
        .hint("choose another directory with --into DIR")
}

fn refuse_existing(path: &Path) -> Result<(), Refusal> {
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(Refusal::new(Class::Conflict, Reason::FileExists, format!("{} already exists", path.display()))
        .hint("choose another directory with --into DIR"))
}

/// Other users must read neither the disks nor a file whose directories hide it in the guest.
fn private_directory(parent: &Path) -> Result<TempDir, Refusal> {
    let mut builder = tempfile::Builder::new();
    builder.prefix(".sdm-restore-").permissions(fs::Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(|error| unwritable(parent, &error))
}

/// The ids of the replica's disks that have the point.
async fn disks_of(context: &Context, replica: &v1::Replica, point: &v1::ReplicaPoint) -> Result<Vec<String>, Failure> {
    let is_top =
        |volume: &v1::Volume| replica.files.iter().any(|file| file.volume_id == volume.id && file.point == point.name);
    let mut disks = Vec::new();
    for own in replica.disks.iter().filter(|own| !own.disk_id.is_empty() && point.disks.contains(&own.source)) {
        if disk_of(context, &own.disk_id).await?.volumes.iter().any(is_top) {
            disks.push(own.disk_id.clone());
        }
    }
    Ok(disks)
}

/// Serves a snapshot until `done`.
async fn serve(
    context: &Context,
    request: v1::ExportDiskRequest,
    listener: UnixListener,
    done: &CancellationToken,
) -> Result<(), Failure> {
    let begun = context.cluster.call(async |link| services::disks(link).export_disk(request.clone()).await).await?;
    let (reader, export) = read_ranges(&context.cluster, begun.transaction.unwrap_or_default());
    let serving = async move {
        let Some(maps) = reader.maps().await else { return };
        let reader = async move |offset, length| reader.read(offset, length).await;
        NbdDisk { reader, maps, bitmap: None, shares_connections: true }.serve(&listener, context.printer).await;
    };
    let mut export = std::pin::pin!(export);
    tokio::select! {
        ended = &mut export => return Ok(ended.map(drop)?),
        _ = done.run_until_cancelled(serving) => {}
    }
    // The reader is dropped, so the export commits.
    Ok(export.await.map(drop)?)
}

pub(super) async fn restore(
    context: &Context,
    replica: &v1::Replica,
    point: &v1::ReplicaPoint,
    wanted: Wanted,
    directory: &Path,
    header: &v1::MutationHeader,
) -> Result<ExitCode, Failure> {
    if point.damaged
        && let Some(damage) = &replica.damage
    {
        return Err(Refusal::from(damage).into());
    }
    for disk in &point.missing {
        context.printer.warn(&missing_disk_note(&point.name, disk), "");
    }
    for disk in &point.damaged_sources {
        context.printer.warn(&damaged_source_note(&point.name, disk), "");
    }
    guestfish::require_installed()?;
    let path = directory.join(wanted.name());
    refuse_existing(&path)?;
    let (replica_name, file) = (replica.name.clone(), wanted.path.clone());
    let result = RestoredFile { replica: replica_name, point: point.name.clone(), file, path, dry_run: header.dry_run };
    if header.dry_run {
        return context.printer.print(&result);
    }
    // In the guest, the directories above the file may hide it.
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(|error| unwritable(directory, &error))?;
    let staging = private_directory(directory)?;
    let staged = staging.path().join(wanted.name());
    // The path of a socket must be short.
    let socket_directory = private_directory(Path::new("/tmp"))?;
    context.in_flight.set(Begun::FileRestore);
    let done = CancellationToken::new();
    let mut sockets = Vec::new();
    let mut servers = Vec::new();
    for disk in disks_of(context, replica, point).await? {
        let socket = socket_directory.path().join(sockets.len().to_string());
        let listener = UnixListener::bind(&socket).map_err(|error| unwritable(&socket, &error))?;
        let own = v1::MutationHeader { request_id: Mutation::default().header()?.request_id, ..header.clone() };
        let request = v1::ExportDiskRequest {
            header: Some(own),
            disk,
            snapshot: point.name.clone(),
            ranges: true,
            ..Default::default()
        };
        servers.push(serve(context, request, listener, &done));
        sockets.push(socket);
    }
    let copy = async {
        let mut progress = Progress::begin("restore the file", context.printer.format);
        progress.state("libguestfs reads the guest's file systems");
        let target = staged.clone();
        let copied = blocking(move || guestfish::copy_out(&sockets, &wanted, &target)).await;
        done.cancel();
        copied
    };
    let (copied, served) = tokio::join!(copy, join_all(servers));
    // A disk that was not served is the cause of whatever libguestfs reports.
    served.into_iter().collect::<Result<(), _>>()?;
    copied??;
    refuse_existing(&result.path)?;
    fs::rename(&staged, &result.path).map_err(|error| unwritable(&result.path, &error))?;
    context.printer.print(&result)
}
